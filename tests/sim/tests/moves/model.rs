//! The source, the target and the log of a move, and its promises.

use mcomp_moves::{Gate, LogView, MoveAction, Stage};

use super::users::{Client, Cut, GARBAGE, OWNED, Users};

pub(super) const SOURCE: usize = 0;
pub(super) const TARGET: usize = 1;
/// Maximum number of attempts.
const ATTEMPTS: usize = 2;

/// A known bug. The first six are in the rules of [`Gate`], the others in the steps around them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    None,
    /// A closed source reopens without waiting for the log's decision.
    OpenAfterTimeout,
    /// The cancellation of an earlier attempt reopens the source.
    AnyCancelOpens,
    /// A target opens as soon as it would propose the switch.
    OpenBeforeCommit,
    /// A target opens after the switch, although it has lost its copy.
    OpenWithoutCopy,
    /// A target applies entries before it opens.
    TargetAppliesEarly,
    /// A closed source applies entries.
    ClosedSourceApplies,
    /// The last copy begins while a request is in progress.
    NoWaitForRequests,
    /// The last copy leaves out the blocks that were copied before.
    NoLastCopy,
    /// A restart of the source opens its gate.
    GateInProcess,
    /// The log takes the switch of an earlier attempt.
    SwitchOfAnyAttempt,
    /// A closed source rejects a request that it has executed.
    MovedBeforeStoredReply,
    /// A client sends an unanswered request to the new address.
    ResendAtNewAddress,
    /// A client reads a closed segment.
    ReaderIgnoresGate,
    /// The blocks of a pager are not recalled, and the target does not learn of their holder.
    NoRecall,
    /// Only the announcement looks for mappings in place.
    InPlaceCheckedEarly,
    /// The target does not inherit the applied index.
    AppliedIndexNotCopied,
    /// A cut continues after the close.
    CutSurvivesClose,
    /// Closed memory joins a cut.
    CutOfClosedMemory,
}

impl Bug {
    /// Calls [`Gate::next_step`], falsifying its input or its result according to this bug.
    fn next_step(self, gate: Gate, mut log: LogView) -> Option<MoveAction> {
        match self {
            Bug::OpenAfterTimeout if gate.stage == Stage::Closed => log.undecided = None,
            Bug::AnyCancelOpens => log.index = log.index.max(gate.attempt),
            _ => {}
        }
        let open = MoveAction::Set(Gate {
            stage: Stage::Open,
            ..gate
        });
        let has_lost_copy = gate.stage == Stage::Empty && log.is_server && log.switched > 0;
        match gate.next_step(&log) {
            Some(MoveAction::ProposeSwitch(_)) if self == Bug::OpenBeforeCommit => Some(open),
            None if self == Bug::OpenWithoutCopy && has_lost_copy => Some(open),
            step => step,
        }
    }

    /// Calls [`Gate::may_apply`], falsifying its result according to this bug.
    pub(super) fn may_apply(self, gate: Gate, log: &LogView) -> bool {
        match self {
            Bug::TargetAppliesEarly if log.is_target && gate.stage != Stage::Open => true,
            Bug::ClosedSourceApplies if gate.stage == Stage::Closed => true,
            _ => gate.may_apply(log),
        }
    }
}

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Violation {
    TwoServers,
    NoServer,
    ExecutedTwice,
    LostWrite,
    OldBytes,
    WrongBlock,
    EffectWithoutCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Entry {
    Announce,
    Switch,
    Cancel,
    Allocate,
}

/// Block 0 is a sum. Block 1 is garbage, then zero, then the data of its new owner.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Segment {
    pub(super) gate: Gate,
    pub(super) value: [u8; 2],
    pub(super) seq: [u8; 2],
    /// Stands for the applied index.
    pub(super) has_zeroed: bool,
    /// Whether the pager may store to block 0.
    pub(super) is_exclusive: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Process {
    pub(super) life: u8,
    /// Number of applied entries.
    pub(super) applied: u8,
    pub(super) is_executing: bool,
    pub(super) has_reply: bool,
    pub(super) cut: Cut,
}

/// The connection of a copy.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Transfer {
    attempt: u8,
    sent: [Option<u8>; 2],
    has_closed: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) segments: [Segment; 2],
    pub(super) processes: [Process; 2],
    log: [Option<Entry>; 2 * ATTEMPTS + 1],
    transfer: Option<Transfer>,
    /// One bit for each attempt whose switch was proposed. The proposal may arrive at any time.
    proposed: u8,
    /// Whether a reboot has taken a complete copy.
    is_lost: bool,
    pub(super) faults: u8,
    pub(super) client: Client,
    pub(super) sum: u8,
    pub(super) executions: u8,
    /// The value in the cache of the pager.
    pub(super) cached: Option<u8>,
    pub(super) is_mapped_in_place: bool,
    pub(super) has_stored: bool,
    pub(super) is_owner_told: bool,
    pub(super) has_owner_written: bool,
    /// The process that the master of a cut has found, and the part of another server in that cut.
    pub(super) cut_at: Option<u8>,
    pub(super) other_cut: Cut,
    pub(super) has_read_old_bytes: bool,
}

