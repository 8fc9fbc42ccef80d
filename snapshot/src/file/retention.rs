//! Decides which old snapshots can be deleted. This logic does no I/O and reads no clock.
//!
//! The *head* is the cluster's newest complete snapshot in the folder. Before anything is deleted,
//! the head and all files that it builds on are fully verified. A file can be deleted only if all
//! of the following hold:
//!
//! - The head descends from it: it comes from the same cluster, or from a job that this one has
//!   resumed, and no restore has rolled the memory back to a point before it.
//!   [`PruneScope::Unreplaced`] waives this rule. A mid-step snapshot usually has no descendants,
//!   so it must belong to the head's branch of the work instead.
//! - It is complete, hasn't been renamed, and isn't the [`Retention::recovery_point`].
//! - If the head is superseded, it is a superseded file of the same cluster.
//! - Enough later snapshots of its [`Series`] meet these conditions too.
//! - None of the rules in [`Retention::kept_by_rules`] keeps it, and no kept file builds on it.

use std::collections::{HashMap, HashSet};

use mcomp_wire::lineage::Position;
use uuid::Uuid;

use super::entry::{by_cut, mark_broken_chains};
use super::{FileError, Meta, SnapshotEntry, SnapshotKind, SnapshotState, Timing};

/// How long we protect the last snapshot from before a loss of memory: one week, in microseconds.
/// The protection ends once the newest snapshots were taken at least this long after it, or when
/// the cluster is restored.
const LOST_MEMORY_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// Which snapshots pruning is allowed to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneScope {
    /// Delete only snapshots that were taken automatically, or with a limit of their own.
    Scheduled,
    /// Delete both scheduled and manually created snapshots, but only those that the newest
    /// snapshot descends from.
    All,
    /// The widest scope. Like `All`, but also delete snapshots that the newest one doesn't descend
    /// from: those that a restore rolled back past, and those from another cluster with the same
    /// name.
    Unreplaced,
}

/// A group of snapshots that replace one another. A checkpoint doesn't replace an automatic
/// snapshot, because people move and delete checkpoints by hand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Series {
    Automatic,
    Rotating,
    MidStep,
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
    /// The snapshot that the cluster would restore after a loss, which we keep. Just after a
    /// restore, it can be older than the head.
    pub(crate) recovery_point: Option<Position>,
}

impl Retention {
    /// The rules for routine pruning, which keeps the newest `keep` snapshots of `owner`.
    pub(crate) fn scheduled(keep: usize, owner: Option<u64>) -> Retention {
        Retention {
            keep,
            scope: PruneScope::Scheduled,
            owner,
            head: None,
            verifies_all: false,
            recovery_point: None,
        }
    }

