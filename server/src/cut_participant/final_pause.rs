//! This server's part in a *final pause*, which keeps clients from changing anything while a
//! cluster saves the snapshot that ends it. That snapshot then has every acknowledged write.
//!
//! The pause is a word in the segment, which three places check:
//!
//! - `ServerContext::admit` rejects modifying data requests with PAUSED.
//! - The metadata's driver does the same with commands that change the allocations.
//! - The pager grants no more write access. Programs can store to the pages that they already have,
//!   but the snapshot's cut takes those away.
//!
//! Reads, sessions, locks, the pagers' write-backs and restores go on.
//!
//! The pause belongs to the connections that have sent PAUSE_WRITES, its *owners*, and ends when
//! the last one is closed. If a connection breaks instead, or this server restarts, we wait for the
//! owner to return.
//!
//! After a successful save, the owner asks for the pause to outlast it, for a limited time. If we
//! stop with the owner, the pause ends at our stop. If only another host goes down, it lasts across
//! our restarts, until the memory is restored or the master finds that nothing was lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_pager::Pager;
use mcomp_shm::Segment;
use mcomp_wire::control::{PauseWrites, ServerState, WritesPaused};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Problem, ProblemKind, Remedy, Status};
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::memory::RequestError;
use crate::metadata::LogControl;

/// How long we wait for an owner to connect again. It tries several times in each second.
const RETURN_TIMEOUT: Timeout = Timeout::from_secs(15);
/// How long PAUSE_WRITES waits for earlier changes, before we tell the owner to ask again.
const DRAIN_TIMEOUT: Timeout = Timeout::from_secs(2);

#[derive(Debug)]
pub(crate) struct FinalPause {
    segment: Arc<Segment>,
    pager: Option<Arc<Pager>>,
    connections: Arc<Connections>,
    log: LogControl,
    /// Held while we change the segment's word, and acquired before the pager's locks.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The IDs of the owners' connections, oldest first.
    owners: Vec<u64>,
    /// Until when we wait for an owner whose connection has broken.
    owner_due: Option<Instant>,
    /// Set once the snapshot is saved, if this server is about to stop.
    kept_until: Option<Instant>,
    /// The number of the last pause whose earlier changes are known to have finished.
    drained: Option<u64>,
}

impl FinalPause {
    pub(crate) fn new(
        segment: Arc<Segment>,
        pager: Option<Arc<Pager>>,
        connections: Arc<Connections>,
        log: LogControl,
    ) -> FinalPause {
        let state = State {
            owner_due: Some(Instant::now() + RETURN_TIMEOUT.get()),
            ..State::default()
        };
        FinalPause {
            segment,
            pager,
            connections,
            log,
            state: Mutex::new(state),
        }
    }

    /// Handles PAUSE_WRITES. After a success, each change that we acknowledge is already in the
    /// memory or in the log. After BUSY the pause holds too, but an earlier change is running.
    pub(crate) fn hold(
        &self,
        connection: u64,
        request: &PauseWrites,
    ) -> Result<WritesPaused, RequestError> {
        let mut state = self.state.lock();
        if !state.owners.contains(&connection) {
            state.owners.push(connection);
        }
        state.owner_due = None;
        let keep = Duration::from_secs(request.keep_secs.into());
        if request.is_for_other_host {
            self.segment.await_other_host(keep);
        } else if !keep.is_zero() {
            state.kept_until = Some(Instant::now() + keep);
        }
        let number = self.segment.begin_final_pause();
        let is_drained = state.drained == Some(number);
        drop(state);
        if !is_drained {
            self.drain()?;
            self.state.lock().drained = Some(number);
        }
        let pager = self.pager.as_ref();
        let has_unseen_stores = pager.is_some_and(|pager| pager.has_unseen_stores());
        let state = self.state.lock();
        Ok(WritesPaused {
            number,
            has_unseen_stores,
            is_first: state.owners.first() == Some(&connection),
            is_saved: state.kept_until.is_some() || self.segment.awaits_other_host(),
            expects_stop: state.kept_until.is_some() || state.owners.len() > 1,
        })
    }

    /// Returns the state of a server that has nothing worse to report.
    pub(crate) fn server_state(&self) -> ServerState {
        if !self.segment.is_in_final_pause() {
            ServerState::Serving
        } else if self.segment.awaits_other_host() {
            ServerState::PausedForReboot
        } else {
            ServerState::Paused
        }
    }

    /// Returns a health problem while writes are paused.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let (text, remedy) = match self.server_state() {
            ServerState::Paused => (
                "writes are paused for a last snapshot",
                "wait until the servers have stopped, and start them again",
            ),
            ServerState::PausedForReboot => (
                "writes are paused, because a host is rebooting and a restore would undo them",
                "wait until its server and snapshot process run again",
            ),
            _ => return None,
        };
        Some(Problem::new(
            ProblemKind::Paused,
            text,
            Remedy::plain(remedy),
        ))
    }

    /// Waits for the changes that began before the pause.
    fn drain(&self) -> Result<(), RequestError> {
        let deadline = Instant::now() + DRAIN_TIMEOUT.get();
        let has_time = || Instant::now() < deadline;
        if let Some(pager) = &self.pager {
            pager.apply_final_pause();
        }
        self.connections.wait_for_requests_while(has_time);
        if has_time() && self.log.await_allocation_changes(deadline) {
            return Ok(());
        }
        let message = "a request that began before the pause is still running: try again";
        Err(RequestError::new(Status::Busy, message))
    }

    /// Forgets a connection that has ended. Unless its peer has closed it, that peer might still be
    /// saving.
    pub(crate) fn connection_ended(&self, connection: u64, is_closed_by_peer: bool) {
        let mut state = self.state.lock();
        let was_owner = state.owners.contains(&connection);
        state.owners.retain(|owner| *owner != connection);
        if was_owner && !is_closed_by_peer {
            state.owner_due = Some(Instant::now() + RETURN_TIMEOUT.get());
        }
        drop(state);
        self.end_if_abandoned();
    }

    /// Ends a pause that has no owner, and whose deadlines have passed. Call this periodically.
    pub(crate) fn end_if_abandoned(&self) {
        let mut state = self.state.lock();
        let is_awaited = state.owner_due.max(state.kept_until) > Some(Instant::now());
        if state.owners.is_empty() && !is_awaited && !self.segment.awaits_other_host() {
            self.end(&mut state);
        }
    }

    /// Ends a pause that was only waiting for this server to stop.
    pub(crate) fn end_at_stop(&self) {
        let mut state = self.state.lock();
        if state.kept_until.is_some() && !self.segment.awaits_other_host() {
            self.end(&mut state);
        }
    }

    /// Ends a pause whose snapshot is saved, because the memory has been restored.
    pub(crate) fn end_if_saved(&self) {
        let mut state = self.state.lock();
        if state.kept_until.is_some() || self.segment.awaits_other_host() {
            self.end(&mut state);
        }
    }

    fn end(&self, state: &mut State) {
        state.kept_until = None;
        if self.segment.is_in_final_pause() {
            self.segment.end_final_pause();
            if let Some(pager) = &self.pager {
                pager.apply_final_pause();
            }
        }
    }
}
