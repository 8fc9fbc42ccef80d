//! Finds contended blocks that bounce between machines, for `mcomp map top`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::BusyBlock;

/// The maximum number of blocks that we track, and the maximum number that we report.
const OBSERVED_MAX: usize = 1024;
const REPORTED_MAX: usize = 32;
/// We forget a block that hasn't moved between machines for this long.
const MEMORY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct BusyBlocks(HashMap<u64, Moves>);

#[derive(Debug)]
struct Moves {
    count: u64,
    first: Instant,
    last: Instant,
    /// The machine that caused the block's last move, and the offset of the byte that it accessed.
    access: (Arc<str>, u64),
    /// The most recent access by a different machine than the one in `access`, in the same format.
    conflicting_holder: Option<(Arc<str>, u64)>,
}

impl BusyBlocks {
    /// Records that `machine` accessed the byte at `offset` in the server's memory, and that its
    /// block had to be taken from another machine.
    pub(crate) fn count(&mut self, machine: &Arc<str>, offset: u64) {
        let now = Instant::now();
        let access = (Arc::clone(machine), offset);
        if let Some(moves) = self.0.get_mut(&(offset / BLOCK_SIZE))
            && now - moves.last < MEMORY
        {
            let before = std::mem::replace(&mut moves.access, access);
            if before.0 != *machine {
                moves.conflicting_holder = Some(before);
            }
            moves.count += 1;
            moves.last = now;
            return;
        }
        if self.0.len() >= OBSERVED_MAX {
            let busiest: Vec<u64> = self
                .busiest()
                .map(|moves| moves.access.1 / BLOCK_SIZE)
                .collect();
            self.0.retain(|block, _| busiest.contains(block));
        }
        self.0.insert(
            offset / BLOCK_SIZE,
            Moves {
                count: 1,
                first: now,
                last: now,
                access,
                conflicting_holder: None,
            },
        );
    }

    /// Returns the most contended blocks. `first_addr` is the cluster address at which this
    /// server's memory starts.
    pub(crate) fn report(&self, first_addr: u64) -> Vec<BusyBlock> {
        let report = |moves: &Moves| {
            let accesses = [&moves.access, moves.conflicting_holder.as_ref()?];
            let mut accesses =
                accesses.map(|(machine, offset)| (machine.to_string(), first_addr + offset));
            accesses.sort_by_key(|(_, addr)| *addr);
            Some(BusyBlock {
                moves_per_second: moves.per_second(),
                accesses,
            })
        };
        self.busiest().filter_map(report).collect()
    }

    fn busiest(&self) -> impl Iterator<Item = &Moves> {
        let is_busy =
            |moves: &&Moves| moves.conflicting_holder.is_some() && moves.last.elapsed() < MEMORY;
        let mut busy: Vec<&Moves> = self.0.values().filter(is_busy).collect();
        busy.sort_by_key(|moves| Reverse(moves.per_second()));
        busy.into_iter().take(REPORTED_MAX)
    }
}

impl Moves {
    fn per_second(&self) -> u64 {
        (self.count as f64 / (self.last - self.first).as_secs_f64().max(1.0)).ceil() as u64
    }
}
