//! Many short histories of the metadata. A failure prints the seed. `MCOMP_TEST_SEED` sets the
//! first seed, and `MCOMP_TEST_SCALE` multiplies the number of histories.

use mcomp_sim::{Mode, Tally, run, run_with_changes};

use crate::seeds;

/// Runs each seed in one mode, because the modes differ only after the faults. Returns the counts
/// of events, if there are enough histories for all kinds of them.
fn total(count: u64, run: fn(u64, Mode) -> Result<Tally, String>) -> Option<Tally> {
    let (count, tallies) = seeds::each(count, |at, first| {
        // Each fourth seed has restores, and both modes need them.
        let seed = first + at;
        let mode = if (seed / 4).is_multiple_of(2) {
            Mode::Safety
        } else {
            Mode::Liveness
        };
        run(seed, mode)
    });
    let total: Tally = tallies.into_iter().sum();
    println!("{count} histories of the metadata: {total:?}");
    (count >= 200).then_some(total)
}

#[test]
fn random_histories_keep_what_was_committed() {
    let Some(Tally {
        replies,
        crashes,
        lost_disks,
        reads,
        cuts,
        leaders,
        images,
        ..
    }) = total(1_000, run)
    else {
        return;
    };
    let happened = [replies, crashes, lost_disks, reads, cuts, leaders, images];
    assert!(
        !happened.contains(&0),
        "something never happened: {happened:?}"
    );
}

#[test]
fn page_tables_are_restored() {
    let mut restores = 0;
    // Each fourth seed has restores.
    for seed in (4..=200).step_by(4) {
        restores += run(seed, Mode::Safety).unwrap().restores;
    }
    assert!(
        restores > 50,
        "only {restores} allocation tables were put in force"
    );
}

#[test]
fn lost_disks_beside_changes_never_leave_a_cluster_stuck() {
    let Some(total) = total(200, run_with_changes) else {
        return;
    };
    let faults = [total.lost_disks, total.frozen_candidates, total.recoveries];
    let additions = [total.additions, total.readditions];
    let moves = [
        total.joined_moves,
        total.switched_moves,
        total.cancelled_moves,
        total.departures,
    ];
    let removals = [
        total.removals - total.checked_removals,
        total.checked_removals,
        total.removed_leaders,
        total.dead_removals,
    ];
    let happened = [&faults[..], &additions, &moves, &removals].concat();
    assert!(
        !happened.contains(&0),
        "something never happened: {total:?}"
    );
}
