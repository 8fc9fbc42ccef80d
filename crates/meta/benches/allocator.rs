//! Benchmark of the allocator: pairs of free and allocate with 10^3 to 10^6 live runs.
//!
//! Half of the runs are small, half have one to eight pages. A pair frees a random live run and
//! allocates another one, so the free space is fragmented as after long use. The runs and sizes are
//! chosen before the measurement starts. Divan's median is the time of [`PAIRS`] pairs, or of one
//! pair for each live run if there are fewer; its items are pairs.

use std::cell::RefCell;

use divan::Bencher;
use divan::counter::ItemsCount;
use mcomp_meta::allocator::{Allocator, FitPolicy, Run};

/// Pairs that are measured together, because one is shorter than the resolution of the clock.
const PAIRS: usize = 10_000;

const LIVE: [usize; 4] = [1_000, 10_000, 100_000, 1_000_000];

fn main() {
    divan::main();
}

/// A random size.
fn size(random: &mut fastrand::Rng) -> u64 {
    match random.u32(0..8) {
        0..4 => random.u64(1..=512),
        4..7 => random.u64(4096..=4 * 4096),
        _ => random.u64(4 * 4096..=8 * 4096),
    }
}

/// An allocator with many live runs, each of which was replaced a few times.
struct AgedAllocator {
    allocator: Allocator,
    live: Vec<Run>,
    policy: FitPolicy,
    random: fastrand::Rng,
}

/// Runs to free, each with the size of its replacement.
type Batch = Vec<(Run, u64)>;

impl AgedAllocator {
    fn new(live: usize, servers: u32, policy: FitPolicy) -> AgedAllocator {
        let mut random = fastrand::Rng::with_seed(5);
        // Twice as much as the runs take.
        let k_bytes = (live as u64 * 16 * 1024 / u64::from(servers)).next_multiple_of(4096);
        let mut allocator = Allocator::new(k_bytes, servers);
        let place = |_| {
            allocator
                .allocate(size(&mut random), policy)
                .expect("the space is half empty")
        };
        let live = (0..live).map(place).collect();
        let mut aged = AgedAllocator {
            allocator,
            live,
            policy,
            random,
        };
        for _ in 0..=2 * aged.live.len() / PAIRS {
            let mut batch = aged.batch();
            aged.replace(&mut batch);
            aged.live.extend(batch.iter().map(|(run, _)| *run));
        }
        aged
    }

    /// Removes random runs from the live ones.
    fn batch(&mut self) -> Batch {
        let count = PAIRS.min(self.live.len());
        let mut pick = |_| {
            let at = self.random.usize(0..self.live.len());
            (self.live.swap_remove(at), size(&mut self.random))
        };
        (0..count).map(&mut pick).collect()
    }

    /// Replaces each run by another one.
    fn replace(&mut self, batch: &mut Batch) {
        for (run, size) in batch {
            self.allocator.free(*run);
            *run = self
                .allocator
                .allocate(*size, self.policy)
                .expect("the space is half empty");
        }
    }

    fn bench(self, bencher: Bencher) {
        let pairs = PAIRS.min(self.live.len());
        let aged = RefCell::new(self);
        let replaced = RefCell::new(Batch::new());
        bencher
            .counter(ItemsCount::new(pairs))
            .with_inputs(|| {
                let mut aged = aged.borrow_mut();
                aged.live
                    .extend(replaced.take().iter().map(|(run, _)| *run));
                aged.batch()
            })
            .bench_local_values(|mut batch| {
                aged.borrow_mut().replace(&mut batch);
                replaced.replace(batch);
            });
    }
}

#[divan::bench(args = LIVE, sample_size = 1)]
fn pack_on_one_server(bencher: Bencher, live: usize) {
    AgedAllocator::new(live, 1, FitPolicy::Pack).bench(bencher);
}

#[divan::bench(args = LIVE, sample_size = 1)]
fn spread_over_five_servers(bencher: Bencher, live: usize) {
    AgedAllocator::new(live, 5, FitPolicy::Spread).bench(bencher);
}

/// The statistics that `mcomp stat` shows.
#[divan::bench(args = LIVE)]
fn stats_of_five_servers(bencher: Bencher, live: usize) {
    let aged = AgedAllocator::new(live, 5, FitPolicy::Spread);
    bencher.bench_local(|| aged.allocator.stats());
}
