//! A call with an idempotency key counts once, under all orders of events.
//!
//! This is a model of the protocol in `client/src/array/keys`, and shares no code with it. A few
//! calls run on an array with two servers. Any step can be delayed for ever, which stands for a
//! paused or killed process. A call begins with any list of tables that it could have cached, an
//! appender can lose its lock at any time, servers can go on serving freed tables, and a snapshot
//! can be taken at any instant and resumed in another cluster.
//!
//! The promises are those of [`Violation`]. Each rule of the protocol is needed for one of them;
//! see [`Bug`]. With `--nocapture`, the tests print a shortest history for each bug.
//!
//! Leaves out: collisions of hashes and digests, buckets with several slots, the private tables of
//! parallel additions, and the contents of appended rows. A block changes atomically with its
//! progress record here; `crates/shm/tests/schedules` checks how a server achieves that.

/// The steps of an addition, in the client and in the servers.
mod additions;

/// The steps of an append.
mod appends;

/// Wrong versions of the protocol.
mod bug;

/// The search through all states.
mod explore;

/// The steps of `forget` and `pending`.
mod forget;

/// The steps that find a key, take a slot, and add a table.
mod lookup;

/// The checks of effects and outcomes.
mod promises;

/// The calls and clusters that we combine.
mod scenario;

/// The tables, the length's block, and the progress of each call.
mod state;

use self::bug::Bug;
use self::explore::explore;
use self::promises::Violation::{self, *};
use self::scenario::*;

#[test]
fn an_addition_counts_once() {
    assert_correct(&ATTEMPTS);
    assert_correct(&OTHER_VALUES);
    assert_correct(&UNCHECKED_VALUES);
    assert_correct(&PIPELINES);
    assert_correct(&GROWTH);
}

#[test]
fn an_addition_counts_once_across_resumes() {
    assert_correct(&ONE_RESUME);
    assert_correct(&RESUMES);
    assert_correct(&RESUME_WITH_OTHERS);
    assert_correct(&THAW);
}

#[test]
fn with_replicas_an_addition_counts_once_or_fails() {
    assert_correct(&REPLICAS);
    assert_correct(&BATCHES);
}

#[test]
fn a_key_counts_once_between_two_forgets() {
    assert_correct(&FORGET);
    assert_correct(&FORGET_AND_PENDING);
    assert_correct(&FORGET_TWICE);
    assert_correct(&FORGET_AND_RESUME);
    assert_correct(&FORGET_AND_GROWTH);
    assert_correct(&APPENDS_AND_FORGET);
    assert_correct(&APPEND_DURING_FORGET);
}

#[test]
fn an_append_counts_once() {
    assert_correct(&APPENDS);
    assert_correct(&UNCHECKED_ROWS);
    assert_correct(&PLAIN_APPENDS);
    assert_correct(&APPENDS_WITH_OTHERS);
    assert_correct(&APPENDS_AND_PENDING);
}

#[test]
fn each_rule_of_claims_is_needed() {
    assert_found(Bug::NoDigest, &OTHER_VALUES, MixedValues);
    assert_found(Bug::WaitsOnOwnDigest, &UNCHECKED_VALUES, Missing);
    assert_found(Bug::ClaimCountsAsFinished, &ATTEMPTS, Missing);
    assert_found(Bug::ClaimWithoutSwap, &GROWTH, Missing);
    assert_found(Bug::ClaimsInNewestTable, &GROWTH, CountedTwice);
    assert_found(Bug::FinishesAfterOneServer, &ATTEMPTS, Missing);
    assert_found(Bug::FinishesAfterFailure, &PIPELINES, Missing);
}

#[test]
fn each_rule_of_progress_records_is_needed() {
    assert_found(Bug::SkipsVisitedBlocks, &ATTEMPTS, Missing);
    assert_found(Bug::OrderDependsOnFraming, &ATTEMPTS, CountedTwice);
    assert_found(Bug::PartSkippedWhole, &ATTEMPTS, Missing);
    assert_found(Bug::PartAppliedWhole, &ATTEMPTS, CountedTwice);
    assert_found(Bug::GapAccepted, &PIPELINES, Missing);
    assert_found(Bug::CheckWithoutLock, &ATTEMPTS, CountedTwice);
    assert_found(Bug::RecordAfterBlock, &ONE_RESUME, CountedTwice);
}

