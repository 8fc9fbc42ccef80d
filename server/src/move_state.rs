//! The state of a move that the threads of a server share: the gate, the log as far as it concerns
//! the move, and the progress.
//!
//! Crate `moves` has the rules. With replicas, the gate stays open and this state stays empty.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_meta::MetadataState;
use mcomp_moves::{Gate, LogView, Stage, Step};
use mcomp_net::Stream;
use mcomp_shm::Segment;
use mcomp_wire::Status;
use mcomp_wire::members::MemberState;
use mcomp_wire::moves::{MovePhase, MoveProgress};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::memory::RequestError;

/// Time for which requests wait for the decision. Most then need only one more attempt, and no
/// client reaches its timeout.
const HOLD: Duration = Duration::from_millis(500);

/// The log as far as it concerns the moves of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MoveView {
    pub(crate) log: LogView,
    /// Addresses of both processes of the undecided attempt; empty without one.
    pub(crate) source: String,
    pub(crate) target: String,
}

/// The state at one instant.
#[derive(Clone, Debug)]
pub(crate) struct MoveStatus {
    pub(crate) view: MoveView,
    /// Time of the last change of the gate, or of the start.
    pub(crate) since: Instant,
    /// Address of the server, after the cluster has become ready without this process.
    pub(crate) replaced_by: Option<String>,
    /// Grows with each change that may need a step.
    version: u64,
}

/// The right to change the gate, or to apply entries to the memory.
pub(crate) type Turn<'a> = MutexGuard<'a, ()>;

#[derive(Debug)]
pub(crate) struct MoveState {
    segment: Arc<Segment>,
    /// Taken before all other locks. Held while entries are applied, and while the memory is
    /// emptied.
    turn: Mutex<()>,
    /// Taken last.
    known: Mutex<TrackedMove>,
    /// Signalled with each new version, and at the stop.
    changed: Condvar,
}

#[derive(Debug)]
struct TrackedMove {
    move_status: MoveStatus,
    progress: MoveProgress,
    /// Time at which the target has asked for the close.
    paused_at: Option<Instant>,
    /// The target's connection to the source. It is shut down when the attempt or the server ends.
    link: Option<Stream>,
    is_stopping: bool,
}

impl MoveView {
    /// The view of the process with this server id and this disk.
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
        let known = TrackedMove {
            move_status,
            progress: MoveProgress::default(),
            paused_at: None,
            link: None,
            is_stopping: false,
        };
        Arc::new(MoveState {
            segment,
            turn: Mutex::default(),
            known: Mutex::new(known),
            changed: Condvar::new(),
        })
    }

    pub(crate) fn move_status(&self) -> MoveStatus {
        self.known.lock().move_status.clone()
    }

    pub(crate) fn log(&self) -> LogView {
        self.known.lock().move_status.view.log
    }

    pub(crate) fn next_step(&self) -> Option<Step> {
        self.segment.move_gate().next_step(&self.log())
    }

    pub(crate) fn may_apply(&self) -> bool {
        self.segment.move_gate().may_apply(&self.log())
    }

    pub(crate) fn turn(&self) -> Turn<'_> {
        self.turn.lock()
    }

    pub(crate) fn turn_within(&self, timeout: Duration) -> Option<Turn<'_>> {
        self.turn.try_lock_for(timeout)
    }

    /// Takes the view after a batch of entries.
    pub(crate) fn follow(&self, _turn: &Turn<'_>, view: MoveView) {
        let gate = self.segment.move_gate();
        let mut known = self.known.lock();
        let before = known.move_status.view.log;
        let after = view.log;
        known.move_status.view = view;
        if after.is_target || (after.is_server && !before.is_server) {
            known.move_status.replaced_by = None;
        }
        if before.undecided != after.undecided {
            known.close_link();
        }
        let unchanged = LogView {
            index: after.index,
            ..before
        };
        if after != unchanged || gate.next_step(&before) != gate.next_step(&after) {
            self.announce(&mut known);
        }
    }

    /// Closes open memory. Returns `false` without a change if it is closed for another reason.
    pub(crate) fn close(&self, turn: &Turn<'_>, gate: Gate) -> bool {
        // First, so that each request that meets the closed gate waits.
        self.known.lock().move_status.since = Instant::now();
        let was_open = self.segment.close_for_move(gate);
        if was_open {
            self.set_gate(turn, gate);
        }
        was_open
    }

    pub(crate) fn set_gate(&self, _turn: &Turn<'_>, gate: Gate) {
        let mut known = self.known.lock();
        if (self.segment.move_gate().stage, gate.stage) == (Stage::Complete, Stage::Open) {
            let pause_us = known
                .paused_at
                .take()
                .map(|at| at.elapsed().as_micros() as u64);
            let progress = known.progress_of(gate.attempt);
            progress.phase = MovePhase::Done;
            progress.pause_us = pause_us;
        }
        self.segment.set_move_gate(gate);
        known.move_status.since = Instant::now();
        known.move_status.replaced_by = None;
        self.announce(&mut known);
        drop(known);
        tracing::info!(
            stage = ?gate.stage,
            attempt = gate.attempt,
            "the gate of a move has changed"
        );
    }

    /// Notes that the cluster is ready without this process, and that its server is at `address`.
    pub(crate) fn note_replaced(&self, address: &str) {
        let mut known = self.known.lock();
        known.move_status.replaced_by = Some(address.to_owned());
        self.announce(&mut known);
    }

    /// Waits until the situation is newer than `seen`, at most for `timeout`.
    pub(crate) fn wait_after(&self, seen: &MoveStatus, timeout: Duration) {
        let is_same = |known: &mut TrackedMove| {
            known.move_status.version == seen.version && !known.is_stopping
        };
        self.changed
            .wait_while_for(&mut self.known.lock(), is_same, timeout);
    }

    /// Ends all waits, and the copy of a target.
    pub(crate) fn stop(&self) {
        let mut known = self.known.lock();
        known.is_stopping = true;
        known.close_link();
        self.announce(&mut known);
    }

    /// Ends `link` with the attempt, or with the server.
    pub(crate) fn watch_link(&self, attempt: u64, link: Option<Stream>) {
        let mut known = self.known.lock();
        known.link = link;
        if known.is_stopping || known.move_status.view.log.undecided != Some(attempt) {
            known.close_link();
        }
    }

    fn announce(&self, known: &mut TrackedMove) {
        known.move_status.version += 1;
        self.changed.notify_all();
    }
}

