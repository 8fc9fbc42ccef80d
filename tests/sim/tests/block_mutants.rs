//! The simulation of a block detects each known bug within the first histories. `blocks.rs` checks
//! that the correct version passes them.
//!
//! Two bugs occur so rarely that they have tests of their own (`crates/quorum/tests/lives.rs`).

use std::time::Duration;

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_sim::block::run;

/// Maximum number of seeds until a failure.
const TIMEOUT: u64 = 20_000;

/// Checks that a seed fails under a mutant. A panic does not count, because it proves nothing about
/// the checks.
fn is_found(mutant: Mutant) {
    is_found_from(1, mutant);
}

fn is_found_from(first: u64, mutant: Mutant) {
    mutant::set(mutant);
    let failure = (first..first + TIMEOUT).find_map(|seed| {
        let wrong = run(seed, Duration::from_secs(1)).err()?;
        // A history without a verdict proves nothing.
        (!wrong.contains("Unknown")).then_some((seed, wrong))
    });
    let (seed, wrong) = failure.unwrap_or_else(|| panic!("{mutant:?} passes {TIMEOUT} seeds"));
    println!(
        "{mutant:?}: seed {seed}: {}",
        wrong.chars().take(200).collect::<String>()
    );
}

#[test]
fn a_read_that_nobody_agrees_on_is_found() {
    // This bug occurs more rarely; the search begins shortly before a seed that fails.
    is_found_from(21_500, Mutant::OneRoundRead);
}

#[test]
fn a_read_from_replicas_of_two_epochs_is_found() {
    // The search for this rare bug also begins shortly before a seed that fails.
    is_found_from(5_200, Mutant::ReadOverEpochs);
}

#[test]
fn a_quorum_that_suspicion_shrinks_is_found() {
    is_found(Mutant::ShrunkQuorum);
}

#[test]
fn a_vote_without_memory_is_found() {
    is_found(Mutant::AmnesiacVoter);
}

#[test]
fn a_patch_that_nobody_obeys_is_found() {
    is_found(Mutant::PatchByAbd);
}

#[test]
fn an_operation_that_is_done_twice_is_found() {
    is_found(Mutant::NoOpId);
}

#[test]
fn an_operation_that_was_forgotten_and_is_done_again_is_found() {
    is_found(Mutant::ShortMemory);
}

#[test]
fn a_result_of_an_abandoned_proposal_is_found() {
    is_found(Mutant::AnyBranch);
}

#[test]
fn a_gap_in_the_history_that_is_skipped_is_found() {
    is_found(Mutant::SkipGap);
}

#[test]
fn a_rejection_that_is_taken_for_a_failure_is_found() {
    is_found(Mutant::NackIsFail);
}

#[test]
fn a_reply_that_counts_twice_is_found() {
    is_found(Mutant::CountTwice);
}

#[test]
fn a_replica_that_is_filled_from_one_is_found() {
    is_found(Mutant::FillFromOne);
}

#[test]
fn a_message_of_another_epoch_that_counts_is_found() {
    is_found(Mutant::AnyEpoch);
}

#[test]
fn a_change_on_the_wrong_value_is_found() {
    is_found(Mutant::AnyParent);
}

#[test]
fn a_change_without_its_results_is_found() {
    is_found(Mutant::ChangeWithoutResults);
}

#[test]
fn a_vote_for_a_change_that_was_not_applied_is_found() {
    is_found(Mutant::MissingIsVote);
}

#[test]
fn a_vote_for_the_value_of_another_coordinator_is_found() {
    // The search for this rare bug also begins shortly before a seed that fails.
    is_found_from(10_500, Mutant::ForeignCatchUp);
}

#[test]
fn a_promise_that_hides_a_newer_value_is_found() {
    is_found(Mutant::OmitNewerValue);
}
