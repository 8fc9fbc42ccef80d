//! Proves that a scratch cluster hasn't changed since its resume or its last save, so that it needs
//! no new snapshot.
//!
//! Right after the resume, we make a cut without copying anything. Every later write then stamps
//! its block with that cut's epoch or a later one, which is also how incremental snapshots find
//! their blocks. Names and labels are covered by a hash of the allocation table. After a save, the
//! file's own cut and table serve the same purpose.

use std::path::Path;

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_wire::control::Baseline;
use uuid::Uuid;

use crate::SnapshotError;
use crate::connect::file_keys;
use crate::cut_coordinator::{CutCoordinator, OnShortage};
use crate::deadline::{Deadline, SnapshotControl};
use crate::file::{
    Chain, Folder, SavedAllocation, SnapshotFile, Unsigned, choose_for_resume,
    write_allocation_table,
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

/// Returns the baseline's snapshot, if the next job would resume from it, and it equals the memory
/// and the allocation `table` at `cut`.
pub(crate) fn find_unchanged(
    config: &Config,
    baseline: &Baseline,
    cut: &CutCoordinator,
    table: &[SavedAllocation],
    folder: &Folder,
    is_urgent: bool,
) -> Result<Option<Chain>, SnapshotError> {
    if digest(cut, table)? != baseline.digest {
        return Ok(None);
    }
    let entries = folder.list()?;
    let chain = match choose_for_resume(&entries) {
        Ok(Some((path, chosen))) if chosen.cut == baseline.cut => Chain::open(path)?,
        _ => return Ok(None),
    };
    chain.authenticate(file_keys(config)?.as_ref(), Unsigned::Reject)?;

    let mut copiers = CopyStream::for_sources(config, Vec::new(), cut.sources())?;
    let counts = count_blocks(&mut copiers, cut, baseline.epoch, is_urgent)?;
    // Only a write removes poison, so equal counts mean that the same blocks are poisoned.
    let is_unchanged = counts.changed == 0 && counts.poisoned == chain.poisoned_blocks().count();
    Ok(is_unchanged.then_some(chain))
}

/// Whether the memory or the allocations differ from the snapshot that this cluster has saved at
/// `path`. This makes a cut of its own, which aborts any snapshot that is running.
///
/// A block that a program maps without write protection always counts as changed.
///
/// # Errors
///
/// Fails if the file can't be read, or if the servers can't make the cut.
pub fn has_changed_since(config: &Config, path: impl AsRef<Path>) -> Result<bool, SnapshotError> {
    let file = SnapshotFile::open(path.as_ref())?;
    let cluster = Cluster::for_command(config)?;
    let control = SnapshotControl::default();
    let limit = Deadline::new(&control, config.snapshot().time_limit);
    let cut = CutCoordinator::make(config, &cluster, &limit, OnShortage::Abort, |_| true)?;
    let result = differs_from(config, &cluster, &cut, &file);
    cut.end(None);
    result
}

fn differs_from(
    config: &Config,
    cluster: &Cluster,
    cut: &CutCoordinator,
    file: &SnapshotFile,
) -> Result<bool, SnapshotError> {
    let unavailable = |reason| SnapshotError::unavailable("the allocation table", reason);
    let Some(position) = cut.position() else {
        return Err(unavailable("no server returned it".to_owned()));
    };
    let table = position
        .read_table(cluster)
        .map_err(|error| unavailable(error.to_string()))?;
    if !cut.has_segments_of(file.meta()) || file.allocation_table()? != Some(table) {
        return Ok(true);
    }
    let mut copiers = CopyStream::for_sources(config, Vec::new(), cut.sources())?;
    let counts = count_blocks(&mut copiers, cut, file.meta().cut_epoch, true)?;
    Ok(counts.changed > 0)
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
