//! A session for programs that outlive their sessions, such as shells and interpreters.

use std::sync::Arc;

use mcomp_process::PerProcess;

use super::Session;
use crate::lock::{Mutex, MutexGuard};
use crate::{Cluster, Error};

/// A [`Session`] that begins with its first use, and begins anew after it was lost.
///
/// All threads share it. A forked process gets a session of its own: it never waits for a thread of
/// its parent, and never ends the parent's session. Dropping this value ends the session like
/// [`RenewedSession::close`].
#[derive(Debug)]
pub struct RenewedSession {
    cluster: Cluster,
    /// A leaf lock. No session begins or is dropped under it, because both wait for the servers.
    current: PerProcess<Mutex<Option<Arc<Session>>>>,
}

impl RenewedSession {
    /// Sends nothing yet.
    pub fn new(cluster: Cluster) -> RenewedSession {
        RenewedSession {
            cluster,
            current: PerProcess::new(Mutex::default()),
        }
    }

    /// Cluster to which the sessions belong.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns the session of this process. Begins one if there is none, or if the last one is
    /// lost.
    pub fn current(&self) -> Result<Arc<Session>, Error> {
        if let Some(session) = live_session(&self.lock()) {
            return Ok(session);
        }
        let new = Arc::new(self.cluster.session()?);
        let mut current = self.lock();
        // If two threads have begun a session, both use the first.
        let session = live_session(&current).unwrap_or_else(|| Arc::clone(&new));
        let before = current.replace(Arc::clone(&session));
        drop(current);
        drop(before);
        Ok(session)
    }

    /// Frees the allocations of the present session that have this label, and neither a name nor a
    /// lease.
    ///
    /// This cleans up after [`Session::allocate`] or [`Session::publish`], also if their outcome is
    /// unknown. If the servers do not reply soon, the call returns, and the session repeats the
    /// command in the background.
    pub fn discard(&self, label: (String, String)) {
        let session = live_session(&self.lock());
        if let Some(session) = session {
            session.discard(label);
        }
    }

    /// Ends the session of this process, like [`Session::close`]. A session that is in use ends
    /// after its last use.
    pub fn close(&self) -> Result<(), Error> {
        let session = self.lock().take();
        match session.and_then(Arc::into_inner) {
            Some(session) => session.close(),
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
