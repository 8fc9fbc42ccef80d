//! The persistent state of a Raft node.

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
    /// The encoded [`mcomp_meta::Entry`]; empty for the first entry of a new leader.
    pub data: Vec<u8>,
    /// A change of the voters, instead of `data`.
    pub change: Option<VoterChange>,
}

/// The values that Raft must store before it replies (currentTerm and votedFor in the Raft paper),
/// and the commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest known term.
    pub term: u64,
    /// The voter that got this server's vote in this term; 0 for none.
    pub vote: u64,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
}

/// The identity of a log file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Random id; 0 until the first batch. See [`crate::RaftPeer`].
    pub id: u64,
    /// Logs with a lower number are ignored.
    pub min_log_number: u64,
    /// Whether the snapshot and the entries belong to an earlier id. Only a recovery reads them
    /// then.
    pub has_left: bool,
}

/// The metadata as of one entry. It replaces the log up to that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftSnapshot {
    /// Index of the entry.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// The voters at that entry.
    pub voters: Voters,
    /// The encoded [`MetadataState`].
    pub data: Vec<u8>,
}

/// A batch of changes that is stored completely or not at all, before the node continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistBatch {
    /// Replaces the snapshot. Without `forget_up_to`, it comes from the leader and also replaces
    /// all entries.
    pub snapshot: Option<RaftSnapshot>,
    /// Replaces the entries from the index of the first one on.
    pub entries: Vec<LogEntry>,
    /// Replaces the hard state.
    pub hard_state: Option<HardState>,
    /// Entries up to this index can be deleted.
    pub forget_up_to: Option<u64>,
    /// Replaces the identity.
    pub disk: Option<Disk>,
}

impl PersistBatch {
    /// Whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        *self == PersistBatch::default()
    }
}

impl Recovered {
    /// The id of the log, as in [`MetadataState::log_id`]; 0 for an empty log.
    pub fn log_id(&self, space: Space) -> Result<u64, CorruptState> {
        match &self.snapshot {
            Some(snapshot) => Ok(MetadataState::decode(&snapshot.data, space)?.log_id()),
            None => Ok(0),
        }
    }

    /// Raises the commit index to entries that this server has applied. They were committed, but
    /// the commit index may not have been stored.
    pub fn was_applied_up_to(&mut self, index: u64) {
        self.hard_state.commit = self.hard_state.commit.max(index.min(self.last_index()));
    }

    /// Index of the last entry, or of the snapshot; 0 for an empty log.
    pub fn last_index(&self) -> u64 {
        match self.entries.last() {
            Some(entry) => entry.index,
            None => self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index),
        }
    }
}

/// The persistent state that a server finds when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The latest snapshot. Each log begins with one.
    pub snapshot: Option<RaftSnapshot>,
    /// The remaining entries, without a gap.
    pub entries: Vec<LogEntry>,
    /// The hard state.
    pub hard_state: HardState,
    /// The identity.
    pub disk: Disk,
    /// Whether there was a log that is missing now: this server's memory has followed one.
    pub is_lost: bool,
}