    /// Chooses which snapshots to delete, and returns them with children before their parents.
    /// `entries` must be sorted oldest first, and either have one cluster name or come from jobs.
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
                with_chains(self.replacements(entries, head, &obsolete), &metas)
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
        let History {
            line,
            mid_step,
            others,
            ..
        } = History::of(entries, head, self.scope);
        let mut cuts = vec![head.cut];
        cuts.extend(self.kept_by_rules(&line));
        cuts.extend(self.kept_by_rules(&mid_step));
        cuts.extend(cuts_of(&others));
        if head.timing == Timing::Superseded {
            // All other files are up to the run that has taken the folder.
            let is_own = |meta: &Meta| meta.cluster == head.cluster && meta.timing == head.timing;
            let metas = entries.iter().flat_map(|entry| &entry.meta);
            cuts.extend(metas.filter(|meta| !is_own(meta)).map(|meta| meta.cut));
        }
        for meta in entries.iter().filter_map(SnapshotEntry::complete_meta) {
            if Some(meta.position()) == self.recovery_point {
                cuts.push(meta.cut);
            }
        }
        // Each run of a job has new segments, without having lost any memory.
        if !head.is_of_job() {
            cuts.extend(last_of_lost_memory(&line, self.keep.max(1)));
        }
        cuts
    }

    /// Returns the IDs of the snapshots to keep among those that replace one another:
    ///
    /// - those with too few successors in their series, counting copies of a snapshot once;
    /// - those that belong to no series;
    /// - the newest snapshot of a finished job;
    /// - the newest snapshot that isn't superseded, because superseded ones are judged against it;
    /// - the newest snapshot with an allocation table;
    /// - the newest snapshot without poisoned blocks, and the newest one that also has an
    ///   allocation table.
    fn kept_by_rules(&self, newest_first: &[&SnapshotEntry]) -> Vec<Uuid> {
        let mut kept = Vec::new();
        let mut successors = HashMap::<Series, HashSet<Uuid>>::new();
        for entry in newest_first {
            let Some(meta) = &entry.meta else { continue };
            let Some((series, keep)) = self.series_of(entry) else {
                kept.push(meta.cut);
                continue;
            };
            let later = successors.entry(series).or_default();
            if later.len() < keep {
                kept.push(meta.cut);
            }
            later.insert(meta.cut);
        }
        kept.extend(first_cut(newest_first, is_finished));
        kept.extend(first_cut(newest_first, is_unsuperseded));
        kept.extend(first_cut(newest_first, |entry| entry.allocations.is_some()));
        kept.extend(first_cut(newest_first, SnapshotEntry::is_unpoisoned));
        kept.extend(first_cut(newest_first, |entry| {
            entry.is_unpoisoned() && entry.allocations.is_some()
        }));
        kept
    }

    /// Returns a snapshot's series, and how many later members of that series replace it. Returns
    /// `None` if nothing replaces it.
    fn series_of(&self, entry: &SnapshotEntry) -> Option<(Series, usize)> {
        if !has_standard_name(entry) {
            return None;
        }
        let keep = self.keep.max(1);
        let spares_checkpoints = self.scope == PruneScope::Scheduled;
        match entry.meta.as_ref()?.kind {
            SnapshotKind::MidStep => Some((Series::MidStep, keep)),
            SnapshotKind::Checkpoint if spares_checkpoints => None,
            SnapshotKind::Rotating(own) if spares_checkpoints => {
                Some((Series::Rotating, own.get() as usize))
            }
            _ => Some((Series::Automatic, keep)),
        }
    }

    /// Returns the IDs of the snapshots on which we rely when we delete `obsolete`. That is usually
    /// only the head. But a mid-step head, for example, is no substitute for a job's results.
    fn replacements(
        &self,
        entries: &[SnapshotEntry],
        head: &Meta,
        obsolete: &[SnapshotEntry],
    ) -> Vec<Uuid> {
        let History { line, mid_step, .. } = History::of(entries, head, self.scope);
        let series_of = |entry: &SnapshotEntry| self.series_of(entry).map(|(series, _)| series);
        let mut cuts = vec![head.cut];
        for old in obsolete {
            let related = match series_of(old) {
                Some(Series::MidStep) => &mid_step,
                _ => &line,
            };
            cuts.extend(first_cut(related, |new| series_of(new) == series_of(old)));
            if old.is_unpoisoned() {
                cuts.extend(first_cut(related, SnapshotEntry::is_unpoisoned));
            }
            if is_finished(old) {
                cuts.extend(first_cut(related, is_finished));
            }
        }
        cuts
    }
}

/// A folder's complete snapshots, by their relation to one of them, the head. Each list starts with
/// its newest snapshot.
#[derive(Default)]
pub(super) struct History<'a> {
    /// The head and its ancestors, as far as a resume can choose them.
    pub(super) line: Vec<&'a SnapshotEntry>,
    /// The mid-step snapshots of the head's branch.
    pub(super) mid_step: Vec<&'a SnapshotEntry>,
    /// The snapshots that neither the head nor its descendants replace.
    others: Vec<&'a SnapshotEntry>,
    /// The ID of the one among `others` from which the head's branch has begun.
    origin: Option<Uuid>,
}