#[test]
fn each_rule_of_resumes_is_needed() {
    assert_found(Bug::SnapshotOmitsNewestTable, &RESUMES, CountedTwice);
    assert_found(Bug::BoundariesNotCompared, &RESUMES, CountedTwice);
    assert_found(Bug::PlacementNotCompared, &THAW, NeedlessError);
    assert_found(Bug::MatchingTableIsWritable, &RESUMES, CountedTwice);
    assert_found(Bug::FrozenClaimsIgnored, &RESUME_WITH_OTHERS, Missing);
    assert_found(Bug::DropsOnlyNewestRecords, &RESUMES, CountedTwice);
    assert_found(Bug::DropsNewestRecordsFirst, &RESUMES, CountedTwice);
    assert_found(Bug::DropsByCurrentShards, &RESUMES, CountedTwice);
    assert_found(Bug::EarlierSeriesThaws, &THAW, CountedTwice);
    assert_found(Bug::SeriesFreezesInPart, &THAW, CountedTwice);
}

#[test]
fn each_rule_of_replicas_is_needed() {
    assert_found(Bug::LoserApplies, &REPLICAS, CountedTwice);
    assert_found(Bug::ReplicasNotCompared, &REPLICAS, CountedTwice);
    assert_found(Bug::ResumesWithoutRecords, &REPLICAS, CountedTwice);
    assert_found(Bug::BatchWaitsFirst, &BATCHES, Deadlock);
}

#[test]
fn each_rule_of_forget_and_pending_is_needed() {
    assert_found(Bug::NoTombstone, &FORGET, Missing);
    assert_found(Bug::OnlyForgetFrees, &FORGET, Deadlock);
    assert_found(Bug::FreeNamesNoTable, &FORGET, CountedTwice);
    assert_found(Bug::ForgetUsesCachedList, &FORGET_TWICE, NotForgotten);
    assert_found(Bug::RestartsAfterClaim, &FORGET, CountedTwice);
    assert_found(Bug::GrowthNamesNoPredecessor, &APPENDS_AND_FORGET, Missing);
    assert_found(Bug::PendingUsesCachedList, &GROWTH, StillPending);
    assert_found(Bug::PendingIgnoresTombstone, &FORGET_AND_PENDING, Missing);
    assert_found(Bug::PendingIgnoresLast, &APPENDS_AND_PENDING, StillPending);
    assert_found(
        Bug::PendingReadsTablesFirst,
        &APPENDS_AND_PENDING,
        StillPending,
    );
}

#[test]
fn each_rule_of_appends_is_needed() {
    assert_found(Bug::CommitNotFenced, &APPENDS, WrongRows);
    assert_found(Bug::CommitInTwoWrites, &APPENDS, CountedTwice);
    assert_found(Bug::LookupBeforeLock, &APPENDS, CountedTwice);
    assert_found(Bug::LastNotCopied, &APPENDS, CountedTwice);
    assert_found(Bug::LastSoughtInCachedTables, &APPENDS, StillPending);
    assert_found(Bug::PlainAppendClearsLast, &PLAIN_APPENDS, CountedTwice);
    assert_found(
        Bug::SnapshotOmitsLastAppend,
        &APPENDS_AND_PENDING,
        StillPending,
    );
    assert_found(Bug::RoundIgnored, &APPENDS_AND_FORGET, Missing);
    assert_found(Bug::RowsInReservation, &APPENDS, WrongRows);
    assert_found(
        Bug::ReservationHasDigest,
        &APPENDS_WITH_OTHERS,
        NeedlessError,
    );
    assert_found(
        Bug::AdditionIgnoresReservation,
        &APPENDS_WITH_OTHERS,
        MixedValues,
    );
}

#[track_caller]
fn assert_correct(scenario: &Scenario) {
    match explore(scenario, Bug::None, |_| true) {
        Ok(states) => println!("{states} states: {:?}", scenario.calls),
        Err(found) => panic!("{:?} after: {:#?}", found.violation, found.history),
    }
}

/// Asserts that a wrong version has this violation, and prints its shortest history.
#[track_caller]
fn assert_found(bug: Bug, scenario: &Scenario, violation: Violation) {
    match explore(scenario, bug, |found| found == violation) {
        Ok(_) => panic!("{bug:?} has no {violation:?}"),
        Err(found) => println!("{bug:?}: {violation:?} after: {}", found.history.join("; ")),
    }
}