/// The steps from one state.
pub(super) struct Steps {
    from: State,
    next: Vec<(&'static str, State)>,
}

impl Steps {
    pub(super) fn add(&mut self, what: &'static str, change: impl FnOnce(&mut State)) {
        let mut next = self.from;
        change(&mut next);
        self.next.push((what, next));
    }
}

impl State {
    pub(super) fn is_open(&self, at: usize) -> bool {
        self.segments[at].gate.stage == Stage::Open
    }

    pub(super) fn open(&self) -> impl Iterator<Item = usize> {
        [SOURCE, TARGET].into_iter().filter(|at| self.is_open(*at))
    }

    pub(super) fn append(&mut self, entry: Entry) {
        *self
            .log
            .iter_mut()
            .find(|free| free.is_none())
            .expect("room for each entry") = Some(entry);
    }

    /// Index of the first such entry.
    pub(super) fn index_of(&self, entry: Entry) -> Option<u8> {
        (1..)
            .zip(self.log)
            .find_map(|(index, found)| (found == Some(entry)).then_some(index))
    }

    pub(super) fn view(&self, at: usize) -> LogView {
        self.view_after(self.processes[at].applied.into(), at)
    }

    fn view_after(&self, entries: usize, at: usize) -> LogView {
        let mut view = LogView::default();
        for entry in self.log.into_iter().flatten().take(entries) {
            view.index += 1;
            match entry {
                Entry::Announce => view.undecided = Some(view.index),
                Entry::Switch => view.switched = view.undecided.take().expect("an attempt"),
                Entry::Cancel => view.undecided = None,
                Entry::Allocate => {}
            }
        }
        let is_server = (view.switched > 0) == (at == TARGET);
        let is_target = at == TARGET && view.undecided.is_some();
        LogView {
            is_server,
            is_target,
            is_leaving: at == SOURCE && !is_server,
            ..view
        }
    }

    pub(super) fn violation(&self) -> Option<Violation> {
        let block_0 = |segment: Segment| {
            self.cached
                .filter(|_| segment.is_exclusive)
                .unwrap_or(segment.value[0])
        };
        let block_1 = |segment: Segment| match () {
            () if self.has_owner_written => OWNED,
            () if segment.has_zeroed => 0,
            () => GARBAGE,
        };
        let open = || self.open().map(|at| self.segments[at]);
        let cuts = self
            .cut_at
            .map(|at| (self.processes[usize::from(at)].cut, self.other_cut));
        let switched = self.view_after(usize::MAX, TARGET).switched;
        let gate = self.segments[TARGET].gate;
        let has_copy = gate.attempt == switched && gate.stage != Stage::Incoming;
        let broken = [
            (open().count() == 2, Violation::TwoServers),
            (self.executions > 1, Violation::ExecutedTwice),
            (
                open().any(|segment| block_0(segment) != self.sum),
                Violation::LostWrite,
            ),
            (
                open().any(|segment| segment.value[1] != block_1(segment)),
                Violation::WrongBlock,
            ),
            (self.has_read_old_bytes, Violation::OldBytes),
            (
                cuts == Some((Cut::Released(0), Cut::Released(1))),
                Violation::EffectWithoutCause,
            ),
            (
                switched > 0 && !has_copy && !self.is_lost,
                Violation::NoServer,
            ),
        ];
        broken
            .into_iter()
            .find_map(|(is_broken, violation)| is_broken.then_some(violation))
    }

    /// Sends a block if it has changed.
    fn copy(&mut self, block: usize) {
        let ([source, target], Some(transfer)) = (&mut self.segments, &mut self.transfer) else {
            return;
        };
        if transfer.sent[block].replace(source.seq[block]) != Some(source.seq[block]) {
            target.value[block] = source.value[block];
        }
    }

    fn kill(&mut self, at: usize) {
        self.client.lose_server(at);
        self.processes[at] = Process {
            life: self.processes[at].life + 1,
            ..Process::default()
        };
        self.transfer = None;
        self.faults -= 1;
    }
}

pub(super) struct Model {
    pub(super) users: Users,
    /// Number of kills, reboots and broken connections.
    pub(super) faults: u8,
    pub(super) bug: Bug,
}

impl Model {
    pub(super) fn start(&self) -> State {
        let gate = Gate {
            stage: Stage::Open,
            attempt: 0,
        };
        let source = Segment {
            gate,
            value: [0, GARBAGE],
            ..Segment::default()
        };
        State {
            segments: [source, Segment::default()],
            faults: self.faults,
            ..State::default()
        }
    }

    pub(super) fn is_end(&self, state: &State) -> bool {
        state.is_open(TARGET)
            && state.segments[SOURCE].gate.stage == Stage::Gone
            && self.users.are_done(state)
    }

