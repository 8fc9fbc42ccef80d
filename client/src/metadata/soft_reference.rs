//! Soft references, which let a reader finish reading a value even if a writer replaces it
//! meanwhile.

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
    /// The session's sequence number for the command that created this reference. The servers
    /// identify the reference by it.
    taken_by: u64,
    allocation: Allocation,
    /// The generation number that we send with reads instead of the allocation's own. Servers keep
    /// accepting it after the allocation is freed, until the reference is dropped or revoked.
    generation: u64,
}

impl Session {
    /// Looks up a name and takes a [`SoftReference`] to its allocation, in one atomic step. Returns
    /// `None` if the name is unused.
    ///
    /// Taking and dropping the reference each add an entry to the replicated metadata log, which is
    /// slow. So first try to read through an ordinary [handle](Cluster::open), and use a soft
    /// reference only if a writer replaced the value during that read.
    #[doc(hidden)]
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
            Err(error) if error.is_metadata(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl SoftReference {
    /// Returns the referenced allocation, as it was when [`Session::retain_softly`] looked it up.
    pub fn allocation(&self) -> &Allocation {
        &self.allocation
    }

    /// Returns a handle for reading the allocation through `cluster`. Reads succeed even after the
    /// allocation is freed, but fail once this reference is dropped or the cluster revokes it.
    pub fn open(&self, cluster: &Cluster) -> Result<Cluster, Error> {
        let own = self.session.cluster();
        own.check_listed(&self.allocation)?;
        // If an allocation is freed before a lagging replica has zeroed its memory, that replica
        // might never zero it, and a read could return bytes of an earlier allocation. Ordinary
        // handles rule that out by checking that their allocation still exists. Our allocation
        // might already have been freed, so we check that the soft reference still exists instead.
        let confirm = || {
            if own.replicas() == 1 || self.exists()? {
                return Ok(());
            }
            Err(Error::not_found(format!(
                "the soft reference to the allocation at {} was revoked: look it up again",
                self.allocation.addr
            )))
        };
        let servers = self.allocation.servers(own.k());
        own.await_servers(&self.allocation, &servers, ReadyTimeout::Full, confirm)?;
        cluster.open_allocation(&Allocation {
            generation: self.generation,
            ready_at: 0,
            ..self.allocation.clone()
        })
    }

    /// Asks the servers whether the session that holds this reference has expired, for example
    /// because this program was suspended for a while. After a failed read, this tells an expired
    /// reference apart from one that was revoked because the cluster ran short of memory.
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
