//! Detects that an unreplicated server has lost its memory, for example in a reboot, so that it
//! doesn't serve zeros in place of the lost data.
//!
//! The metadata log records the ID of each server's segment. A server that starts with a new
//! segment *reports* its ID to the log, and keeps the memory closed until that report has
//! committed. If the log had a different segment for this server, the old memory was lost. Requests
//! then fail with [`Status::MemoryLost`] until a restore completes or an operator accepts the loss.
//! Either of those records the new segment in the log. If the old segment turns up again before
//! then, it is simply served.
//!
//! A new cluster has no metadata log until all its servers have started. A server that has lost
//! both its memory and its log can't tell that situation apart from an existing cluster whose other
//! servers are down. So new memory always waits for its report, except in a new cluster that runs
//! entirely on one machine.
//!
//! Replicated memory is rebuilt from the other replicas instead; see `replica::rebuild`.

use std::time::Instant;

use mcomp_config::Config;
use mcomp_net::is_loopback;
use mcomp_shm::{MemoryState, ReplicaState, SegmentReader, ShmError};
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{Command, CommandRequest, CommandResult, OnLoss};
use mcomp_wire::timeouts::LOG_TIMEOUT;
use mcomp_wire::{Remedy, Status};
use uuid::Uuid;

use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::metadata::{LogStatus, was_log_used};
use crate::restore::reason_if_closed;

impl ServerContext {
    /// Closes a newly created segment to requests, until the metadata log confirms that it doesn't
    /// replace lost memory. Call this before the first client can connect.
    pub(crate) fn close_new_memory(&self) {
        if self.replicas.is_none()
            && self.segment.replica_state() == ReplicaState::Unknown
            && !self.segment.is_closed()
        {
            self.segment.set_memory_state(MemoryState::New);
        }
    }

    /// Whether we can serve a newly created segment without waiting for the metadata log to confirm
    /// that no earlier memory was lost.
    pub(crate) fn may_serve_early(&self, config: &Config) -> bool {
        self.segment.replica_state() == ReplicaState::Unknown
            && is_new_on_one_machine(config, self.id)
    }

    /// Tries to report our segment's ID to the metadata log, and opens the memory unless the log
    /// shows that an earlier segment was lost. Returns true once the report has committed.
    pub(crate) fn try_memory_report(&self, serves_early: bool) -> bool {
        let is_new = self.segment.replica_state() == ReplicaState::Unknown;
        match (self.metadata.status.log(), self.segment.memory_state()) {
            // Another process currently acts as this server, so the log must keep that process's
            // segment rather than ours.
            (LogStatus::Joined, _)
                if self.metadata.status.summary().member_state != Some(MemberState::Present) => {}
            (LogStatus::Joined, _) => match self.report_memory(OnLoss::Wait) {
                Ok(is_lost) => {
                    self.apply_report(is_lost);
                    return true;
                }
                Err(error) => {
                    tracing::debug!(reason = error.message, "the memory is not reported yet");
                }
            },
            (LogStatus::New, MemoryState::New) if serves_early => {
                self.set_memory_state(MemoryState::Accepted)
            }
            // We opened the memory early because the cluster seemed new, but have since learned
            // that it already had a log. Close the memory again until the report has committed.
            (LogStatus::Waiting | LogStatus::Lost, MemoryState::Accepted) if is_new => {
                self.set_memory_state(MemoryState::New);
            }
            _ => {}
        }
        false
    }

    /// Records our segment in the metadata log in place of a lost one, and accepts it as the
    /// server's memory.
    pub(crate) fn replace_lost_memory(&self, on_loss: OnLoss) -> Result<(), RequestError> {
        if self.segment.memory_state() != MemoryState::Accepted {
            self.report_memory(on_loss)?;
            self.apply_report(false);
        }
        Ok(())
    }

