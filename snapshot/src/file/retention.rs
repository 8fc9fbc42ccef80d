//! Decides which old snapshots can be deleted. This logic does no I/O and reads no clock.
//!
//! The *head* is the cluster's newest complete snapshot in the folder. Before anything is deleted,
//! the head and all files that it builds on are fully verified. A file can be deleted only if all
//! of the following hold:
//!
//! - The head descends from it. In other words, it comes from the same cluster, and no restore has
//!   rolled the memory back to a point before it. [`PruneScope::Unreplaced`] waives this rule.
//! - It is complete, and hasn't been renamed.
//! - It was created on a schedule, or the [`PruneScope`] includes manual snapshots.
//! - None of the rules in [`kept_by_rules`] keeps it, and no file that is kept builds on it.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use super::entry::{by_cut, mark_broken_chains};
use super::{FileError, Meta, SnapshotEntry, SnapshotState};

/// How long we protect the last snapshot from before a loss of memory: one week, in microseconds.
/// The protection ends once the newest snapshots were taken at least this long after it, or when
/// the cluster is restored.
const LOST_MEMORY_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// Which snapshots pruning is allowed to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneScope {
    /// Delete only snapshots that were created on a schedule.
    Scheduled,
    /// Delete both scheduled and manually created snapshots, but only those that the newest
    /// snapshot descends from.
    All,
    /// The widest scope. Like `All`, but also delete snapshots that the newest one doesn't descend
    /// from: those that a restore rolled back past, and those from another cluster with the same
    /// name.
    Unreplaced,
}

/// The retention policy for one round of pruning.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    /// How many of the newest snapshots to keep. We always keep at least one.
    pub(crate) keep: usize,
    pub(crate) scope: PruneScope,
    /// ID of the cluster whose snapshots we prune. If `None`, we use the cluster of the newest
    /// complete snapshot.
    pub(crate) owner: Option<u64>,
    /// If set, the ID of the snapshot that the caller has just verified and expects to be the
    /// newest. If the listing shows a different one as the newest, the listing might be incomplete,
    /// so we delete nothing.
    pub(crate) head: Option<Uuid>,
    /// Whether to verify every file that we keep, rather than just the newest snapshot and the
    /// files that it builds on.
    pub(crate) verifies_all: bool,
}

impl Retention {
    /// Chooses which snapshots to delete, and returns them with children before their parents.
    /// `entries` must all have the same cluster name, and be sorted oldest first.
    ///
    /// If there is anything to delete, we first call `verify` on the files that we rely on instead.
    /// When one turns out to be damaged, we mark it and everything that builds on it as broken, and
    /// choose again.
    ///
    /// # Errors
    ///
    /// Passes on any [`FileError::Io`] from `verify`.
    pub(crate) fn choose_obsolete(
        &self,
        entries: &mut [SnapshotEntry],
        mut verify: impl FnMut(&str) -> Result<(), FileError>,
    ) -> Result<Vec<SnapshotEntry>, FileError> {
        let mut verified = HashSet::new();
        loop {
            let Some(head) = self.head(entries) else {
                return Ok(Vec::new());
            };
            let metas = by_cut(entries);
            let kept = with_chains(self.cuts_to_keep(entries, head), &metas);
            let obsolete = deletable_except(entries, &kept);
            if obsolete.is_empty() {
                return Ok(obsolete);
            }
            let needed = if self.verifies_all {
                kept
            } else {
                with_chains(vec![head.cut], &metas)
            };
            let Some(next) = newest_unverified(entries, &needed, &verified) else {
                return Ok(obsolete);
            };
            match verify(&next.name) {
                Ok(()) => {
                    verified.insert(next.name.clone());
                }
                Err(error @ FileError::Io { .. }) => return Err(error),
                Err(error) => {
                    next.state = SnapshotState::Broken(error.to_string());
                    mark_broken_chains(entries);
                }
            }
        }
    }