/// Requests.
impl MoveState {
    /// Waits for a while if the log is about to decide, and then rejects a request like
    /// [`MoveState::check`].
    pub(crate) fn hold(&self) -> Result<(), RequestError> {
        if self.segment.is_closed_by_move() {
            let mut known = self.known.lock();
            // Clients come to a target only after the switch, however long that took.
            let is_target = self.segment.move_gate().stage == Stage::Complete;
            let since = if is_target {
                Instant::now()
            } else {
                known.move_status.since
            };
            let deadline = since + HOLD;
            let is_undecided = |known: &mut TrackedMove| {
                self.segment.move_gate().awaits_decision() && !known.is_stopping
            };
            self.changed
                .wait_while_until(&mut known, is_undecided, deadline);
        }
        self.check()
    }

    /// Rejects a request for the memory if another process may serve it.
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

    /// Rejects a request for the metadata after the memory has moved away. This process is about to
    /// leave the log.
    pub(crate) fn check_present(&self) -> Result<(), RequestError> {
        if self.segment.move_gate().stage == Stage::Gone {
            Err(moved())
        } else {
            Ok(())
        }
    }

    /// Like [`MoveState::hold`], for a new session. A source accepts that, because it has the
    /// stored replies.
    pub(crate) fn hold_session(&self) -> Result<(), RequestError> {
        match self.segment.move_gate().stage {
            Stage::Open | Stage::Closed | Stage::Gone => Ok(()),
            Stage::Empty | Stage::Incoming | Stage::Complete => self.hold(),
        }
    }
}

/// Progress.
impl MoveState {
    pub(crate) fn set_phase(&self, attempt: u64, phase: MovePhase) {
        self.known.lock().progress_of(attempt).phase = phase;
    }

    /// Sets the reason why the move cannot continue, or clears it with an empty string.
    pub(crate) fn set_blocker(&self, attempt: u64, blocker: String) {
        self.known.lock().progress_of(attempt).blocker = blocker;
    }

    pub(crate) fn add_copied(&self, attempt: u64, bytes: u64) {
        self.known.lock().progress_of(attempt).copied_bytes += bytes;
    }

    /// Notes that a copy of this many bytes begins.
    pub(crate) fn note_beginning(&self, attempt: u64, total_bytes: u64) {
        let begun = MoveProgress {
            attempt,
            phase: MovePhase::Copying,
            total_bytes,
            ..MoveProgress::default()
        };
        self.known.lock().progress = begun;
    }

    /// Notes that the target asks for the close.
    pub(crate) fn note_pause(&self) {
        self.known.lock().paused_at = Some(Instant::now());
    }

    /// Progress of the undecided attempt, or of the one that has moved the memory from here or to
    /// here.
    pub(crate) fn progress(&self) -> Option<MoveProgress> {
        let gate = self.segment.move_gate();
        let mut known = self.known.lock();
        let (attempt, phase) = match (gate.stage, known.move_status.view.log.undecided) {
            (Stage::Closed | Stage::Complete, _) => (gate.attempt, Some(MovePhase::Closed)),
            (_, Some(attempt)) => (attempt, None),
            (Stage::Gone, None) => (gate.attempt, Some(MovePhase::Done)),
            (_, None) => {
                let is_done = known.progress.phase == MovePhase::Done;
                return is_done.then(|| known.progress.clone());
            }
        };
        let progress = known.progress_of(attempt).clone();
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

/// The error of a request for memory that is moving, or has moved.
pub(crate) fn moved() -> RequestError {
    RequestError::new(
        Status::Moved,
        "this server is being moved, or has moved: see `mcomp member ls`",
    )
}
