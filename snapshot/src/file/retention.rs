//! The rules for removing old snapshots. They read no file and no clock.
//!
//! The *head* is the newest snapshot of a cluster in a folder that is verified to its last byte,
//! with its whole chain. A file may be removed only if all of this is true:
//! - the head descends from it, so no rollback has passed it over, and it is of the same cluster;
//! - it is complete, and has the name that follows from its header;
//! - the schedule made it, or snapshots of persons are removed as well;
//! - it is none of those that [`tips`] lists, and no file that stays builds on it.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use super::entry::{by_cut, mark_without_ancestors};
use super::{FileError, Meta, SnapshotEntry, SnapshotState};

/// Time for which the last snapshot of lost memory stays beside later ones. A restore ends it
/// earlier.
const LOST_MEMORY_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// The snapshots that pruning may remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneScope {
    /// Those that the schedule made.
    Scheduled,
    /// Also those that a person made.
    All,
    /// Also those from which the head does not descend: passed over by a rollback, or of another
    /// cluster.
    Unreplaced,
}

/// Parameters of the rules.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    /// Number of snapshots that stay. 0 counts as 1.
    pub(crate) keep: usize,
    pub(crate) scope: PruneScope,
    /// Id of the cluster. Without it, the cluster is that of the last complete entry.
    pub(crate) owner: Option<u64>,
    /// The cut that must be the head; the caller has verified its file. A listing with another head
    /// may be incomplete, so nothing is removed then.
    pub(crate) head: Option<Uuid>,
    /// Whether all files that stay are verified, and not only the chain of the head.
    pub(crate) verifies_all: bool,
}

