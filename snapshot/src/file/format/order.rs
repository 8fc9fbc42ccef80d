//! The order and the descent of snapshots. Neither depends on a clock, except between files without
//! a log index.
//!
//! [`mcomp_wire::lineage`] has an example.

use mcomp_wire::lineage::{MAX_ANCESTORS, Position};

use super::meta::{Lineage, Meta};

impl Meta {
    /// Position of the cut.
    pub fn position(&self) -> Position {
        let Lineage {
            log_index,
            timeline,
            ..
        } = self.lineage;
        Position {
            cluster_id: self.cluster_id,
            timeline,
            log_index,
            cut_epoch: self.cut_epoch,
        }
    }

    /// Key that orders the snapshots of one cluster. A later one is greater.
    pub(crate) fn order(&self) -> impl Ord + Copy + use<> {
        (
            self.lineage.log_index,
            self.restore_epoch,
            self.cut_epoch,
            self.created_us,
        )
    }

    /// Whether the snapshot is of the cluster with this id. A snapshot without an id is of every
    /// cluster.
    pub fn belongs_to(&self, cluster_id: u64) -> bool {
        [0, cluster_id].contains(&self.cluster_id)
    }

    /// Whether the memory went on from `older` to this snapshot, so that no rollback has passed
    /// `older` over.
    pub fn descends_from(&self, older: &Meta) -> bool {
        let includes = |position: &Position| position.includes(&older.position());
        // This also holds if the metadata was unavailable at one of the cuts.
        let is_same_memory = self.restore_epoch == older.restore_epoch
            && self.cut_epoch > older.cut_epoch
            && self.shares_memory(older);
        includes(&self.position()) || self.lineage.ancestors.iter().any(includes) || is_same_memory
    }

    /// The ancestors of the timeline that a restore of this snapshot begins.
    pub(crate) fn ancestors_after_restore(&self) -> Vec<Position> {
        let earlier = self.lineage.ancestors.iter().copied();
        std::iter::once(self.position())
            .chain(earlier)
            .take(MAX_ANCESTORS)
            .collect()
    }
}
