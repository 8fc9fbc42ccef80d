//! The users of memory that moves. Each kind is a scenario of its own, because they meet only
//! through the gate.

use super::model::{Bug, Entry, SOURCE, State, Steps, TARGET};

/// Contents of block 1 before it is zeroed, and after its new owner has written.
pub(super) const GARBAGE: u8 = 5;
pub(super) const OWNED: u8 = 7;
/// The number that a store through a mapping adds to block 0.
const STORED: u8 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Users {
    /// A client adds 1 to block 0 with retries, and then writes to another server. Another one
    /// reads the source's segment.
    Client,
    /// The client, and a cut of both servers.
    Cut,
    /// One store to block 0, through a pager or in place.
    Mappings,
    /// An allocation of block 1, whose owner then writes to it.
    Allocation,
}

/// The first number of each variant is the process.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Client {
    #[default]
    Idle,
    Sent(u8),
    Waits(u8),
    /// The connection to this life of the process has broken.
    Broken(u8, u8),
    Ok,
    WroteOther,
    Unknown,
}

/// The part of a server in a cut, with the value that it has saved.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Cut {
    #[default]
    None,
    Prepared,
    Holds(u8),
    Released(u8),
}

impl Client {
    pub(super) fn lose_server(&mut self, killed: usize) {
        if matches!(*self, Client::Sent(at) | Client::Waits(at) if usize::from(at) == killed) {
            *self = Client::Unknown;
        }
    }
}

impl Users {
    /// The block that they change.
    pub(super) fn block(self) -> usize {
        usize::from(self == Users::Allocation)
    }

    pub(super) fn are_done(self, state: &State) -> bool {
        match self {
            Users::Client => state.client == Client::WroteOther,
            Users::Cut => {
                state.client == Client::WroteOther && matches!(state.other_cut, Cut::Released(_))
            }
            Users::Mappings => state.has_stored && state.cached.is_none(),
            Users::Allocation => state.has_owner_written,
        }
    }

    pub(super) fn add_steps(self, bug: Bug, state: &State, steps: &mut Steps) {
        match self {
            Users::Client => add_client(bug, state, steps),
            Users::Cut => {
                add_client(bug, state, steps);
                add_cut(bug, state, steps);
            }
            Users::Mappings => add_mappings(state, steps),
            Users::Allocation => add_allocation(bug, state, steps),
        }
    }
}

fn add_client(bug: Bug, state: &State, steps: &mut Steps) {
    let process = |at: u8| state.processes[usize::from(at)];
    match state.client {
        Client::Idle => {
            for at in 0..2 {
                steps.add("send", |state| state.client = Client::Sent(at));
            }
        }
        Client::Sent(at) if !process(at).is_executing => {
            steps.add("admit", |state| admit(bug, at, state))
        }
        Client::Waits(at) if process(at).has_reply && !matches!(process(at).cut, Cut::Holds(_)) => {
            steps.add("reply", |state| state.client = Client::Ok);
        }
        Client::Broken(..)
            if bug == Bug::ResendAtNewAddress && state.index_of(Entry::Switch).is_some() =>
        {
            steps.add("forget the request", |state| state.client = Client::Idle);
        }
        Client::Broken(at, life) => {
            let next = if process(at).life == life {
                Client::Sent(at)
            } else {
                Client::Unknown
            };
            steps.add("reconnect", |state| state.client = next);
        }
        Client::Ok => steps.add("write to the other server", |state| {
            state.client = Client::WroteOther
        }),
        _ => {}
    }
    if let (Client::Sent(at) | Client::Waits(at), 1..) = (state.client, state.faults) {
        steps.add("break the connection", |state| {
            state.client = Client::Broken(at, process(at).life);
            state.faults -= 1;
        });
    }
    for at in [SOURCE, TARGET]
        .into_iter()
        .filter(|at| state.processes[*at].is_executing)
    {
        steps.add("execute", |state| execute(at, state));
    }
    let source = state.segments[SOURCE];
    if (!source.gate.is_closed() || bug == Bug::ReaderIgnoresGate) && source.value[0] != state.sum {
        steps.add("read the segment", |state| state.has_read_old_bytes = true);
    }
}

