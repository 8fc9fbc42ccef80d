//! The folder in which successive scratch clusters save a job: which snapshot the next run resumes
//! from, and what it inherits. The `retention` module decides what to delete, as it does for a
//! permanent cluster.
//!
//! File numbers order the runs, because each run's controller holds a lock on the folder. But a
//! cluster can outlive that lock, and save after the job was restarted. A resume passes over such a
//! *stale* file, which we recognize in one of two ways, without reading a clock:
//!
//! - Node daemons that have lost their controller save a *late* file, which is stale if another run
//!   has saved since. The late save looks for files that it doesn't know ([`timing_of`]), and a
//!   resume looks for those that came after that look ([`is_stale`]).
//! - Other saves, such as checkpoints, don't know whether their controller still has the lock. The
//!   files can't tell them either, because the old and the new run each see files of the other. So
//!   a resuming run records its name in the folder, and all other runs then mark their files as
//!   superseded ([`Folder::is_taken_from`]).
//!
//! An old run that keeps saving must not make the new run's late file stale. So the recorded run
//! skips [`timing_of`], and [`is_stale`] ignores superseded files.
//!
//! The run that has taken the folder might only look at a healthy job, where locks don't reach
//! other machines. So a superseded file is stale only if it would undo something, and a look saves
//! nothing ([`substitute_for`]):
//!
//! ```text
//! job      A ── B ── c ── d    c and d are superseded. They descend from B, so d is chosen.
//! visitor       └─── (E)       If the visitor saves E, then E is chosen, and c and d are stale.
//! ```

#[cfg(test)]
mod histories;

use std::collections::HashSet;
use std::io::Read;
use std::mem::discriminant;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mcomp_config::is_scratch_name;
use mcomp_net::own_user;
use mcomp_wire::control::Occasion;
use mcomp_wire::lineage::{MAX_ANCESTORS, Position};
use uuid::Uuid;

use super::folder::{VerifyFn, remove_children_first};
use super::retention::{History, unreplaced};
use super::{
    Chain, FileError, FileKeys, FileSummary, Folder, Meta, PruneScope, Pruned, Retention,
    SNAPSHOT_KEY_NAME, SnapshotEntry, SnapshotKey, Timing,
};

/// The file that holds the cluster name of the run that has taken the folder, and a newline.
const RUN_RECORD_NAME: &str = ".mcomp.run";
/// The most bytes that we read from that file, which is more than a valid one has.
const MAX_RUN_RECORD_BYTES: u64 = 128;

/// Why we cannot tell which snapshot a job should resume from.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UncertainChoice {
    #[error(
        "{0}. It might be the newest snapshot: move it out of the folder, or name the file to \
         resume from"
    )]
    Unreadable(String),
    #[error(
        "{0} and {1} have the same number, so either might be the newest snapshot: move one out of \
         the folder, or name the file to resume from"
    )]
    Tied(String, String),
    #[error(
        "{0} and {1} come from runs that went on at the same time, so each might have results that \
         the other lacks: name the file to resume from"
    )]
    Diverged(String, String),
}

/// Chooses the snapshot to resume from, which is the newest one that is neither mid-step nor
/// stale.
pub(crate) fn choose_for_resume(
    oldest_first: &[SnapshotEntry],
) -> Result<Option<(&Path, &Meta)>, UncertainChoice> {
    for entry in oldest_first {
        if entry.meta.is_none() && !is_alias(entry, oldest_first) {
            return Err(UncertainChoice::Unreadable(
                match Chain::open(&entry.path) {
                    Err(error) => error.to_string(),
                    Ok(_) => format!("{} could not be read", entry.name),
                },
            ));
        }
    }
    let name = |path: &Path| path.display().to_string();
    let Candidates {
        regular,
        superseded,
    } = Candidates::of(oldest_first);
    if let Some(&(path, newest)) = regular.last() {
        // Numbers repeat if two jobs saved at the same time, or if files were copied between
        // folders.
        let is_tied = |meta: &Meta| meta.number == newest.number && meta.cut != newest.cut;
        if let Some((other, _)) = regular.iter().find(|(_, meta)| is_tied(meta)) {
            return Err(UncertainChoice::Tied(name(path), name(other)));
        }
    }
    let Some(&(path, chosen)) = superseded.last() else {
        return Ok(regular.last().copied());
    };
    let mut clusters = HashSet::from([chosen.cluster_id]);
    for (other, meta) in superseded.into_iter().rev() {
        let is_newest_of_cluster = clusters.insert(meta.cluster_id);
        if is_newest_of_cluster && !descends(chosen, meta, oldest_first) {
            return Err(UncertainChoice::Diverged(name(path), name(other)));
        }
    }
    Ok(Some((path, chosen)))
}

