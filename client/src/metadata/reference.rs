//! References to mapped allocations. Those of one [`Cluster`] share a session, which ends with the last of them.

use std::sync::Arc;

use mcomp_wire::meta::Command;

use super::Session;
use crate::{Cluster, Error, Status};

/// Keeps an allocation at its address, and its memory from other owners.
#[derive(Debug)]
pub(crate) struct Reference {
    /// Address and generation of the allocation.
    pub(crate) target: (u64, u64),
    /// `None` only during the drop.
    session: Option<Arc<Session>>,
    taken_by: u64,
}

impl Cluster {
    /// Takes a reference to the allocation with this address and generation.
    pub(crate) fn retain(&self, target @ (addr, generation): (u64, u64)) -> Result<Reference, Error> {
        let take = |session: Arc<Session>| {
            let taken_by = session.numbered_command(Command::Retain { addr, generation })?;
            Ok(Reference { target, session: Some(session), taken_by })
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
            // If this fails, the reference ends with the session.
            let _ = shared.command(Command::Unretain { taken_by: self.taken_by });
        }
    }
}