/// A request gets its stored reply, or is executed, or gets MOVED. Then the client may send it
/// anywhere.
fn admit(bug: Bug, at: u8, state: &mut State) {
    let is_open = state.is_open(at.into());
    let process = &mut state.processes[usize::from(at)];
    let is_repeated = process.has_reply && (is_open || bug != Bug::MovedBeforeStoredReply);
    process.is_executing = is_open && !is_repeated;
    state.client = if is_repeated || is_open {
        Client::Waits(at)
    } else {
        Client::Idle
    };
}

fn execute(at: usize, state: &mut State) {
    let (segment, process) = (&mut state.segments[at], &mut state.processes[at]);
    segment.value[0] += 1;
    segment.seq[0] += 1;
    (process.is_executing, process.has_reply) = (false, true);
    state.sum += 1;
    state.executions += 1;
}

fn add_cut(bug: Bug, state: &State, steps: &mut Steps) {
    let Some(at) = state.cut_at.map(usize::from) else {
        for at in
            (0..2).filter(|at| state.is_open(usize::from(*at)) || bug == Bug::CutOfClosedMemory)
        {
            steps.add("prepare the cut", |state| {
                state.cut_at = Some(at);
                (state.processes[usize::from(at)].cut, state.other_cut) =
                    (Cut::Prepared, Cut::Prepared);
            });
        }
        return;
    };
    if state.processes[at].cut == Cut::Prepared {
        steps.add("hold", |state| {
            state.processes[at].cut = Cut::Holds(state.segments[at].value[0])
        });
    }
    if state.other_cut == Cut::Prepared {
        let effect = u8::from(state.client == Client::WroteOther);
        steps.add("hold the other server", |state| {
            state.other_cut = Cut::Holds(effect)
        });
    }
    if let (Cut::Holds(cause), Cut::Holds(effect)) = (state.processes[at].cut, state.other_cut) {
        steps.add("release", |state| {
            (state.processes[at].cut, state.other_cut) =
                (Cut::Released(cause), Cut::Released(effect));
        });
    }
}

fn add_mappings(state: &State, steps: &mut Steps) {
    for at in state.open() {
        if !state.has_stored && !state.is_mapped_in_place {
            steps.add("fetch and store", |state| {
                state.cached = Some(state.segments[at].value[0] + STORED);
                (state.segments[at].is_exclusive, state.has_stored, state.sum) =
                    (true, true, STORED);
            });
        }
        if let Some(value) = state.cached.filter(|_| state.segments[at].is_exclusive) {
            steps.add("give", |state| {
                let segment = &mut state.segments[at];
                (segment.value[0], segment.is_exclusive, state.cached) = (value, false, None);
                segment.seq[0] += 1;
            });
        }
    }
    match (state.is_mapped_in_place, state.has_stored) {
        (false, false) if state.is_open(SOURCE) => {
            steps.add("map in place", |state| state.is_mapped_in_place = true)
        }
        (true, false) => steps.add("store in place", |state| {
            (state.segments[SOURCE].value[0], state.has_stored, state.sum) = (STORED, true, STORED);
        }),
        // The stores count in `seq` only now.
        (true, true) => steps.add("unmap", |state| {
            state.is_mapped_in_place = false;
            state.segments[SOURCE].seq[0] += 1;
        }),
        _ => {}
    }
}

fn add_allocation(bug: Bug, state: &State, steps: &mut Steps) {
    let Some(index) = state.index_of(Entry::Allocate) else {
        return steps.add("allocate", |state| state.append(Entry::Allocate));
    };
    for at in [SOURCE, TARGET] {
        let segment = state.segments[at];
        if state.processes[at].applied >= index
            && !segment.has_zeroed
            && bug.may_apply(segment.gate, &state.view(at))
        {
            steps.add("zero", |state| {
                write(at, 0, state);
                (state.segments[at].has_zeroed, state.is_owner_told) = (true, true);
            });
        }
        if state.is_open(at) && state.is_owner_told && !state.has_owner_written {
            steps.add("the owner writes", |state| {
                write(at, OWNED, state);
                state.has_owner_written = true;
            });
        }
    }
}

fn write(at: usize, value: u8, state: &mut State) {
    state.segments[at].value[1] = value;
    state.segments[at].seq[1] += 1;
}
