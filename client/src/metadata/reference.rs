//! References to mapped allocations. Those of one [`Cluster`] share a session, which ends with the last of them.

use std::sync::Arc;

use mcomp_wire::meta::Command;

use super::Session;
use crate::{Cluster, Error, Status};

/// An allocation, and the number of its first bytes that are needed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Referent {
    pub(crate) addr: u64,
    pub(crate) generation: u64,
    pub(crate) size: u64,
}

/// Keeps an allocation at its address, and its memory from other owners.
#[derive(Debug)]
pub(crate) struct Reference {
    pub(crate) referent: Referent,
    /// `None` only during the drop.
    session: Option<Arc<Session>>,
    taken_by: u64,
}

impl Cluster {
    /// Takes a reference to an allocation.
    pub(crate) fn retain(&self, referent @ Referent { addr, generation, size }: Referent) -> Result<Reference, Error> {
        let take = |session: Arc<Session>| {
            let taken_by = session.numbered_command(Command::Retain { addr, generation, size })?;
            Ok(Reference { referent, session: Some(session), taken_by })
        };
        let shared = &self.metadata_pool().reference_session;
        let known = shared.lock().as_ref().and_then(|session| session.upgrade()?.downcast().ok());
        match known.map(take) {
            None | Some(Err(Error::Metadata { status: Status::NoSession, .. })) => {}
            Some(taken) => return taken,
        }
        // Threads that get here together open a session each.
        let session = Arc::new(self.session()?);
        *shared.lock() = Some(Arc::downgrade(&session) as _);
        take(session)
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        if let Some(Err(shared)) = self.session.take().map(Arc::try_unwrap) {
            // After an unknown outcome, the session repeats it.
            let _ = shared.command(Command::Unretain { taken_by: self.taken_by });
        }
    }
}