/// A folder's snapshots that are neither mid-step nor stale, oldest first.
#[derive(Default)]
struct Candidates<'a> {
    regular: Vec<(&'a Path, &'a Meta)>,
    /// A resume prefers these, because they continue the newest regular one.
    superseded: Vec<(&'a Path, &'a Meta)>,
}

impl<'a> Candidates<'a> {
    fn of(oldest_first: &'a [SnapshotEntry]) -> Self {
        let mut candidates = Candidates::default();
        for entry in oldest_first {
            let Some(meta) = &entry.meta else { continue };
            if meta.is_mid_step() || is_stale(meta, oldest_first) {
                continue;
            }
            if meta.timing == Timing::Superseded {
                candidates.superseded.push((&entry.path, meta));
            } else {
                candidates.regular.push((&entry.path, meta));
            }
        }
        candidates
    }
}

/// Returns the snapshot that makes it unnecessary to save the run of `cluster`, which has changed
/// nothing since it loaded the snapshot at `loaded`. That is the same snapshot, or a descendant of
/// it that another run has saved meanwhile. A new file would make that run's results stale.
///
/// So we don't even replace an incremental file with a full one. No file proves that its run has
/// ended: a job that handles SIGTERM goes on after it was saved as interrupted.
pub(crate) fn substitute_for<'a>(
    cluster: &str,
    loaded: &Position,
    oldest_first: &'a [SnapshotEntry],
) -> Option<&'a Path> {
    let Candidates {
        regular,
        superseded,
    } = Candidates::of(oldest_first);
    let includes_loaded = |meta: &Meta| {
        let mut ancestors = meta.lineage.ancestors.iter();
        meta.position().includes(loaded) || ancestors.any(|old| old.includes(loaded))
    };
    let mut newest_first = superseded.iter().rev().chain(regular.last());
    let (path, meta) = newest_first.find(|(_, meta)| includes_loaded(meta))?;
    (meta.cluster != cluster).then_some(path)
}

/// Returns the timing of the snapshot that the cluster with this ID is about to add to a folder, as
/// far as the occasion and the folder's snapshots determine it.
///
/// We compare identities instead of numbers, which start over if the user empties the folder.
pub(crate) fn timing_of(occasion: Occasion, cluster_id: u64, folder: &[SnapshotEntry]) -> Timing {
    let Occasion::Orphaned {
        newest_at_start, ..
    } = occasion
    else {
        return Timing::InTime;
    };
    let is_ours = |meta: &Meta| meta.cluster_id == cluster_id;
    // `is_stale` recognizes a new run by a file whose number is at least ours. But our superseded
    // checkpoints have raised our number, so a file that the new run is still writing can have a
    // lower one.
    if metas_of(folder).any(|meta| is_ours(meta) && meta.timing == Timing::Superseded) {
        return Timing::Superseded;
    }
    // An earlier attempt of this save must not hide another run's files.
    let mut metas: Vec<&Meta> = metas_of(folder).collect();
    metas.retain(|meta| !is_ours(meta) || meta.timing == Timing::InTime);
    let highest = metas.iter().map(|meta| meta.number).max();
    metas.retain(|meta| Some(meta.number) == highest);
    let is_as_at_start = metas.last().map(|meta| meta.cut) == newest_at_start;
    if metas.iter().all(|meta| is_ours(meta)) || is_as_at_start {
        Timing::Late
    } else {
        Timing::Superseded
    }
}

/// Whether another run has saved work that a resume from `meta` would undo.
pub(crate) fn is_stale(meta: &Meta, folder: &[SnapshotEntry]) -> bool {
    match meta.timing {
        Timing::InTime => false,
        Timing::Late => has_rival(meta, folder),
        Timing::Superseded => {
            newest_regular_work(folder).is_some_and(|work| !descends(meta, work, folder))
        }
    }
}

/// Whether another run has saved since the `late` snapshot began, without having resumed from it.
fn has_rival(late: &Meta, folder: &[SnapshotEntry]) -> bool {
    let mut of_other_runs =
        unsuperseded(folder).filter(|other| other.cluster_id != late.cluster_id);
    let has_successor = has_descendant(late, unsuperseded(folder));
    of_other_runs
        .any(|other| other.number == late.number || (other.number > late.number && !has_successor))
}

/// Returns the snapshot that a resume would choose if there were no superseded ones. We skip those
/// of runs that began empty and stayed so, as a look does before the job's first snapshot.
fn newest_regular_work(oldest_first: &[SnapshotEntry]) -> Option<&Meta> {
    for entry in oldest_first.iter().rev() {
        let Some(meta) = &entry.meta else { continue };
        let is_empty = entry.allocations == Some(0) && !entry.has_memory;
        let is_blank = is_empty && meta.lineage.ancestors.is_empty();
        let is_regular = meta.timing != Timing::Superseded && !is_stale(meta, oldest_first);
        if is_regular && !meta.is_mid_step() && !is_blank {
            return Some(meta);
        }
    }
    None
}

