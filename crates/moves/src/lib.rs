//! The rules by which the memory of a server without replicas moves from its *source* process to a
//! *target* process.
//!
//! A move is a restart at another address: the new segment inherits the id, the epochs and the
//! applied index of the old one.
//!
//! # Example
//!
//! 1. Entry 40 of the metadata log announces that server 1 moves. That is *attempt* 40. The target
//!    sets its [`Gate`] to `Incoming`, and copies the blocks while the source serves. It repeats
//!    that for the blocks that have changed.
//! 2. The source sets its gate to `Closed` for attempt 40, and waits for the requests in progress.
//! 3. The target copies the last changes, sets its gate to `Complete` for attempt 40, and proposes
//!    the switch.
//! 4. Entry 43 is that switch. The target opens, and the gate of the source is `Gone` for good.
//!
//! The source proposes to cancel attempt 40 if it has been closed for 2 s. Had that become entry
//! 42, the source would have opened again, and the log would have rejected entry 43.
//!
//! # Rules
//!
//! 1. The gate is in the segment, so it outlives its process.
//! 2. Only the log opens a gate. No timeout and no restart does.
//! 3. A gate closes only while it is open. So an attempt has one last copy, and at most one
//!    complete target.
//! 4. Closed memory executes no request, takes part in no cut, and gets no entry applied.
//!
//! Leaves out the copy, sockets and time (`server/src/moves.rs`), and replicated blocks, which
//! their target rebuilds.

/// The part of a segment in a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The segment is new, and no majority has accepted it.
    #[default]
    Empty,
    /// No move keeps the memory closed.
    Open,
    /// The source waits for the decision.
    Closed,
    /// The memory has moved away, and is never served again.
    Gone,
    /// The target has a part of the memory.
    Incoming,
    /// The target has all of the memory, and waits for the decision.
    Complete,
}

/// The stage of a segment, with the attempt that has led to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Gate {
    /// The stage.
    pub stage: Stage,
    /// Index of the entry that has announced the attempt; 0 before the first one.
    pub attempt: u64,
}

/// The committed log, as far as one process has applied it. After a restart it may be older than
/// before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogView {
    /// Index of the last applied entry.
    pub index: u64,
    /// The undecided attempt to move the server of this process.
    pub undecided: Option<u64>,
    /// The last attempt that has moved this server, or 0.
    pub switched: u64,
    /// Whether this process is the server.
    pub is_server: bool,
    /// Whether it is the target of the undecided attempt.
    pub is_target: bool,
    /// Whether another process has taken its place.
    pub is_leaving: bool,
}

/// The next step of a process. Each number is an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Copy the memory from the source.
    Receive(u64),
    /// Propose the switch.
    ProposeSwitch(u64),
    /// Propose to cancel the attempt, if the memory has been closed for long.
    ProposeCancel(u64),
    /// Set the gate.
    Set(Gate),
    /// Replace the contents by empty memory: this process is the server, and has no complete copy.
    Discard,
}

impl Gate {
    /// Whether a move keeps the memory from being served.
    pub fn is_closed(self) -> bool {
        !matches!(self.stage, Stage::Empty | Stage::Open)
    }

    /// Whether the next decision of the log may open the memory.
    pub fn awaits_decision(self) -> bool {
        matches!(self.stage, Stage::Closed | Stage::Complete)
    }

    /// Whether the process may apply entries to the memory, and report them as applied by its
    /// server.
    pub fn may_apply(self, log: &LogView) -> bool {
        match self.stage {
            Stage::Open => !log.is_target,
            Stage::Empty => log.is_server,
            Stage::Closed | Stage::Gone | Stage::Incoming | Stage::Complete => false,
        }
    }

    /// The gate of a source that closes for `attempt`, or `None` if it must not close. Only such a
    /// source begins a copy.
    pub fn closed_for(self, attempt: u64, log: &LogView) -> Option<Gate> {
        let is_source = log.undecided == Some(attempt) && log.is_server;
        let may_close = is_source && self.stage == Stage::Open && self.attempt <= attempt;
        may_close.then_some(Gate {
            stage: Stage::Closed,
            attempt,
        })
    }

    /// The next step, or `None` until the log or the gate changes.
    pub fn next_step(self, log: &LogView) -> Option<Step> {
        if log.index < self.attempt {
            return None;
        }
        let is_decided = log.undecided != Some(self.attempt);
        match self.stage {
            Stage::Closed if is_decided => {
                let has_moved = log.switched >= self.attempt;
                Some(self.step_to(if has_moved { Stage::Gone } else { Stage::Open }))
            }
            Stage::Closed => Some(Step::ProposeCancel(self.attempt)),
            Stage::Complete if log.switched == self.attempt => Some(self.step_to(Stage::Open)),
            Stage::Complete if !is_decided => Some(Step::ProposeSwitch(self.attempt)),
            _ if log.is_target => log.undecided.map(Step::Receive),
            // An operator has given this memory up.
            Stage::Open if log.is_leaving => Some(Step::Set(Gate {
                stage: Stage::Gone,
                attempt: log.index,
            })),
            Stage::Gone | Stage::Incoming | Stage::Complete if log.is_server && is_decided => {
                Some(Step::Discard)
            }
            _ => None,
        }
    }

    fn step_to(self, stage: Stage) -> Step {
        Step::Set(Gate { stage, ..self })
    }
}
