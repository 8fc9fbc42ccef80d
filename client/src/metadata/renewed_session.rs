//! A session that replaces itself after it expires, for long-running programs such as shells and
//! interpreters.

use std::sync::Arc;

use mcomp_process::PerProcess;
use uuid::Uuid;

use super::Session;
use crate::lock::{Mutex, MutexGuard};
use crate::{Cluster, Error, Status};

/// A [`Session`] that is opened on first use, and reopened after it has been lost.
///
/// All threads share the session. A forked child gets its own: it never waits for one of its
/// parent's threads, and never closes the parent's session. Dropping this value closes the session,
/// like [`RenewedSession::close`].
#[derive(Debug)]
pub struct RenewedSession {
    cluster: Cluster,
    /// The current session. This is a leaf lock. We never open or drop a session while holding it,
    /// because both wait for the servers.
    current: PerProcess<Mutex<Option<Arc<Session>>>>,
}

impl RenewedSession {
    /// Creates the value without opening a session yet.
    pub fn new(cluster: Cluster) -> RenewedSession {
        RenewedSession {
            cluster,
            current: PerProcess::new(Mutex::default()),
        }
    }

    /// Returns the cluster in which the sessions are opened.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns this process's session, opening a new one if there is none or the previous one was
    /// lost.
    pub fn current(&self) -> Result<Arc<Session>, Error> {
        if let Some(session) = live_session(&self.lock()) {
            return Ok(session);
        }
        let new = Arc::new(self.cluster.session()?);
        let mut current = self.lock();
        // If two threads have opened a session concurrently, the first to get here wins.
        let session = live_session(&current).unwrap_or_else(|| Arc::clone(&new));
        let before = current.replace(Arc::clone(&session));
        drop(current);
        drop(before);
        Ok(session)
    }

    /// Returns the ID of this process's session, or `None` if it has none or has lost it.
    #[doc(hidden)]
    pub fn live_id(&self) -> Option<Uuid> {
        let session = live_session(&self.lock());
        session.map(|session| session.id())
    }

    /// Runs a command in this process's session. If the session turns out to be gone, for example
    /// because a snapshot was restored, we retry once in a new session.
    pub fn run<T>(&self, command: impl Fn(&Arc<Session>) -> Result<T, Error>) -> Result<T, Error> {
        match command(&self.current()?) {
            Err(error) if error.is_metadata(Status::NoSession) => command(&self.current()?),
            result => result,
        }
    }

    /// Frees the current session's allocations that carry this label and have neither a name nor a
    /// lease.
    ///
    /// Use this to clean up after a failed [`Session::allocate`] or [`Session::publish`], even if
    /// its outcome is unknown. If the servers don't reply promptly, the call returns, and the
    /// session keeps retrying in the background.
    pub fn discard(&self, label: (String, String)) {
        let session = live_session(&self.lock());
        if let Some(session) = session {
            session.discard(label);
        }
    }

    /// Closes this process's session, like [`Session::close`], except that it doesn't wait for a
    /// cluster that is down. If another thread is still using the session, it is closed when that
    /// thread has finished with it.
    pub fn close(&self) -> Result<(), Error> {
        let session = self.lock().take();
        match session.and_then(Arc::into_inner) {
            Some(session) => session.close_quickly(),
            None => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Session>>> {
        self.current.get(|_| Mutex::default()).lock()
    }
}

fn live_session(session: &Option<Arc<Session>>) -> Option<Arc<Session>> {
    session
        .as_ref()
        .filter(|session| !session.is_lost())
        .cloned()
}