/// Like [`Meta::descends_from`], but also follows descent through the folder's snapshots, because a
/// header has room for only a few ancestors.
fn descends(new: &Meta, old: &Meta, oldest_first: &[SnapshotEntry]) -> bool {
    let mut ancestor = new;
    for meta in metas_of(oldest_first).rev() {
        if ancestor.descends_from(old) {
            return true;
        }
        if ancestor.descends_from(meta) {
            ancestor = meta;
        }
    }
    ancestor.descends_from(old)
}

fn has_descendant<'a>(meta: &Meta, mut others: impl Iterator<Item = &'a Meta>) -> bool {
    others.any(|other| other.cut != meta.cut && other.descends_from(meta))
}

/// Returns the newest stale snapshot from which no run has continued. It can have results that
/// exist nowhere else, so the user should know of it.
pub(crate) fn newest_stale(oldest_first: &[SnapshotEntry]) -> Option<&Path> {
    for entry in oldest_first.iter().rev() {
        if let Some(meta) = entry.complete_meta()
            && !meta.is_mid_step()
            && is_stale(meta, oldest_first)
            && !has_descendant(meta, metas_of(oldest_first))
        {
            return Some(&entry.path);
        }
    }
    None
}

fn metas_of(folder: &[SnapshotEntry]) -> impl DoubleEndedIterator<Item = &Meta> {
    folder.iter().filter_map(|entry| entry.meta.as_ref())
}

fn unsuperseded(folder: &[SnapshotEntry]) -> impl Iterator<Item = &Meta> {
    metas_of(folder).filter(|meta| meta.timing != Timing::Superseded)
}

/// Whether `entry` is a symbolic link to one of the other snapshots, such as a `latest.mcs`.
fn is_alias(entry: &SnapshotEntry, all: &[SnapshotEntry]) -> bool {
    let Ok(target) = entry.path.canonicalize() else {
        return false;
    };
    let mut snapshots = all.iter().filter(|other| other.meta.is_some());
    snapshots.any(|other| other.path.canonicalize().is_ok_and(|path| path == target))
}

/// Returns the ancestors for the snapshots of a job that resumes from `resumed`.
///
/// A header has room for only a few, while a file can outlive any number of runs: the newest
/// finished snapshot stays until the job finishes again, for example. So we prefer the newest
/// ancestor of each kind, which in turn knows its own predecessor.
pub(crate) fn ancestors_after_resume(resumed: &Meta, folder: &[SnapshotEntry]) -> Vec<Position> {
    let mut candidates = vec![resumed.position()];
    let mut kinds = HashSet::new();
    for entry in History::of(folder, resumed, PruneScope::Scheduled).line {
        if let Some(meta) = &entry.meta
            && kinds.insert((discriminant(&meta.kind), entry.is_unpoisoned()))
        {
            candidates.push(meta.position());
        }
    }
    candidates.extend(&resumed.lineage.ancestors);

    let mut ancestors = Vec::<Position>::new();
    for candidate in candidates {
        if !ancestors.iter().any(|known| known.includes(&candidate)) {
            ancestors.push(candidate);
        }
    }
    ancestors.truncate(MAX_ANCESTORS);
    ancestors
}

/// Returns the ID of the last cluster that saved a snapshot on the branch of `resumed`. A resume
/// prunes on that cluster's behalf, in case it was killed before it could. It differs from the
/// cluster that wrote `resumed` if later runs have saved only mid-step snapshots.
///
/// Returns `None` if that cluster's last file is stale or superseded. A stale file replaces
/// nothing, and the cluster of a superseded one is probably still running, and prunes by itself.
pub(crate) fn last_saver(resumed: &Meta, oldest_first: &[SnapshotEntry]) -> Option<u64> {
    let mut metas = oldest_first.iter().filter_map(SnapshotEntry::complete_meta);
    let newest = metas.rfind(|meta| meta.work.branch == resumed.work.branch);
    let newest = newest.unwrap_or(resumed);
    let was_passed_over = newest.cut != resumed.cut && !newest.is_mid_step();
    (!was_passed_over && newest.timing != Timing::Superseded).then_some(newest.cluster_id)
}

impl Folder {
    /// Records that the scratch cluster with this name has taken the folder. From now on, the
    /// snapshots of all other clusters are superseded.
    ///
    /// # Errors
    ///
    /// Fails if the record can't be written. The previous one might then still be in effect.
    pub fn record_run(&self, cluster: &str) -> Result<(), FileError> {
        let line = format!("{cluster}\n");
        self.dir().write_bytes(RUN_RECORD_NAME, line.as_bytes())
    }

