//! Proves that a scratch cluster hasn't changed since its resume, so that it needs no new snapshot.
//!
//! Right after the resume, we make a cut without copying anything. Every later write then stamps
//! its block with that cut's epoch or a later one, which is also how incremental snapshots find
//! their blocks. Names and labels are covered by a hash of the allocation table.

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_wire::control::{Baseline, Occasion};
use mcomp_wire::lineage::Position;
use uuid::Uuid;

use crate::SnapshotError;
use crate::connect::file_keys;
use crate::cut_coordinator::{CutCoordinator, OnShortage};
use crate::deadline::{Deadline, SnapshotControl};
use crate::file::{
    Chain, Folder, SavedAllocation, Unsigned, substitute_for, write_allocation_table,
};
use crate::gather::{CopyStream, count_blocks};

/// Describes an idle cluster that has just loaded the snapshot with the cut ID `loaded`. Returns
/// `None` after any failure, so that the job's snapshots are then written unconditionally.
pub(super) fn take(config: &Config, cluster: &Cluster, loaded: Uuid) -> Option<Baseline> {
    let control = SnapshotControl::default();
    let limit = Deadline::new(&control, config.snapshot().time_limit);
    let cut = CutCoordinator::make(config, cluster, &limit, OnShortage::Abort, |_| true).ok()?;
    let table = cut.position()?.read_table(cluster).ok()?;
    let baseline = Baseline {
        cut: loaded,
        epoch: cut.epoch(),
        digest: digest(&cut, &table).ok()?,
    };
    cut.end(None);
    Some(baseline)
}

/// Returns a [substitute](substitute_for) for the snapshot on this `occasion`, if the memory and
/// the allocation `table` at `cut` still equal the baseline's snapshot, which is at `loaded`.
pub(crate) fn find_unchanged(
    config: &Config,
    baseline: &Baseline,
    loaded: &Position,
    cut: &CutCoordinator,
    table: &[SavedAllocation],
    folder: &Folder,
    occasion: Occasion,
) -> Result<Option<Chain>, SnapshotError> {
    if digest(cut, table)? != baseline.digest {
        return Ok(None);
    }
    let entries = folder.list()?;
    let Some(path) = substitute_for(config.name(), loaded, &entries) else {
        return Ok(None);
    };
    let chain = Chain::open(path)?;
    chain.authenticate(file_keys(config)?.as_ref(), Unsigned::Reject)?;

    let mut copiers = CopyStream::for_sources(config, Vec::new(), cut.sources())?;
    let is_urgent = occasion != Occasion::Periodic;
    let counts = count_blocks(&mut copiers, cut, baseline.epoch, is_urgent)?;
    // Only a write removes poison, so equal counts mean that the same blocks are poisoned.
    let has_new_poison =
        chain.meta().cut == baseline.cut && counts.poisoned != chain.poisoned_blocks().count();
    Ok((counts.changed == 0 && !has_new_poison).then_some(chain))
}

fn digest(cut: &CutCoordinator, table: &[SavedAllocation]) -> Result<[u8; 32], SnapshotError> {
    let mut hasher = blake3::Hasher::new();
    // Epochs are only comparable within one segment.
    for source in cut.sources() {
        hasher.update(source.prepared.segment.as_bytes());
        hasher.update(&source.prepared.restore_epoch.to_le_bytes());
    }
    write_allocation_table(table, |bytes| {
        hasher.update(bytes);
        Ok(())
    })?;
    Ok(hasher.finalize().into())
}