    pub(super) fn steps(&self, state: &State) -> Vec<(&'static str, State)> {
        let mut steps = Steps {
            from: *state,
            next: Vec::new(),
        };
        self.add_log(state, &mut steps);
        add_process(self.bug, SOURCE, state, &mut steps);
        add_process(self.bug, TARGET, state, &mut steps);
        self.add_transfer(state, &mut steps);
        self.add_faults(state, &mut steps);
        self.users.add_steps(self.bug, state, &mut steps);
        steps.next
    }

    fn add_log(&self, state: &State, steps: &mut Steps) {
        let log = state.view_after(usize::MAX, SOURCE);
        let attempts = state
            .log
            .iter()
            .filter(|entry| **entry == Some(Entry::Announce))
            .count();
        let Some(attempt) = log.undecided else {
            if log.switched == 0 && attempts < ATTEMPTS && !state.is_mapped_in_place {
                steps.add("announce", |state| state.append(Entry::Announce));
            }
            return;
        };
        steps.add("cancel", |state| state.append(Entry::Cancel));
        if (state.proposed >> attempt) & 1 == 1
            || state.proposed != 0 && self.bug == Bug::SwitchOfAnyAttempt
        {
            steps.add("switch", |state| state.append(Entry::Switch));
        }
    }

    fn add_transfer(&self, state: &State, steps: &mut Steps) {
        let Some(transfer) = state.transfer else {
            return;
        };
        if transfer.has_closed {
            if !state.processes[SOURCE].is_executing || self.bug == Bug::NoWaitForRequests {
                steps.add("last copy", |state| self.finish(transfer, state));
            }
            return;
        }
        steps.add("copy", |state| state.copy(self.users.block()));
        let closed = state.segments[SOURCE]
            .gate
            .closed_for(transfer.attempt.into(), &state.view(SOURCE));
        if let Some(gate) =
            closed.filter(|_| !state.is_mapped_in_place || self.bug == Bug::InPlaceCheckedEarly)
        {
            steps.add("close", |state| {
                state.segments[SOURCE].gate = gate;
                state.transfer = Some(Transfer {
                    has_closed: true,
                    ..transfer
                });
                if self.bug != Bug::CutSurvivesClose {
                    state.processes[SOURCE].cut = Cut::None;
                }
            });
        }
    }

    fn finish(&self, transfer: Transfer, state: &mut State) {
        for block in
            (0..2).filter(|block| self.bug != Bug::NoLastCopy || transfer.sent[*block].is_none())
        {
            state.copy(block);
        }
        let [source, target] = &mut state.segments;
        target.has_zeroed |= source.has_zeroed && self.bug != Bug::AppliedIndexNotCopied;
        target.is_exclusive = source.is_exclusive && self.bug != Bug::NoRecall;
        target.gate = Gate {
            stage: Stage::Complete,
            attempt: transfer.attempt.into(),
        };
        state.transfer = None;
    }

    fn add_faults(&self, state: &State, steps: &mut Steps) {
        if state.faults == 0 {
            return;
        }
        steps.add("kill the source", |state| {
            state.kill(SOURCE);
            if self.bug == Bug::GateInProcess {
                state.segments[SOURCE].gate.stage = Stage::Open;
            }
        });
        steps.add("kill the target", |state| state.kill(TARGET));
        steps.add("reboot the target", |state| {
            state.kill(TARGET);
            state.is_lost |= matches!(
                state.segments[TARGET].gate.stage,
                Stage::Complete | Stage::Open
            );
            state.segments[TARGET] = Segment::default();
        });
    }
}

/// Adds the steps that the rules demand of a process.
fn add_process(bug: Bug, at: usize, state: &State, steps: &mut Steps) {
    if state
        .log
        .get(usize::from(state.processes[at].applied))
        .is_some_and(Option::is_some)
    {
        steps.add(["the source applies", "the target applies"][at], |state| {
            state.processes[at].applied += 1
        });
    }
    match bug.next_step(state.segments[at].gate, state.view(at)) {
        Some(MoveAction::Set(gate)) => {
            steps.add(
                ["set the source's gate", "set the target's gate"][at],
                |state| state.segments[at].gate = gate,
            );
        }
        Some(MoveAction::ProposeSwitch(attempt)) => {
            steps.add("propose", |state| state.proposed |= 1 << attempt)
        }
        Some(MoveAction::Discard) => {
            steps.add("discard", |state| state.segments[at] = Segment::default())
        }
        Some(MoveAction::Receive(attempt)) => {
            if state.segments[SOURCE]
                .gate
                .closed_for(attempt, &state.view(SOURCE))
                .is_some()
            {
                steps.add("begin the copy", |state| {
                    state.segments[at] = Segment {
                        gate: Gate {
                            stage: Stage::Incoming,
                            attempt,
                        },
                        ..Segment::default()
                    };
                    state.transfer = Some(Transfer {
                        attempt: attempt as u8,
                        ..Transfer::default()
                    });
                });
            }
        }
        // The log may cancel an attempt at any time.
        Some(MoveAction::ProposeCancel(_)) | None => {}
    }
}
