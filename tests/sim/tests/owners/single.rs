//! One server without replicas. It may be late, may receive Raft snapshots, and is restarted up to
//! twice.
//!
//! The server follows `server/src/metadata/apply.rs` and `fences.rs`. The client follows
//! `client/src/handle.rs`.

use super::Bug;
use super::call::{Call, Kind, Memory};
use super::explore::{Model, Steps};
use super::log::{CELLS, FIRST, Handle, Index, Log, Zeroing};

const MAX_RESTARTS: u8 = 2;

pub(super) struct Single {
    pub(super) log: Log,
    pub(super) bug: Bug,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct State {
    commit: Index,
    segment: Segment,
    server: Server,
    restarts: u8,
    handle: Option<Handle>,
    /// The value of `ended` after which the server has confirmed the handle.
    confirmed: Option<Index>,
    call: Option<(Call, Stage)>,
}

/// The part of a server that survives a restart.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Segment {
    memory: Memory,
    /// Last entry that has ended an allocation.
    ended: Index,
    /// Last entry whose memory is zeroed.
    applied: Index,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Server {
    /// Last entry in the table of generations.
    known: Index,
    /// Last entry whose generations are accepted. It is `None` after a restart, until the table has
    /// reached `ended`.
    accepted: Option<Index>,
    phase: Phase,
    /// Whether the table has an end that `ended` lacks.
    must_raise: bool,
    /// The zeroings that remain, in order.
    pending: Pending,
}

/// Progress of a batch of entries.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    /// The server zeroes memory, or takes the next batch.
    Idle,
    TableChanged,
    EndedRaised,
    /// The server waits for the request that was active when this phase began, if there still is
    /// one.
    Waiting {
        has_request: bool,
    },
}

/// A queue with room for all zeroings of a log.
type Pending = [Option<Zeroing>; 2 * CELLS];

/// The next step of a call. A local read has the value of `ended` that it has loaded, if it has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    /// Bytes are copied without an active request.
    Copy { ended: Option<Index> },
    /// A request is on its way, or waits for a late server.
    Arrive { ended: Option<Index> },
    /// The request is active, and not checked yet.
    Check { ended: Option<Index> },
    /// The request is active, and admitted.
    Execute,
    /// The server has confirmed a local read.
    Remember { ended: Index },
}

impl Model for Single {
    type State = State;
    const KINDS: &[Kind] = &[Kind::Write, Kind::Read, Kind::ZeroCopyRead, Kind::LocalRead];

    fn start(&self) -> State {
        let segment = Segment {
            memory: [None; CELLS],
            ended: FIRST,
            applied: FIRST,
        };
        let server = Server {
            accepted: Some(FIRST),
            ..Server::RESTARTED
        };
        State {
            commit: FIRST,
            segment,
            server,
            restarts: 0,
            handle: None,
            confirmed: None,
            call: None,
        }
    }

    fn add_steps(&self, &state: &State, steps: &mut Steps<State>) {
        if state.commit < self.log.last() {
            steps.add(
                "an entry is committed",
                State {
                    commit: state.commit + 1,
                    ..state
                },
            );
        }
        match (state.handle, state.call) {
            (None, _) => self.look_up(state, steps),
            (Some(handle), None) => self.begin_call(state, handle, steps),
            (_, Some((call, stage))) => self.continue_call(state, call, stage, steps),
        }
        self.continue_batch(state, steps);
        if state.restarts < MAX_RESTARTS {
            let call = state.call.filter(|_| !state.has_active_request());
            let restarted = State {
                server: Server::RESTARTED,
                restarts: state.restarts + 1,
                call,
                ..state
            };
            steps.add("the server restarts", restarted);
        }
    }
}

/// The client and its requests.
impl Single {
    fn look_up(&self, state: State, steps: &mut Steps<State>) {
        for handle in &self.log.at(state.commit).handles {
            steps.add(
                "the client looks an allocation up",
                State {
                    handle: Some(*handle),
                    ..state
                },
            );
        }
    }

