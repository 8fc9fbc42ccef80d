//! The move of a cluster's only server.
//!
//! The mcomp.cfg of its target lists no other server. So the target cannot know that a cluster exists, and founds its own. The
//! source therefore *invites* it. The target gives its cluster up if that was never used, and starts again without a log. The
//! next invitation tells it where the source is.

use std::time::Duration;

use mcomp_meta::check_records;
use mcomp_moves::Stage;
use mcomp_shm::MemoryState;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::moves::MovePhase;
use mcomp_wire::{Kind, Status};

use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::move_state::Situation;

/// Timeout for the connection to the target, and for its reply.
const TIMEOUT: Duration = Duration::from_secs(1);

impl ServerContext {
    /// The attempt whose target this process must invite.
    pub(super) fn attempt_to_invite(&self, situation: &Situation) -> Option<u64> {
        let log = situation.view.log;
        let is_alone = log.is_server && self.servers() == 1 && self.segment.move_gate().stage == Stage::Open;
        let is_waiting = || self.moves.progress().is_some_and(|progress| progress.phase == MovePhase::Waiting);
        log.undecided.filter(|_| is_alone && is_waiting())
    }

    /// Sends the id of the cluster and its list of servers to the process at `target`.
    pub(super) fn invite(&self, target: &str) -> Result<(), String> {
        let Ok(QueryResult::Members(list)) = self.metadata.query(Query::LocalMembers) else { return Ok(()) };
        // The target may be started later.
        let Ok(mut connection) = self.connector.open_any_cluster(target, self.id, TIMEOUT) else { return Ok(()) };
        let sent = connection.call(Kind::MoveInvite, &(self.segment.log_id(), list));
        sent.map_err(|error| format!("the process at {target} does not become the target: {error}"))
    }

    /// Takes the invitation of the cluster with this id and this list.
    pub(crate) fn accept_invitation(&self, cluster: u64, list: MembersReport) -> Result<(), RequestError> {
        let is_meant = list.target_address(self.id) == Some(self.connector.book.own_address());
        let is_alone = list.servers.len() == 1 && self.servers() == 1 && self.replicas.is_none();
        if check_records(&list).is_err() || !is_meant || !is_alone {
            let message = "its mcomp.cfg must list one server without replicas, at the address of the move";
            return Err(RequestError::new(Status::WrongCluster, message));
        }
        if [0, cluster].contains(&self.segment.log_id()) {
            // The sender is not confirmed. So the list only says which process to ask, and never reaches the server itself.
            if !self.moves.log().is_server {
                self.metadata.ask_server_of(&list);
            }
            return Ok(());
        }
        self.give_up_cluster()
    }

    /// Closes the memory of a cluster that was never used, and asks for a new start without it.
    fn give_up_cluster(&self) -> Result<(), RequestError> {
        let is_unused = || self.segment.bytes_used() == 0 && self.metadata.status.summary().counts.allocations == 0;
        let (_turn, state) = (self.moves.turn(), self.segment.memory_state());
        if let Some(on_invited) = self.on_invited.as_ref().filter(|_| is_unused()) {
            self.segment.set_memory_state(MemoryState::New);
            self.connections.wait_for_requests(0);
            if is_unused() {
                tracing::warn!(
                    "this process is the target of a move: it gives up the empty cluster that it has founded"
                );
                on_invited.call();
                return Ok(());
            }
            self.segment.set_memory_state(state);
        }
        let message =
            "it serves another cluster with the same name: stop it, run `mcomp purge` there, and start it again";
        Err(RequestError::new(Status::WrongCluster, message))
    }
}
