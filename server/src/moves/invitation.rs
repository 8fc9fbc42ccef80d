//! Handles the special case of moving a cluster's only server.
//!
//! The target's mcomp.cfg lists no other server, so the target can't know that a cluster already
//! exists, and bootstraps its own. The source therefore *invites* it. If the target's own cluster
//! was never used, the target abandons it and restarts without a log. The next invitation then
//! tells it where to find the source.
//!
//! In a cluster that has grown from a single server, the Raft leader likewise invites a server 0
//! that has bootstrapped a cluster of its own.

use mcomp_meta::check_records;
use mcomp_moves::Stage;
use mcomp_shm::MemoryState;
use mcomp_wire::Status;
use mcomp_wire::members::ServerRecord;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::moves::MovePhase;

use super::blocker::Blocker;
use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::move_state::MoveStatus;

impl ServerContext {
    /// Returns the current move attempt if we have to contact its target ourselves. That is the
    /// case if we are the cluster's only server, and the target hasn't started copying.
    pub(super) fn attempt_to_invite(&self, move_status: &MoveStatus) -> Option<u64> {
        let log = move_status.view.log;
        let is_alone =
            log.is_server && self.servers() == 1 && self.segment.move_gate().stage == Stage::Open;
        let attempt = log.undecided?;
        if is_alone && self.moves.progress()?.phase == MovePhase::Waiting {
            Some(attempt)
        } else {
            None
        }
    }

    /// Invites the process at `target` to join us, by sending it the cluster's ID and server list.
    pub(super) fn invite(&self, target: &str) -> Result<(), Blocker> {
        let Ok(QueryResult::Members(list)) = self.metadata.query(Query::LocalMembers) else {
            return Ok(());
        };
        let sent = self.connector.invite(target, self.id, &list);
        sent.map_err(|error| Blocker::InvitationRejected {
            target: target.to_owned(),
            error,
        })
    }

    /// Handles an invitation to join the cluster with this ID and server list. If we have
    /// bootstrapped a cluster of our own in the meantime, we abandon it, provided that it was never
    /// used.
    pub(crate) fn accept_invitation(
        &self,
        cluster: u64,
        list: MembersReport,
    ) -> Result<(), RequestError> {
        let is_meant = |(server, _, record): (u32, _, &ServerRecord)| {
            server == self.id && record.location.address == self.connector.book.own_address()
        };
        let is_valid = check_records(&list).is_ok() && list.processes().any(is_meant);
        if is_valid && [0, cluster].contains(&self.segment.log_id()) {
            // Any peer with the node role could have sent this list. So we trust it only if we have
            // no memory, no log, and no other server to ask.
            let is_empty =
                self.segment.move_gate().stage == Stage::Empty && self.moves.log().index == 0;
            if is_empty && self.servers() == 1 && self.replicas.is_none() {
                self.metadata.adopt_invitation(&list);
            }
            return Ok(());
        }
        if !is_valid || self.servers() != 1 || self.replicas.is_some() {
            let message =
                "its mcomp.cfg must list one server without replicas, at the address of the move";
            return Err(RequestError::new(Status::WrongCluster, message));
        }
        self.abandon_cluster()
    }

    /// Abandons the cluster that this process has bootstrapped: closes the memory, and asks to be
    /// restarted without it. Fails if the cluster is in use.
    fn abandon_cluster(&self) -> Result<(), RequestError> {
        let is_unused = || {
            let counts = self.metadata.status.summary().counts;
            self.segment.bytes_used() == 0 && counts.allocations == 0 && counts.sessions == 0
        };
        let _gate_guard = self.moves.lock_gate();
        let state = self.segment.memory_state();
        if let Some(on_invited) = &self.on_invited
            && is_unused()
        {
            self.segment.set_memory_state(MemoryState::New);
            self.connections.wait_for_requests(0);
            if is_unused() {
                tracing::warn!(
                    "this process belongs to another cluster: it abandons the empty cluster that \
                     it has bootstrapped"
                );
                on_invited.call(());
                return Ok(());
            }
            self.segment.set_memory_state(state);
        }
        let message = "it serves another cluster with the same name: stop it, run `mcomp purge` \
                       there, and start it again";
        Err(RequestError::new(Status::WrongCluster, message))
    }
}
