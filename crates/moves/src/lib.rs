//! The rules for moving an unreplicated server's memory from a *source* process to a *target*
//! process, so that at most one of them serves it at any time.
//!
//! To the rest of the cluster, a move looks like a restart at a new address: the target's shared
//! memory segment inherits the ID, the epochs and the applied log index of the source's segment.
//! Each segment's header contains a [`Gate`], which says whether the segment may be served. The
//! replicated metadata log decides whether a move succeeds.
//!
//! # Example
//!
//! 1. Log entry 40 announces that server 1 will move. We call this *attempt* 40. The target sets
//!    its gate to `Incoming`, and copies the blocks while the source keeps serving. It then copies
//!    the blocks that changed meanwhile, as in live migration.
//! 2. The source sets its gate to `Closed` for attempt 40, and drains the requests in progress.
//! 3. The target copies the last changes, sets its gate to `Complete` for attempt 40, and proposes
//!    the *switch*, the log entry that makes it the server.
//! 4. The switch commits as entry 43. The target opens its gate, and the source's gate becomes
//!    `Gone` for good.
//!
//! If the source stays closed for 2 s (plus 4 ms per GiB), it proposes to cancel attempt 40. Had
//! the cancellation committed first, as entry 42, the source would have reopened, and entry 43
//! would have had no effect.
//!
//! # Rules
//!
//! 1. The gate is stored in the segment, so it survives a crash of the process.
//! 2. Only a committed log entry opens a gate, never a timeout or a restart.
//! 3. Only an open gate can close. So each attempt has one final copy phase, and at most one
//!    complete target.
//! 4. While its gate is closed, a segment executes no requests, takes no part in snapshots, and has
//!    no log entries applied to it. A closed source answers retries from its reply cache. Other
//!    requests wait briefly for the log's decision, and get `MOVED` unless the gate reopens.
//! 5. After the switch, the source's segment is never served again.
//!
//! This crate does no IO and has no clock; `server/src/moves.rs` does the copying. Replicated
//! memory needs none of this, because the target rebuilds it from the other replicas.

/// How far a shared memory segment has progressed in a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The segment is new, and the cluster has not yet accepted it as a server's memory.
    #[default]
    Empty,
    /// The segment can be served, as far as moves are concerned.
    Open,
    /// The source has stopped serving, and waits for the log to commit or cancel the move.
    Closed,
    /// The memory has moved away, so this segment must never be served again.
    Gone,
    /// The target is still copying the memory.
    Incoming,
    /// The target has a complete copy, and waits for the log to commit or cancel the move.
    Complete,
}

/// The state in a segment's header that determines whether it may be served during and after a
/// move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Gate {
    /// How far the segment has progressed in the move.
    pub stage: Stage,
    /// The move attempt that led to this stage, identified by the index of the log entry that
    /// announced it. 0 before the first attempt. If the server was replaced without a move, this is
    /// the log index at which the gate became `Gone`.
    pub attempt: u64,
}

/// What one process knows about its server's moves, from the log entries that it has applied. After
/// a restart the process replays the log, so this view can temporarily be older than its [`Gate`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogView {
    /// Index of the last applied entry.
    pub index: u64,
    /// The attempt to move this server that has been announced, but neither committed nor
    /// cancelled.
    pub undecided: Option<u64>,
    /// The last attempt that succeeded in moving this server, or 0 if there is none.
    pub switched: u64,
    /// Whether this process currently is the server.
    pub is_server: bool,
    /// Whether this process is the target of the undecided attempt.
    pub is_target: bool,
    /// Whether this process used to be the server, and has been replaced.
    pub is_leaving: bool,
}

/// What a process must do next in a move. The numbers identify the move attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveAction {
    /// Copy the memory from the source.
    Receive(u64),
    /// Propose the log entry that makes this process, the target, the server.
    ProposeSwitch(u64),
    /// Propose to cancel the attempt, once the memory has been closed for too long.
    ProposeCancel(u64),
    /// Store this gate in the segment.
    Set(Gate),
    /// Start over with empty memory, because the log has made this process the server although it
    /// has no valid copy.
    Discard,
}

impl Gate {
    /// Whether a move prevents the segment from being served.
    pub fn is_closed(self) -> bool {
        !matches!(self.stage, Stage::Empty | Stage::Open)
    }

    /// Whether the segment is closed only until the log commits or cancels the move, and might open
    /// then.
    pub fn awaits_decision(self) -> bool {
        matches!(self.stage, Stage::Closed | Stage::Complete)
    }

    /// Whether the process may apply log entries to its segment, and report them as applied on
    /// behalf of its server.
    pub fn may_apply(self, log: &LogView) -> bool {
        match self.stage {
            Stage::Open => !log.is_target,
            Stage::Empty => log.is_server,
            Stage::Closed | Stage::Gone | Stage::Incoming | Stage::Complete => false,
        }
    }

    /// Returns the gate that the source must store to close its memory for `attempt`, or `None` if
    /// it must not close. The source also checks this before it lets a target start copying.
    pub fn closed_for(self, attempt: u64, log: &LogView) -> Option<Gate> {
        let is_source = log.undecided == Some(attempt) && log.is_server;
        let may_close = is_source && self.stage == Stage::Open && self.attempt <= attempt;
        may_close.then_some(Gate {
            stage: Stage::Closed,
            attempt,
        })
    }

    /// Returns what the process must do next, or `None` if it must wait for the log or the gate to
    /// change.
    pub fn next_step(self, log: &LogView) -> Option<MoveAction> {
        // We are still replaying the log after a restart. Our attempt has not been announced in
        // this view yet, and we must not mistake that for a cancellation.
        if log.index < self.attempt {
            return None;
        }
        let is_decided = log.undecided != Some(self.attempt);
        match self.stage {
            Stage::Closed if is_decided => {
                let has_moved = log.switched >= self.attempt;
                Some(self.step_to(if has_moved { Stage::Gone } else { Stage::Open }))
            }
            Stage::Closed => Some(MoveAction::ProposeCancel(self.attempt)),
            Stage::Complete if log.switched == self.attempt => Some(self.step_to(Stage::Open)),
            Stage::Complete if !is_decided => Some(MoveAction::ProposeSwitch(self.attempt)),
            _ if log.is_target => log.undecided.map(MoveAction::Receive),
            // We were replaced while still open, so an operator has chosen to abandon this memory.
            Stage::Open if log.is_leaving => Some(MoveAction::Set(Gate {
                stage: Stage::Gone,
                attempt: log.index,
            })),
            Stage::Gone | Stage::Incoming | Stage::Complete if log.is_server && is_decided => {
                Some(MoveAction::Discard)
            }
            _ => None,
        }
    }

    fn step_to(self, stage: Stage) -> MoveAction {
        MoveAction::Set(Gate { stage, ..self })
    }
}
