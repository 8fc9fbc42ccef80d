//! Connections to the keeper.
//!
//! The keeper holds a process's memory for as long as the process's [`Link`] is open. That socket
//! therefore belongs to a thread with a private descriptor table, where the program can't close it.
//! Requests that don't concern the process's mappings use a short-lived connection instead.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use mcomp_keeper::{Channel, KeeperError, Request};
use mcomp_process::{DescriptorTable, thread};
use rustix::io::Errno;
use serde::de::DeserializeOwned;

use crate::settings;

type Job = Box<dyn FnOnce(&Result<Channel, KeeperError>) + Send>;

/// A process's long-lived connection to the keeper. The keeper holds the process's cluster memory
/// until this connection closes.
pub(crate) struct Link {
    /// The ID under which the keeper records this process's memory.
    pub(crate) record_id: u64,
    /// Passes requests to the thread that owns the socket. Sending `None` makes that thread exit.
    jobs: Arc<Slot<Option<Job>>>,
}

/// A channel that holds a single value. We can't use the standard library's channels, because they
/// would call the program's allocator.
struct Slot<T>(Mutex<Option<T>>, Condvar);

pub(crate) fn connect() -> Result<Channel, KeeperError> {
    Channel::connect(&settings::get().ok_or(Errno::NOSYS)?.keeper)
}

pub(crate) fn call<T: DeserializeOwned>(request: &Request) -> Result<T, KeeperError> {
    connect()?.call(request)
}

/// Sends a request that has no reply. Errors are ignored here; the first call that really needs the
/// keeper will report them.
pub(crate) fn tell(request: &Request) {
    if let Ok(channel) = connect() {
        channel.tell(request);
    }
}

impl Link {
    /// Connects to the keeper. If `record_id` is given, this process takes over the memory that the
    /// keeper holds under that ID, as a forked child does. Otherwise it starts with none.
    pub(crate) fn open(record_id: Option<u64>) -> Result<Link, KeeperError> {
        let jobs = Slot::<Option<Job>>::new();
        let receiver = Arc::clone(&jobs);
        let serve = move || {
            let channel = connect();
            while let Some(job) = receiver.take() {
                job(&channel);
            }
        };
        DescriptorTable::private()?.run(move || thread::spawn(c"mcomp-link", serve).map(drop))?;
        let mut link = Link { record_id: 0, jobs };
        link.record_id = link
            .call(Request::Attach(record_id))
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

    /// Stores a value and wakes the receiver. This never overwrites a value, because each caller
    /// holds the global state lock until it has received its reply.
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