    fn begin_call(&self, state: State, handle: Handle, steps: &mut Steps<State>) {
        let Segment { ended, applied, .. } = state.segment;
        if applied < handle.ready_at && self.bug != Bug::MemoryNotAwaited {
            return;
        }
        if self.bug == Bug::OnlyClientChecks && !self.log.is_live(handle, state.commit) {
            return;
        }
        let has_ended =
            handle.generation <= self.log.at(applied).serial && !self.log.is_live(handle, applied);
        let begin = |kind, stage| state.with_call(Call::begin(kind, handle, has_ended), stage);
        steps.add(
            "a write begins",
            begin(Kind::Write, Stage::Arrive { ended: None }),
        );
        steps.add(
            "a read begins",
            begin(Kind::Read, Stage::Arrive { ended: None }),
        );
        steps.add(
            "a zero-copy read begins",
            begin(Kind::ZeroCopyRead, Stage::Arrive { ended: None }),
        );
        let ended = (self.bug == Bug::EndedLoadedBeforeCopy).then_some(ended);
        steps.add(
            "a local read begins",
            begin(Kind::LocalRead, Stage::Copy { ended }),
        );
    }

    fn continue_call(&self, state: State, call: Call, stage: Stage, steps: &mut Steps<State>) {
        match stage {
            Stage::Arrive { ended } if self.can_judge(state.server, call.handle) => {
                steps.add(
                    "the request becomes active",
                    state.with_call(call, Stage::Check { ended }),
                );
            }
            Stage::Arrive { .. } => {}
            Stage::Check { ended } => self.check(state, call, ended, steps),
            Stage::Copy { .. } | Stage::Execute if call.next_cell().is_some() => {
                let accessed = call.access(&state.segment.memory);
                steps.add_checked(
                    "the call accesses a cell",
                    accessed.map(|call| state.with_call(call, stage)),
                );
            }
            Stage::Execute => {
                steps.add_end("the server replies", call.succeed(), state.without_call())
            }
            Stage::Copy { ended } => self.finish_copy(state, call, ended, steps),
            Stage::Remember { ended } => {
                let ended = if self.bug == Bug::EndedLoadedAfterConfirmation {
                    state.segment.ended
                } else {
                    ended
                };
                let next = State {
                    confirmed: Some(ended),
                    ..state.without_call()
                };
                steps.add_end("the handle remembers `ended`", call.succeed(), next);
            }
        }
    }

    /// Whether the server has applied the generation of a handle. Otherwise the request waits.
    fn can_judge(&self, server: Server, handle: Handle) -> bool {
        let has_applied = |accepted| handle.generation <= self.log.at(accepted).serial;
        server.accepted.is_some_and(|accepted| {
            has_applied(accepted) || self.bug == Bug::UnknownGenerationRejected
        })
    }

    fn check(&self, state: State, call: Call, ended: Option<Index>, steps: &mut Steps<State>) {
        let is_in_table = self
            .log
            .at(state.server.known)
            .generations
            .contains(&call.handle.generation);
        if !is_in_table && self.bug != Bug::OnlyClientChecks {
            return steps.add_end(
                "the request is rejected",
                call.reject(&self.log, state.commit),
                state.without_call(),
            );
        }
        let stage = match ended {
            Some(ended) => Stage::Remember { ended },
            None if call.kind == Kind::ZeroCopyRead && call.next_cell().is_some() => {
                Stage::Copy { ended }
            }
            None => Stage::Execute,
        };
        steps.add("the request is admitted", state.with_call(call, stage));
    }

    /// Decides whether bytes that were copied without an active request need another check.
    fn finish_copy(
        &self,
        state: State,
        call: Call,
        loaded: Option<Index>,
        steps: &mut Steps<State>,
    ) {
        let ended = (call.kind == Kind::LocalRead).then(|| loaded.unwrap_or(state.segment.ended));
        let is_valid = if ended.is_some() {
            ended == state.confirmed
        } else {
            self.bug == Bug::ZeroCopyAdmittedOnce
        };
        if is_valid {
            steps.add_end(
                "the copy needs no check",
                call.succeed(),
                state.without_call(),
            );
        } else {
            steps.add(
                "the copy needs a check",
                state.with_call(call, Stage::Arrive { ended }),
            );
        }
    }
}