    /// Handles an operator's decision to accept that this server's memory was lost, and to continue
    /// with the new segment.
    pub(crate) fn accept_loss(&self) -> Result<(), RequestError> {
        match self.segment.memory_state() {
            _ if self.segment.is_restoring() => reason_if_closed(&self.segment).map_or(Ok(()), Err),
            MemoryState::Lost => self.replace_lost_memory(OnLoss::Accept),
            _ => Err(RequestError::new(
                Status::Invalid,
                "this server has lost nothing of its memory, as far as it knows",
            )),
        }
    }

    /// If our segment is new, waits briefly for the metadata log to tell us whether this server had
    /// an earlier segment, whose data would now be lost. Until we know, the memory can't be served.
    #[cold]
    pub(crate) fn wait_for_memory_report(&self) {
        if self.segment.memory_state() != MemoryState::New || self.moves.check().is_err() {
            return;
        }
        let deadline = Instant::now() + LOG_TIMEOUT.get();
        let mut guard = self.pause.lock();
        while self.segment.memory_state() == MemoryState::New && !self.is_stopping() {
            if self.resume.wait_until(&mut guard, deadline).timed_out() {
                break;
            }
        }
    }

    /// Reports our segment's ID to the metadata log, and returns true if this server's earlier
    /// memory was lost.
    fn report_memory(&self, on_loss: OnLoss) -> Result<bool, RequestError> {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        let command = Command::ReportMemory {
            server: self.id,
            memory,
            on_loss,
        };
        let request = CommandRequest::without_session(command);
        let reply = self.metadata.command(request)?;
        if on_loss == OnLoss::Accept {
            // The command revokes the generations of child allocations. Until we have applied it,
            // we would serve our zeros to handles that are still open for them.
            self.metadata.await_index(reply.index, None, &self.moves)?;
        }
        match reply.result {
            CommandResult::MemoryReported { is_lost } => Ok(is_lost),
            other => Err(RequestError::new(
                Status::Internal,
                format!("unexpected reply to a report: {other:?}"),
            )),
        }
    }

    fn apply_report(&self, is_lost: bool) {
        if is_lost {
            let id = self.id;
            let remedy = Remedy::RestoreOrAcceptLoss(self.id);
            tracing::error!(
                "the memory of server {id} was lost, for example because its machine was \
                 restarted: {remedy}"
            );
            return self.set_memory_state(MemoryState::Lost);
        }
        // Mark the segment as complete before opening it. If we are killed between the two steps,
        // the next server simply reports the segment again.
        self.segment.set_replica_state(ReplicaState::Complete);
        self.set_memory_state(MemoryState::Accepted);
    }

    fn set_memory_state(&self, state: MemoryState) {
        let _guard = self.pause.lock();
        self.segment.set_memory_state(state);
        if state != MemoryState::Accepted
            && let Some(pager) = &self.pager
        {
            pager.revoke_known("the memory of its server was lost", |_| true);
        }
        self.resume.notify_all();
    }
}

/// Whether all servers are on this machine, and none of the other servers' files shows that the
/// cluster has run before.
fn is_new_on_one_machine(config: &Config, id: u32) -> bool {
    let has_run = |other: u32| {
        let log = config.metadata_file(other);
        // Check for the log before the segment, because a starting server creates them in the
        // opposite order. Otherwise we could miss its segment, see its brand-new log, and mistake
        // that for an earlier run.
        // A node daemon creates an empty file in advance, which doesn't count.
        let has_log = log.exists() && (!mcomp_shm::anonymous::is_link(&log) || was_log_used(&log));
        match SegmentReader::open(config.name(), other) {
            // Check the log file too, because a server that has just recreated its segment takes a
            // moment to store the ID of its existing log there.
            Ok(segment) => segment.log_id() != 0 || was_log_used(&log),
            Err(ShmError::Missing { .. } | ShmError::Unfinished { .. }) => has_log,
            Err(_) => true,
        }
    };
    config
        .servers()
        .iter()
        .all(|server| is_loopback(&server.address.to_string()))
        && !(0..config.n()).filter(|other| *other != id).any(has_run)
}
