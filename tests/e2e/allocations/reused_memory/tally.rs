//! Events and violations of a run. A worker prints them as lines of JSON, and the test counts them.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Start of a worker's report. The test runner prints to the same pipe.
const PREFIX: &str = "=> ";

/// A correct outcome of an operation, or a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Event {
    /// An array that shares its block was published.
    CreatedInOneBlock,
    CreatedOnOneServer,
    CreatedAcrossServers,
    /// An allocation found no space, until others were freed.
    ClusterFull,
    Opened,
    Removed,
    Resized,
    Read,
    /// A read failed, because its array had ended.
    ReadRejected,
    Written,
    /// A write failed, because its array had ended.
    WriteRejected,
    /// Another worker has changed the allocations first, or a session has expired.
    LeaseBroken,
    /// An operation failed because of a fault, or was rejected after a part of it.
    Interrupted,
    WorkerPaused,
    ServerFrozen,
    ServerKilled,
    SnapshotTaken,
    SnapshotFailed,
    SavedArrayCompared,
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Violation {
    /// A program or a snapshot has bytes that are not those of its array.
    WrongBytes(String),
    /// A call has failed with an error that no fault explains.
    WrongError(String),
}

/// Result of one operation.
pub(super) type Report = Result<Event, Violation>;

/// Sends a report from a worker to the test.
pub(super) fn print_report(report: &Report) {
    println!(
        "{PREFIX}{}",
        serde_json::to_string(report).expect("a report is JSON")
    );
}

/// The report in a line of a worker, if it has one.
pub(super) fn parse_report(line: &str) -> Option<Report> {
    let (_, json) = line.split_once(PREFIX)?;
    Some(serde_json::from_str(json).expect("a report"))
}

/// Number of each event, and the first violation.
#[derive(Debug, Default)]
pub(super) struct Tally {
    counts: Mutex<BTreeMap<Event, u64>>,
    violation: Mutex<Option<Violation>>,
}

impl Tally {
    pub(super) fn add(&self, report: Report) {
        match report {
            Ok(event) => *self.counts.lock().entry(event).or_default() += 1,
            Err(violation) => {
                self.violation.lock().get_or_insert(violation);
            }
        }
    }

    pub(super) fn count(&self, event: Event) -> u64 {
        self.counts.lock().get(&event).copied().unwrap_or(0)
    }

    pub(super) fn violation(&self) -> Option<Violation> {
        self.violation.lock().clone()
    }
}