/// The thread that applies the log.
impl Single {
    fn continue_batch(&self, mut state: State, steps: &mut Steps<State>) {
        match state.server.phase {
            Phase::Idle => {
                self.begin_batch(state, steps);
                self.zero_or_record(state, steps);
            }
            Phase::TableChanged => {
                if self.bug != Bug::EndedRaisedAfterZeroing {
                    self.raise_ended(&mut state);
                }
                state.server.phase = Phase::EndedRaised;
                steps.add("the server updates `ended`", state);
            }
            Phase::EndedRaised => {
                let has_request =
                    state.has_active_request() && self.bug != Bug::ZeroingIgnoresRequests;
                state.server.phase = Phase::Waiting { has_request };
                steps.add("the server notes the active request", state);
            }
            Phase::Waiting { has_request: true } => {}
            Phase::Waiting { has_request: false } => {
                if state.server.known >= state.segment.ended || self.bug == Bug::OldTableUsed {
                    state.server.accepted = Some(state.server.known);
                }
                state.server.phase = Phase::Idle;
                steps.add("the server has waited", state);
            }
        }
    }

    /// Changes the table by any number of committed entries, or by a Raft snapshot of them.
    fn begin_batch(&self, state: State, steps: &mut Steps<State>) {
        let Server {
            known,
            pending,
            must_raise,
            ..
        } = state.server;
        let is_new = |zeroing: &Zeroing| zeroing.index > state.segment.applied;
        for last in known + 1..=state.commit {
            let changed = |pending, must_raise| {
                let server = Server {
                    known: last,
                    phase: Phase::TableChanged,
                    pending,
                    must_raise,
                    ..state.server
                };
                State { server, ..state }
            };
            let entries = (known + 1..=last).map(|index| self.log.at(index));
            let has_end = entries.clone().any(|entry| entry.has_end);
            let added = entries
                .flat_map(|entry| entry.zeroings.iter().copied())
                .filter(is_new);
            let appended = queue_of(pending.into_iter().flatten().chain(added));
            steps.add(
                "the table takes entries",
                changed(appended, must_raise || has_end),
            );

            let replaced = queue_of(
                self.log
                    .at(last)
                    .snapshot_zeroings
                    .iter()
                    .copied()
                    .filter(is_new),
            );
            steps.add(
                "the table takes a Raft snapshot",
                changed(replaced, self.bug != Bug::EndedIgnoresSnapshots),
            );
        }
    }

    fn zero_or_record(&self, state: State, steps: &mut Steps<State>) {
        let [first, rest @ ..] = state.server.pending;
        if let Some(Zeroing { cell, owner, .. }) = first {
            let mut next = state;
            next.segment.memory[usize::from(cell)] = Some(owner);
            next.server.pending = queue_of(rest.into_iter().flatten());
            steps.add("the server zeroes a cell", next);
        }
        let mut next = state;
        let done = first.map_or(state.server.known, |zeroing| zeroing.index - 1);
        next.segment.applied = done.max(state.segment.applied);
        // A correct server has done this before.
        self.raise_ended(&mut next);
        steps.add("the server records the index", next);
    }

    fn raise_ended(
        &self,
        State {
            segment, server, ..
        }: &mut State,
    ) {
        if std::mem::take(&mut server.must_raise) {
            let min = if self.bug == Bug::EndedLoweredByReplay {
                FIRST
            } else {
                segment.ended
            };
            segment.ended = server.known.max(min);
        }
    }
}

impl Server {
    /// A server that applies the log from its start. Its disk or the leader may have the entries.
    const RESTARTED: Server = Server {
        known: FIRST,
        accepted: None,
        phase: Phase::Idle,
        must_raise: false,
        pending: [None; _],
    };
}

impl State {
    fn has_active_request(self) -> bool {
        matches!(self.call, Some((_, Stage::Check { .. } | Stage::Execute)))
    }

    fn with_call(self, call: Call, stage: Stage) -> State {
        State {
            call: Some((call, stage)),
            ..self
        }
        .end_wait_if_inactive()
    }

    fn without_call(self) -> State {
        State { call: None, ..self }.end_wait_if_inactive()
    }

    fn end_wait_if_inactive(mut self) -> State {
        let is_active = self.has_active_request();
        if let Phase::Waiting { has_request } = &mut self.server.phase {
            *has_request &= is_active;
        }
        self
    }
}

fn queue_of(mut zeroings: impl Iterator<Item = Zeroing>) -> Pending {
    let queue = std::array::from_fn(|_| zeroings.next());
    assert_eq!(zeroings.next(), None, "the queue has room for all zeroings");
    queue
}
