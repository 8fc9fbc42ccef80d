//! The snapshot folder: its list, the files that a name can mean, and retention.
//!
//! Retention counts whole chains only. It removes a file if all of this is true:
//! - the file has the name that follows from its header;
//! - it belongs to the given cluster, and not to another one of that name that may still run;
//! - it is complete;
//! - the schedule made it, or snapshots of persons are removed as well;
//! - no snapshot that is kept builds on it.
//!
//! So broken files, files renamed by a person, and the last chain that can be restored always stay. If a file cannot be
//! read at all, nothing is removed.
//!
//! Leaves out: reading chunks, except in [`Folder::prune_verified`]. All other functions treat a file with damaged
//! chunks as complete.

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::chain::{authenticate, is_snapshot_name};
use super::dir::{A_LINK, not_a_file, parent_of};
use super::order::{is_plausible, order_cuts};
use super::reader::peek;
use super::{Dir, FileError, FileKeys, MAX_CHAIN_FILES, Meta, ProgressFn, SnapshotFile, Unsigned, temp};

/// Time for which the last snapshot of lost memory stays beside later ones. A restore ends it earlier.
const LOST_MEMORY_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// A folder of snapshots.
#[derive(Debug, Clone)]
pub struct Folder {
    dir: Dir,
    is_backup: bool,
    /// Id of the only cluster whose files [`Folder::prune_verified`] removes.
    owner: Option<u64>,
}

/// One snapshot file of a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// Name of the file.
    pub name: String,
    /// Path of the file.
    pub path: PathBuf,
    /// The facts in its header. None if even those cannot be read. The servers of a broken file are blank.
    pub meta: Option<Meta>,
    /// Size of the file.
    pub size_bytes: u64,
    /// Whether the snapshot can be restored.
    pub state: SnapshotState,
    /// Number of allocations. None if the file has no allocation table.
    pub allocations: Option<u64>,
    /// Whether the snapshot contains any memory, by itself or in its ancestors.
    pub has_memory: bool,
    /// Number of marked blocks. None if the file is damaged.
    pub marked_blocks: Option<u64>,
}

/// Whether a snapshot can be restored, as far as known without reading chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotState {
    /// The file is valid outside its chunks, and so are all its ancestors.
    Complete,
    /// The snapshot cannot be restored, for this reason.
    Broken(String),
}

/// The snapshots that [`Folder::prune`] may remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneScope {
    /// Those that the schedule made.
    Scheduled,
    /// Also those that a person made.
    All,
}

/// Result of [`Folder::prune`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The removed snapshots.
    pub removed: Vec<SnapshotEntry>,
    /// The broken files, which were kept for inspection.
    pub broken: Vec<SnapshotEntry>,
}

