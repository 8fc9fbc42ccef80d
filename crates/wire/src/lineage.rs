//! The history of a memory: the position of each snapshot in it, and the restores at which it has
//! branched.
//!
//! The metadata log survives a power failure, and each restore adds to it. So its index orders the
//! snapshots of one cluster without a clock. Each restore begins a *timeline*, which continues from
//! the restored snapshot:
//!
//! ```text
//! timeline 0    A ── B ── C        B was restored, so C was passed over.
//! timeline 40        └──── D ── E  E descends from D, B and A. Its ancestors are [B].
//! ```
//!
//! Leaves out: files. Crate `snapshot` chooses and removes them by these facts.

use serde::{Deserialize, Serialize};

/// Maximum number of restored snapshots that a timeline remembers.
pub const MAX_ANCESTORS: usize = 8;

/// Maximum length of the name of a [`MadeSnapshot`] in bytes.
const MAX_NAME_BYTES: usize = 128;

/// Position of a cut in the history of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Id of the cluster, and so of its log; 0 if unknown.
    pub cluster_id: u64,
    /// Log index during the last restore before the cut; 0 without one.
    pub timeline: u64,
    /// Log index at the cut.
    pub log_index: u64,
    /// Epoch of the cut. It orders the cuts of one log index.
    pub cut_epoch: u64,
}

impl Position {
    /// Whether this cut was made after another one of the same cluster.
    pub fn is_after(&self, other: &Position) -> bool {
        (self.log_index, self.cut_epoch) > (other.log_index, other.cut_epoch)
    }

    /// Whether `other` is this cut, or an earlier one of its timeline.
    pub fn includes(&self, other: &Position) -> bool {
        (self.cluster_id, self.timeline) == (other.cluster_id, other.timeline)
            && !other.is_after(self)
    }
}

/// A snapshot that a snapshot process has published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MadeSnapshot {
    /// Name of the file.
    pub name: String,
    /// Position of the cut.
    pub position: Position,
}

/// An automatic restore. It takes back all writes after its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// Time of the restore, in microseconds since 1970.
    pub time_us: i64,
    /// Age of the snapshot at that time, in seconds.
    pub age_seconds: u64,
}

/// The facts about snapshots and restores that the metadata stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRecords {
    /// The newest snapshot. A recovery that cannot find it has not seen everything.
    pub newest: Option<MadeSnapshot>,
    /// The present timeline.
    pub timeline: u64,
    /// The snapshot that began this timeline, then the one that began the timeline of that
    /// snapshot, and so on.
    pub ancestors: Vec<Position>,
    /// The last restore, if it was an automatic one.
    pub rollback: Option<Rollback>,
    /// Whether an automatic restore has begun and not ended.
    pub is_recovering: bool,
}

/// A change of the [`SnapshotRecords`]. Repeating one has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotEvent {
    /// A snapshot was published.
    Made(MadeSnapshot),
    /// A restore has written all memory, and is about to open it.
    Restored {
        /// The new timeline.
        timeline: u64,
        /// Its ancestors, at most [`MAX_ANCESTORS`].
        ancestors: Vec<Position>,
        /// The facts of an automatic restore.
        rollback: Option<Rollback>,
    },
    /// An automatic restore begins, or has ended.
    Recovering(bool),
}

impl SnapshotEvent {
    /// Whether the event is within the limits, and its name can be printed.
    pub fn is_sound(&self) -> bool {
        match self {
            SnapshotEvent::Made(MadeSnapshot { name, .. }) => {
                name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic())
            }
            SnapshotEvent::Restored { ancestors, .. } => ancestors.len() <= MAX_ANCESTORS,
            SnapshotEvent::Recovering(_) => true,
        }
    }
}

impl SnapshotRecords {
    /// Applies an event. A late one is ignored.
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
            SnapshotEvent::Made(MadeSnapshot {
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
