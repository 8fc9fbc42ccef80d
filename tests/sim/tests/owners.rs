//! A call through a handle uses the memory of its allocation or fails, under all orders of events.
//!
//! One client opens an allocation and keeps using it, while a short log ends it and gives its
//! memory to others. Any step may be delayed for ever: that is a paused client, a late server or a
//! slow request. The real [`MetadataState`] makes the generations and the effects of the log. The
//! steps of the client and the servers are modelled.
//!
//! The promises are those of [`Violation`]. Each rule of the design is needed for one of them; see
//! [`Bug`].
//!
//! Leaves out: restores, a new log, mappings and copies. Memory is sequentially consistent here;
//! `crates/shm/tests/schedules` has the memory orders of a local read. A replicated block is one
//! linearizable value; `crates/quorum/tests/owners.rs` has its rounds.
//!
//! [`MetadataState`]: mcomp_meta::MetadataState

/// The progress of a call, and the promises to its client.
mod call;

/// The search through all states.
mod explore;

/// Logs, as the real state machine executes them.
mod log;

/// Two coordinators of replicated memory.
mod replicated;

/// One server without replicas.
mod single;

use mcomp_meta::mutant::{self, Mutant};

use self::call::Violation;
use self::explore::{Model, explore};
use self::log::{Log, Scenario};
use self::replicated::Replicated;
use self::single::Single;

/// A wrong version of the design.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// The client looks its allocation up before each call, and the server checks nothing.
    OnlyClientChecks,
    /// The server zeroes memory while an admitted request is in progress.
    ZeroingIgnoresRequests,
    /// A zero-copy read is admitted only before its bytes are sent.
    ZeroCopyAdmittedOnce,
    /// A local read loads `ended` before it copies.
    EndedLoadedBeforeCopy,
    /// A handle remembers the value that `ended` has after the server's confirmation.
    EndedLoadedAfterConfirmation,
    /// The server raises `ended` after it has zeroed the memory.
    EndedRaisedAfterZeroing,
    /// A Raft snapshot leaves `ended` as it is.
    EndedIgnoresSnapshots,
    /// A restarted server lowers `ended` when it applies old entries again.
    EndedLoweredByReplay,
    /// A restarted server uses a table that is older than `ended`.
    OldTableUsed,
    /// A late server rejects a generation that it has not applied yet.
    UnknownGenerationRejected,
    /// The client uses an allocation before the server has zeroed it.
    MemoryNotAwaited,
    /// The client trusts AWAIT, although replicas zero no allocation that has ended.
    AwaitNotConfirmed,
    /// A block executes the reads of a coordinator that lacks the block's entry.
    ReadsIgnoreBlockEntry,
    /// A block executes the writes of such a coordinator.
    WritesIgnoreBlockEntry,
    /// The coordinator loads `known` after it has checked the generation.
    KnownLoadedAfterCheck,
    /// A block compares its entry with that of the handle, and not with `known`.
    BlockComparedWithHandle,
}

#[test]
fn calls_stay_in_their_allocation_without_replicas() {
    for scenario in Scenario::ALL {
        assert_correct(
            scenario,
            &Single {
                log: Log::of(scenario),
                bug: Bug::None,
            },
        );
    }
}

#[test]
fn calls_stay_in_their_allocation_with_replicas() {
    for scenario in Scenario::ALL {
        assert_correct(
            scenario,
            &Replicated {
                log: Log::of(scenario),
                bug: Bug::None,
            },
        );
    }
}

#[test]
fn each_rule_of_a_single_server_is_needed() {
    for (bug, violation) in [
        (Bug::OnlyClientChecks, Violation::ForeignWrite),
        (Bug::ZeroingIgnoresRequests, Violation::ForeignWrite),
        (Bug::ZeroCopyAdmittedOnce, Violation::ForeignRead),
        (Bug::EndedLoadedBeforeCopy, Violation::ForeignRead),
        (
            Bug::EndedLoadedAfterConfirmation,
            Violation::SuccessAfterEnd,
        ),
        (Bug::EndedRaisedAfterZeroing, Violation::ForeignRead),
        (Bug::EndedIgnoresSnapshots, Violation::SuccessAfterEnd),
        (Bug::EndedLoweredByReplay, Violation::SuccessAfterEnd),
        (Bug::OldTableUsed, Violation::ForeignWrite),
        (
            Bug::UnknownGenerationRejected,
            Violation::LiveAllocationRejected,
        ),
        (Bug::MemoryNotAwaited, Violation::ForeignRead),
    ] {
        assert_found(
            bug,
            violation,
            &Single {
                log: Log::of(Scenario::Reuse),
                bug,
            },
        );
    }
}

#[test]
fn each_rule_of_replicas_is_needed() {
    for (bug, scenario, violation) in [
        (
            Bug::MemoryNotAwaited,
            Scenario::Reuse,
            Violation::ForeignRead,
        ),
        (
            Bug::AwaitNotConfirmed,
            Scenario::Reuse,
            Violation::ForeignRead,
        ),
        (
            Bug::ReadsIgnoreBlockEntry,
            Scenario::Reuse,
            Violation::ForeignRead,
        ),
        (
            Bug::WritesIgnoreBlockEntry,
            Scenario::Reuse,
            Violation::ForeignWrite,
        ),
        (
            Bug::KnownLoadedAfterCheck,
            Scenario::Reuse,
            Violation::ForeignWrite,
        ),
        (
            Bug::BlockComparedWithHandle,
            Scenario::Neighbours,
            Violation::LiveAllocationRejected,
        ),
    ] {
        assert_found(
            bug,
            violation,
            &Replicated {
                log: Log::of(scenario),
                bug,
            },
        );
    }
}

#[test]
fn shrinking_needs_a_new_generation() {
    let mutant = Mutant::ShrinkingKeepsGeneration;
    let log = || mutant::with(mutant, || Log::of(Scenario::Resize));
    assert_found(
        mutant,
        Violation::ForeignWrite,
        &Single {
            log: log(),
            bug: Bug::None,
        },
    );
    assert_found(
        mutant,
        Violation::ForeignWrite,
        &Replicated {
            log: log(),
            bug: Bug::None,
        },
    );
}

/// Asserts that no state has a violation, and that each kind of call both succeeds and is rejected
/// somewhere.
fn assert_correct<M: Model>(scenario: Scenario, model: &M) {
    let explored =
        explore(model, |_| true).unwrap_or_else(|found| panic!("{scenario:?}: {found:#?}"));
    println!("{scenario:?}: {} states", explored.states);
    assert_eq!(
        explored.outcomes.len(),
        2 * M::KINDS.len(),
        "{scenario:?}: {:?}",
        explored.outcomes
    );
}

/// Asserts that a wrong version has this violation, and prints its shortest history.
fn assert_found(bug: impl std::fmt::Debug, violation: Violation, model: &impl Model) {
    let found = explore(model, |found| found == violation).err();
    let found = found.unwrap_or_else(|| panic!("{bug:?} has no {violation:?}"));
    println!(
        "{bug:?}: {:?} after: {}",
        found.violation,
        found.history.join("; ")
    );
}
