//! The in-memory copy of the persisted Raft log, from which the Raft engine reads.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::message::{into_entry, into_snapshot};
use crate::persist::{HardState, RaftSnapshot, Recovered};
use crate::voters::Voters;

/// Implements the Raft engine's [`Storage`] trait.
///
/// Invariants:
/// - `entries` starts right after the last compacted entry, and has no gaps.
/// - `snapshot` covers at least the compacted entries.
/// - `voters` is the membership as of the last applied entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct RaftLog {
    voters: Voters,
    hard_state: HardState,
    /// Index and term of the last compacted entry.
    compacted: (u64, u64),
    entries: VecDeque<Entry>,
    snapshot: Option<RaftSnapshot>,
}

impl RaftLog {
    pub(crate) fn new(recovered: Recovered) -> RaftLog {
        let Recovered {
            snapshot,
            entries,
            hard_state,
            ..
        } = recovered;
        let at_snapshot = snapshot
            .as_ref()
            .map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));
        let voters = snapshot
            .as_ref()
            .map(|snapshot| snapshot.voters.clone())
            .unwrap_or_default();
        let mut log = RaftLog {
            voters,
            hard_state,
            compacted: at_snapshot,
            entries: VecDeque::new(),
            snapshot,
        };
        // The disk can still hold entries that the snapshot covers, because compaction keeps some
        // for lagging followers. We don't load those.
        let after_snapshot = entries
            .into_iter()
            .filter(|entry| entry.index > at_snapshot.0);
        log.append(after_snapshot.map(into_entry).collect());
        log
    }

    /// Creates an empty log that keeps the term and vote of `hard_state`.
    pub(crate) fn empty(hard_state: HardState) -> RaftLog {
        RaftLog {
            hard_state: HardState {
                commit: 0,
                ..hard_state
            },
            ..RaftLog::default()
        }
    }

    /// Appends entries, first truncating any existing entries at or after the first new index.
    pub(crate) fn append(&mut self, new: Vec<Entry>) {
        let Some(first) = new.first().map(|entry| entry.index) else {
            return;
        };
        assert!(
            first > self.compacted.0 && first <= self.last() + 1,
            "entry {first} follows entry {}",
            self.last()
        );
        while self
            .entries
            .back()
            .is_some_and(|entry| entry.index >= first)
        {
            self.entries.pop_back();
        }
        self.entries.extend(new);
    }

    pub(crate) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Replaces the whole log with a snapshot received from the leader.
    pub(crate) fn install_snapshot(&mut self, snapshot: RaftSnapshot) {
        self.compacted = (snapshot.index, snapshot.term);
        self.hard_state.commit = self.hard_state.commit.max(snapshot.index);
        self.entries.clear();
        self.voters = snapshot.voters.clone();
        self.snapshot = Some(snapshot);
    }

    /// Stores a locally taken snapshot, and drops the entries that it covers except for the last
    /// `keep`. Returns the index of the last dropped entry.
    pub(crate) fn compact(&mut self, snapshot: RaftSnapshot, keep: u64) -> u64 {
        let up_to = snapshot.index.saturating_sub(keep).max(self.compacted.0);
        while self
            .entries
            .front()
            .is_some_and(|entry| entry.index <= up_to)
        {
            let dropped = self.entries.pop_front().expect("the log is not empty");
            self.compacted = (dropped.index, dropped.term);
        }
        self.snapshot = Some(snapshot);
        up_to
    }

    pub(crate) fn last_snapshot(&self) -> Option<&RaftSnapshot> {
        self.snapshot.as_ref()
    }

    /// Returns the entries after `index`, whether committed or not.
    pub(crate) fn entries_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.index > index)
    }

    pub(crate) fn voters(&self) -> &Voters {
        &self.voters
    }

    pub(crate) fn set_voters(&mut self, voters: Voters) {
        self.voters = voters;
    }

    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        let at = index.checked_sub(self.compacted.0 + 1)?;
        self.entries
            .get(usize::try_from(at).ok()?)
            .map(|entry| entry.term)
    }

    pub(crate) fn last(&self) -> u64 {
        self.compacted.0 + self.entries.len() as u64
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf_state = self.voters.to_conf();
        let mut hard_state = raft::eraftpb::HardState::default();
        hard_state.term = self.hard_state.term;
        hard_state.vote = self.hard_state.vote;
        hard_state.commit = self.hard_state.commit.max(self.compacted.0);
        Ok(RaftState {
            hard_state,
            conf_state,
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries before {high} are requested, but the last is {}",
            self.last()
        );
        let max_bytes = max_bytes.into().unwrap_or(u64::MAX);
        let at = (low - self.compacted.0 - 1) as usize;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in self.entries.iter().skip(at).take((high - low) as usize) {
            bytes += entry.data.len() as u64;
            // The engine expects at least one entry, even if that exceeds the size limit.
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing = if index < self.compacted.0 {
            StorageError::Compacted
        } else {
            StorageError::Unavailable
        };
        self.term_of(index).ok_or(raft::Error::Store(missing))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, at_least: u64, _to: u64) -> raft::Result<Snapshot> {
        match &self.snapshot {
            Some(snapshot) if snapshot.index >= at_least => Ok(into_snapshot(snapshot)),
            _ => Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            )),
        }
    }
}