impl<'a> History<'a> {
    pub(super) fn of(oldest_first: &'a [SnapshotEntry], head: &Meta, scope: PruneScope) -> Self {
        let mut history = History::default();
        let mut descendants = vec![head];
        let mut branches = HashSet::from([head.work.branch]);
        for entry in oldest_first.iter().rev() {
            let Some(meta) = entry.complete_meta() else {
                continue;
            };
            // A snapshot only remembers a few restores, so the head might not know that it descends
            // from this one. We therefore also follow descent through the snapshots in between.
            let is_related =
                meta.belongs_to(head.cluster_id) || (meta.is_of_job() && head.is_of_job());
            let is_ancestor = is_related && descendants.iter().any(|new| new.descends_from(meta));
            if is_ancestor {
                descendants.push(meta);
            }
            // A resume has named the file at which a branch begins, and might be run again. Once
            // that run's own files are gone, it is still our newest ancestor on the older branch.
            let begins_our_branch = is_ancestor && branches.insert(meta.work.branch);
            if begins_our_branch {
                history.origin.get_or_insert(meta.cut);
            }
            let was_named = begins_our_branch || is_branch_point(meta, oldest_first);
            // A superseded file's high number doesn't mean that it has the later work.
            let is_on_branch =
                meta.work.branch == head.work.branch && meta.timing != Timing::Superseded;
            if meta.is_mid_step() && is_on_branch && !was_named {
                history.mid_step.push(entry);
            } else if meta.is_mid_step() || was_named {
                history.others.push(entry);
            } else if is_ancestor || scope == PruneScope::Unreplaced {
                history.line.push(entry);
            } else {
                history.others.push(entry);
            }
        }
        history
    }
}

/// Whether one of `entries` comes from a job that has loaded `meta` into another branch.
fn is_branch_point(meta: &Meta, entries: &[SnapshotEntry]) -> bool {
    let mut others = entries.iter().filter_map(SnapshotEntry::complete_meta);
    meta.is_of_job()
        && others.any(|other| {
            other.work.branch != meta.work.branch
                && other.lineage.ancestors.first() == Some(&meta.position())
        })
}

/// Returns the snapshots that the descendants of `head` will never replace, newest first. Broken
/// and renamed files are left out, and so are the head and the files that others need.
pub(super) fn unreplaced(entries: &[SnapshotEntry], head: Option<&Meta>) -> Vec<SnapshotEntry> {
    let mut needed = Vec::new();
    if let Some(head) = head {
        let History {
            line,
            mid_step,
            origin,
            ..
        } = History::of(entries, head, PruneScope::Scheduled);
        needed.extend(origin);
        let mut newest_keep = None;
        for meta in line.iter().chain(&mid_step).flat_map(|entry| &entry.meta) {
            let will_be_replaced = match meta.kind {
                SnapshotKind::Checkpoint => false,
                // If the program has lowered its limit, too few successors ever exist at once.
                SnapshotKind::Rotating(keep) => keep <= *newest_keep.get_or_insert(keep),
                _ => true,
            };
            if will_be_replaced {
                needed.push(meta.cut);
            }
        }
        needed.extend(first_cut(&line, SnapshotEntry::is_unpoisoned));
        needed.extend(first_cut(&line, is_unsuperseded));
        needed.push(head.cut);
        // A later job was interrupted, and might be run again with the file that it has named.
        let metas = || entries.iter().filter_map(SnapshotEntry::complete_meta);
        for later in metas().filter(|meta| meta.is_mid_step() && meta.number > head.number) {
            let loaded = later.lineage.ancestors.first().copied();
            let is_named = |meta: &&Meta| {
                Some(meta.position()) == loaded && meta.work.branch != later.work.branch
            };
            needed.push(later.cut);
            needed.extend(metas().find(is_named).map(|meta| meta.cut));
        }
    }
    let renamed = entries.iter().filter(|entry| !has_standard_name(entry));
    needed.extend(cuts_of(&renamed.collect::<Vec<_>>()));
    deletable_except(entries, &with_chains(needed, &by_cut(entries)))
}

fn is_finished(entry: &SnapshotEntry) -> bool {
    entry.meta.as_ref().is_some_and(Meta::is_finished)
}

fn is_unsuperseded(entry: &SnapshotEntry) -> bool {
    let timing = entry.meta.as_ref().map(|meta| meta.timing);
    timing != Some(Timing::Superseded)
}

fn first_cut(
    entries: &[&SnapshotEntry],
    is_wanted: impl Fn(&SnapshotEntry) -> bool,
) -> Option<Uuid> {
    let first = entries.iter().find(|entry| is_wanted(entry))?;
    Some(first.meta.as_ref()?.cut)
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
fn has_standard_name(entry: &SnapshotEntry) -> bool {
    entry
        .meta
        .as_ref()
        .is_some_and(|meta| meta.name().as_str() == entry.name)
}
