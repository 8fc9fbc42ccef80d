//! Blocks that move often between machines, for `mcomp map top`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::BusyBlock;

/// Maximum number of observed blocks, and of reported ones.
const OBSERVED_MAX: usize = 1024;
const REPORTED_MAX: usize = 32;
/// Time without a move after which a block is forgotten.
const MEMORY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct BusyBlocks(HashMap<u64, Moves>);

#[derive(Debug)]
struct Moves {
    count: u64,
    first: Instant,
    last: Instant,
    /// Machine and accessed byte of the last move.
    access: (Arc<str>, u64),
    /// The same of the last move to another machine.
    conflicting_holder: Option<(Arc<str>, u64)>,
}

impl BusyBlocks {
    /// Counts that an access to byte `offset` of the server's memory takes a block from another
    /// machine.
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

    /// Reports the blocks of a server whose memory begins at `first_addr`.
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