    /// Undoes [`Folder::record_run`], so that the snapshots of all clusters count.
    ///
    /// # Errors
    ///
    /// Fails if the folder has a valid record that can't be deleted.
    pub fn clear_run(&self) -> Result<(), FileError> {
        match self.dir().remove(RUN_RECORD_NAME) {
            Err(error) if self.recorded_run().is_some() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether a later run has taken the folder from the scratch cluster with this name. Every run
    /// replaces or clears the record at its start, so any other name belongs to a later one.
    pub(crate) fn is_taken_from(&self, cluster: &str) -> bool {
        self.recorded_run().is_some_and(|run| run != cluster)
    }

    /// Returns the cluster name of the run that has taken the folder.
    ///
    /// Returns `None` if the record is missing, unreadable or malformed, or if another user can
    /// have written it. Believing such a record would discard the checkpoints of a healthy job.
    pub(crate) fn recorded_run(&self) -> Option<String> {
        let file = self.dir().open_file(RUN_RECORD_NAME).ok()?;
        let metadata = file.metadata().ok()?;
        if !metadata.is_file() || metadata.uid() != own_user() || metadata.mode() & 0o022 != 0 {
            return None;
        }
        let mut line = String::new();
        let mut reader = file.take(MAX_RUN_RECORD_BYTES);
        reader.read_to_string(&mut line).ok()?;
        let name = line.strip_suffix('\n')?;
        is_scratch_name(name).then(|| name.to_owned())
    }

    /// Returns the cut ID of the folder's newest snapshot, for [`Occasion::Orphaned`].
    ///
    /// # Errors
    ///
    /// Fails if the folder can't be listed.
    pub fn newest_cut(&self) -> Result<Option<Uuid>, FileError> {
        Ok(metas_of(&self.list()?).next_back().map(|meta| meta.cut))
    }

    /// Like [`Folder::prune`], for the scratch cluster with this ID. It also replaces the snapshots
    /// of the jobs that it has resumed, if they are signed with `keys`.
    pub(crate) fn prune_job(
        &self,
        cluster_id: u64,
        keep: usize,
        keys: Option<&FileKeys>,
        verify: VerifyFn<'_>,
    ) -> Result<Pruned, FileError> {
        let rules = Retention::scheduled(keep, Some(cluster_id));
        self.remove_obsolete(self.job_snapshots(keys)?, rules, keys, verify)
    }

    /// Lists the snapshots in a job's folder that will stay forever if the job resumes from
    /// `resumed`, or starts empty: older checkpoints, and the older files of other work.
    ///
    /// # Errors
    ///
    /// Fails if the folder, its key or one of its files can't be read.
    pub fn unreplaced(&self, resumed: Option<&Meta>) -> Result<Vec<SnapshotEntry>, FileError> {
        let key = SnapshotKey::load(&self.dir().path_of(SNAPSHOT_KEY_NAME))?;
        let entries = self.job_snapshots(Some(&key.file_keys()))?;
        let mut files = unreplaced(&entries, resumed);
        // On a file system without locks, a job might have saved since `resumed` was chosen.
        if let Some(resumed) = resumed {
            let is_older = |meta: &Meta| meta.number < resumed.number;
            files.retain(|entry| entry.meta.as_ref().is_some_and(is_older));
        }
        Ok(files)
    }

    /// Verifies the snapshot `resumed`, and then deletes and returns [`Folder::unreplaced`].
    ///
    /// # Errors
    ///
    /// Fails, and deletes nothing, if `resumed` is damaged or a file can't be read. Also fails if a
    /// file can't be deleted.
    pub fn remove_unreplaced(&self, resumed: &Chain) -> Result<Vec<SnapshotEntry>, FileError> {
        let obsolete = self.unreplaced(Some(resumed.meta()))?;
        resumed.verify(&mut |_, _| {})?;
        let removed = remove_children_first(obsolete, |name| self.dir().remove(name))?;
        self.dir().sync()?;
        Ok(removed)
    }

    /// Lists the complete snapshots of jobs that are signed with `keys`, oldest first. All other
    /// files are neither deleted nor believed.
    pub(crate) fn job_snapshots(
        &self,
        keys: Option<&FileKeys>,
    ) -> Result<Vec<SnapshotEntry>, FileError> {
        let (mut entries, read_error) = self.scan()?;
        if let Some(error) = read_error {
            return Err(error);
        }
        entries.retain(|entry| entry.complete_meta().is_some_and(Meta::is_of_job));
        let mut authentic = Vec::new();
        for entry in entries {
            if FileSummary::of(self.dir(), &entry.name)?.is_authentic(keys) {
                authentic.push(entry);
            }
        }
        Ok(authentic)
    }
}
