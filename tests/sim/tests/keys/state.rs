//! The memory of the cluster, and the progress of each call.

use std::ops::Range;

use super::additions::Transfer;
use super::bug::Bug;
use super::lookup::Lookup;
use super::promises::{Effects, Expectations};
use super::scenario::{Key, Layout, SERVERS, Scenario, Values};

/// The position of a table in [`State::tables`].
pub(super) type Generation = usize;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Claim {
    pub(super) key: Key,
    /// `None` in a reservation.
    pub(super) digest: Option<Values>,
    pub(super) state: ClaimState,
    /// For a finished append, the length that it gave the array.
    pub(super) end: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ClaimState {
    Adding,
    Reserved,
    Finished,
}

/// A key table. It has a single slot, so that all keys collide and each one needs a new table.
#[derive(Clone, Copy, Hash)]
pub(super) struct Table {
    /// The random ID that a table inherits from its predecessor.
    pub(super) round: usize,
    /// Whether no table was writable when it was added. A real table shows this by its size.
    /// A *series* consists of such a table and those that growth has added behind it.
    pub(super) starts_series: bool,
    /// The layout for which it was made. With replicas, it has no records.
    pub(super) layout: Layout,
    pub(super) has_tombstone: bool,
    pub(super) slot: Option<Claim>,
    /// For each server, the number of applied elements of its stream.
    pub(super) records: [usize; SERVERS],
    /// The [period](Effects::period) of its keys, which only the checks know.
    pub(super) period: usize,
}

/// The last keyed append, which shares a block with the length.
#[derive(Clone, Copy, Hash)]
pub(super) struct LastAppend {
    pub(super) round: usize,
    pub(super) claim: Claim,
}

#[derive(Clone, Hash)]
pub(super) struct State {
    /// The number of resumes so far.
    pub(super) resumes: usize,
    pub(super) layout: Layout,
    /// All tables that were ever created. A lagging server can still serve the freed ones.
    pub(super) tables: Vec<Table>,
    /// The tables before this one have been freed.
    pub(super) first_child: Generation,
    /// The array's children at the last resume. No process remembers an older list.
    pub(super) children_at_resume: Range<Generation>,
    pub(super) length: usize,
    pub(super) last: Option<LastAppend>,
    /// The call whose fencing token the length's block has seen last.
    pub(super) lock_holder: Option<usize>,
    pub(super) processes: Vec<Process>,
    pub(super) effects: Effects,
}

/// What the process of a call remembers.
#[derive(Clone, Default, Hash)]
pub(super) struct Process {
    pub(super) stage: Stage,
    /// Its cached list of the array's tables.
    pub(super) known: Range<Generation>,
    /// Its copy of [`State::length`].
    pub(super) length: usize,
    /// Its copy of [`State::last`].
    pub(super) last: Option<LastAppend>,
    pub(super) has_written_rows: bool,
    pub(super) expectations: Expectations,
}

impl Process {
    pub(super) fn is_running(&self) -> bool {
        !matches!(self.stage, Stage::NotBegun | Stage::Ended)
    }
}

/// The next step of a call.
#[derive(Clone, Default, Hash)]
pub(super) enum Stage {
    #[default]
    NotBegun,
    Ended,

    // All calls with a key.
    ListTables,
    LookUp(Lookup),
    FreeTables,
    AddTable,
    TakeSlot(Generation),

    // Additions.
    Apply(Transfer),
    Finish(Generation),
    Wait(Generation),

    // Appends.
    Lock,
    CopyLast(Generation),
    Commit,
    /// Only [`Bug::CommitInTwoWrites`] has this step.
    WriteLast,

    // `pending` and `forget`.
    ReadLast,
    WriteTombstone,
}

impl State {
    pub(super) fn new(scenario: &Scenario) -> State {
        State {
            resumes: 0,
            layout: scenario.layouts[0],
            tables: Vec::new(),
            first_child: 0,
            children_at_resume: 0..0,
            length: 0,
            last: None,
            lock_holder: None,
            processes: vec![Process::default(); scenario.calls.len()],
            effects: Effects::default(),
        }
    }

    /// Moves a call to its next stage. When it ends, we drop what its process knew, so that fewer
    /// states differ.
    pub(super) fn enter(&mut self, id: usize, stage: Stage) {
        if let Stage::Ended = stage {
            self.processes[id] = Process::default();
            self.lock_holder.take_if(|holder| *holder == id);
        }
        self.processes[id].stage = stage;
    }

    pub(super) fn children(&self) -> Range<Generation> {
        if self.first_child == self.tables.len() {
            return 0..0;
        }
        self.first_child..self.tables.len()
    }

    pub(super) fn is_freed(&self, table: Generation) -> bool {
        table < self.first_child
    }

    /// Takes a snapshot now, and resumes it in the scenario's next cluster. This ends all running
    /// calls.
    pub(super) fn resumed(&self, scenario: &Scenario, bug: Bug) -> Option<State> {
        let layout = *scenario.layouts.get(self.resumes + 1)?;
        let mut state = self.clone();
        state.layout = layout;
        state.resumes += 1;
        for (id, process) in self.processes.iter().enumerate() {
            if process.is_running() {
                state.enter(id, Stage::Ended);
            }
        }
        match bug {
            Bug::SnapshotOmitsNewestTable => drop(state.tables.pop()),
            Bug::SnapshotOmitsLastAppend => state.last = None,
            _ => {}
        }
        state.children_at_resume = state.children();
        Some(state)
    }
}
