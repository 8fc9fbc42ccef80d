//! Mapped memory is coherent under all orders of events, and it is not if any one rule is left out.

use mcomp_coherence::mutant::{self, Mutant};
use mcomp_sim::mapping::{Mistake, Scenario, explore, walk};
use mcomp_test_support::scale::doublings;

use crate::seeds;

/// Small scenarios, the cheapest first. Each factor of 16 in the scale adds a page fault to each.
fn scenarios() -> [Scenario; 8] {
    let more = (doublings() / 4) as u8;
    let one = Scenario { homes: 1, blocks_per_home: 1, pagers: 1, faults: 3 + more, stores: 1, ..Scenario::default() };
    [
        Scenario { stores: 2, requests: 1, gives: 1, breaks: 1, ..one },
        Scenario { requests: 1, cuts: 1, expiries: 1, ..one },
        Scenario { homes: 2, gives: 1, expiries: 1, ..one },
        Scenario { blocks_per_home: 2, requests: 1, gives: 1, ..one },
        Scenario { pagers: 2, gives: 1, ..one },
        Scenario { pagers: 2, requests: 1, breaks: 1, ..one },
        Scenario { pagers: 2, cuts: 1, expiries: 1, ..one },
        Scenario { pagers: 3, ..one },
    ]
}

#[test]
fn all_orders_of_events_keep_the_memory_coherent() {
    for scenario in scenarios() {
        let states = explore(scenario).unwrap_or_else(|error| panic!("{scenario:?}: {error}"));
        println!("{states} states: {scenario:?}");
    }
}

#[test]
fn random_histories_keep_the_memory_coherent() {
    let (homes, blocks_per_home, pagers) = (2, 3, 3);
    let (faults, stores, requests, gives, breaks, expiries, cuts) = (16, 10, 4, 4, 2, 1, 1);
    let scenario = Scenario {
        homes,
        blocks_per_home,
        pagers,
        faults,
        stores,
        requests,
        gives,
        breaks,
        expiries,
        cuts,
        mistake: None,
    };
    let (count, stores) = seeds::each(|at, first| walk(scenario, first + at));
    assert!(count < 100 || stores.iter().sum::<u64>() > count, "programs hardly ever store");
}

fn is_found(mistake: Option<Mistake>) -> bool {
    scenarios().into_iter().any(|scenario| explore(Scenario { mistake, ..scenario }).is_err())
}

#[test]
fn each_mutant_of_the_state_machines_is_found() {
    use Mutant::*;
    let of_pagers = [ReplyFirst, CopyUnprotected, ForgetGiven, AskEarly, EvictFetched];
    let of_homes =
        [WriteKeepsCopies, GrantPinned, BelieveAll, TrustHolders, TrustCopy, GrantRecalled, Revert, GrantInCut];
    let is_missed = |bug: &Mutant| {
        mutant::set(*bug);
        !is_found(Option::None)
    };
    let missed: Vec<Mutant> = of_pagers.into_iter().chain(of_homes).filter(is_missed).collect();
    mutant::set(None);
    assert_eq!(missed, []);
}

#[test]
fn each_mistake_around_the_state_machines_is_found() {
    for mistake in [Mistake::ForgetHolders, Mistake::OutliveLease, Mistake::GiveAfterOverrun, Mistake::CutWithoutRecall]
    {
        assert!(is_found(Some(mistake)), "{mistake:?}");
    }
}
