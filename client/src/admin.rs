//! Administration of a cluster: server status, membership changes, and the steps of snapshots,
//! restores and recoveries. Start with [`Cluster::admin`].
//!
//! This module exists for mcomp's own commands, daemons and bindings.

mod dedicated;
mod history;
mod members;
mod pager;
mod recovery;
mod restore;
mod status;

use std::fmt::Display;

use mcomp_wire::meta::{Allocation, Command, CommandRequest, Query, QueryResult, SessionReport};
use uuid::Uuid;

use crate::metadata::all_pages;
use crate::{Cluster, Error};

pub use crate::mapping::pager::PagerRequest;
pub use dedicated::DedicatedConnection;
pub use history::AllocationHistory;
pub use mcomp_pager::MachinePager;
pub use mcomp_wire::control::{Activity, ServerState, ServerStatus, Welcome};
pub use mcomp_wire::mapping::{BusyBlock, MappingReport, MappingsReport, PagerReport};
pub use recovery::{InspectError, Recovered, Recovery, RecoveryError};
pub use restore::AllocationRestore;

/// The administrative methods of a [`Cluster`].
#[derive(Clone, Copy, Debug)]
pub struct Admin<'a> {
    cluster: &'a Cluster,
}

impl Cluster {
    /// Returns the administrative methods. They use this client's connections and role, so the call
    /// grants no additional rights.
    #[doc(hidden)]
    pub fn admin(&self) -> Admin<'_> {
        Admin { cluster: self }
    }
}

impl Admin<'_> {
    /// Returns all sessions, sorted by ID.
    pub fn sessions(&self) -> Result<Vec<SessionReport>, Error> {
        all_pages(Uuid::nil(), |from| {
            match self.cluster.query(&Query::Sessions { from })? {
                QueryResult::Sessions { sessions, next } => Ok((sessions, next)),
                _ => Err(self.cluster.unexpected_reply()),
            }
        })
    }

    /// Terminates any client's session as if it had expired: its locks are released, and its
    /// remaining allocations become orphans (see [`Session`](crate::Session)). Requires
    /// [`Role::Admin`](crate::Role::Admin).
    pub fn end_session(&self, id: Uuid) -> Result<(), Error> {
        let command = Command::EndSession { session: id };
        let request = CommandRequest::without_session(command);
        self.cluster.send_without_session(&request)
    }

    /// Like [`Cluster::allocation_at`], but doesn't wait for the allocation's servers to zero its
    /// memory. A new allocation might therefore still contain old bytes.
    pub fn peek_allocation_at(&self, addr: u64) -> Result<Option<Allocation>, Error> {
        self.cluster.query_allocation(&Query::At { addr })
    }

    /// Makes all calls of this client and its clones fail as soon as they find a server down. Call
    /// it when you shut the cluster down, so that they don't wait for servers that won't return.
    pub fn stop_waiting(&self) {
        self.cluster.outages().stop_waiting();
    }

    /// Fails if this is a scratch cluster that is known to have lost memory for good.
    pub fn check_not_lost(&self) -> Result<(), Error> {
        self.cluster.check_not_lost()
    }

    /// Applies this client's [rule for outages](crate#outages) to an operation that reaches the
    /// cluster in another way, such as taking a snapshot. We repeat `operation` for as long as
    /// `is_outage` accepts its error, for up to [`Options::timeout`](crate::Options::timeout) after
    /// the first one.
    pub fn retry_during_outage<T, E: Display + From<Error>>(
        &self,
        is_outage: impl Fn(&E) -> bool,
        mut operation: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let outages = self.cluster.outages();
        let must_wait = |error: &E| outages.waits() && is_outage(error);
        // The operation can take long, so the timeout only starts at its first failure.
        match operation() {
            Err(error) if must_wait(&error) => outages.retry_while(must_wait, operation),
            result => result,
        }
    }
}
