//! A pager fetches many blocks at once for a scan, and few otherwise. The tests count messages
//! between real caches and a real home.

use std::ops::Range;

use mcomp_coherence::{Cache, Home, PagerId, common};
use mcomp_wire::mapping::{Message, Mode, ToHome, ToPager};

use crate::no_bytes::{BlockTable, NoPages};

const BLOCKS: u64 = 4096;

#[test]
fn a_scan_in_either_direction_takes_one_exchange_for_64_blocks() {
    for mode in [Mode::Read, Mode::Write] {
        let up = Cluster::new().access(0, 0..BLOCKS, mode);
        let down = Cluster::new().access(0, (0..BLOCKS).rev(), mode);
        assert!(
            up.faults.max(down.faults) <= BLOCKS / 64,
            "{mode:?}: up {up:?}, down {down:?}"
        );
    }
}

#[test]
fn loads_of_every_second_block_take_one_exchange_for_64_blocks() {
    let columns = || (0..BLOCKS).step_by(2).chain((1..BLOCKS).step_by(2));
    let up = Cluster::new().access(0, columns(), Mode::Read);
    let down = Cluster::new().access(0, columns().map(|block| BLOCKS - 1 - block), Mode::Read);
    assert!(
        up.faults.max(down.faults) <= BLOCKS / 64,
        "up {up:?}, down {down:?}"
    );
}

#[test]
fn interleaved_scans_do_not_disturb_each_other() {
    let quarter = BLOCKS / 4;
    let blocks =
        (0..quarter).flat_map(|at| [at, 2 * quarter - 1 - at, 2 * quarter + at, BLOCKS - 1 - at]);
    let cost = Cluster::new().access(0, blocks, Mode::Read);
    assert!(cost.faults <= BLOCKS / 64, "{cost:?}");
}

#[test]
fn random_accesses_move_hardly_more_than_they_need() {
    let (share, runs) = (BLOCKS / 20, 20);
    for mode in [Mode::Read, Mode::Write] {
        let run = |seed| {
            let mut blocks: Vec<u64> = (0..BLOCKS).collect();
            fastrand::Rng::with_seed(seed).shuffle(&mut blocks);
            Cluster::new()
                .access(0, blocks.into_iter().take(share as usize), mode)
                .moved
        };
        let (moved, needed) = ((0..runs).map(run).sum::<u64>(), runs * share);
        assert!(
            moved <= needed + needed / 10,
            "{mode:?} of {needed} blocks has moved {moved}"
        );
    }
}

#[test]
fn a_short_scan_moves_at_most_twice_its_blocks() {
    for len in 1..100 {
        let cost = Cluster::new().access(0, 1000..1000 + len, Mode::Read);
        assert!(cost.moved <= 2 * len, "{len} blocks: {cost:?}");
    }
}

/// Each pager stores to one half of a grid, and loads the nearest row of the other half.
#[test]
fn a_stencil_moves_little_more_than_its_border() {
    let middle = BLOCKS / 2;
    for row in [1, 2, 3, 8, 20] {
        let mut cluster = Cluster::new();
        let mut sweep = || {
            let parts: [(Range<u64>, Range<u64>); 2] = [
                (0..middle, middle..middle + row),
                (middle..BLOCKS, middle - row..middle),
            ];
            let mut moved = 0;
            for (pager, (own, border)) in (0..).zip(parts) {
                moved += cluster.access(pager, border, Mode::Read).moved;
                moved += cluster.access(pager, own, Mode::Write).moved;
            }
            moved
        };
        // The first sweeps distribute the grid.
        let moved: Vec<u64> = (0..6).map(|_| sweep()).skip(2).collect();
        assert!(
            moved
                .iter()
                .all(|moved| (2 * row..=4 * row).contains(moved)),
            "rows of {row} blocks: {moved:?}"
        );
    }
}

/// One home and two pagers. Each exchange gets its reply at once.
struct Cluster {
    home: Home,
    table: BlockTable,
    caches: [Cache; 2],
}

#[derive(Debug, Default)]
struct Cost {
    /// Exchanges that fetch.
    faults: u64,
    /// Blocks whose bytes were granted.
    moved: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let mut home = Home::default();
        for pager in 0..2 {
            home.connect(pager);
        }
        Cluster {
            home,
            table: BlockTable::new(BLOCKS),
            caches: Default::default(),
        }
    }

    fn access(&mut self, pager: PagerId, blocks: impl Iterator<Item = u64>, mode: Mode) -> Cost {
        let mut cost = Cost::default();
        for block in blocks {
            let cache = &mut self.caches[usize::from(pager)];
            if cache.mode(block) < mode {
                cache.fetch(
                    block,
                    &common(&cache.read_ahead(block, mode), &(0..BLOCKS)),
                    mode,
                    0,
                );
                cost.faults += 1;
                cost.moved += self.settle();
                assert_eq!(
                    self.caches[usize::from(pager)].mode(block),
                    mode,
                    "block {block}"
                );
            }
        }
        cost
    }

    /// Makes exchanges until all fetches have a reply. Returns the number of granted blocks with
    /// bytes.
    fn settle(&mut self) -> u64 {
        let mut moved = 0;
        for _ in 0..100 {
            moved += self.exchange(0) + self.exchange(1);
            if !self.caches.iter().any(Cache::has_fetches) {
                return moved;
            }
        }
        panic!("a fetch gets no reply");
    }

    fn exchange(&mut self, pager: PagerId) -> u64 {
        let Cluster {
            home,
            table,
            caches,
        } = self;
        let cache = &mut caches[usize::from(pager)];
        let Ok(()) = cache.reply_to_recalls(|_| true, &mut NoPages);
        for message in cache.exchange().0 {
            match message {
                ToHome::Fetch(fetch) => home.fetch(pager, fetch.clone(), table).unwrap(),
                ToHome::Return(returned) => {
                    Home::return_blocks(pager, returned, &[], table).unwrap()
                }
                ToHome::RecallAck => home.recall_acked(pager, table).unwrap(),
                other => unreachable!("a cache has sent {other:?}"),
            }
        }
        home.advance(table);
        cache.confirm();
        let messages = home.take_messages(pager, usize::MAX, u64::MAX);
        for message in &messages {
            match message {
                ToPager::Grant(grant) => _ = cache.granted(grant).unwrap(),
                ToPager::Skipped(block) => _ = cache.end_fetch(*block).unwrap(),
                ToPager::Recall(recall) => cache.recall(recall.clone()).unwrap(),
                other => unreachable!("a home has sent {other:?}"),
            }
        }
        messages.iter().map(Message::carried_blocks).sum()
    }
}