impl Folder {
    /// Opens an existing folder.
    ///
    /// # Errors
    ///
    /// The errors of [`Dir::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Folder, FileError> {
        Ok(Folder { dir: Dir::open(path)?, is_backup: false, owner: None })
    }

    /// Opens a folder. If it is missing, creates it with access for its owner only.
    ///
    /// # Errors
    ///
    /// The errors of [`Dir::open_or_create`].
    pub fn open_or_create(path: impl AsRef<Path>) -> Result<Folder, FileError> {
        Ok(Folder { dir: Dir::open_or_create(path)?, is_backup: false, owner: None })
    }

    /// The same folder as a backup. Its snapshots are ordered by epoch and time, because their numbers come from the
    /// folders of several machines.
    #[must_use]
    pub fn into_backup(self) -> Folder {
        Folder { is_backup: true, ..self }
    }

    /// The same folder, in which [`Folder::prune_verified`] leaves the files of all other clusters than the one with this id.
    #[must_use]
    pub fn owned_by(self, cluster_id: u64) -> Folder {
        Folder { owner: Some(cluster_id), ..self }
    }

    /// The folder itself, for a [`SnapshotWriter`](super::SnapshotWriter).
    pub fn dir(&self) -> &Dir {
        &self.dir
    }

    /// Lists the snapshots of all clusters, the oldest cut first.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read. A file that cannot be read is listed as broken.
    pub fn list(&self) -> Result<Vec<SnapshotEntry>, FileError> {
        Ok(self.scan()?.0)
    }

    /// Finds the file for a name in this folder, or for a path.
    ///
    /// # Errors
    ///
    /// [`FileError::NotFound`] when there is neither, [`FileError::Bad`] when the name is that of a link.
    pub fn resolve(&self, name_or_path: &str) -> Result<PathBuf, FileError> {
        if !name_or_path.contains('/') && is_snapshot_name(name_or_path) {
            let in_folder = self.dir.path_of(name_or_path);
            match in_folder.symlink_metadata() {
                _ if self.dir.is_remote() && self.dir.names()?.iter().any(|name| name == name_or_path) => {
                    return Ok(in_folder);
                }
                Ok(facts) if facts.is_symlink() => return Err(not_a_file(&in_folder, A_LINK)),
                Ok(_) => return Ok(in_folder),
                Err(_) => {}
            }
        }
        if Path::new(name_or_path).exists() {
            return Ok(PathBuf::from(name_or_path));
        }
        Err(FileError::NotFound { name: name_or_path.to_owned(), folder: self.dir.path().to_owned() })
    }

    /// Removes old snapshots of a cluster that the schedule made.
    ///
    /// These are kept, with all their ancestors:
    /// - the newest `keep` complete ones, and at least one;
    /// - the last one of memory that was lost, for a week or until something was restored ([`Meta::replaces`]);
    /// - the last one with an allocation table;
    /// - the last one without marks.
    ///
    /// Broken files are reported and stay. Chunks are not verified, so use this only after writing a new snapshot.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder or a file cannot be read, or a file cannot be removed. A file that cannot be
    /// read may build on any other one, so nothing is removed then. Children are removed before their parents, so the
    /// remaining files stay as complete as before.
    pub fn prune(&self, cluster: &str, keep: usize) -> Result<Pruned, FileError> {
        self.retain(cluster, keep, PruneScope::Scheduled, leave_out_foreign, |_| Ok(()))
    }

    /// Like [`Folder::prune`] for a place that other clusters with the same name may use too, after `newest` was copied
    /// there. The files of such a cluster stay until its last one is a week older than the scheduled ones of this cluster.
    ///
    /// # Errors
    ///
    /// The errors of [`Folder::prune`].
    pub fn prune_shared(&self, newest: &Meta, keep: usize) -> Result<Pruned, FileError> {
        let leave_out = |entries: &mut Vec<SnapshotEntry>| {
            let metas = || entries.iter().filter_map(|entry| entry.meta.as_ref());
            // The oldest copy, because the clock may have been ahead for some of them.
            let own = metas().filter(|meta| meta.is_scheduled && meta.cluster_id == newest.cluster_id);
            let since_us = own.map(|meta| meta.created_us).fold(newest.created_us, i64::min);
            let recent = metas().filter(|meta| since_us.saturating_sub(meta.created_us) < LOST_MEMORY_US);
            let others = recent.map(|meta| meta.cluster_id).filter(|id| ![0, newest.cluster_id].contains(id));
            leave_out_clusters(&others.collect(), entries);
        };
        self.retain(&newest.cluster, keep, PruneScope::Scheduled, leave_out, |_| Ok(()))
    }

    /// Like [`Folder::prune`], for the snapshots of `scope`, but first reads everything that is kept to its end. Damaged files and those with a wrong
    /// MAC are broken, and do not count as kept. Progress is in bytes of one file after another.
    ///
    /// # Errors
    ///
    /// The errors of [`Folder::prune`].
    pub fn prune_verified(
        &self,
        cluster: &str,
        keep: usize,
        scope: PruneScope,
        keys: Option<&FileKeys>,
        progress: ProgressFn<'_>,
    ) -> Result<Pruned, FileError> {
        let leave_out = |entries: &mut Vec<SnapshotEntry>| {
            let Some(owner) = self.owner else { return leave_out_foreign(entries) };
            let ids = entries.iter().filter_map(|entry| Some(entry.meta.as_ref()?.cluster_id));
            leave_out_clusters(&ids.filter(|id| ![0, owner].contains(id)).collect(), entries);
        };
        self.retain(cluster, keep, scope, leave_out, |name| {
            let snapshot = SnapshotFile::open_in(&self.dir, name)?;
            authenticate(&snapshot, keys, Unsigned::Accept)?;
            snapshot.verify(progress)
        })
    }

    fn retain(
        &self,
        cluster: &str,
        keep: usize,
        scope: PruneScope,
        leave_out: impl FnOnce(&mut Vec<SnapshotEntry>),
        mut verify: impl FnMut(&str) -> Result<(), FileError>,
    ) -> Result<Pruned, FileError> {
        let (mut entries, unread) = self.scan()?;
        unread.map_or(Ok(()), Err)?;
        entries.retain(|entry| entry.meta.as_ref().is_none_or(|meta| meta.cluster == cluster));
        leave_out(&mut entries);
        let kept = choose_kept(&mut entries, keep.max(1), scope, &mut verify)?;
        let (complete, broken): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_complete);
        let mut pruned = Pruned { removed: Vec::new(), broken };
        for entry in complete.into_iter().rev().filter(|entry| is_spent(entry, &kept)) {
            match self.dir.remove(&entry.name) {
                Err(error) if was_removed(&error) => {}
                removed => removed.map(|()| pruned.removed.push(entry))?,
            }
        }
        self.dir.sync()?;
        Ok(pruned)
    }

    /// Removes the temporary files of dead writers, and returns their names. Those of running writers stay, in any
    /// process.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read.
    pub fn sweep(&self) -> Result<Vec<String>, FileError> {
        temp::sweep(&self.dir)
    }

    /// Removes the temporary files of this process in the folder, because the process is about to end.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read.
    pub fn abandon(&self) -> Result<(), FileError> {
        temp::abandon(&self.dir)
    }

    /// Names of the files that [`Folder::sweep`] would remove.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read.
    pub fn leftovers(&self) -> Result<Vec<String>, FileError> {
        temp::leftovers(&self.dir)
    }

    /// The snapshots, the oldest cut first, and the error if one of them could not be read.
    fn scan(&self) -> Result<(Vec<SnapshotEntry>, Option<FileError>), FileError> {
        let names = self.dir.names()?.into_iter().filter(|name| is_snapshot_name(name));
        let (mut entries, mut unread) = (Vec::new(), None);
        for name in names {
            let opened = SnapshotFile::open_in(&self.dir, &name);
            if opened.as_ref().is_err_and(was_removed) {
                continue;
            }
            entries.push(self.entry(name, &opened));
            unread = unread.or(opened.err().filter(|error| matches!(error, FileError::Io { .. })));
        }
        mark_without_ancestors(&mut entries);
        let cuts = order_cuts(entries.iter().filter_map(|entry| entry.meta.as_ref()));
        let order = |meta: &Meta| (if self.is_backup { 0 } else { meta.number }, cuts[&meta.cut]);
        entries.sort_by_cached_key(|entry| (entry.meta.as_ref().map(order), entry.name.clone()));
        Ok((entries, unread))
    }

    fn entry(&self, name: String, opened: &Result<SnapshotFile, FileError>) -> SnapshotEntry {
        let path = self.dir.path_of(&name);
        let (meta, size_bytes, state) = match opened {
            Ok(snapshot) => (Some(snapshot.meta().clone()), snapshot.file_bytes(), SnapshotState::Complete),
            Err(error) => {
                let size_bytes = path.symlink_metadata().map_or(0, |facts| facts.len());
                (peek(&self.dir, &name).ok(), size_bytes, SnapshotState::Broken(error.to_string()))
            }
        };
        let allocations = opened.as_ref().ok().and_then(SnapshotFile::allocations);
        let has_memory =
            opened.as_ref().is_ok_and(|snapshot| snapshot.memory_bytes() > 0 || !snapshot.meta().is_full());
        let marked_blocks = opened.as_ref().ok().map(|snapshot| snapshot.marks().blocks());
        SnapshotEntry { name, path, meta, size_bytes, state, allocations, has_memory, marked_blocks }
    }
}

