//! Mapped memory is coherent under all orders of events, and it is not if any one rule is left out.

use mcomp_coherence::mutant::{self, Mutant};
use mcomp_sim::mapping::{Mistake, Scenario, explore, walk};
use mcomp_test_support::scale::doublings;

use crate::seeds;

/// One home, one block and one pager, and no events.
const ONE: Scenario = Scenario {
    homes: 1,
    blocks_per_home: 1,
    pagers: 1,
    faults: 0,
    stores: 0,
    requests: 0,
    returns: 0,
    discards: 0,
    breaks: 0,
    crashes: 0,
    suspensions: 0,
    expiries: 0,
    freezes: 0,
    deaths: 0,
    verdicts: 0,
    cuts: 0,
    mistake: None,
};
/// The same with a lease that ends, after the pager suspends access or before.
const OUTAGE: Scenario = Scenario {
    suspensions: 1,
    expiries: 1,
    ..ONE
};

const BREAK: Scenario = Scenario {
    faults: 2,
    stores: 1,
    requests: 1,
    returns: 1,
    breaks: 1,
    ..ONE
};
const WRITE_BACK: Scenario = Scenario {
    faults: 1,
    stores: 2,
    returns: 2,
    breaks: 1,
    ..OUTAGE
};
const REQUESTS: Scenario = Scenario {
    requests: 2,
    ..OUTAGE
};
const CUT: Scenario = Scenario {
    faults: 1,
    stores: 1,
    deaths: 1,
    cuts: 1,
    ..OUTAGE
};
const VERDICT: Scenario = Scenario {
    faults: 1,
    stores: 1,
    returns: 1,
    deaths: 1,
    verdicts: 1,
    ..OUTAGE
};
const CRASH: Scenario = Scenario {
    requests: 1,
    crashes: 1,
    verdicts: 2,
    ..OUTAGE
};
const COMPETITOR: Scenario = Scenario {
    pagers: 2,
    faults: 1,
    stores: 1,
    ..OUTAGE
};
const SUSPEND: Scenario = Scenario {
    homes: 2,
    stores: 1,
    requests: 1,
    expiries: 1,
    ..ONE
};
const FREEZE: Scenario = Scenario {
    homes: 2,
    stores: 1,
    requests: 1,
    freezes: 1,
    ..ONE
};
const RESTART: Scenario = Scenario {
    blocks_per_home: 2,
    stores: 1,
    requests: 1,
    expiries: 1,
    breaks: 1,
    ..ONE
};
const READ_AHEAD: Scenario = Scenario {
    blocks_per_home: 3,
    faults: 2,
    stores: 1,
    expiries: 1,
    ..ONE
};
const TWO_EXPIRED: Scenario = Scenario {
    blocks_per_home: 2,
    pagers: 2,
    requests: 1,
    expiries: 2,
    verdicts: 1,
    ..ONE
};
const DEAD_COMPETITOR: Scenario = Scenario {
    blocks_per_home: 2,
    pagers: 2,
    faults: 1,
    requests: 1,
    deaths: 1,
    ..ONE
};

/// Scenarios of at most 100,000 states.
const SMALL: [Scenario; 17] = [
    BREAK,
    WRITE_BACK,
    REQUESTS,
    CUT,
    VERDICT,
    CRASH,
    COMPETITOR,
    SUSPEND,
    FREEZE,
    RESTART,
    READ_AHEAD,
    Scenario {
        faults: 1,
        stores: 1,
        requests: 1,
        returns: 1,
        discards: 1,
        breaks: 1,
        ..ONE
    },
    Scenario {
        faults: 1,
        stores: 1,
        requests: 1,
        discards: 1,
        ..OUTAGE
    },
    Scenario {
        pagers: 2,
        faults: 2,
        stores: 1,
        returns: 1,
        ..ONE
    },
    Scenario {
        pagers: 2,
        faults: 2,
        stores: 1,
        cuts: 1,
        ..ONE
    },
    Scenario {
        pagers: 2,
        faults: 1,
        expiries: 1,
        crashes: 1,
        ..ONE
    },
    Scenario {
        pagers: 3,
        faults: 3,
        ..ONE
    },
];

/// Scenarios for a scale of 2 or more.
const LARGE: [Scenario; 5] = [
    TWO_EXPIRED,
    DEAD_COMPETITOR,
    Scenario {
        pagers: 2,
        faults: 2,
        requests: 1,
        breaks: 1,
        ..ONE
    },
    Scenario {
        pagers: 2,
        faults: 1,
        deaths: 1,
        cuts: 1,
        ..OUTAGE
    },
    Scenario {
        suspensions: 1,
        verdicts: 1,
        ..SUSPEND
    },
];

