//! The health problems that a server reports in its status. Readiness checks, metrics and the exit
//! codes of commands are all derived from them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Remedy;

/// A health problem that a server has detected, in itself or elsewhere in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem, which gives scripts and metrics a name for it.
    pub kind: ProblemKind,
    /// A description for the operator, including the relevant values.
    pub text: String,
    /// What the operator should do next.
    #[serde(serialize_with = "Remedy::serialize_field")]
    pub remedy: Remedy,
}

impl Problem {
    /// Creates a problem.
    pub fn new(kind: ProblemKind, text: impl Into<String>, remedy: Remedy) -> Problem {
        Problem {
            kind,
            text: text.into(),
            remedy,
        }
    }

    /// Whether the memory is closed because a restore was interrupted. A running restore has the
    /// same kind, but a different remedy.
    pub fn is_interrupted_restore(&self) -> bool {
        self.kind == ProblemKind::Restoring && self.remedy == Remedy::RepeatRestore
    }
}

/// Whether a server with these problems is *ready*, meaning that it and all its peers have their
/// complete memory and metadata. A rolling restart waits for this before it stops the next server.
pub fn is_ready(problems: &[Problem]) -> bool {
    !problems.iter().any(|problem| problem.kind.prevents_ready())
}

crate::numbered! {
    /// The kinds of health problem, ordered from most to least severe. Both the wire encoding and
    /// [`ProblemKind::prevents_ready`] depend on this order.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    ProblemKind {
        /// The server is shutting down.
        Stopping = 0 "stopping",
        /// The memory is unavailable because a restore is running or was interrupted.
        Restoring = 1 "restoring",
        /// Memory has been lost, and can't be rebuilt from other servers.
        MemoryLost = 2 "memory_lost",
        /// The server can't read or write its metadata log.
        LogFailed = 3 "log_failed",
        /// The server is waiting for the other servers to accept its memory, or can't serve it
        /// because of a move to another address.
        Joining = 4 "joining",
        /// The server is copying its blocks from the other replicas.
        Rebuilding = 5 "rebuilding",
        /// The server's copy of the metadata log hasn't caught up yet.
        LogBehind = 6 "log_behind",
        /// The server can't reach a Raft leader for the metadata.
        NoLeader = 7 "no_leader",
        /// Another server has stopped responding.
        PeerGone = 8 "peer_gone",
        /// Another server is missing part of its memory or metadata.
        PeerIncomplete = 9 "peer_incomplete",
        /// Some blocks are unreadable, because a crash left them half-written or their latest
        /// contents were lost.
        TornBlocks = 10 "torn_blocks",
        /// The last snapshot failed.
        Snapshots = 11 "snapshots",
        /// A program that maps the server's memory is not responding, and others are waiting for
        /// it.
        UnresponsiveProgram = 12 "unresponsive_program",
        /// A pager's lease has expired while it was caching blocks that may be dirty.
        ExpiredPager = 13 "expired_pager",
        /// A pager is still in contact with the server, but has kept a dirty block for much longer
        /// than write-back should take.
        SlowWriteBack = 14 "slow_write_back",
        /// The server has rejected a configuration reload, so it is running with settings that
        /// differ from its configuration files.
        ReloadRejected = 15 "reload_rejected",
        /// The server's segment file was deleted or replaced. A clean restart preserves the memory,
        /// but killing the server would lose it.
        SegmentUnlinked = 16 "segment_unlinked",
        /// Like [`ProblemKind::SegmentUnlinked`], but even a clean restart could fail, or would
        /// revoke programs' mappings.
        SegmentStranded = 17 "segment_stranded",
        /// Almost all of the cluster's memory is allocated.
        NearlyFull = 18 "nearly_full",
        /// A single failure zone contains a majority of the Raft voters, or of some blocks'
        /// replicas.
        Zones = 19 "zones",
        /// Writes are paused for a last snapshot, or until a host has rebooted.
        Paused = 20 "paused",
    }
}

impl ProblemKind {
    /// Whether this problem means that the reporting server itself can't fully serve its memory or
    /// metadata. Such a server tells its peers that it is incomplete.
    pub fn affects_own_data(self) -> bool {
        self <= ProblemKind::LogBehind
    }

    /// Whether this problem makes the server fail its readiness check. All other kinds are only
    /// warnings.
    pub fn prevents_ready(self) -> bool {
        self <= ProblemKind::PeerIncomplete
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.text, self.remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_sorted_by_severity() {
        assert!(ProblemKind::ALL.is_sorted());
        assert!(
            ProblemKind::ALL
                .iter()
                .all(|kind| kind.prevents_ready() || !kind.affects_own_data())
        );
    }
}
