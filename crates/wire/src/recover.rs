//! Messages of `mcomp member recover`, which begins a new metadata log from the best one that is left.
//!
//! The command sends each [`RecoverStep`] in a RECOVER request, and the reply is a [`LogReport`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::members::ServerLocation;

/// A step of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoverStep {
    /// Changes nothing.
    Look,
    /// The server leaves its log for good, and takes a new disk id. It keeps the entries until it has stored the next log.
    Leave {
        /// Number of the next log.
        log_number: u64,
        /// Whether no server has a log. The next one then has another cluster id.
        is_empty: bool,
    },
    /// The server with the best log founds the next one. These are the replies of all servers to [`RecoverStep::Leave`].
    Found(Vec<LogReport>),
}

/// The log and the memory of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogReport {
    /// Id of the server.
    pub server: u32,
    /// Its entry in its own mcomp.cfg.
    pub location: ServerLocation,
    /// Its disk id.
    pub disk: u64,
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// The end of the log that it follows or has left.
    pub end: LogEnd,
    /// The latest term that it has seen.
    pub term: u64,
    /// Lowest number of a log that it would follow. It waits for a recovery while this is above that of `end`.
    pub min_log_number: u64,
    /// Its segment.
    pub memory: MemoryReport,
}

/// The last entry of a log. A better log compares as greater. All numbers are 0 without a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    /// Number of the log.
    pub log_number: u64,
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

/// Numbers in a segment above which a new log must continue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// Id of the segment.
    pub id: Uuid,
    /// Number of servers of its cluster.
    pub servers: u32,
    /// Last entry that was applied to it.
    pub applied: u64,
    /// Its restore epoch.
    pub restore_epoch: u64,
    /// Highest membership epoch in which it has voted.
    pub membership_epoch: u64,
}
