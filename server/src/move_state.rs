//! The state that a server's threads share while its memory is moved from a *source* process to a
//! *target* process.
//!
//! It consists of the *gate* in the segment's header, which says whether the memory may be served,
//! our view of the move in the metadata log, and the progress that we report. The `moves` crate
//! defines the rules. Replicated memory is never moved in this way, so its gate stays open and this
//! state is unused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_meta::MetadataState;
use mcomp_moves::{Gate, LogView, MoveAction, Stage};
use mcomp_net::Stream;
use mcomp_shm::Segment;
use mcomp_wire::Status;
use mcomp_wire::members::MemberState;
use mcomp_wire::moves::{MovePhase, MoveProgress};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::memory::RequestError;

/// How long a request waits for the log to commit or cancel a move before it is rejected. This is
/// long enough that most requests need only one retry, and short enough that no client times out.
const DECISION_TIMEOUT: Duration = Duration::from_millis(500);

/// What the metadata log currently says about moves that involve this process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MoveView {
    pub(crate) log: LogView,
    /// The address of the process that the memory is moving from, or empty if no move is in
    /// progress.
    pub(crate) source: String,
    /// The address of the process that the memory is moving to, or empty if no move is in progress.
    pub(crate) target: String,
}

/// A copy of the move's state at one instant.
#[derive(Clone, Debug)]
pub(crate) struct MoveStatus {
    pub(crate) view: MoveView,
    /// When the move's gate last changed its stage, or when the server started if it never has.
    pub(crate) since: Instant,
    /// The address of the process that has replaced us as this server. Set once the cluster no
    /// longer needs us.
    pub(crate) replaced_by: Option<String>,
    /// Incremented on every change that the thread driving the move might have to act on.
    version: u64,
}

/// A lock guard that grants the exclusive right to open or close the memory for a move, or to apply
/// log entries to the memory.
pub(crate) type GateGuard<'a> = MutexGuard<'a, ()>;

#[derive(Debug)]
pub(crate) struct MoveState {
    segment: Arc<Segment>,
    /// Serializes opening and closing the memory for a move with applying log entries. It is also
    /// held while the memory is wiped. Acquire it before all other locks except
    /// `ServerContext::outgoing`.
    gate_lock: Mutex<()>,
    /// The move's status and progress. No other lock is acquired while this one is held.
    tracked: Mutex<TrackedMove>,
    /// Signalled whenever `MoveStatus::version` changes, including when the server stops.
    changed: Condvar,
}

#[derive(Debug)]
struct TrackedMove {
    move_status: MoveStatus,
    progress: MoveProgress,
    /// When we, as the move's target, last asked the source to stop serving. We use this to report
    /// the length of the pause.
    paused_at: Option<Instant>,
    /// The target's connection to the source. We shut it down to interrupt the copy if the move is
    /// decided or the server stops.
    link: Option<Stream>,
    is_stopping: bool,
}

impl MoveView {
    /// Extracts the view of one process from the metadata. The source and the target of a move
    /// share a server ID, so the process is identified by `server` together with its `disk` ID.
    pub(crate) fn of(state: &MetadataState, server: u32, disk: u64) -> MoveView {
        let members = state.members();
        let moving = members
            .moving
            .as_ref()
            .filter(|moving| moving.server == server);
        let member_state = members
            .process(server, disk)
            .map(|(member_state, _)| member_state);
        let log = LogView {
            index: state.index(),
            undecided: moving.map(|moving| moving.attempt),
            switched: state.last_switch(server),
            is_server: member_state == Some(MemberState::Present),
            is_target: member_state == Some(MemberState::Target),
            is_leaving: member_state == Some(MemberState::Leaving)
                && members.address(server).is_some(),
        };
        let source = match moving {
            Some(_) => members.address(server).unwrap_or_default(),
            None => "",
        };
        let target = members.target_address(server).unwrap_or_default();
        MoveView {
            log,
            source: source.to_owned(),
            target: target.to_owned(),
        }
    }
}

impl MoveState {
    pub(crate) fn new(segment: Arc<Segment>) -> Arc<MoveState> {
        let move_status = MoveStatus {
            view: MoveView::default(),
            since: Instant::now(),
            replaced_by: None,
            version: 0,
        };
        let tracked = TrackedMove {
            move_status,
            progress: MoveProgress::default(),
            paused_at: None,
            link: None,
            is_stopping: false,
        };
        Arc::new(MoveState {
            segment,
            gate_lock: Mutex::default(),
            tracked: Mutex::new(tracked),
            changed: Condvar::new(),
        })
    }

    pub(crate) fn move_status(&self) -> MoveStatus {
        self.tracked.lock().move_status.clone()
    }

