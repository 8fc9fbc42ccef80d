//! Connections to the keeper.
//!
//! The keeper holds the memory of a process while its [`Link`] is open. So that socket belongs to a
//! thread with a table of descriptors of its own, where the program cannot close it. All other
//! calls open a connection, and close it again.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use mcomp_keeper::{Channel, KeeperError, Request};
use mcomp_process::{DescriptorTable, thread};
use rustix::io::Errno;
use serde::de::DeserializeOwned;

use crate::settings;

type Job = Box<dyn FnOnce(&Result<Channel, KeeperError>) + Send>;

/// The lasting connection of a process.
pub(crate) struct Link {
    /// Number of the process at the keeper.
    pub(crate) user: u64,
    /// `None` ends the thread.
    jobs: Arc<Slot<Option<Job>>>,
}

/// A place for one value. A channel of the standard library would call the allocator of the
/// program.
struct Slot<T>(Mutex<Option<T>>, Condvar);

pub(crate) fn connect() -> Result<Channel, KeeperError> {
    Channel::connect(&settings::get().ok_or(Errno::NOSYS)?.keeper)
}

pub(crate) fn call<T: DeserializeOwned>(request: &Request) -> Result<T, KeeperError> {
    connect()?.call(request)
}

/// Sends a request that has no reply. A failure is reported by the first call that needs the
/// keeper.
pub(crate) fn tell(request: &Request) {
    if let Ok(channel) = connect() {
        channel.tell(request);
    }
}

impl Link {
    /// Connects as a new user, or as the one with this number.
    pub(crate) fn open(user: Option<u64>) -> Result<Link, KeeperError> {
        let jobs = Slot::<Option<Job>>::new();
        let own = Arc::clone(&jobs);
        let serve = move || {
            let channel = connect();
            while let Some(job) = own.take() {
                job(&channel);
            }
        };
        DescriptorTable::private()?.run(move || thread::spawn(c"mcomp-link", serve).map(drop))?;
        let mut link = Link { user: 0, jobs };
        link.user = link
            .call(Request::User(user))
            .inspect_err(|_| link.jobs.put(None))?;
        Ok(link)
    }

    pub(crate) fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
    ) -> Result<T, KeeperError> {
        let reply = Slot::new();
        let sent = Arc::clone(&reply);
        let call = move |channel: &Result<Channel, KeeperError>| {
            let result = match channel {
                Ok(channel) => channel.call(&request),
                Err(error) => Err(error.clone()),
            };
            sent.put(result);
        };
        self.jobs.put(Some(Box::new(call)));
        reply.take()
    }
}

impl<T> Slot<T> {
    fn new() -> Arc<Slot<T>> {
        Arc::new(Slot(Mutex::new(None), Condvar::new()))
    }

    /// The slot is empty, because each caller has the lock of the state until its reply.
    fn put(&self, value: T) {
        *self.lock() = Some(value);
        self.1.notify_one();
    }

    fn take(&self) -> T {
        let filled = self.1.wait_while(self.lock(), |value| value.is_none());
        filled
            .unwrap_or_else(PoisonError::into_inner)
            .take()
            .expect("the wait has ended")
    }

    fn lock(&self) -> MutexGuard<'_, Option<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
