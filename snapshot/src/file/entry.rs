//! The entries of a listing of snapshots, and the facts that follow from their chains.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use uuid::Uuid;

use super::{MAX_CHAIN_FILES, Meta};

/// One snapshot file of a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// Name of the file.
    pub name: String,
    /// Path of the file.
    pub path: PathBuf,
    /// The facts in its header. None if even those cannot be read. The servers of a broken file are
    /// blank.
    pub meta: Option<Meta>,
    /// Size of the file.
    pub size_bytes: u64,
    /// Whether the snapshot can be restored.
    pub state: SnapshotState,
    /// Number of allocations. None if the file has no allocation table.
    pub allocations: Option<u64>,
    /// Whether the snapshot has a byte that is not zero, by itself or in its ancestors.
    pub has_memory: bool,
    /// Number of poisoned blocks. None if the file is damaged.
    pub poisoned_blocks: Option<u64>,
}

/// Whether a snapshot can be restored, as far as known without reading chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotState {
    /// The file is valid outside its chunks, and so are all its ancestors.
    Complete,
    /// The snapshot cannot be restored, for this reason.
    Broken(String),
}

impl SnapshotEntry {
    pub(crate) fn is_complete(&self) -> bool {
        self.state == SnapshotState::Complete
    }

    pub(crate) fn is_unpoisoned(&self) -> bool {
        self.is_complete() && self.poisoned_blocks == Some(0)
    }

    /// The facts, unless the snapshot is broken.
    pub(crate) fn complete_meta(&self) -> Option<&Meta> {
        self.meta.as_ref().filter(|_| self.is_complete())
    }
}

/// Completes the entries of one folder with the facts of their chains, and sorts them, the oldest
/// cut first.
///
/// The numbers order the files that one machine has made. A backup has those of several machines,
/// so it is ordered by cluster and position.
pub(crate) fn arrange(entries: &mut [SnapshotEntry], is_backup: bool) {
    let order = |meta: &Meta| {
        let primary = if is_backup {
            meta.cluster_id
        } else {
            meta.number
        };
        (primary, meta.order())
    };
    entries.sort_by_cached_key(|entry| (entry.meta.as_ref().map(order), entry.name.clone()));
    mark_without_ancestors(entries);
    let mut with_memory = HashSet::new();
    for entry in entries {
        let Some(meta) = &entry.meta else { continue };
        entry.has_memory |= meta
            .parent
            .is_some_and(|parent| with_memory.contains(&parent.cut));
        if entry.has_memory {
            with_memory.insert(meta.cut);
        }
    }
}

/// Marks snapshots as broken if an ancestor is missing, broken, or does not fit.
pub(super) fn mark_without_ancestors(entries: &mut [SnapshotEntry]) {
    let valid = by_cut(entries);
    let reasons: Vec<Option<String>> = entries
        .iter()
        .map(|entry| {
            entry
                .meta
                .as_ref()
                .and_then(|meta| missing_ancestor(meta, &valid))
        })
        .collect();
    for (entry, reason) in entries.iter_mut().zip(reasons) {
        if let (SnapshotState::Complete, Some(why)) = (&entry.state, reason) {
            entry.state = SnapshotState::Broken(why);
        }
    }
}

/// Reason why the chain of a snapshot does not reach a full one. None if it does.
fn missing_ancestor(meta: &Meta, valid: &HashMap<Uuid, Meta>) -> Option<String> {
    let mut child = meta;
    // Epochs decrease along a chain, so this loop ends. The limit is the same as for opening a
    // chain.
    for _ in 0..MAX_CHAIN_FILES {
        let parent = child.parent?;
        let Some(found) = valid.get(&parent.cut) else {
            return Some(format!(
                "it builds on cut {}, but this folder has no valid file of that cut",
                parent.cut
            ));
        };
        if let Err(mismatch) = child.check_parent(found) {
            return Some(mismatch.to_string());
        }
        child = found;
    }
    Some(format!("its chain has more than {MAX_CHAIN_FILES} files"))
}

/// The facts of the complete files, by cut.
pub(super) fn by_cut(entries: &[SnapshotEntry]) -> HashMap<Uuid, Meta> {
    entries
        .iter()
        .filter_map(SnapshotEntry::complete_meta)
        .map(|meta| (meta.cut, meta.clone()))
        .collect()
}
