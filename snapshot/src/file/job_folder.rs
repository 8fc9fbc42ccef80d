//! The folder in which successive scratch clusters save a job: which snapshot the next run resumes
//! from, and what it inherits. The `retention` module decides what to delete, as it does for a
//! permanent cluster.
//!
//! File numbers order the runs, because each run holds a lock on the folder. The exception is a
//! *late* file, which node daemons save after they have lost their controller. The job might have
//! been restarted by then, and such a file is *stale* if another run has saved since. We check
//! that in two steps, neither of which reads a clock. The late save looks for files that it doesn't
//! know ([`timing_of`]), and a resume looks for those that came after that look ([`is_stale`]).

#[cfg(test)]
mod histories;

use std::collections::HashSet;
use std::mem::discriminant;
use std::path::Path;

use mcomp_wire::control::Occasion;
use mcomp_wire::lineage::{MAX_ANCESTORS, Position};
use uuid::Uuid;

use super::folder::{VerifyFn, remove_children_first};
use super::retention::{History, unreplaced};
use super::{
    Chain, FileError, FileKeys, FileSummary, Folder, Meta, PruneScope, Pruned, Retention,
    SNAPSHOT_KEY_NAME, SnapshotEntry, SnapshotKey, Timing,
};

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
}

/// Chooses the snapshot to resume from, which is the newest one that is neither mid-step nor
/// stale.
pub(crate) fn choose_for_resume(
    oldest_first: &[SnapshotEntry],
) -> Result<Option<(&Path, &Meta)>, UncertainChoice> {
    let mut candidates = Vec::new();
    for entry in oldest_first {
        let Some(meta) = &entry.meta else {
            if is_alias(entry, oldest_first) {
                continue;
            }
            return Err(UncertainChoice::Unreadable(
                match Chain::open(&entry.path) {
                    Err(error) => error.to_string(),
                    Ok(_) => format!("{} could not be read", entry.name),
                },
            ));
        };
        candidates.push((entry.path.as_path(), meta));
    }
    candidates.retain(|(_, meta)| !meta.is_mid_step() && !is_stale(meta, oldest_first));
    let Some(&(path, chosen)) = candidates.last() else {
        return Ok(None);
    };
    // Numbers repeat if two jobs saved at the same time, or if files were copied between folders.
    let is_tied = |meta: &Meta| meta.number == chosen.number && meta.cut != chosen.cut;
    if let Some((other, _)) = candidates.iter().find(|(_, meta)| is_tied(meta)) {
        return Err(UncertainChoice::Tied(
            path.display().to_string(),
            other.display().to_string(),
        ));
    }
    Ok(Some((path, chosen)))
}

/// Returns the timing of the snapshot that the cluster with this ID is about to add to a folder.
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

/// Whether `meta` is a late snapshot, and another run has saved without having resumed from it.
fn is_stale(meta: &Meta, folder: &[SnapshotEntry]) -> bool {
    if meta.timing != Timing::Late {
        return meta.timing == Timing::Superseded;
    }
    let mut of_other_runs = metas_of(folder).filter(|other| other.cluster_id != meta.cluster_id);
    let has_successor = has_descendant(meta, folder);
    of_other_runs
        .any(|other| other.number == meta.number || (other.number > meta.number && !has_successor))
}

fn has_descendant(meta: &Meta, folder: &[SnapshotEntry]) -> bool {
    metas_of(folder).any(|other| other.cut != meta.cut && other.descends_from(meta))
}

/// Returns the newest stale snapshot from which no run has continued. It can have results that
/// exist nowhere else, so the user should know of it.
pub(crate) fn newest_stale(oldest_first: &[SnapshotEntry]) -> Option<&Path> {
    for entry in oldest_first.iter().rev() {
        if let Some(meta) = entry.complete_meta()
            && !meta.is_mid_step()
            && is_stale(meta, oldest_first)
            && !has_descendant(meta, oldest_first)
        {
            return Some(&entry.path);
        }
    }
    None
}

fn metas_of(folder: &[SnapshotEntry]) -> impl DoubleEndedIterator<Item = &Meta> {
    folder.iter().filter_map(|entry| entry.meta.as_ref())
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
/// Returns `None` if that cluster's last file is stale, because it then replaces nothing.
pub(crate) fn last_saver(resumed: &Meta, oldest_first: &[SnapshotEntry]) -> Option<u64> {
    let mut metas = oldest_first.iter().filter_map(SnapshotEntry::complete_meta);
    let newest = metas.rfind(|meta| meta.work.branch == resumed.work.branch);
    let newest = newest.unwrap_or(resumed);
    let was_passed_over = newest.cut != resumed.cut && !newest.is_mid_step();
    (!was_passed_over && newest.timing != Timing::Superseded).then_some(newest.cluster_id)
}

impl Folder {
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
    /// `resumed`, or starts empty: older checkpoints, and the files of other work.
    ///
    /// # Errors
    ///
    /// Fails if the folder, its key or one of its files can't be read.
    pub fn unreplaced(&self, resumed: Option<&Meta>) -> Result<Vec<SnapshotEntry>, FileError> {
        let key = SnapshotKey::load(&self.dir().path_of(SNAPSHOT_KEY_NAME))?;
        let entries = self.job_snapshots(Some(&key.file_keys()))?;
        Ok(unreplaced(&entries, resumed))
    }

    /// Verifies the snapshot `resumed`, and then deletes and returns [`Folder::unreplaced`].
    ///
    /// # Errors
    ///
    /// Fails, and deletes nothing, if `resumed` is damaged or a file can't be read. Also fails if a
    /// file can't be deleted.
    pub fn remove_unreplaced(&self, resumed: &Chain) -> Result<Vec<SnapshotEntry>, FileError> {
        let mut obsolete = self.unreplaced(Some(resumed.meta()))?;
        // On a file system without locks, a job might have saved since `resumed` was chosen.
        let is_older = |meta: &Meta| meta.number < resumed.meta().number;
        obsolete.retain(|entry| entry.meta.as_ref().is_some_and(is_older));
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
