//! The entries in a listing of a snapshot folder. An incremental snapshot is only usable together
//! with the files that it builds on, so this module also derives the properties that depend on
//! those files.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use uuid::Uuid;

use super::{MAX_CHAIN_FILES, Meta};

/// One snapshot file in a folder listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// The file's name.
    pub name: String,
    /// The file's full path.
    pub path: PathBuf,
    /// The snapshot's metadata, or `None` if not even the header could be read. For a damaged file
    /// we only read the header, so the records in `Meta::servers` are zeroed.
    pub meta: Option<Meta>,
    /// The file's size in bytes.
    pub size_bytes: u64,
    /// Whether the snapshot can be restored.
    pub state: SnapshotState,
    /// Number of allocations in the snapshot. `None` if the file has no allocation table or
    /// couldn't be opened.
    pub allocations: Option<u64>,
    /// Whether this snapshot, or one that it builds on, contains any nonzero memory.
    pub has_memory: bool,
    /// Number of poisoned blocks, whose saved bytes might be stale. `None` if the file couldn't be
    /// opened.
    pub poisoned_blocks: Option<u64>,
}

/// Whether a snapshot can be restored, as far as we can tell without reading the memory that it
/// contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotState {
    /// The headers and tables of this file, and of all files that it builds on, are valid.
    Complete,
    /// The snapshot can't be restored. The string gives the reason.
    Broken(String),
}

impl SnapshotEntry {
    pub(crate) fn is_complete(&self) -> bool {
        self.state == SnapshotState::Complete
    }

    pub(crate) fn is_unpoisoned(&self) -> bool {
        self.is_complete() && self.poisoned_blocks == Some(0)
    }

    /// Returns the snapshot's metadata, or `None` if the snapshot is broken.
    pub(crate) fn complete_meta(&self) -> Option<&Meta> {
        self.meta.as_ref().filter(|_| self.is_complete())
    }
}

/// Sorts a folder's entries oldest first, and fills in the properties that incremental snapshots
/// inherit from their parents (`state` and `has_memory`).
///
/// Within one machine's folder, we sort by the snapshots' sequence numbers. A backup mixes files
/// from several machines, whose sequence numbers aren't comparable, so there we sort by cluster ID
/// and then by position in the Raft log.
pub(crate) fn sort_and_inherit(entries: &mut [SnapshotEntry], is_backup: bool) {
    let order = |meta: &Meta| {
        let primary = if is_backup {
            meta.cluster_id
        } else {
            meta.number
        };
        (primary, meta.order())
    };
    entries.sort_by_cached_key(|entry| (entry.meta.as_ref().map(order), entry.name.clone()));
    mark_broken_chains(entries);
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

/// Marks an incremental snapshot as broken if any file that it builds on is missing, is broken, or
/// doesn't match its child.
pub(super) fn mark_broken_chains(entries: &mut [SnapshotEntry]) {
    let valid = by_cut(entries);
    let reasons: Vec<Option<String>> = entries
        .iter()
        .map(|entry| {
            entry
                .meta
                .as_ref()
                .and_then(|meta| chain_defect(meta, &valid))
        })
        .collect();
    for (entry, reason) in entries.iter_mut().zip(reasons) {
        if let (SnapshotState::Complete, Some(why)) = (&entry.state, reason) {
            entry.state = SnapshotState::Broken(why);
        }
    }
}

/// Follows a snapshot's parents through `valid`. Returns `None` if they lead to a full snapshot,
/// and otherwise a message that says why they don't.
fn chain_defect(meta: &Meta, valid: &HashMap<Uuid, Meta>) -> Option<String> {
    let mut child = meta;
    // Apply the same length limit as when opening a chain. Cycles are impossible anyway, because a
    // parent's epoch is always lower than its child's.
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

/// Builds a map from each snapshot's unique ID ([`Meta::cut`]) to its metadata. Broken snapshots
/// are left out.
pub(super) fn by_cut(entries: &[SnapshotEntry]) -> HashMap<Uuid, Meta> {
    entries
        .iter()
        .filter_map(SnapshotEntry::complete_meta)
        .map(|meta| (meta.cut, meta.clone()))
        .collect()
}
