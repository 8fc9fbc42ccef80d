//! Moves an unreplicated server's memory from a *source* process to a *target* process, much like
//! the live migration of a virtual machine. The `moves` crate decides on the next step, and a
//! background thread executes it here.
//!
//! - `target` copies the memory, and `source` answers its requests.
//! - `invitation` tells the target about the cluster if it has no other server to ask.
//! - The thread that applies the log (`metadata::apply`) reopens the memory once the move is
//!   decided.
//!
//! The background thread also reports a new segment to the metadata log (`memory_report`), so that
//! such a report never runs concurrently with a copy.

mod blocker;
mod invitation;
mod source;
mod target;

use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_moves::{Gate, MoveAction, Stage};
use mcomp_pager::Pager;
use mcomp_wire::meta::{Command, CommandRequest};
use mcomp_wire::moves::MoveProgress;
use mcomp_wire::timeouts::Timeout;

use crate::context::ServerContext;
use crate::move_state::MoveStatus;
use crate::options::OnMoved;

use blocker::Blocker;

/// When a server's memory is moved to another process, this is how long the old process keeps it
/// closed to clients before it proposes to cancel the move.
const CLOSED_MAX: Timeout = Timeout::from_secs(2);
/// Added to `CLOSED_MAX` for each GiB of memory, because the final copy pass scans all blocks.
const SCAN_TIME: Duration = Duration::from_millis(4);
/// The delay before we retry a failed step.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the thread sleeps when it has nothing to do. Any relevant change wakes it earlier.
const IDLE_TIME: Duration = Duration::from_secs(3600);

/// How a move ends: either the target becomes the server, or the source remains it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Decision {
    Switch,
    Cancel,
}

impl ServerContext {
    /// The main loop of the background thread that reports a new segment to the metadata log and
    /// drives moves. Returns when the server stops.
    pub(crate) fn run_moves(&self, config: &Config, is_invited: bool, on_moved: Option<&OnMoved>) {
        let serves_early = self.may_serve_early(config) && !is_invited;
        let mut is_reported = false;
        while !self.is_stopping() {
            let is_closed = self.segment.is_closed_by_move();
            if is_closed {
                is_reported = false;
            } else if !is_reported {
                is_reported = self.try_memory_report(serves_early);
            }
            let move_status = self.moves.move_status();
            self.discard_copy_unless(move_status.view.log.undecided);
            let report_in = (!is_reported && !is_closed).then_some(RETRY_DELAY);
            let step_in = self.execute_step(&move_status);
            let exit_in = match move_status.replaced_by {
                Some(_) => self.exit_if_replaced(config, on_moved),
                None => None,
            };
            let next = [report_in, step_in, exit_in].into_iter().flatten().min();
            self.moves
                .wait_after(&move_status, next.unwrap_or(IDLE_TIME));
        }
    }

    /// Returns the progress of a move for the status reply. The source adds the local processes
    /// that block the move by mapping its memory.
    pub(crate) fn move_progress(&self) -> Option<MoveProgress> {
        let progress = self.moves.progress()?;
        let log = self.moves.log();
        let is_source = log.is_server && log.undecided.is_some();
        let in_place = if is_source {
            self.unreplicated_pager().in_place()
        } else {
            Vec::new()
        };
        Some(MoveProgress {
            in_place,
            ..progress
        })
    }

    /// Executes the move's next step, if there is one. Returns how soon to call this again, or
    /// `None` if there is nothing to do until the move's status changes.
    fn execute_step(&self, move_status: &MoveStatus) -> Option<Duration> {
        let view = &move_status.view;
        match self.segment.move_gate().next_step(&view.log) {
            Some(MoveAction::Receive(attempt)) => {
                self.record_outcome(attempt, self.receive_memory(attempt, &view.source));
            }
            Some(MoveAction::ProposeSwitch(attempt)) => {
                self.record_outcome(attempt, self.propose_decision(attempt, Decision::Switch));
            }
            Some(MoveAction::ProposeCancel(attempt)) => {
                return Some(self.cancel_if_overdue(attempt, move_status.since));
            }
            Some(MoveAction::Discard) => {
                let attempt = self.segment.move_gate().attempt;
                self.record_outcome(attempt, self.discard_memory());
            }
            Some(MoveAction::Set(_)) => return None,
            None if self.segment.move_gate().stage == Stage::Gone => {
                // Pagers and local mappings can still exist here if an operator replaced this
                // server without copying its memory.
                self.unreplicated_pager().disconnect_pagers();
                self.unreplicated_pager()
                    .revoke_in_place("its server was replaced");
                return None;
            }
            None => {
                let attempt = self.attempt_to_invite(move_status)?;
                self.record_outcome(attempt, self.invite(&view.target));
            }
        }
        Some(RETRY_DELAY)
    }