/// Each factor of 16 in the scale adds a page fault to each small scenario.
#[test]
fn all_orders_of_events_keep_the_memory_coherent() {
    let small = SMALL.map(|scenario| Scenario {
        faults: scenario.faults + (doublings() / 4) as u8,
        ..scenario
    });
    for scenario in small
        .into_iter()
        .chain(LARGE.into_iter().filter(|_| doublings() > 0))
    {
        let states = explore(scenario).unwrap_or_else(|error| panic!("{scenario:?}: {error}"));
        println!("{states} states: {scenario:?}");
    }
}

#[test]
fn random_histories_keep_the_memory_coherent() {
    let quiet = Scenario {
        homes: 2,
        blocks_per_home: 3,
        pagers: 3,
        faults: 16,
        stores: 10,
        ..ONE
    };
    let busy = Scenario {
        requests: 4,
        returns: 4,
        discards: 2,
        breaks: 2,
        cuts: 1,
        ..quiet
    };
    let outages = Scenario {
        crashes: 1,
        suspensions: 3,
        expiries: 3,
        ..busy
    };
    let losses = Scenario {
        freezes: 1,
        deaths: 1,
        verdicts: 2,
        ..outages
    };
    let (count, stores) = seeds::each(4_000, |at, first| {
        let seed = first + at;
        walk([busy, outages, losses, losses][seed as usize % 4], seed)
    });
    assert!(
        count < 100 || stores.iter().sum::<u64>() > count,
        "programs hardly ever store"
    );
}

#[test]
fn each_mutant_of_the_state_machines_is_found() {
    use Mutant::*;
    let finders: [(Scenario, &[Mutant]); 13] = [
        (
            BREAK,
            &[
                ReplyFirst,
                CopyUnprotected,
                ForgetReturned,
                AskEarly,
                EvictFetched,
            ],
        ),
        (
            BREAK,
            &[
                WriteKeepsCopies,
                GrantPinned,
                BelieveAll,
                TrustHolders,
                TrustCopy,
                GrantRecalled,
            ],
        ),
        (
            WRITE_BACK,
            &[
                SuspendDropsChanges,
                SuspendKeepsRight,
                SuspendReturnsOlderFirst,
                RejoinFirst,
                AlwaysStale,
            ],
        ),
        (WRITE_BACK, &[Revert, ExpiredKeepsRight, RejoinKeepsPoison]),
        (
            REQUESTS,
            &[
                SuspendKeepsCopies,
                SuspendedReplies,
                BelieveExpired,
                OverwriteKeepsHolder,
            ],
        ),
        (REQUESTS, &[TakeBeforeWrite, ReturnDuringOverwrite]),
        (CRASH, &[ExpiredBeforePoison]),
        (CUT, &[GrantInCut, CutWaitsForExpired]),
        (COMPETITOR, &[GrantPoisoned]),
        (SUSPEND, &[IgnoreOverrun, AskOneHome, OverwriteUnnoted]),
        (FREEZE, &[AskBeforeSuspend]),
        (TWO_EXPIRED, &[RejoinClearsAllPoison]),
        (DEAD_COMPETITOR, &[BlockedPinDelays]),
    ];
    let mut missed = Vec::new();
    for (scenario, bugs) in finders {
        for bug in bugs {
            mutant::set(*bug);
            missed.extend(explore(scenario).is_ok().then_some(*bug));
        }
    }
    mutant::set(None);
    assert_eq!(missed, []);
}

#[test]
fn each_mistake_around_the_state_machines_is_found() {
    use Mistake::*;
    let finders: [(Scenario, &[Mistake]); 9] = [
        (BREAK, &[ForgetHolders]),
        (WRITE_BACK, &[StoreUncounted, ExpelAtLease]),
        (CUT, &[CutWithoutRecall, CutWithoutPoison]),
        (VERDICT, &[AcceptKeepsToken, RestoreKeepsToken]),
        (CRASH, &[TrustPoison, RevokeTokenLast]),
        (SUSPEND, &[ExchangeRevives]),
        (FREEZE, &[TrustClock]),
        (RESTART, &[ForgetBrokenLease]),
        (READ_AHEAD, &[TrustReadAhead]),
    ];
    for (scenario, mistakes) in finders {
        for mistake in mistakes {
            assert!(
                explore(Scenario {
                    mistake: Some(*mistake),
                    ..scenario
                })
                .is_err(),
                "{mistake:?}"
            );
        }
    }
}
