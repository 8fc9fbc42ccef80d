//! Orders a cluster's snapshots, and tracks which of them descend from which when restores make the
//! history branch.
//!
//! The metadata log survives a power failure, and every restore appends to it. Its index can
//! therefore order the snapshots of one cluster without relying on a clock. Each restore starts a
//! new *timeline*, which branches off from the restored snapshot:
//!
//! ```text
//! timeline 0    A ── B ── C        B was restored, so C was rolled back.
//! timeline 40        └──── D ── E  E descends from D, B and A. Its ancestors are [B].
//! ```
//!
//! This module knows nothing about files. The `snapshot` crate uses these records to choose the
//! snapshot to restore, and the old ones to delete.

use serde::{Deserialize, Serialize};

/// How many ancestors a timeline remembers: the snapshot that was restored to start it, the one
/// that started that snapshot's timeline, and so on.
pub const MAX_ANCESTORS: usize = 8;

/// The maximum length of a snapshot's file name in bytes.
const MAX_NAME_BYTES: usize = 128;

/// A snapshot's position in the history of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The ID of the cluster, which also identifies its metadata log, or 0 if unknown.
    pub cluster_id: u64,
    /// The timeline that the snapshot belongs to, identified by the log index of the last restore
    /// before the snapshot. It is 0 if there had been no restore.
    pub timeline: u64,
    /// The index of the metadata log when the snapshot was taken.
    pub log_index: u64,
    /// The snapshot's epoch, which breaks ties between snapshots with the same log index.
    pub cut_epoch: u64,
}

impl Position {
    /// Whether this snapshot was taken after `other`. Both must come from the same cluster.
    pub fn is_after(&self, other: &Position) -> bool {
        (self.log_index, self.cut_epoch) > (other.log_index, other.cut_epoch)
    }

    /// Whether `other` is this same snapshot, or an earlier one on the same timeline.
    pub fn includes(&self, other: &Position) -> bool {
        (self.cluster_id, self.timeline) == (other.cluster_id, other.timeline)
            && !other.is_after(self)
    }
}

/// A completed snapshot, as recorded in the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedSnapshot {
    /// The name of the snapshot file.
    pub name: String,
    /// The snapshot's position in the cluster's history.
    pub position: Position,
}

/// The record of an automatic restore, which rolled back all writes made after its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// When the restore happened, in microseconds since the Unix epoch.
    pub time_us: i64,
    /// How old the restored snapshot was at that time, in seconds.
    pub age_seconds: u64,
}

/// What a job's snapshots inherit from one scratch cluster to the next. The default is for a
/// permanent cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// Identifies a *branch* of the work: a series of runs, each of which has continued with the
    /// snapshot that their folder had chosen. Any other start begins a new branch, which takes the
    /// ID of its first cluster.
    pub branch: u64,
    /// Whether the program has taken a checkpoint since the work began with an empty cluster. If
    /// so, it is probably only consistent between its steps.
    pub has_checkpoint: bool,
}

/// What the metadata remembers about the cluster's snapshots and restores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecords {
    /// The newest snapshot. If a restore can't find this file, it knows that the snapshots it did
    /// find aren't the latest.
    pub newest: Option<CompletedSnapshot>,
    /// The current timeline: the log index of the last restore, or 0 if there has been none.
    pub timeline: u64,
    /// The snapshot whose restore started the current timeline, then the one whose restore started
    /// that snapshot's timeline, and so on.
    pub ancestors: Vec<Position>,
    /// Details of the last restore, if it was automatic.
    pub rollback: Option<Rollback>,
    /// Whether an automatic restore has started and not yet finished.
    pub is_recovering: bool,
    /// The work that a scratch cluster continues. Its branch is 0 if this cluster begins a new one.
    pub work: Work,
}

/// An update to the [`SnapshotRecords`], submitted through the metadata log. Applying an event is
/// idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotEvent {
    /// A snapshot has been completed.
    Made(CompletedSnapshot),
    /// A restore has written all memory, and is about to let clients back in.
    Restored {
        /// The ID of the timeline that this restore starts, which is the current log index.
        timeline: u64,
        /// The restored snapshot, followed by that snapshot's own ancestors. There are at most
        /// [`MAX_ANCESTORS`].
        ancestors: Vec<Position>,
        /// Details of the restore if it was automatic, or `None` if an operator started it.
        rollback: Option<Rollback>,
    },
    /// An automatic restore has started (`true`) or finished (`false`).
    Recovering(bool),
    /// A job has resumed this work, or has taken its first checkpoint.
    Continues(Work),
}

impl SnapshotEvent {
    /// Whether the event is within the size limits, and any file name in it is printable ASCII.
    pub fn is_valid(&self) -> bool {
        match self {
            SnapshotEvent::Made(CompletedSnapshot { name, .. }) => {
                name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic())
            }
            SnapshotEvent::Restored { ancestors, .. } => ancestors.len() <= MAX_ANCESTORS,
            SnapshotEvent::Recovering(_) | SnapshotEvent::Continues(_) => true,
        }
    }
}

impl SnapshotRecords {
    /// Returns the newest snapshot, unless it was made before the last restore.
    pub fn newest_since_restore(&self) -> Option<&CompletedSnapshot> {
        let is_since = |newest: &&CompletedSnapshot| newest.position.timeline >= self.timeline;
        self.newest.as_ref().filter(is_since)
    }

    /// Returns the position of the snapshot that was last restored.
    pub fn restored(&self) -> Option<Position> {
        self.ancestors.first().copied()
    }

    /// Returns the position of the *recovery point*, the snapshot that lost memory should come back
    /// from. That is the one which was last made or last restored, whichever has happened later.
    pub fn recovery_point(&self) -> Option<Position> {
        let made = self.newest_since_restore().map(|made| made.position);
        made.or(self.restored())
    }

    /// Applies an event. A snapshot or restore that is older than the one already recorded is
    /// ignored.
    pub fn apply(&mut self, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Made(made) => {
                if self
                    .newest
                    .as_ref()
                    .is_none_or(|newest| made.position.is_after(&newest.position))
                {
                    self.newest = Some(made);
                }
            }
            SnapshotEvent::Restored {
                timeline,
                ancestors,
                rollback,
            } => {
                if timeline > self.timeline {
                    self.timeline = timeline;
                    self.ancestors = ancestors;
                    self.rollback = rollback;
                }
            }
            SnapshotEvent::Recovering(is_recovering) => self.is_recovering = is_recovering,
            SnapshotEvent::Continues(work) => {
                self.work.branch = work.branch;
                self.work.has_checkpoint |= work.has_checkpoint;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_events_are_ignored() {
        let position = |log_index| Position {
            log_index,
            ..Position::default()
        };
        let made = |index| {
            SnapshotEvent::Made(CompletedSnapshot {
                name: "a.mcs".into(),
                position: position(index),
            })
        };
        let restored = |timeline| SnapshotEvent::Restored {
            timeline,
            ancestors: vec![position(timeline)],
            rollback: None,
        };
        let mut records = SnapshotRecords::default();
        records.apply(made(5));
        records.apply(restored(7));
        let before = records.clone();
        records.apply(made(4));
        records.apply(restored(6));
        assert_eq!(records, before);
    }
}
