//! Soft references, which let a reader finish although a writer replaces the value that it reads.

use std::sync::Arc;

use mcomp_wire::meta::{Allocation, Command, CommandResult, Query};

use super::Session;
use super::allocation::ReadyTimeout;
use crate::{Cluster, Error, Status};

/// Keeps an allocation readable after it has been replaced or freed, until this value is dropped.
///
/// A soft reference never makes a writer fail. Instead, the cluster revokes it if a new allocation
/// needs the freed memory, if the allocation is resized, or if the session ends. Reads then fail
/// with [`Status::NotFound`].
#[derive(Debug)]
pub struct SoftReference {
    session: Arc<Session>,
    /// The number of the command that took the reference.
    taken_by: u64,
    allocation: Allocation,
    /// The generation that servers accept for as long as the reference exists.
    generation: u64,
}

impl Session {
    /// Looks up a name and takes a [`SoftReference`] to its allocation, in one atomic step. Returns
    /// `None` if the name is unused.
    ///
    /// Taking and dropping the reference each add an entry to the metadata log. So try an ordinary
    /// [handle](Cluster::open) first, and fall back to this if the value was replaced meanwhile.
    pub fn retain_softly(self: &Arc<Session>, name: &str) -> Result<Option<SoftReference>, Error> {
        let command = Command::RetainSoftly {
            name: name.to_owned(),
        };
        match self.numbered_result(command) {
            Ok((
                taken_by,
                CommandResult::RetainedSoftly {
                    allocation,
                    generation,
                },
            )) => Ok(Some(SoftReference {
                session: Arc::clone(self),
                taken_by,
                allocation: *allocation,
                generation,
            })),
            Ok(_) => Err(self.cluster().unexpected_reply()),
            Err(Error::Metadata {
                status: Status::NotFound,
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl SoftReference {
    /// Returns the allocation that had the name when the reference was taken.
    pub fn allocation(&self) -> &Allocation {
        &self.allocation
    }

    /// Returns a handle from `cluster` for reading the allocation. It works for as long as the
    /// reference exists.
    pub fn open(&self, cluster: &Cluster) -> Result<Cluster, Error> {
        let own = self.session.cluster();
        own.check_listed(&self.allocation)?;
        for server in self.allocation.servers(own.k()) {
            own.await_server(&self.allocation, server, ReadyTimeout::Full)?;
        }
        // A server can skip zeroing memory that has been released again, and a lagging replica
        // would then return the previous owner's bytes. Ordinary handles rule that out by looking
        // up their allocation again. Ours might have been freed, so we look up the reference.
        if own.replicas() > 1 && !self.exists()? {
            return Err(Error::Metadata {
                status: Status::NotFound,
                message: format!(
                    "the soft reference to the allocation at {} was revoked: look it up again",
                    self.allocation.addr
                ),
            });
        }
        cluster.open_allocation(&Allocation {
            generation: self.generation,
            ready_at: 0,
            ..self.allocation.clone()
        })
    }

    /// Asks the servers whether the reference's session has ended, for example because this program
    /// was stopped for a while. In that case, a failed read is no sign that memory is short.
    pub fn has_expired(&self) -> Result<bool, Error> {
        match self.session.command(Command::KeepAlive) {
            Ok(_) => Ok(false),
            Err(_) if self.session.is_lost() => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn exists(&self) -> Result<bool, Error> {
        let query = Query::SoftReference {
            session: self.session.id(),
            taken_by: self.taken_by,
        };
        Ok(self.session.cluster().query_allocation(&query)?.is_some())
    }
}

impl Drop for SoftReference {
    fn drop(&mut self) {
        self.session.unretain(self.taken_by);
    }
}