    fn head<'a>(&self, entries: &'a [SnapshotEntry]) -> Option<&'a Meta> {
        let mut newest_first = entries
            .iter()
            .rev()
            .filter_map(SnapshotEntry::complete_meta);
        let head =
            newest_first.find(|meta| self.owner.is_none_or(|owner| meta.belongs_to(owner)))?;
        self.head.is_none_or(|cut| cut == head.cut).then_some(head)
    }

    /// Returns the IDs of the snapshots to keep, given `head`, the newest one. The caller still has
    /// to add the files that they build on.
    fn cuts_to_keep(&self, entries: &[SnapshotEntry], head: &Meta) -> Vec<Uuid> {
        let mut line = Vec::<&SnapshotEntry>::new();
        let mut others = Vec::new();
        for entry in entries.iter().rev() {
            let Some(meta) = entry.complete_meta() else {
                continue;
            };
            // A snapshot only remembers the last few restores, so the newest snapshot might not
            // know that it descends from this one. We therefore also follow descent through the
            // snapshots in between.
            let mut later = line
                .iter()
                .filter_map(|later| later.meta.as_ref())
                .chain(Some(head));
            let has_descendant =
                meta.belongs_to(head.cluster_id) && later.any(|later| later.descends_from(meta));
            if has_descendant || self.scope == PruneScope::Unreplaced {
                line.push(entry);
            } else {
                others.push(entry);
            }
        }
        let mut cuts = kept_by_rules(&line, self.keep.max(1), self.scope);
        cuts.extend(cuts_of(&others));
        cuts.push(head.cut);
        cuts
    }
}

/// Applies the retention rules to one line of descent, and returns the IDs of the snapshots to
/// keep:
///
/// - the newest `keep` snapshots, counting copies of the same snapshot once;
/// - the newest snapshot with an allocation table;
/// - the newest snapshot without poisoned blocks, and the newest one that also has an allocation
///   table;
/// - the last snapshot before each loss of memory, up to `keep` of them;
/// - snapshots that a user renamed, or created manually if `scope` protects those. These don't
///   count toward `keep`.
fn kept_by_rules(newest_first: &[&SnapshotEntry], keep: usize, scope: PruneScope) -> Vec<Uuid> {
    let is_managed = |entry: &&SnapshotEntry| {
        let is_scheduled = entry.meta.as_ref().is_some_and(|meta| meta.is_scheduled);
        let is_in_scope = is_scheduled || scope != PruneScope::Scheduled;
        is_in_scope && has_standard_name(entry)
    };
    let (managed, manual): (Vec<_>, Vec<_>) = newest_first.iter().copied().partition(is_managed);
    let mut kept: Vec<Uuid> = Vec::new();
    for cut in cuts_of(&managed) {
        if !kept.contains(&cut) && kept.len() < keep {
            kept.push(cut);
        }
    }
    let newest = |is_wanted: fn(&SnapshotEntry) -> bool| {
        newest_first
            .iter()
            .find(|entry| is_wanted(entry))
            .and_then(|entry| Some(entry.meta.as_ref()?.cut))
    };
    kept.extend(newest(|entry| entry.allocations.is_some()));
    kept.extend(newest(SnapshotEntry::is_unpoisoned));
    kept.extend(newest(|entry| {
        entry.is_unpoisoned() && entry.allocations.is_some()
    }));
    kept.extend(last_of_lost_memory(newest_first, keep));
    kept.extend(cuts_of(&manual));
    kept
}

/// Returns the snapshot IDs in `snapshots`, plus the IDs of all files that those build on.
fn with_chains(snapshots: Vec<Uuid>, metas: &HashMap<Uuid, Meta>) -> HashSet<Uuid> {
    let mut cuts = HashSet::new();
    for snapshot in snapshots {
        let mut next = Some(snapshot);
        while let Some(cut) = next
            && cuts.insert(cut)
            && let Some(meta) = metas.get(&cut)
        {
            next = meta.parent.map(|parent| parent.cut);
        }
    }
    cuts
}

