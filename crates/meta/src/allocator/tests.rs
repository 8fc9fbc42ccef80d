//! Random operations on the allocator, compared with a naive model; limits of the address space.

mod battery;
mod model;

use proptest::prelude::*;

use self::model::{Model, policy};
use super::class::PAGE_BYTES;
use super::*;

#[derive(Clone, Debug)]
enum Step {
    Allocate {
        size: u64,
        spread: bool,
    },
    Free {
        which: prop::sample::Index,
    },
    Resize {
        which: prop::sample::Index,
        size: u64,
    },
}

/// Sizes around all limits: classes, pages, words of pages, and the largest address space.
fn size() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => 0..400_u64,
        4 => 1..=5000_u64,
        4 => (0..6_u64, 0..3_u64)
            .prop_map(|(pages, more)| (pages * PAGE_BYTES + more).saturating_sub(1)),
        2 => (1..200_u64).prop_map(|pages| pages * PAGE_BYTES),
        1 => (1..2000_u64).prop_map(|pages| pages * PAGE_BYTES - 7),
        1 => (20..60_u32, any::<u16>()).prop_map(|(order, odd)| (1 << order) + u64::from(odd)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (size(), any::<bool>()).prop_map(|(size, spread)| Step::Allocate { size, spread }),
        3 => any::<prop::sample::Index>().prop_map(|which| Step::Free { which }),
        2 => (any::<prop::sample::Index>(), size())
            .prop_map(|(which, size)| Step::Resize { which, size }),
    ]
}

/// Pages of a server and number of servers: spaces of one word, of several words, of several nodes,
/// and of all levels.
fn shape() -> impl Strategy<Value = (u64, u32)> {
    prop_oneof![
        (1..=6_u64, 1..=5_u32),
        (10..=130_u64, 1..=3_u32),
        (300..=700_u64, 1..=4_u32),
        (1..=1_u64 << 44, 1..=16_u32),
        Just((64, 8)),
    ]
}

/// Executes a step on an allocator.
fn apply(
    allocator: &mut Allocator,
    live: &[Run],
    step: &Step,
) -> (Option<Result<Run, AllocError>>, Option<Run>) {
    match step {
        Step::Allocate { size, spread } => (Some(allocator.allocate(*size, policy(*spread))), None),
        _ if live.is_empty() => (None, None),
        Step::Free { which } => {
            allocator.free(*which.get(live));
            (None, None)
        }
        Step::Resize { which, size } => (None, allocator.resize(*which.get(live), *size)),
    }
}

/// Executes the same step on the model, which checks the result.
fn check_result(
    model: &mut Model,
    live: &[Run],
    step: &Step,
    result: (Option<Result<Run, AllocError>>, Option<Run>),
) {
    match step {
        Step::Allocate { size, .. } => model.allocated(*size, result.0.expect("a reply")),
        _ if live.is_empty() => {}
        Step::Free { which } => drop(model.live.remove(&which.get(live).addr)),
        Step::Resize { which, size } => model.resized(*which.get(live), *size, result.1),
    }
}

proptest! {
    /// All results are right. An allocator that is rebuilt from the live runs returns the same
    /// results. At the end, no memory is leaked.
    #[test]
    fn results_are_right_and_depend_on_the_live_runs(
        (pages, n) in shape(),
        steps in prop::collection::vec(step(), 1..120),
        (rebuild_at, seed) in (0..80_usize, any::<u64>()),
    ) {
        let mut model = Model::new(pages * PAGE_BYTES, n);
        let mut allocator = Allocator::new(pages * PAGE_BYTES, n);
        let mut twin = None;
        for (at, step) in steps.iter().enumerate() {
            let live = model.runs();
            if at == rebuild_at {
                twin = Some(model.rebuilt(seed));
            }
            let result = apply(&mut allocator, &live, step);
            if let Some(twin) = &mut twin {
                prop_assert_eq!(&apply(twin, &live, step), &result, "the twin at step {}", at);
                prop_assert_eq!(twin.stats(), allocator.stats());
            }
            check_result(&mut model, &live, step, result);
            model.check(&allocator);
            prop_assert!(model.runs().iter().all(|&run| allocator.holds(run)));
        }
        for run in model.runs() {
            allocator.free(run);
        }
        assert_unused(&allocator, pages * PAGE_BYTES, n);
    }

    /// A run is held only if it is live, and reserved only if it is completely free.
    #[test]
    fn only_live_runs_are_held_only_free_ones_reserved(
        sizes in prop::collection::vec(size(), 1..40),
        candidates in prop::collection::vec((0..140_000_u64, 0..600_u64, any::<bool>()), 1..60),
    ) {
        let mut model = Model::new(33 * PAGE_BYTES, 1);
        let mut allocator = Allocator::new(33 * PAGE_BYTES, 1);
        for size in sizes {
            model.allocated(size, allocator.allocate(size, FitPolicy::Pack));
        }
        for (addr, size, round) in candidates {
            let candidate = if round {
                Run { addr: addr / PAGE_BYTES * PAGE_BYTES, capacity: size / 100 * PAGE_BYTES }
            } else {
                Run { addr: addr / 16 * 16, capacity: size / 16 * 16 }
            };
            let is_live = model.live.get(&candidate.addr) == Some(&candidate.capacity);
            prop_assert_eq!(allocator.holds(candidate), is_live);
            if allocator.reserve(candidate).is_ok() {
                model.add(candidate);
            }
            model.check(&allocator);
        }
    }
}

/// All memory is free and contiguous again, and the tree has as few nodes as a new one.
fn assert_unused(allocator: &Allocator, k_bytes: u64, n: u32) {
    let new = Allocator::new(k_bytes, n);
    assert_eq!(allocator.stats(), new.stats());
    assert_eq!(
        (allocator.stats().free_runs, allocator.largest_free_run()),
        (1, k_bytes * u64::from(n))
    );
    assert_eq!(allocator.pages.node_count(), new.pages.node_count());
}

/// The largest address space needs little memory until it is used.
#[test]
fn the_largest_space_works() {
    let mut allocator = Allocator::new(MAX_SPACE_BYTES / 256, 256);
    let all = allocator
        .allocate(MAX_SPACE_BYTES, FitPolicy::Pack)
        .expect("all of it");
    assert_eq!(
        all,
        Run {
            addr: 0,
            capacity: MAX_SPACE_BYTES
        }
    );
    allocator.free(all);
    let half = allocator
        .allocate(MAX_SPACE_BYTES / 2 + 1, FitPolicy::Spread)
        .expect("more than half");
    let small: Vec<Run> = (0..500)
        .map(|_| allocator.allocate(100, FitPolicy::Spread).expect("room"))
        .collect();
    let nodes = allocator.pages.node_count();
    assert!(nodes < 5000, "{nodes} nodes for 501 runs");
    for run in small {
        allocator.free(run);
    }
    allocator.free(half);
    assert_unused(&allocator, MAX_SPACE_BYTES / 256, 256);
}
