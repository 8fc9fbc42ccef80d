//! Replicated memory with two coordinators. Each may be late, and may lose its log.
//!
//! A block stores the entry for which it was zeroed last. It executes an operation only if the
//! coordinator had applied that entry before it checked the generation
//! (`server/src/replica/block_contents.rs`).

use super::Bug;
use super::call::{Call, Kind, Memory};
use super::explore::{Model, Steps};
use super::log::{CELLS, FIRST, Handle, Index, Log, Zeroing};

const COORDINATORS: usize = 2;

pub(super) struct Replicated {
    pub(super) log: Log,
    pub(super) bug: Bug,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct State {
    commit: Index,
    memory: Memory,
    /// For each block, the entry for which it was zeroed last.
    block_entries: [Index; CELLS],
    /// Number of zeroings of the log that are done or skipped.
    zeroed: usize,
    /// For each coordinator, the last entry in its table.
    known: [Index; COORDINATORS],
    client: Client,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    WithoutHandle,
    Awaiting(Handle),
    Ready(Handle),
    Calling {
        call: Call,
        coordinator: usize,
        stage: Stage,
    },
}

/// The next step of a request. `known` is the value that the coordinator has loaded for it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Arrive,
    Check {
        known: Index,
    },
    /// Only [`Bug::KnownLoadedAfterCheck`] has this step.
    LoadKnownAgain,
    Execute {
        known: Index,
    },
}

impl Model for Replicated {
    type State = State;
    const KINDS: &[Kind] = &[Kind::Write, Kind::Read];

    fn start(&self) -> State {
        State {
            commit: FIRST,
            memory: [None; CELLS],
            block_entries: [FIRST; CELLS],
            zeroed: 0,
            known: [FIRST; COORDINATORS],
            client: Client::WithoutHandle,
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
        match state.client {
            Client::WithoutHandle => self.look_up(state, steps),
            Client::Awaiting(handle) => self.await_memory(state, handle, steps),
            Client::Ready(handle) => self.begin_call(state, handle, steps),
            Client::Calling {
                call,
                coordinator,
                stage,
            } => self.continue_call(state, call, coordinator, stage, steps),
        }
        for coordinator in 0..COORDINATORS {
            change_table(state, coordinator, steps);
        }
        self.zero(state, steps);
    }
}

impl Replicated {
    fn look_up(&self, state: State, steps: &mut Steps<State>) {
        for handle in &self.log.at(state.commit).handles {
            steps.add(
                "the client looks an allocation up",
                state.with(Client::Awaiting(*handle)),
            );
        }
    }

    /// AWAIT, and the lookup after it. An allocation that exists after both has existed during
    /// AWAIT, so they are one step.
    fn await_memory(&self, state: State, handle: Handle, steps: &mut Steps<State>) {
        let is_applied = self
            .next_zeroing(state)
            .is_none_or(|zeroing| zeroing.index > handle.ready_at);
        let is_confirmed =
            self.log.is_live(handle, state.commit) || self.bug == Bug::AwaitNotConfirmed;
        if is_applied && is_confirmed || self.bug == Bug::MemoryNotAwaited {
            steps.add(
                "the client has awaited the memory",
                state.with(Client::Ready(handle)),
            );
        }
    }

    fn begin_call(&self, state: State, handle: Handle, steps: &mut Steps<State>) {
        for coordinator in 0..COORDINATORS {
            // A late coordinator may serve an ended allocation its own bytes.
            let calling = |kind| Client::Calling {
                call: Call::begin(kind, handle, false),
                coordinator,
                stage: Stage::Arrive,
            };
            steps.add("a write begins", state.with(calling(Kind::Write)));
            steps.add("a read begins", state.with(calling(Kind::Read)));
        }
    }

