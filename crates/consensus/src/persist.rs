//! The state that a Raft node keeps on disk, and the batches that update it.

use mcomp_meta::{CorruptState, MetadataState};
use mcomp_wire::Space;
use serde::{Deserialize, Serialize};

use crate::voters::{VoterChange, Voters};

/// An entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Index of the entry.
    pub index: u64,
    /// Term in which the entry was proposed.
    pub term: u64,
    /// The encoded [`mcomp_meta::Entry`]. Empty for a membership change, and for the no-op entry
    /// that starts a leader's term.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
    /// The membership change, if this entry is one.
    pub change: Option<VoterChange>,
}

/// The state that Raft must persist before responding (`currentTerm` and `votedFor` in the Raft
/// paper), plus the commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest known term.
    pub term: u64,
    /// The Raft ID of the candidate that we voted for in this term, or 0 if we have not voted.
    pub vote: u64,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
}

/// The identity of a server's log file, which determines its identity as a Raft member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The random disk ID, or 0 if none has been persisted yet. See [`crate::RaftPeer`].
    pub id: u64,
    /// We ignore logs with a lower number than this. Each `mcomp member recover` starts a log with
    /// a higher number, and we must not rejoin the one that it replaces.
    pub min_log_number: u64,
    /// Whether the stored snapshot and entries belong to a log that we abandoned when we took this
    /// ID. If so, only `mcomp member recover` uses them.
    pub has_left: bool,
}

/// A copy of the metadata as of one log entry, which replaces the log up to that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftSnapshot {
    /// Index of the last entry that the snapshot covers.
    pub index: u64,
    /// Term of the last entry that the snapshot covers.
    pub term: u64,
    /// The Raft members as of that entry.
    pub voters: Voters,
    /// The encoded [`MetadataState`].
    pub data: Vec<u8>,
}

/// Changes to the persistent state, which must be written atomically before the node continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistBatch {
    /// A new snapshot. If `forget_up_to` is `None`, the snapshot came from the leader, and all
    /// stored entries must be discarded too.
    pub snapshot: Option<RaftSnapshot>,
    /// Entries to append. They replace any stored entries at or after the first one's index.
    pub entries: Vec<LogEntry>,
    /// The new term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// Entries up to and including this index can be deleted.
    pub forget_up_to: Option<u64>,
    /// A new identity for the log file.
    pub disk: Option<Disk>,
}

impl PersistBatch {
    /// Whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        *self == PersistBatch::default()
    }
}

impl Recovered {
    /// Returns the log's ID ([`MetadataState::log_id`]), or 0 if the log is empty.
    pub fn log_id(&self, space: Space) -> Result<u64, CorruptState> {
        match &self.snapshot {
            Some(snapshot) => Ok(MetadataState::decode(&snapshot.data, space)?.log_id()),
            None => Ok(0),
        }
    }

    /// Raises the commit index to `index`, which this server is known to have applied before it
    /// restarted. We persist the commit index lazily, so the stored one can lag behind.
    pub fn was_applied_up_to(&mut self, index: u64) {
        self.hard_state.commit = self.hard_state.commit.max(index.min(self.last_index()));
    }

    /// Returns the index of the last entry. Without entries, returns the snapshot's index, or 0 if
    /// there is no snapshot either.
    pub fn last_index(&self) -> u64 {
        match self.entries.last() {
            Some(entry) => entry.index,
            None => self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index),
        }
    }
}

/// The persistent state that a server reads from disk when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The latest snapshot. Every log starts with a snapshot, so `None` means that there is no log.
    pub snapshot: Option<RaftSnapshot>,
    /// The consecutive entries that have not been compacted away.
    pub entries: Vec<LogEntry>,
    /// The term, vote and commit index.
    pub hard_state: HardState,
    /// The identity of the log file.
    pub disk: Disk,
    /// Whether there is no log although this server has run before, as its shared memory or a used
    /// write-ahead log might show. The cluster is then not new, and must not be bootstrapped again.
    pub is_lost: bool,
}
