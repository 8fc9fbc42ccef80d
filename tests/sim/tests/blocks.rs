//! Many short histories of one replicated block. A failure prints the seed. `MCOMP_TEST_SEED` sets
//! the first seed, and `MCOMP_TEST_SCALE` multiplies the number of histories.

use std::time::Duration;

use mcomp_sim::block::{Tally, run};

use crate::seeds;

#[test]
fn random_histories_of_a_block_are_linearizable() {
    let (count, tallies) = seeds::each(4_000, |at, first| run(first + at, Duration::from_secs(60)));
    let mut total = Tally::default();
    for tally in tallies {
        total.replies += tally.replies;
        total.unknown += tally.unknown;
        total.one_round += tally.one_round;
        total.lost_rounds += tally.lost_rounds;
        total.retries += tally.retries;
        total.crashes += tally.crashes;
        total.refills += tally.refills;
        total.cuts += tally.cuts;
        total.moves += tally.moves;
    }
    println!("{count} histories of a block: {total:?}");
    if count >= 1000 {
        let Tally {
            replies,
            unknown,
            one_round,
            lost_rounds,
            retries,
            crashes,
            refills,
            cuts,
            moves,
        } = total;
        let happened = [
            replies,
            unknown,
            one_round,
            lost_rounds,
            retries,
            crashes,
            refills,
            cuts,
            moves,
        ];
        assert!(
            happened.iter().all(|times| *times > 0),
            "something never happened: {total:?}"
        );
    }
}