impl Retention {
    /// Chooses the files to remove from `entries`, which have one cluster name and come oldest
    /// first. Children come before their parents in the result. Files are verified only if there is
    /// something to remove. A damaged one becomes broken, with everything that builds on it.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] of `verify`.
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
            let kept = with_ancestors(self.tips(entries, head), &metas);
            let is_obsolete = |entry: &&SnapshotEntry| {
                is_named_by_header(entry) && is_among(entry, &kept) == Some(false)
            };
            let obsolete: Vec<SnapshotEntry> =
                entries.iter().rev().filter(is_obsolete).cloned().collect();
            if obsolete.is_empty() {
                return Ok(obsolete);
            }
            let needed = if self.verifies_all {
                kept
            } else {
                with_ancestors(vec![head.cut], &metas)
            };
            let is_next = |entry: &&mut SnapshotEntry| {
                is_among(entry, &needed) == Some(true) && !verified.contains(&entry.name)
            };
            let Some(next) = entries.iter_mut().rev().find(is_next) else {
                return Ok(obsolete);
            };
            match verify(&next.name) {
                Ok(()) => {
                    verified.insert(next.name.clone());
                }
                Err(error @ FileError::Io { .. }) => return Err(error),
                Err(error) => {
                    next.state = SnapshotState::Broken(error.to_string());
                    mark_without_ancestors(entries);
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

    /// The cuts that stay, without their ancestors.
    fn tips(&self, entries: &[SnapshotEntry], head: &Meta) -> Vec<Uuid> {
        let mut line = Vec::<&SnapshotEntry>::new();
        let mut others = Vec::new();
        for entry in entries.iter().rev() {
            let Some(meta) = entry.complete_meta() else {
                continue;
            };
            // A file remembers only the last restores, so the descent may lead through other files.
            let mut later = line
                .iter()
                .filter_map(|later| later.meta.as_ref())
                .chain(Some(head));
            let is_replaced =
                meta.belongs_to(head.cluster_id) && later.any(|later| later.descends_from(meta));
            if is_replaced || self.scope == PruneScope::Unreplaced {
                line.push(entry);
            } else {
                others.push(entry);
            }
        }
        let mut cuts = tips(&line, self.keep.max(1), self.scope);
        cuts.extend(cuts_of(&others));
        cuts.push(head.cut);
        cuts
    }
}

/// The cuts that stay of the head and the snapshots from which it descends:
/// - the newest `keep` cuts, with copies of one cut counted once;
/// - the newest cut with an allocation table;
/// - the newest cut without marks, and the newest such one with an allocation table;
/// - the last cuts of lost memory, at most `keep`;
/// - the cuts of files that a person has made or renamed, which do not count for `keep`.
fn tips(newest_first: &[&SnapshotEntry], keep: usize, scope: PruneScope) -> Vec<Uuid> {
    let is_managed = |entry: &&SnapshotEntry| {
        is_named_by_header(entry)
            && (scope != PruneScope::Scheduled
                || entry.meta.as_ref().is_some_and(|meta| meta.is_scheduled))
    };
    let (managed, manual): (Vec<_>, Vec<_>) = newest_first.iter().copied().partition(is_managed);
    let mut tips: Vec<Uuid> = Vec::new();
    for cut in cuts_of(&managed) {
        if !tips.contains(&cut) && tips.len() < keep {
            tips.push(cut);
        }
    }
    let newest = |is_wanted: fn(&SnapshotEntry) -> bool| {
        newest_first
            .iter()
            .find(|entry| is_wanted(entry))
            .and_then(|entry| Some(entry.meta.as_ref()?.cut))
    };
    tips.extend(newest(|entry| entry.allocations.is_some()));
    tips.extend(newest(SnapshotEntry::is_unpoisoned));
    tips.extend(newest(|entry| {
        entry.is_unpoisoned() && entry.allocations.is_some()
    }));
    tips.extend(last_of_lost_memory(newest_first, keep));
    tips.extend(cuts_of(&manual));
    tips
}

fn with_ancestors(tips: Vec<Uuid>, metas: &HashMap<Uuid, Meta>) -> HashSet<Uuid> {
    let mut cuts = HashSet::new();
    for tip in tips {
        let mut next = Some(tip);
        while let Some(cut) = next
            && cuts.insert(cut)
            && let Some(meta) = metas.get(&cut)
        {
            next = meta.parent.map(|parent| parent.cut);
        }
    }
    cuts
}

/// The last cut of each memory that no later cut replaces: at most `max`, the newest ones and the
/// first.
///
/// After a power failure the memory is empty, and so are its snapshots, until a good one is
/// restored. Empty snapshots do not count. Lost memory no longer matters when the newest `max`
/// snapshots contain memory and are a week younger.
fn last_of_lost_memory(newest_first: &[&SnapshotEntry], max: usize) -> Vec<Uuid> {
    let created_us = |entry: &SnapshotEntry| entry.meta.as_ref().map_or(0, |meta| meta.created_us);
    let is_replaced = |lost: &SnapshotEntry| {
        let is_later = |entry: &&SnapshotEntry| {
            entry.has_memory && created_us(entry) - created_us(lost) >= LOST_MEMORY_US
        };
        newest_first.iter().take(max).all(is_later)
    };
    let lost = last_of_each_memory(None, newest_first).into_iter().skip(1);
    let lost = lost.filter(|entry| entry.has_memory && !is_replaced(entry));
    let mut lost = cuts_of(&lost.collect::<Vec<_>>()).collect::<Vec<_>>();
    if lost.len() > max {
        let newest = (max - 1).max(1);
        lost.drain(newest..lost.len() - (max - newest));
    }
    lost
}

/// The newest snapshot whose memory no longer exists at the snapshot `now`. Empty snapshots do not
/// count.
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

/// The snapshots that neither a later one nor `now` replaces.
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
            && !later.any(|later| later.replaces(meta))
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

/// Whether the cut of a complete entry is one of `cuts`. None for a broken entry.
fn is_among(entry: &SnapshotEntry, cuts: &HashSet<Uuid>) -> Option<bool> {
    entry.complete_meta().map(|meta| cuts.contains(&meta.cut))
}

fn is_named_by_header(entry: &SnapshotEntry) -> bool {
    entry
        .meta
        .as_ref()
        .is_some_and(|meta| meta.name().as_str() == entry.name)
}
