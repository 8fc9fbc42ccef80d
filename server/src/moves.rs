//! The thread that moves the memory of a server without replicas. It executes the steps that crate
//! `moves` demands.
//!
//! - `target` copies the memory, and `source` replies to its requests.
//! - `invitation` finds the target of a cluster's only server.
//! - The thread that applies the log opens the gate (`metadata::apply`).
//!
//! The same thread reports new memory (`memory_report`), so a report never meets a copy.

mod blocker;
mod invitation;
mod source;
mod target;

use std::time::Duration;

use mcomp_config::Config;
use mcomp_moves::{Gate, Stage, Step};
use mcomp_pager::Pager;
use mcomp_wire::meta::{Command, CommandRequest};
use mcomp_wire::moves::MoveProgress;

use crate::context::ServerContext;
use crate::move_state::MoveStatus;
use crate::options::OnMoved;

use blocker::Blocker;

/// Time for which a source stays closed before it proposes to cancel the move.
const CLOSED_MAX: Duration = Duration::from_secs(2);
/// Further time for each GiB, because the last pass looks at all blocks.
const SCAN_TIME: Duration = Duration::from_millis(4);
/// Delay before a step that has failed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time between two looks at a situation without a step. Each change wakes the thread before.
const IDLE_TIME: Duration = Duration::from_secs(3600);

impl ServerContext {
    /// Main function of the thread. Returns when the server stops.
    pub(crate) fn run_moves(&self, config: &Config, is_invited: bool, on_moved: Option<&OnMoved>) {
        let serves_early = self.may_serve_early(config) && !is_invited;
        let mut is_reported = false;
        while !self.is_stopping() {
            let is_closed = self.segment.is_closed_by_move();
            is_reported = !is_closed && (is_reported || self.try_memory_report(serves_early));
            let move_status = self.moves.move_status();
            self.end_copy_unless(move_status.view.log.undecided);
            let report_in = (!is_reported && !is_closed).then_some(RETRY_DELAY);
            let step_in = self.take_step(&move_status);
            let end_in = match move_status.replaced_by {
                Some(_) => self.end_if_replaced(config, on_moved),
                None => None,
            };
            let next = [report_in, step_in, end_in].into_iter().flatten().min();
            self.moves
                .wait_after(&move_status, next.unwrap_or(IDLE_TIME));
        }
    }

    /// Progress of a move, for the status.
    pub(crate) fn move_progress(&self) -> Option<MoveProgress> {
        let progress = self.moves.progress()?;
        let log = self.moves.log();
        let is_source = log.is_server && log.undecided.is_some();
        let in_place = if is_source {
            self.own_pager().in_place()
        } else {
            Vec::new()
        };
        Some(MoveProgress {
            in_place,
            ..progress
        })
    }

    /// Returns the time after which the next step is due, unless the situation changes.
    fn take_step(&self, move_status: &MoveStatus) -> Option<Duration> {
        let (attempt, result) = match self.segment.move_gate().next_step(&move_status.view.log) {
            Some(Step::Receive(attempt)) => (
                attempt,
                self.receive_memory(attempt, &move_status.view.source),
            ),
            Some(Step::ProposeSwitch(attempt)) => (attempt, self.propose_decision(attempt, true)),
            Some(Step::ProposeCancel(attempt)) => {
                let closed_max = CLOSED_MAX + SCAN_TIME * (self.space.k() >> 30) as u32;
                if let Some(left) = closed_max.checked_sub(move_status.since.elapsed()) {
                    return Some(left);
                }
                tracing::warn!(
                    attempt,
                    "the target has not taken over within {closed_max:?}: the move is cancelled"
                );
                (attempt, self.propose_decision(attempt, false))
            }
            Some(Step::Discard) => (self.segment.move_gate().attempt, self.discard_memory()),
            Some(Step::Set(_)) => return None,
            None if self.segment.move_gate().stage == Stage::Gone => {
                // There are some if an operator has given this memory up.
                self.own_pager().disconnect_pagers();
                self.own_pager().revoke_in_place("its server was replaced");
                return None;
            }
            None => (
                self.attempt_to_invite(move_status)?,
                self.invite(&move_status.view.target),
            ),
        };
        if let Err(blocker) = &result {
            tracing::debug!(attempt, %blocker, "the move does not continue yet");
        }
        self.moves.set_blocker(attempt, blocker::text_of(&result));
        Some(RETRY_DELAY)
    }

    fn propose_decision(&self, attempt: u64, switches: bool) -> Result<(), Blocker> {
        let command = Command::DecideMove {
            server: self.id,
            attempt,
            switches,
        };
        self.metadata
            .command(CommandRequest::without_session(command))
            .map(drop)
            .map_err(Blocker::NotDecided)
    }

    /// Ends a source that has returned stored replies for `limits.retry_window`. Returns the time
    /// until then.
    ///
    /// A process without memory of its own stays, because it may become the target of a move.
    fn end_if_replaced(&self, config: &Config, on_moved: Option<&OnMoved>) -> Option<Duration> {
        let turn = self.moves.turn();
        let move_status = self.moves.move_status();
        let address = move_status.replaced_by.as_deref()?;
        if move_status.view.log.is_target {
            return None;
        }
        match self.segment.move_gate().stage {
            // This process has missed the switch, which is a later entry.
            Stage::Open | Stage::Closed => {
                self.moves.set_gate(
                    &turn,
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
                    on_moved.call(address);
                }
                left
            }
            Stage::Empty | Stage::Incoming | Stage::Complete => None,
        }
    }

    /// Waits until no request and no pager changes the memory, whose gate is closed. `own` is the
    /// connection of this thread.
    fn quiesce(&self, own: u64) {
        self.waiters.notify_all();
        // First, because requests in progress may need blocks of pagers.
        self.connections.wait_for_requests(own);
        self.own_pager().disconnect_pagers();
    }

    /// Fails if a program maps the segment in place.
    fn check_in_place(&self) -> Result<(), Blocker> {
        let pids = self.own_pager().in_place();
        if pids.is_empty() {
            return Ok(());
        }
        Err(Blocker::MappedInPlace {
            pids,
            segment: self.segment.path().to_owned(),
        })
    }

    fn own_pager(&self) -> &Pager {
        self.pager
            .as_deref()
            .expect("only memory without replicas moves")
    }
}