impl SnapshotFile {
    /// Path of the newest complete snapshot without marks, of the same cluster and in the same folder as this one.
    ///
    /// # Errors
    ///
    /// The errors of [`Folder::list`].
    pub fn newest_unmarked(&self) -> Result<Option<PathBuf>, FileError> {
        let is_ours = |meta: &Meta| meta.cluster == self.meta().cluster && !meta.is_foreign_to(self.meta().cluster_id);
        let mut newest_first = Folder::open(parent_of(self.path()))?.list()?.into_iter().rev();
        let found = newest_first.find(|entry| is_unmarked(entry) && entry.meta.as_ref().is_some_and(is_ours));
        Ok(found.map(|entry| entry.path))
    }
}

/// Leaves out the clusters that have made a snapshot since the cluster of the newest one began.
fn leave_out_foreign(entries: &mut Vec<SnapshotEntry>) {
    let is_plausible = is_plausible();
    let metas = || entries.iter().filter_map(|entry| entry.meta.as_ref()).filter(|meta| is_plausible(meta));
    let own = metas().max_by_key(|meta| meta.created_us).map_or(0, |meta| meta.cluster_id);
    let foreign = metas().filter(|meta| meta.is_foreign_to(own)).map(|meta| meta.cluster_id).collect();
    leave_out_clusters(&foreign, entries);
}

