//! The locks of the `with mcomp.lock(...)` blocks that each thread is in, which fence its writes.
//!
//! A thread can be paused until it has lost its locks, and then continue. So its writes to a lock's
//! cluster carry a fencing token, whichever client they go through. A request has room for only one
//! token: that of its handle if it has one, as in an append, and otherwise that of the innermost
//! lock. One is enough for all locks of a session, because they expire together. Each write
//! therefore starts by checking that no lock's session has been replaced since, which needs no
//! message. Only a lock of another client costs a request.
//!
//! Commands on names have no token. They run in the session, so the same check protects them.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use mcomp_client::meta::Fence;
use mcomp_client::{Error, Session, Status};
use mcomp_process::process_identity;

use super::Cluster;

thread_local! {
    /// This thread's locks, outermost first. The references are weak because coroutines and
    /// generators can leave their blocks in any order, and on any thread.
    static HELD: RefCell<Vec<Weak<HeldLock>>> = const { RefCell::new(Vec::new()) };
}

/// A lock that fences the writes of the thread that acquired it, until this value is dropped.
pub(super) struct HeldLock {
    name: String,
    fence: Fence,
    cluster: Cluster,
    session_id: u128,
    /// A forked child inherits [`HELD`], but none of the locks.
    process: u32,
}

impl HeldLock {
    /// Registers a lock that the current thread has just acquired in `session`.
    pub(super) fn register(
        name: &str,
        fence: Fence,
        cluster: &Cluster,
        session: &Session,
    ) -> Arc<HeldLock> {
        let lock = Arc::new(HeldLock {
            name: name.to_owned(),
            fence,
            cluster: cluster.clone(),
            session_id: session.id().as_u128(),
            process: process_identity(),
        });
        HELD.with_borrow_mut(|held| {
            held.retain(|lock| lock.strong_count() > 0);
            held.push(Arc::downgrade(&lock));
        });
        lock
    }

    /// Fails if the lock is lost, unless a request of `user`'s session would find that out itself.
    /// If we have to ask a server, we read the first byte of `target`.
    fn check(&self, user: &Cluster, target: &Cluster) -> Result<(), Error> {
        let live_id = self.cluster.session.live_id();
        if live_id.is_none_or(|id| id.as_u128() != self.session_id) {
            return Err(Error::Metadata {
                status: Status::Fenced,
                message: format!(
                    "the lock {:?} was lost inside its `with` block: acquire it again, and check \
                     the data that it protects",
                    self.name
                ),
            });
        }
        if !Arc::ptr_eq(&self.cluster.session, &user.session) {
            target.client.fenced(self.fence).read_at(0, &mut [0])?;
        }
        Ok(())
    }
}

impl Cluster {
    /// Checks this thread's locks before a write. Returns the token that the caller must add to it,
    /// or `None` if there is no lock, or if we already carry a token.
    pub(crate) fn thread_fence(&self) -> Result<Option<Fence>, Error> {
        if self.fence.is_some() {
            self.check_thread_locks()?;
            return Ok(None);
        }
        let locks = self.thread_locks()?;
        let Some(innermost) = locks.last() else {
            return Ok(None);
        };
        for lock in &locks {
            lock.check(&innermost.cluster, self)?;
        }
        Ok(Some(innermost.fence))
    }

    /// Checks this thread's locks before a change that fails if our present session expires.
    pub(super) fn check_thread_locks(&self) -> Result<(), Error> {
        for lock in self.thread_locks()? {
            lock.check(self, self)?;
        }
        Ok(())
    }

    /// Returns this thread's locks in our cluster, outermost first.
    fn thread_locks(&self) -> Result<Vec<Arc<HeldLock>>, Error> {
        // A destructor can still write while its thread exits, when `HELD` is gone.
        let all: Vec<_> = HELD
            .try_with(|held| held.borrow().iter().filter_map(Weak::upgrade).collect())
            .unwrap_or_default();
        let mut ours = Vec::new();
        for lock in all {
            if lock.process == process_identity()
                && lock.cluster.name == self.name
                && lock.cluster.client.is_same_cluster(&self.client)?
            {
                ours.push(lock);
            }
        }
        Ok(ours)
    }
}
