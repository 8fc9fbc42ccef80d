//! The simulation of the metadata detects each known bug within the first histories. `histories.rs`
//! checks that the correct version passes them.

use std::panic::{AssertUnwindSafe, catch_unwind};

use mcomp_meta::mutant::{Mutant, with};
use mcomp_sim::{Mode, run};

/// Maximum number of seeds until a failure.
const TIMEOUT: u64 = 12_000;

/// Returns the first seed from `first` on that fails under a mutant, in either mode. A panic is a
/// failure, because the Raft library has assertions.
fn first_failure(mutant: Mutant, first: u64) -> Option<(u64, String)> {
    (first..first + TIMEOUT).find_map(|seed| {
        [Mode::Safety, Mode::Liveness].into_iter().find_map(|mode| {
            let ended = catch_unwind(AssertUnwindSafe(|| with(mutant, || run(seed, mode))));
            match ended {
                Ok(Ok(_)) => None,
                Ok(Err(wrong)) => Some((seed, wrong)),
                Err(_) => Some((seed, "it panicked".to_owned())),
            }
        })
    })
}

fn is_found(mutant: Mutant, first: u64) {
    let (seed, wrong) =
        first_failure(mutant, first).unwrap_or_else(|| panic!("{mutant:?} passes {TIMEOUT} seeds"));
    println!(
        "{mutant:?}: seed {seed}: {}",
        wrong.chars().take(300).collect::<String>()
    );
}

#[test]
fn a_server_that_returns_under_its_old_id_is_found() {
    is_found(Mutant::SameId, 1);
}

#[test]
fn a_command_that_is_done_twice_is_found() {
    is_found(Mutant::NoMemory, 1);
}

#[test]
fn a_read_of_an_old_state_is_found() {
    is_found(Mutant::StaleRead, 1);
}

#[test]
fn a_clock_that_goes_on_without_leading_is_found() {
    // This needs a leader that is replaced while a lease is about to end. The search begins shortly
    // before such a seed.
    is_found(Mutant::EndlessClock, 10_230);
}