    /// Proposes to cancel the move if our memory has been closed for too long. Returns how soon to
    /// call this again.
    fn cancel_if_overdue(&self, attempt: u64, closed_at: Instant) -> Duration {
        let closed_max = CLOSED_MAX.get() + SCAN_TIME * (self.space.k() >> 30) as u32;
        if let Some(left) = closed_max.checked_sub(closed_at.elapsed()) {
            return left;
        }
        tracing::warn!(
            attempt,
            "the target has not taken over within {closed_max:?}: the move is cancelled"
        );
        self.record_outcome(attempt, self.propose_decision(attempt, Decision::Cancel));
        RETRY_DELAY
    }

    /// Records why a step has failed, for status reports, or clears that reason after a success.
    fn record_outcome(&self, attempt: u64, outcome: Result<(), Blocker>) {
        if let Err(blocker) = &outcome {
            tracing::debug!(attempt, %blocker, "the move is blocked");
        }
        self.moves.set_blocker(attempt, blocker::text_of(&outcome));
    }

    fn propose_decision(&self, attempt: u64, decision: Decision) -> Result<(), Blocker> {
        let command = Command::DecideMove {
            server: self.id,
            attempt,
            switches: decision == Decision::Switch,
        };
        self.metadata
            .command(CommandRequest::without_session(command))
            .map(drop)
            .map_err(Blocker::NotDecided)
    }

    /// Asks for this process to exit once its memory has moved away. We first stay for
    /// `limits.retry_window`, so that clients can still retrieve their cached replies. Returns the
    /// remaining time.
    ///
    /// A process that never had the server's memory keeps running, because it might become the
    /// target of a move.
    fn exit_if_replaced(&self, config: &Config, on_moved: Option<&OnMoved>) -> Option<Duration> {
        let gate_guard = self.moves.lock_gate();
        let move_status = self.moves.move_status();
        let address = move_status.replaced_by.as_deref()?;
        if move_status.view.log.is_target {
            return None;
        }
        match self.segment.move_gate().stage {
            // We never received the log entry that replaced us. Close the memory for good. We don't
            // know the move's attempt number, which is a log index, so we use the first index
            // beyond the end of our log.
            Stage::Open | Stage::Closed => {
                self.moves.set_gate(
                    &gate_guard,
                    Gate {
                        stage: Stage::Gone,
                        attempt: move_status.view.log.index + 1,
                    },
                );
                self.moves.note_replaced(address);
                None
            }
            Stage::Gone => {
                let retry_window = config.limits().retry_window;
                let left = retry_window.checked_sub(move_status.since.elapsed());
                if left.is_none()
                    && let Some(on_moved) = on_moved
                {
                    on_moved.call(address.to_owned());
                }
                left
            }
            Stage::Empty | Stage::Incoming | Stage::Complete => None,
        }
    }

    /// Waits until no request or pager can modify the memory any more. The memory must already be
    /// closed to new requests. `own` is the calling thread's connection ID, or 0 if it has none.
    fn quiesce(&self, own: u64) {
        self.waiters.notify_all();
        // Wait for the requests before disconnecting the pagers, because a running request may
        // still need to recall blocks from them.
        self.connections.wait_for_requests(own);
        self.unreplicated_pager().disconnect_pagers();
    }

    /// Fails if a local program has mapped the segment directly, since such a mapping can't follow
    /// the memory to another process.
    fn check_in_place(&self) -> Result<(), Blocker> {
        let pids = self.unreplicated_pager().in_place();
        if pids.is_empty() {
            return Ok(());
        }
        Err(Blocker::MappedInPlace {
            pids,
            segment: self.segment.path().to_owned(),
        })
    }

    fn unreplicated_pager(&self) -> &Pager {
        self.pager
            .as_deref()
            .expect("only memory without replicas moves")
    }
}
