//! Short logs, executed by the real state machine, in the form in which the models use them.
//!
//! The memory of a model has two *cells*. A cell is an address at which an allocation or a block
//! begins.

use std::collections::BTreeSet;

use mcomp_meta::{Entry, MemoryEffect, MetadataState, Stamp};
use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, CommandRequest, CommandResult, Query, QueryResult,
};
use mcomp_wire::{BLOCK_SIZE, Space};
use uuid::Uuid;

pub(super) const CELLS: usize = 2;

/// Index of a log entry.
pub(super) type Index = u8;

/// The entry that opens the session. A server with only this entry knows no allocation.
pub(super) const FIRST: Index = 1;

/// The ways in which memory gets another owner.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scenario {
    /// An allocation gets the two blocks of a freed one.
    Reuse,
    /// Small allocations come and go in one block.
    Neighbours,
    /// An allocation gives up its second block, and gets it back later.
    Resize,
}

enum Change {
    Allocate(char, u64),
    Resize(char, u64),
    Free(char),
}

impl Scenario {
    pub(super) const ALL: [Scenario; 3] = [Scenario::Reuse, Scenario::Neighbours, Scenario::Resize];

    fn changes(self) -> Vec<Change> {
        use Change::{Allocate, Free, Resize};
        let (one, two) = (BLOCK_SIZE, 2 * BLOCK_SIZE);
        match self {
            Scenario::Reuse => vec![Allocate('A', two), Free('A'), Allocate('B', two)],
            Scenario::Neighbours => vec![
                Allocate('A', 16),
                Allocate('N', 16),
                Free('N'),
                Allocate('M', 16),
                Free('A'),
            ],
            Scenario::Resize => {
                vec![
                    Allocate('A', two),
                    Resize('A', one),
                    Allocate('B', one),
                    Free('B'),
                    Resize('A', two),
                ]
            }
        }
    }
}

/// An allocation, as a lookup returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Handle {
    pub(super) name: char,
    pub(super) generation: u64,
    pub(super) ready_at: Index,
    pub(super) first_cell: u8,
    pub(super) end_cell: u8,
}

/// A cell that an entry gives to a new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Zeroing {
    pub(super) index: Index,
    pub(super) cell: u8,
    pub(super) owner: char,
}

/// The effects of an entry, and the metadata after it.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) handles: Vec<Handle>,
    /// Highest generation so far.
    pub(super) serial: u64,
    /// The table of a server that has applied the effects so far.
    pub(super) generations: BTreeSet<u64>,
    /// Whether the entry ends a generation.
    pub(super) has_end: bool,
    pub(super) zeroings: Vec<Zeroing>,
    /// The zeroings of all entries so far, as a Raft snapshot has them: without those of freed
    /// memory.
    pub(super) snapshot_zeroings: Vec<Zeroing>,
}

pub(super) struct Log {
    /// The entries by their index.
    entries: Vec<Applied>,
    /// Address of each cell.
    cells: Vec<u64>,
}

impl Log {
    pub(super) fn of(scenario: Scenario) -> Log {
        let steps = execute(scenario.changes());
        let allocations = steps.iter().flat_map(|(state, _)| allocations_of(state));
        let starts = allocations
            .flat_map(|each| (each.addr..each.addr + each.size).step_by(BLOCK_SIZE as usize));
        let cells = Vec::from_iter(BTreeSet::from_iter(starts));
        assert_eq!(
            cells.len(),
            CELLS,
            "the allocations of {scenario:?} reuse their memory"
        );
        let mut log = Log {
            entries: (0..=FIRST).map(|_| Applied::default()).collect(),
            cells,
        };
        for (state, effects) in steps.iter() {
            log.push(state, effects);
        }
        log
    }

    pub(super) fn last(&self) -> Index {
        self.entries.len() as Index - 1
    }

    pub(super) fn at(&self, index: Index) -> &Applied {
        &self.entries[usize::from(index)]
    }

    /// Whether a lookup finds the generation of a handle after the entry at `index`.
    pub(super) fn is_live(&self, handle: Handle, index: Index) -> bool {
        self.at(index)
            .handles
            .iter()
            .any(|live| live.generation == handle.generation)
    }

    pub(super) fn block_of(&self, cell: u8) -> usize {
        (self.cells[usize::from(cell)] / BLOCK_SIZE) as usize
    }

