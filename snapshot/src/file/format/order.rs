//! Decides which of two snapshots is newer, and whether one descends from the other. Both rely on
//! the Raft log index and on epoch counters. Wall-clock time is only the last tie-breaker.
//!
//! [`mcomp_wire::lineage`] explains with an example how restores make the history branch.

use mcomp_wire::lineage::{MAX_ANCESTORS, Position};

use super::meta::{Lineage, Meta};

impl Meta {
    /// Returns the snapshot's position in its cluster's history of snapshots and restores.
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

    /// Returns a sort key for the snapshots of one cluster. Newer snapshots have greater keys.
    pub(crate) fn order(&self) -> impl Ord + Copy + use<> {
        (
            self.lineage.log_index,
            self.restore_epoch,
            self.cut_epoch,
            self.created_us,
        )
    }

    /// Whether the snapshot comes from the cluster with this ID. A snapshot whose cluster ID is
    /// unknown (0) matches every cluster.
    pub fn belongs_to(&self, cluster_id: u64) -> bool {
        [0, cluster_id].contains(&self.cluster_id)
    }

    /// Whether the memory in this snapshot evolved from the state in the snapshot `older`. This is
    /// false if, for example, the cluster was rolled back to an even earlier snapshot in between.
    pub fn descends_from(&self, older: &Meta) -> bool {
        let includes = |position: &Position| position.includes(&older.position());
        // If there was no restore in between and some server kept its memory, this snapshot
        // directly continues `older`. This test works even if the Raft log position of either
        // snapshot is unknown.
        let is_same_memory = self.restore_epoch == older.restore_epoch
            && self.cut_epoch > older.cut_epoch
            && self.shares_memory(older);
        includes(&self.position()) || self.lineage.ancestors.iter().any(includes) || is_same_memory
    }

    /// Returns the `Lineage::ancestors` that later snapshots get if this one is restored: this
    /// snapshot, followed by its own ancestors, up to the maximum length.
    ///
    /// Every reboot can add an ancestor. We drop our own before that of an earlier cluster, or that
    /// cluster's snapshots would eventually look unrelated to ours.
    pub(crate) fn ancestors_after_restore(&self) -> Vec<Position> {
        let mut ancestors = vec![self.position()];
        ancestors.extend(&self.lineage.ancestors);
        if let [.., last_kept, oldest] = ancestors[..]
            && ancestors.len() > MAX_ANCESTORS
            && last_kept.cluster_id == self.cluster_id
            && oldest.cluster_id != self.cluster_id
        {
            ancestors.remove(MAX_ANCESTORS - 1);
        }
        ancestors.truncate(MAX_ANCESTORS);
        ancestors
    }
}