/// Also leaves out the ancestors of their files, which may have an earlier id.
fn leave_out_clusters(ids: &HashSet<u64>, entries: &mut Vec<SnapshotEntry>) {
    let metas = entries.iter().filter_map(|entry| entry.meta.as_ref());
    let tips = metas.filter(|meta| ids.contains(&meta.cluster_id)).map(|meta| meta.cut);
    let ancestors = with_ancestors(tips.collect(), &by_cut(entries));
    entries.retain(|entry| entry.meta.as_ref().is_none_or(|meta| !ancestors.contains(&meta.cut)));
}

/// Whether the file was removed since its name was listed.
fn was_removed(error: &FileError) -> bool {
    matches!(error, FileError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

/// Marks snapshots as broken if an ancestor is missing, broken, or does not fit.
fn mark_without_ancestors(entries: &mut [SnapshotEntry]) {
    let valid = by_cut(entries);
    let reasons: Vec<Option<String>> =
        entries.iter().map(|entry| entry.meta.as_ref().and_then(|meta| missing_ancestor(meta, &valid))).collect();
    for (entry, reason) in entries.iter_mut().zip(reasons) {
        if let (SnapshotState::Complete, Some(why)) = (&entry.state, reason) {
            entry.state = SnapshotState::Broken(why);
        }
    }
}

/// Reason why the chain of a snapshot does not reach a full one. None if it does.
fn missing_ancestor(meta: &Meta, valid: &HashMap<Uuid, Meta>) -> Option<String> {
    let mut child = meta;
    // Epochs decrease along a chain, so this loop ends. The limit is the same as for opening a chain.
    for _ in 0..MAX_CHAIN_FILES {
        let parent = child.parent?;
        let Some(found) = valid.get(&parent.cut) else {
            return Some(format!("it builds on cut {}, but this folder has no valid file of that cut", parent.cut));
        };
        if let Err(why) = child.check_parent(found) {
            return Some(why);
        }
        child = found;
    }
    Some(format!("its chain has more than {MAX_CHAIN_FILES} files"))
}

/// The facts of the complete files, by cut.
fn by_cut(entries: &[SnapshotEntry]) -> HashMap<Uuid, Meta> {
    let valid = entries.iter().filter(|entry| is_complete(entry));
    valid.filter_map(|entry| entry.meta.clone()).map(|meta| (meta.cut, meta)).collect()
}

/// Chooses the cuts to keep. If any other file will be removed, the kept ones are verified first. A file that turns out
/// to be broken is replaced by others, and so is everything that builds on it.
fn choose_kept(
    entries: &mut [SnapshotEntry],
    keep: usize,
    scope: PruneScope,
    verify: &mut impl FnMut(&str) -> Result<(), FileError>,
) -> Result<HashSet<Uuid>, FileError> {
    let mut verified = HashSet::new();
    loop {
        let kept = cuts_to_keep(entries, keep, scope);
        let is_next = |entry: &&mut SnapshotEntry| is_kept(entry, &kept) && !verified.contains(&entry.name);
        let removes = entries.iter().any(|entry| is_spent(entry, &kept));
        let Some(next) = entries.iter_mut().rev().find(is_next).filter(|_| removes) else { return Ok(kept) };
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

/// The cuts to keep, with all their ancestors:
/// - the newest `keep` cuts, with copies of one cut counted once;
/// - the newest cut with an allocation table;
/// - the newest cut without marks, and the newest such one with an allocation table;
/// - the last cuts of lost memory, at most `keep`;
/// - the cuts of files that a person has made or renamed, which do not count for `keep`.
fn cuts_to_keep(entries: &[SnapshotEntry], keep: usize, scope: PruneScope) -> HashSet<Uuid> {
    let metas = by_cut(entries);
    let complete: Vec<&SnapshotEntry> = entries.iter().rev().filter(|entry| is_complete(entry)).collect();
    let is_managed = |entry: &&SnapshotEntry| {
        is_named_by_header(entry)
            && (scope == PruneScope::All || entry.meta.as_ref().is_some_and(|meta| meta.is_scheduled))
    };
    let (managed, of_persons): (Vec<_>, Vec<_>) = complete.iter().copied().partition(is_managed);
    let mut tips: Vec<Uuid> = Vec::new();
    for cut in cuts(&managed) {
        if !tips.contains(&cut) && tips.len() < keep {
            tips.push(cut);
        }
    }
    let newest = |is_wanted: fn(&SnapshotEntry) -> bool| {
        complete.iter().find(|entry| is_wanted(entry)).and_then(|entry| Some(entry.meta.as_ref()?.cut))
    };
    tips.extend(newest(|entry| entry.allocations.is_some()));
    tips.extend(newest(is_unmarked));
    tips.extend(newest(|entry| is_unmarked(entry) && entry.allocations.is_some()));
    tips.extend(last_of_lost_memory(&complete, keep));
    tips.extend(cuts(&of_persons));
    with_ancestors(tips, &metas)
}

fn with_ancestors(tips: Vec<Uuid>, metas: &HashMap<Uuid, Meta>) -> HashSet<Uuid> {
    let mut cuts = HashSet::new();
    for tip in tips {
        let mut next = Some(tip);
        while let Some(meta) = next.filter(|cut| cuts.insert(*cut)).and_then(|cut| metas.get(&cut)) {
            next = meta.parent.map(|parent| parent.cut);
        }
    }
    cuts
}

/// The last cut of each memory that no later cut replaces: at most `max`, the newest ones and the first.
///
/// After a power failure the memory is empty, and so are its snapshots, until a good one is restored. Empty snapshots
/// do not count. Lost memory no longer matters when the newest `max` snapshots contain memory and are a week younger.
fn last_of_lost_memory(newest_first: &[&SnapshotEntry], max: usize) -> Vec<Uuid> {
    let created_us = |entry: &SnapshotEntry| entry.meta.as_ref().map_or(0, |meta| meta.created_us);
    let is_replaced = |lost: &SnapshotEntry| {
        let is_later =
            |entry: &&SnapshotEntry| entry.has_memory && created_us(entry) - created_us(lost) >= LOST_MEMORY_US;
        newest_first.iter().take(max).all(is_later)
    };
    let lost = last_of_each_memory(None, newest_first).into_iter().skip(1);
    let lost = lost.filter(|entry| entry.has_memory && !is_replaced(entry));
    let mut lost = cuts(&lost.collect::<Vec<_>>()).collect::<Vec<_>>();
    if lost.len() > max {
        let newest = (max - 1).max(1);
        lost.drain(newest..lost.len() - (max - newest));
    }
    lost
}

/// The newest snapshot whose memory no longer exists at the snapshot `now`. Empty snapshots do not count.
pub fn newest_lost<'a>(entries: &'a [SnapshotEntry], now: &Meta) -> Option<&'a SnapshotEntry> {
    let is_ours = |entry: &&SnapshotEntry| entry.meta.as_ref().is_some_and(|meta| meta.cluster == now.cluster);
    let newest_first: Vec<&SnapshotEntry> =
        entries.iter().rev().filter(|entry| is_complete(entry)).filter(is_ours).collect();
    last_of_each_memory(Some(now), &newest_first).into_iter().find(|entry| entry.has_memory)
}

/// The snapshots that neither a later one nor `now` replaces.
fn last_of_each_memory<'a>(now: Option<&Meta>, newest_first: &[&'a SnapshotEntry]) -> Vec<&'a SnapshotEntry> {
    let mut last: Vec<&SnapshotEntry> = Vec::new();
    for entry in newest_first {
        let mut later = now.into_iter().chain(last.iter().filter_map(|later| later.meta.as_ref()));
        if entry.meta.as_ref().is_some_and(|meta| !later.any(|later| later.replaces(meta))) {
            last.push(entry);
        }
    }
    last
}

fn cuts(entries: &[&SnapshotEntry]) -> impl Iterator<Item = Uuid> {
    entries.iter().filter_map(|entry| entry.meta.as_ref().map(|meta| meta.cut))
}

fn is_complete(entry: &SnapshotEntry) -> bool {
    entry.state == SnapshotState::Complete
}

fn is_unmarked(entry: &SnapshotEntry) -> bool {
    is_complete(entry) && entry.marked_blocks == Some(0)
}

fn is_kept(entry: &SnapshotEntry, kept: &HashSet<Uuid>) -> bool {
    is_complete(entry) && entry.meta.as_ref().is_some_and(|meta| kept.contains(&meta.cut))
}

fn is_spent(entry: &SnapshotEntry, kept: &HashSet<Uuid>) -> bool {
    is_complete(entry) && is_named_by_header(entry) && !is_kept(entry, kept)
}

fn is_named_by_header(entry: &SnapshotEntry) -> bool {
    entry.meta.as_ref().is_some_and(|meta| meta.name().as_str() == entry.name)
}