    pub(crate) fn log(&self) -> LogView {
        self.tracked.lock().move_status.view.log
    }

    pub(crate) fn next_step(&self) -> Option<MoveAction> {
        self.segment.move_gate().next_step(&self.log())
    }

    pub(crate) fn may_apply(&self) -> bool {
        self.segment.move_gate().may_apply(&self.log())
    }

    pub(crate) fn lock_gate(&self) -> GateGuard<'_> {
        self.gate_lock.lock()
    }

    pub(crate) fn try_lock_gate_for(&self, timeout: Duration) -> Option<GateGuard<'_>> {
        self.gate_lock.try_lock_for(timeout)
    }

    /// Updates our view of the metadata log after a batch of entries, and wakes waiting threads if
    /// anything relevant to the move has changed.
    pub(crate) fn set_view(&self, _gate_guard: &GateGuard<'_>, view: MoveView) {
        let gate = self.segment.move_gate();
        let mut tracked = self.tracked.lock();
        let before = tracked.move_status.view.log;
        let after = view.log;
        tracked.move_status.view = view;
        if after.is_target || (after.is_server && !before.is_server) {
            tracked.move_status.replaced_by = None;
        }
        if before.undecided != after.undecided {
            tracked.close_link();
        }
        let unchanged = LogView {
            index: after.index,
            ..before
        };
        if after != unchanged || gate.next_step(&before) != gate.next_step(&after) {
            self.announce(&mut tracked);
        }
    }

    /// Closes the memory for a move, by storing `gate` in the segment. Returns `false` and leaves
    /// it unchanged if it is already closed for another reason, such as a restore.
    pub(crate) fn close(&self, gate_guard: &GateGuard<'_>, gate: Gate) -> bool {
        // Set the time before closing. Requests that find the memory closed compute their deadline
        // from it, and wouldn't wait at all if they saw the old value.
        self.tracked.lock().move_status.since = Instant::now();
        let was_open = self.segment.close_for_move(gate);
        if was_open {
            self.set_gate(gate_guard, gate);
        }
        was_open
    }

    pub(crate) fn set_gate(&self, _gate_guard: &GateGuard<'_>, gate: Gate) {
        let mut tracked = self.tracked.lock();
        if (self.segment.move_gate().stage, gate.stage) == (Stage::Complete, Stage::Open) {
            let pause_us = tracked
                .paused_at
                .take()
                .map(|at| at.elapsed().as_micros() as u64);
            let progress = tracked.progress_of(gate.attempt);
            progress.phase = MovePhase::Done;
            progress.pause_us = pause_us;
        }
        self.segment.set_move_gate(gate);
        tracked.move_status.since = Instant::now();
        tracked.move_status.replaced_by = None;
        self.announce(&mut tracked);
        drop(tracked);
        tracing::info!(
            stage = ?gate.stage,
            attempt = gate.attempt,
            "the gate of a move has changed"
        );
    }

    /// Records that the process at `address` has replaced us as this server, and that the cluster
    /// no longer needs us.
    pub(crate) fn note_replaced(&self, address: &str) {
        let mut tracked = self.tracked.lock();
        tracked.move_status.replaced_by = Some(address.to_owned());
        self.announce(&mut tracked);
    }

    /// Waits until the move's status has changed since `seen`, the server stops, or `timeout`
    /// expires.
    pub(crate) fn wait_after(&self, seen: &MoveStatus, timeout: Duration) {
        let is_same = |tracked: &mut TrackedMove| {
            tracked.move_status.version == seen.version && !tracked.is_stopping
        };
        self.changed
            .wait_while_for(&mut self.tracked.lock(), is_same, timeout);
    }

    /// Wakes all waiting threads because the server is stopping, and interrupts the copy if we are
    /// the target of a move.
    pub(crate) fn stop(&self) {
        let mut tracked = self.tracked.lock();
        tracked.is_stopping = true;
        tracked.close_link();
        self.announce(&mut tracked);
    }

    /// Registers the target's connection to the source, so that it is shut down when this move
    /// attempt is decided or the server stops. `None` unregisters the connection.
    pub(crate) fn watch_link(&self, attempt: u64, link: Option<Stream>) {
        let mut tracked = self.tracked.lock();
        tracked.link = link;
        if tracked.is_stopping || tracked.move_status.view.log.undecided != Some(attempt) {
            tracked.close_link();
        }
    }

    fn announce(&self, tracked: &mut TrackedMove) {
        tracked.move_status.version += 1;
        self.changed.notify_all();
    }
}

