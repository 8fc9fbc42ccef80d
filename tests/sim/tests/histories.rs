//! Many short histories of the metadata. A failure prints the seed. `MCOMP_TEST_SEED` sets the first seed, and
//! `MCOMP_TEST_SCALE` multiplies the number of histories.

use mcomp_sim::{Mode, Tally, run, run_with_changes};

use crate::seeds;

/// Runs each seed in both modes. Returns the counts of events, if there are enough histories for all kinds of them.
fn total(count: u64, run: fn(u64, Mode) -> Result<Tally, String>) -> Option<Tally> {
    let (count, tallies) = seeds::each(count, |at, first| {
        let mode = if at.is_multiple_of(2) { Mode::Safety } else { Mode::Liveness };
        run(first + at / 2, mode)
    });
    let total: Tally = tallies.into_iter().sum();
    println!("{count} histories of the metadata: {total:?}");
    (count >= 400).then_some(total)
}

#[test]
fn random_histories_keep_what_was_committed() {
    let Some(Tally { replies, crashes, lost_disks, reads, cuts, leaders, images, .. }) = total(2_000, run) else {
        return;
    };
    let happened = [replies, crashes, lost_disks, reads, cuts, leaders, images];
    assert!(!happened.contains(&0), "something never happened: {happened:?}");
}

#[test]
fn lost_disks_beside_changes_never_leave_a_cluster_stuck() {
    let Some(total) = total(400, run_with_changes) else { return };
    let happened = [total.lost_disks, total.frozen_candidates, total.additions, total.departures, total.recoveries];
    assert!(!happened.contains(&0), "something never happened: {total:?}");
}
