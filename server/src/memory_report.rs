//! Report of this server's memory to the metadata, which notices when memory was lost.
//!
//! Without replicas, the metadata records the segment id of each server. A server with a new
//! segment reports it, and serves no memory before a majority of the servers has replied. If the
//! server had another segment before, its memory was lost. Requests then get [`Status::MemoryLost`]
//! until a restore is complete or an operator accepts the loss. Either makes the new segment the
//! recorded one. If the old segment is found again, it is simply served.
//!
//! A new cluster has no metadata until its last server is started. A server that has also lost its
//! log cannot tell that from a cluster whose other servers are down. So new memory waits, except in
//! a new cluster on one machine.
//!
//! Replicated blocks are rebuilt instead: see `replica::rebuild`.

use std::time::Instant;

use mcomp_config::Config;
use mcomp_net::is_loopback;
use mcomp_shm::{MemoryState, ReplicaState, SegmentReader, ShmError};
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{Command, CommandRequest, CommandResult};
use mcomp_wire::{Remedy, Status};
use uuid::Uuid;

use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::metadata::{LogStatus, was_log_used};
use crate::restore::reason_if_closed;
use crate::session::deferred_reply::TIMEOUT;

impl ServerContext {
    /// Closes new memory. Call this before the first client connects.
    pub(crate) fn close_new_memory(&self) {
        if self.replicas.is_none()
            && self.segment.life() == ReplicaState::Unknown
            && !self.segment.is_closed()
        {
            self.segment.set_memory_state(MemoryState::New);
        }
    }

    /// Whether new memory may be served before a majority has accepted it.
    pub(crate) fn may_serve_early(&self, config: &Config) -> bool {
        self.segment.life() == ReplicaState::Unknown && is_new_on_one_machine(config, self.id)
    }

    /// Tries to report the memory, and returns whether a majority has replied.
    pub(crate) fn try_memory_report(&self, serves_early: bool) -> bool {
        let is_new = self.segment.life() == ReplicaState::Unknown;
        match (self.metadata.status.log(), self.segment.memory_state()) {
            // Another process is the server, so the metadata has recorded its memory.
            (LogStatus::Joined, _)
                if self.metadata.status.summary().member_state != Some(MemberState::Present) => {}
            (LogStatus::Joined, _) => match self.report_memory(false) {
                Ok(is_lost) => {
                    self.end_report(is_lost);
                    return true;
                }
                Err(error) => {
                    tracing::debug!(reason = error.message, "the memory is not reported yet");
                }
            },
            (LogStatus::New, MemoryState::New) if serves_early => {
                self.set_memory_state(MemoryState::Accepted)
            }
            // A server with a log can be reached now.
            (LogStatus::Waiting | LogStatus::Lost, MemoryState::Accepted) if is_new => {
                self.set_memory_state(MemoryState::New);
            }
            _ => {}
        }
        false
    }

    /// Makes this memory the recorded one, in place of lost memory.
    pub(crate) fn replace_lost_memory(&self) -> Result<(), RequestError> {
        if self.segment.memory_state() != MemoryState::Accepted {
            self.report_memory(true)?;
            self.end_report(false);
        }
        Ok(())
    }

    /// Accepts the loss of this server's memory for an operator.
    pub(crate) fn accept_loss(&self) -> Result<(), RequestError> {
        match self.segment.memory_state() {
            _ if self.segment.is_restoring() => reason_if_closed(&self.segment).map_or(Ok(()), Err),
            MemoryState::Lost => self.replace_lost_memory(),
            _ => Err(RequestError::new(
                Status::Invalid,
                "this server has lost nothing of its memory, as far as it knows",
            )),
        }
    }

    /// Waits for a while until new memory is accepted, or known to have replaced lost memory.
    #[cold]
    pub(crate) fn wait_for_memory_report(&self) {
        if self.segment.memory_state() != MemoryState::New || self.moves.check().is_err() {
            return;
        }
        let deadline = Instant::now() + TIMEOUT;
        let mut guard = self.pause.lock();
        while self.segment.memory_state() == MemoryState::New && !self.is_stopping() {
            if self.resume.wait_until(&mut guard, deadline).timed_out() {
                break;
            }
        }
    }

    /// Returns whether the memory of this server was lost. `replaces` makes the present memory the
    /// recorded one.
    fn report_memory(&self, replaces: bool) -> Result<bool, RequestError> {
        let memory = Uuid::from_bytes(self.segment.segment_id());
        let command = Command::ReportMemory {
            server: self.id,
            memory,
            replaces,
        };
        let request = CommandRequest::without_session(command);
        match self.metadata.command(request)?.result {
            CommandResult::MemoryReported { is_lost } => Ok(is_lost),
            other => Err(RequestError::new(
                Status::Internal,
                format!("unexpected reply to a report: {other:?}"),
            )),
        }
    }

    fn end_report(&self, is_lost: bool) {
        if is_lost {
            let id = self.id;
            let remedy = Remedy::RestoreOrAcceptLoss(self.id);
            tracing::error!(
                "the memory of server {id} was lost, for example because its machine was \
                 restarted: {remedy}"
            );
            return self.set_memory_state(MemoryState::Lost);
        }
        // Stored first: a server that is killed in between reports the memory again.
        self.segment.set_life(ReplicaState::Complete);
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

/// Whether all servers are on this machine, and the files of the others show no earlier start of
/// the cluster.
fn is_new_on_one_machine(config: &Config, id: u32) -> bool {
    let has_run = |other: u32| {
        let log = config.metadata_file(other);
        // A server completes its segment before it creates its log. So the log is checked first.
        let has_log = log.exists();
        match SegmentReader::open(config.name(), other) {
            // A new segment follows an old log only after a moment.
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