/// Returns the ID of the last snapshot before each loss of memory that hasn't been followed by a
/// restore. If there are more than `max`, we keep the newest ones and, if `max` allows, the very
/// oldest.
///
/// After a power failure, the cluster comes back with empty memory, and scheduled snapshots of that
/// would soon push out the one snapshot that is worth restoring. We don't protect empty snapshots
/// in this way. The protection ends once the newest `max` snapshots all contain data and are at
/// least a week younger.
fn last_of_lost_memory(newest_first: &[&SnapshotEntry], max: usize) -> Vec<Uuid> {
    let created_us = |entry: &SnapshotEntry| entry.meta.as_ref().map_or(0, |meta| meta.created_us);
    let has_expired = |lost: &SnapshotEntry| {
        let is_later = |entry: &&SnapshotEntry| {
            entry.has_memory && created_us(entry) - created_us(lost) >= LOST_MEMORY_US
        };
        newest_first.iter().take(max).all(is_later)
    };
    let lost = last_of_each_memory(None, newest_first).into_iter().skip(1);
    let lost = lost.filter(|entry| entry.has_memory && !has_expired(entry));
    let mut lost = cuts_of(&lost.collect::<Vec<_>>()).collect::<Vec<_>>();
    if lost.len() > max {
        let newest = (max - 1).max(1);
        lost.drain(newest..lost.len() - (max - newest));
    }
    lost
}

/// Finds the newest non-empty snapshot whose memory had been lost, and not restored, by the time of
/// the snapshot `now`.
pub fn newest_lost<'a>(entries: &'a [SnapshotEntry], now: &Meta) -> Option<&'a SnapshotEntry> {
    let is_ours = |entry: &&SnapshotEntry| {
        entry
            .meta
            .as_ref()
            .is_some_and(|meta| meta.cluster == now.cluster)
    };
    let newest_first: Vec<&SnapshotEntry> = entries
        .iter()
        .rev()
        .filter(|entry| entry.is_complete())
        .filter(is_ours)
        .collect();
    last_of_each_memory(Some(now), &newest_first)
        .into_iter()
        .find(|entry| entry.has_memory)
}

/// Returns the snapshots that neither `now` nor a later snapshot supersedes, newest first. These
/// are the last snapshot before each unrestored loss of memory, plus the newest snapshot overall if
/// `now` is `None`.
fn last_of_each_memory<'a>(
    now: Option<&Meta>,
    newest_first: &[&'a SnapshotEntry],
) -> Vec<&'a SnapshotEntry> {
    let mut last: Vec<&SnapshotEntry> = Vec::new();
    for entry in newest_first {
        let mut later = now
            .into_iter()
            .chain(last.iter().filter_map(|later| later.meta.as_ref()));
        if let Some(meta) = &entry.meta
            && !later.any(|later| later.supersedes(meta))
        {
            last.push(entry);
        }
    }
    last
}

fn cuts_of(entries: &[&SnapshotEntry]) -> impl Iterator<Item = Uuid> {
    entries
        .iter()
        .filter_map(|entry| entry.meta.as_ref().map(|meta| meta.cut))
}

/// Returns the snapshots whose ID isn't in `kept`, newest first. Broken and renamed files are left
/// out, because we never delete them.
fn deletable_except(entries: &[SnapshotEntry], kept: &HashSet<Uuid>) -> Vec<SnapshotEntry> {
    let mut deletable = Vec::new();
    for entry in entries.iter().rev() {
        if let Some(meta) = entry.complete_meta()
            && !kept.contains(&meta.cut)
            && has_standard_name(entry)
        {
            deletable.push(entry.clone());
        }
    }
    deletable
}

/// Finds the newest complete snapshot whose ID is in `needed`, but whose file name isn't in
/// `verified` yet.
fn newest_unverified<'a>(
    entries: &'a mut [SnapshotEntry],
    needed: &HashSet<Uuid>,
    verified: &HashSet<String>,
) -> Option<&'a mut SnapshotEntry> {
    entries.iter_mut().rev().find(|entry| {
        let is_needed = entry
            .complete_meta()
            .is_some_and(|meta| needed.contains(&meta.cut));
        is_needed && !verified.contains(&entry.name)
    })
}

/// Whether the file still has the name that it was created with.
pub(super) fn has_standard_name(entry: &SnapshotEntry) -> bool {
    entry
        .meta
        .as_ref()
        .is_some_and(|meta| meta.name().as_str() == entry.name)
}