    fn continue_call(
        &self,
        state: State,
        call: Call,
        coordinator: usize,
        stage: Stage,
        steps: &mut Steps<State>,
    ) {
        let at = |stage| {
            state.with(Client::Calling {
                call,
                coordinator,
                stage,
            })
        };
        let (table, generation) = (state.known[coordinator], call.handle.generation);
        match stage {
            Stage::Arrive if generation > self.log.at(table).serial => {}
            Stage::Arrive => steps.add(
                "the coordinator loads `known`",
                at(Stage::Check { known: table }),
            ),
            Stage::Check { .. } if !self.log.at(table).generations.contains(&generation) => {
                steps.add_end(
                    "the request is rejected",
                    call.reject(&self.log, state.commit),
                    state.after(call),
                );
            }
            Stage::Check { .. } if self.bug == Bug::KnownLoadedAfterCheck => {
                steps.add("the request is admitted", at(Stage::LoadKnownAgain));
            }
            Stage::Check { known } => {
                steps.add("the request is admitted", at(Stage::Execute { known }))
            }
            Stage::LoadKnownAgain => steps.add(
                "the coordinator loads `known`",
                at(Stage::Execute { known: table }),
            ),
            Stage::Execute { known } => self.execute(state, call, coordinator, known, steps),
        }
    }

    /// Executes the operation on the next block.
    fn execute(
        &self,
        state: State,
        call: Call,
        coordinator: usize,
        known: Index,
        steps: &mut Steps<State>,
    ) {
        let Some(cell) = call.next_cell() else {
            return steps.add_end("the coordinator replies", call.succeed(), state.after(call));
        };
        let entry = state.block_entries[self.log.block_of(cell)];
        let ignoring = if call.kind == Kind::Write {
            Bug::WritesIgnoreBlockEntry
        } else {
            Bug::ReadsIgnoreBlockEntry
        };
        if self.bug == Bug::BlockComparedWithHandle && entry > call.handle.ready_at {
            steps.add_end(
                "the block rejects the handle",
                call.reject(&self.log, state.commit),
                state.after(call),
            );
        } else if entry > known && self.bug != ignoring {
            steps.add("the block finds the coordinator late", state.after(call));
        } else {
            let calling = |call| {
                state.with(Client::Calling {
                    call,
                    coordinator,
                    stage: Stage::Execute { known },
                })
            };
            steps.add_checked(
                "the call accesses a cell",
                call.access(&state.memory).map(calling),
            );
        }
    }

    /// Zeroes the next cell. A replica that works from a Raft snapshot, or in place of the home
    /// server, skips freed memory.
    fn zero(&self, mut state: State, steps: &mut Steps<State>) {
        let Some(zeroing) = self
            .next_zeroing(state)
            .filter(|zeroing| zeroing.index <= state.commit)
        else {
            return;
        };
        state.zeroed += 1;
        if !self
            .log
            .at(state.commit)
            .snapshot_zeroings
            .contains(&zeroing)
        {
            steps.add("a replica skips a freed cell", state);
        }
        state.memory[usize::from(zeroing.cell)] = Some(zeroing.owner);
        state.block_entries[self.log.block_of(zeroing.cell)] = zeroing.index;
        steps.add("a replica zeroes a cell", state);
    }

    fn next_zeroing(&self, state: State) -> Option<Zeroing> {
        let mut zeroings = (FIRST..=self.log.last()).flat_map(|index| &self.log.at(index).zeroings);
        zeroings.nth(state.zeroed).copied()
    }
}

fn change_table(state: State, coordinator: usize, steps: &mut Steps<State>) {
    if state.known[coordinator] < state.commit {
        let mut next = state;
        next.known[coordinator] += 1;
        steps.add("a coordinator applies an entry", next);
    }
    let mut next = match state.client {
        Client::Calling {
            call,
            coordinator: asked,
            ..
        } if asked == coordinator => state.after(call),
        _ => state,
    };
    next.known[coordinator] = FIRST;
    steps.add("a coordinator restarts without its log", next);
}

impl State {
    fn with(self, client: Client) -> State {
        State { client, ..self }
    }

    /// The state after the end of a call.
    fn after(self, call: Call) -> State {
        self.with(Client::Ready(call.handle))
    }
}
