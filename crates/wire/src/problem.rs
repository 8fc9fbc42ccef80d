//! Problems that a server reports. Readiness, metrics and exit codes follow from them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Remedy;

/// A problem of a server, or of the cluster as that server sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stable word for scripts and metrics.
    pub kind: ProblemKind,
    /// Description, with the values.
    pub text: String,
    /// Text of a [`Remedy`].
    pub remedy: String,
}

impl Problem {
    /// A problem with the text of its remedy.
    pub fn new(kind: ProblemKind, text: impl Into<String>, remedy: Remedy) -> Problem {
        Problem {
            kind,
            text: text.into(),
            remedy: remedy.to_string(),
        }
    }
}

/// Reason why a server with new memory rejects a request. Only the message is on the wire, so this
/// type writes and reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewMemory {
    /// The server has not joined the replicas.
    NotJoined,
    /// Most replicas of its blocks are lost.
    NotRebuilt,
}

impl NewMemory {
    /// Message of the rejection.
    pub fn message(self) -> &'static str {
        match self {
            NewMemory::NotJoined => {
                "this server has not joined the replicas yet: its memory is new"
            }
            NewMemory::NotRebuilt => "this server cannot be rebuilt: its memory is new",
        }
    }

    /// The reason with this message, if there is one.
    pub fn parse(message: &str) -> Option<NewMemory> {
        [NewMemory::NotJoined, NewMemory::NotRebuilt]
            .into_iter()
            .find(|reason| reason.message() == message)
    }
}

/// Whether a server with these problems is ready: it and all others have their memory and metadata,
/// so the next server may be stopped.
pub fn is_ready(problems: &[Problem]) -> bool {
    !problems.iter().any(|problem| problem.kind.prevents_ready())
}

/// Kinds of problems, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The server is stopping.
    Stopping,
    /// A restore has closed the memory.
    Restoring,
    /// Memory is lost, and no other server can rebuild it.
    MemoryLost,
    /// The metadata log cannot be written or read.
    LogFailed,
    /// The server has not joined the replicas.
    Joining,
    /// The server is copying its blocks from other replicas.
    Rebuilding,
    /// The server does not have all entries of the metadata log.
    LogBehind,
    /// The metadata has no leader that the server can reach.
    NoLeader,
    /// Another server sends no messages.
    PeerGone,
    /// Another server does not have all of its memory and metadata.
    PeerIncomplete,
    /// Peers reject the certificate of the server.
    Certificate,
    /// Blocks are half-written, and cannot be read.
    TornBlocks,
    /// The certificate will expire soon.
    CertificateExpires,
    /// Snapshots fail, or the next one is overdue.
    Snapshots,
    /// A program that maps memory does not reply, and others wait for it.
    UnresponsiveProgram,
    /// A pager whose lease has ended holds blocks that it may have changed.
    ExpiredPager,
    /// A live pager has kept a store for much longer than write-back should take.
    SlowWriteBack,
    /// The server runs with other settings than those in its files, because it has rejected a
    /// reload.
    ReloadRejected,
    /// The file of the segment was removed or replaced. A planned restart keeps the memory, and a
    /// kill loses it.
    SegmentUnlinked,
    /// As [`ProblemKind::SegmentUnlinked`], but a planned restart could fail, or would end
    /// mappings.
    SegmentStranded,
    /// Allocations take most of the memory.
    NearlyFull,
    /// One zone has a majority of the replicas of some blocks, or of the voters.
    Zones,
}

impl ProblemKind {
    /// All kinds.
    pub const ALL: [ProblemKind; 22] = [
        ProblemKind::Stopping,
        ProblemKind::Restoring,
        ProblemKind::MemoryLost,
        ProblemKind::LogFailed,
        ProblemKind::Joining,
        ProblemKind::Rebuilding,
        ProblemKind::LogBehind,
        ProblemKind::NoLeader,
        ProblemKind::PeerGone,
        ProblemKind::PeerIncomplete,
        ProblemKind::Certificate,
        ProblemKind::TornBlocks,
        ProblemKind::CertificateExpires,
        ProblemKind::Snapshots,
        ProblemKind::UnresponsiveProgram,
        ProblemKind::ExpiredPager,
        ProblemKind::SlowWriteBack,
        ProblemKind::ReloadRejected,
        ProblemKind::SegmentUnlinked,
        ProblemKind::SegmentStranded,
        ProblemKind::NearlyFull,
        ProblemKind::Zones,
    ];

    /// The word in JSON and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            ProblemKind::Stopping => "stopping",
            ProblemKind::Restoring => "restoring",
            ProblemKind::MemoryLost => "memory_lost",
            ProblemKind::LogFailed => "log_failed",
            ProblemKind::Joining => "joining",
            ProblemKind::Rebuilding => "rebuilding",
            ProblemKind::LogBehind => "log_behind",
            ProblemKind::NoLeader => "no_leader",
            ProblemKind::PeerGone => "peer_gone",
            ProblemKind::PeerIncomplete => "peer_incomplete",
            ProblemKind::Certificate => "certificate",
            ProblemKind::TornBlocks => "torn_blocks",
            ProblemKind::CertificateExpires => "certificate_expires",
            ProblemKind::Snapshots => "snapshots",
            ProblemKind::UnresponsiveProgram => "unresponsive_program",
            ProblemKind::ExpiredPager => "expired_pager",
            ProblemKind::SlowWriteBack => "slow_write_back",
            ProblemKind::ReloadRejected => "reload_rejected",
            ProblemKind::SegmentUnlinked => "segment_unlinked",
            ProblemKind::SegmentStranded => "segment_stranded",
            ProblemKind::NearlyFull => "nearly_full",
            ProblemKind::Zones => "zones",
        }
    }

    /// Whether the server itself lacks memory or metadata. Then it does not count as a copy of its
    /// blocks.
    pub fn is_own(self) -> bool {
        self <= ProblemKind::LogBehind
    }

    /// Whether the server is not ready. The other kinds are warnings.
    pub fn prevents_ready(self) -> bool {
        self <= ProblemKind::Certificate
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
                .all(|kind| kind.prevents_ready() || !kind.is_own())
        );
    }
}