    fn push(&mut self, state: &MetadataState, effects: &[MemoryEffect]) {
        let generations = table_after(self.at(self.last()).generations.clone(), effects);
        assert_eq!(
            generations,
            table_after(BTreeSet::from([u64::MAX]), &state.guards()),
            "a Raft snapshot agrees"
        );
        let handles: Vec<Handle> = allocations_of(state)
            .iter()
            .map(|allocation| self.handle(allocation))
            .collect();
        let of_entry = effects.iter().map(|effect| (state.index(), effect.clone()));
        self.entries.push(Applied {
            serial: state.serial(),
            generations,
            has_end: effects
                .iter()
                .any(|effect| matches!(effect, MemoryEffect::End { .. })),
            zeroings: self.zeroings(of_entry, &handles),
            snapshot_zeroings: self.zeroings(state.new_owners_since(0), &handles),
            handles,
        });
    }

    fn handle(&self, allocation: &Allocation) -> Handle {
        Handle {
            name: allocation
                .name
                .as_ref()
                .and_then(|name| name.chars().next())
                .expect("a name"),
            generation: allocation.generation,
            ready_at: allocation.ready_at as Index,
            first_cell: self.cells_below(allocation.addr),
            end_cell: self.cells_below(allocation.addr + allocation.size),
        }
    }

    fn zeroings(
        &self,
        effects: impl IntoIterator<Item = (u64, MemoryEffect)>,
        handles: &[Handle],
    ) -> Vec<Zeroing> {
        let mut zeroings = Vec::new();
        for (index, effect) in effects {
            let MemoryEffect::Zero { addr, len } = effect else {
                continue;
            };
            for cell in self.cells_below(addr)..self.cells_below(addr + len) {
                let owner = handles
                    .iter()
                    .find(|handle| (handle.first_cell..handle.end_cell).contains(&cell));
                zeroings.push(Zeroing {
                    index: index as Index,
                    cell,
                    owner: owner.expect("an owner").name,
                });
            }
        }
        zeroings
    }

    fn cells_below(&self, addr: u64) -> u8 {
        self.cells.partition_point(|cell| *cell < addr) as u8
    }
}

/// Executes changes in one session. Returns the state after each one, and its effects.
fn execute(changes: Vec<Change>) -> Vec<(MetadataState, Vec<MemoryEffect>)> {
    let mut state = MetadataState::new(Space::new(CELLS as u64 * BLOCK_SIZE, 1).expect("a space"));
    let open = Command::OpenSession {
        token: Uuid::max(),
        ttl_ms: 1000,
    };
    let (opened, _) = apply(&mut state, CommandRequest::without_session(open));
    let CommandResult::Session { id: session, .. } = opened else {
        panic!("no session: {opened:?}")
    };
    let execute_one = |(number, change)| {
        let command = command_of(change, &state);
        let (_, effects) = apply(
            &mut state,
            CommandRequest {
                session,
                number,
                acked_up_to: 0,
                command,
                nonce: 0,
            },
        );
        (state.clone(), effects)
    };
    (1..).zip(changes).map(execute_one).collect()
}

fn apply(state: &mut MetadataState, request: CommandRequest) -> (CommandResult, Vec<MemoryEffect>) {
    let stamp = Stamp {
        random: Uuid::max(),
        ..Stamp::default()
    };
    let mut applied = state.apply(
        state.index() + 1,
        Entry {
            stamp,
            request: Some(request),
        },
    );
    let (_, reply) = applied.replies.remove(0);
    (
        reply.expect("each command succeeds").result,
        applied.effects,
    )
}

fn command_of(change: Change, state: &MetadataState) -> Command {
    let addr_of = |name: char| match state.query(&Query::Named { name: name.into() }) {
        QueryResult::Allocation(Some(allocation)) => allocation.addr,
        other => panic!("no allocation {name}: {other:?}"),
    };
    match change {
        Change::Allocate(name, size) => Command::Allocate(AllocationSpec {
            size,
            name: Some(name.into()),
            ..AllocationSpec::default()
        }),
        Change::Resize(name, size) => Command::Resize {
            addr: addr_of(name),
            size,
            generation: None,
        },
        Change::Free(name) => Command::Free {
            addr: addr_of(name),
            generation: None,
        },
    }
}

fn allocations_of(state: &MetadataState) -> Vec<Allocation> {
    match state.query(&Query::Allocations { from: 0 }) {
        QueryResult::Allocations { allocations, .. } => allocations,
        other => panic!("no list: {other:?}"),
    }
}

/// The generations in a server's table after these effects.
fn table_after(mut generations: BTreeSet<u64>, effects: &[MemoryEffect]) -> BTreeSet<u64> {
    for effect in effects {
        match effect {
            MemoryEffect::Begin(generation) => assert!(generations.insert(*generation)),
            MemoryEffect::End { generation, .. } => assert!(generations.remove(generation)),
            MemoryEffect::Clear => generations.clear(),
            _ => {}
        }
    }
    generations
}