/// Checks that keep requests away from memory that is moving or has moved.
impl MoveState {
    /// Like [`MoveState::check`], but if the memory is only closed until the log commits or cancels
    /// the move, first waits briefly for that decision.
    pub(crate) fn check_after_decision(&self) -> Result<(), RequestError> {
        if self.segment.is_closed_by_move() {
            let mut tracked = self.tracked.lock();
            // On the move's target, start the wait now. Clients only come here once the move has
            // committed, so our memory is about to open, no matter how long ago the copy finished.
            let is_target = self.segment.move_gate().stage == Stage::Complete;
            let since = if is_target {
                Instant::now()
            } else {
                tracked.move_status.since
            };
            let deadline = since + DECISION_TIMEOUT;
            let is_undecided = |tracked: &mut TrackedMove| {
                self.segment.move_gate().awaits_decision() && !tracked.is_stopping
            };
            self.changed
                .wait_while_until(&mut tracked, is_undecided, deadline);
        }
        self.check()
    }

    /// Rejects a request with `Moved` if another process might be serving this server's memory.
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        if self.segment.is_closed_by_move() {
            return Err(moved());
        }
        if self.segment.move_gate().stage == Stage::Empty {
            let log = self.log();
            if log.index > 0 && !log.is_server {
                return Err(moved());
            }
        }
        Ok(())
    }

    /// Rejects a metadata request with `Moved` once the memory has moved away for good, because
    /// this process is about to leave the Raft group.
    pub(crate) fn check_not_gone(&self) -> Result<(), RequestError> {
        if self.segment.move_gate().stage == Stage::Gone {
            Err(moved())
        } else {
            Ok(())
        }
    }

    /// Like [`MoveState::check_after_decision`], but for a handshake that opens or resumes a client
    /// session. A move's source accepts these even after it has closed, so that clients can still
    /// retrieve their cached replies.
    pub(crate) fn check_session(&self) -> Result<(), RequestError> {
        match self.segment.move_gate().stage {
            Stage::Open | Stage::Closed | Stage::Gone => Ok(()),
            Stage::Empty | Stage::Incoming | Stage::Complete => self.check_after_decision(),
        }
    }
}

/// Tracks the move's progress for status reports.
impl MoveState {
    pub(crate) fn set_phase(&self, attempt: u64, phase: MovePhase) {
        self.tracked.lock().progress_of(attempt).phase = phase;
    }

    /// Records why the move can't make progress. An empty string clears the reason.
    pub(crate) fn set_blocker(&self, attempt: u64, blocker: String) {
        self.tracked.lock().progress_of(attempt).blocker = blocker;
    }

    pub(crate) fn add_copied(&self, attempt: u64, bytes: u64) {
        self.tracked.lock().progress_of(attempt).copied_bytes += bytes;
    }

    /// Resets the progress, because a copy of `total_bytes` is starting.
    pub(crate) fn note_copy_started(&self, attempt: u64, total_bytes: u64) {
        let begun = MoveProgress {
            attempt,
            phase: MovePhase::Copying,
            total_bytes,
            ..MoveProgress::default()
        };
        self.tracked.lock().progress = begun;
    }

    /// Records that we, the move's target, are now asking the source to stop serving.
    pub(crate) fn note_pause(&self) {
        self.tracked.lock().paused_at = Some(Instant::now());
    }

    /// Returns the progress of the current move, or else of the completed move that brought the
    /// memory here or took it away.
    pub(crate) fn progress(&self) -> Option<MoveProgress> {
        let gate = self.segment.move_gate();
        let mut tracked = self.tracked.lock();
        let (attempt, phase) = match (gate.stage, tracked.move_status.view.log.undecided) {
            (Stage::Closed | Stage::Complete, _) => (gate.attempt, Some(MovePhase::Closed)),
            (_, Some(attempt)) => (attempt, None),
            (Stage::Gone, None) => (gate.attempt, Some(MovePhase::Done)),
            (_, None) => {
                let is_done = tracked.progress.phase == MovePhase::Done;
                return is_done.then(|| tracked.progress.clone());
            }
        };
        let progress = tracked.progress_of(attempt).clone();
        Some(MoveProgress {
            phase: phase.unwrap_or(progress.phase),
            ..progress
        })
    }
}

impl TrackedMove {
    fn close_link(&mut self) {
        if let Some(link) = self.link.take() {
            link.shutdown();
        }
    }

    /// Returns the progress of `attempt`, discarding the progress of any other attempt.
    fn progress_of(&mut self, attempt: u64) -> &mut MoveProgress {
        if self.progress.attempt != attempt {
            self.progress = MoveProgress {
                attempt,
                ..MoveProgress::default()
            };
        }
        &mut self.progress
    }
}

/// Returns the error for a request to a server that is being moved or has moved.
pub(crate) fn moved() -> RequestError {
    RequestError::new(
        Status::Moved,
        "this server is being moved, or has moved: see `mcomp member ls`",
    )
}
