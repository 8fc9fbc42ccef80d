//! Operations on a folder of snapshots: listing them, looking one up by name, and pruning old ones.
//!
//! The `retention` module decides which snapshots to prune. If any file is unreadable, we prune
//! nothing, because we can't tell which other files it builds on.
//!
//! Only pruning reads the chunks of memory inside the files. All other operations check just the
//! headers and tables, so they report a file with damaged chunks as complete.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mcomp_wire::lineage::Position;
use uuid::Uuid;

use super::chain::{authenticate, is_snapshot_name};
use super::dir::{IS_SYMLINK, not_a_file};
use super::entry::sort_and_inherit;
use super::reader::peek;
use super::source::{Ownership, SnapshotSource};
use super::{
    Dir, FileError, FileKeys, FilePart, FileSummary, Leftovers, Meta, ProgressFn, PruneScope,
    Retention, SnapshotEntry, SnapshotFile, SnapshotState, Unsigned, temp,
};
use crate::s3::SnapshotPath;

/// Maximum number of times that one scan lists the folder. We list it again whenever a file
/// disappears before we can open it.
const MAX_LISTINGS: usize = 4;

/// Verifies the chunks of a file on which pruning is about to rely.
pub(crate) type VerifyFn<'a> = &'a mut dyn FnMut(&SnapshotFile) -> Result<(), FileError>;

/// A folder of snapshot files, which can be listed and pruned.
#[derive(Debug, Clone)]
pub struct Folder {
    dir: Dir,
    is_backup: bool,
    /// ID of the cluster whose snapshots [`Folder::prune_verified`] prunes. If `None`, it uses the
    /// cluster of the newest complete snapshot in the folder.
    owner: Option<u64>,
    /// A snapshot that [`Folder::prune_verified`] keeps in any case.
    recovery_point: Option<Position>,
}

/// The result of pruning old snapshots with [`Folder::prune`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The snapshots that were deleted.
    pub removed: Vec<SnapshotEntry>,
    /// Snapshots that can't be restored. We don't delete these, so that an operator can inspect
    /// them.
    pub broken: Vec<SnapshotEntry>,
}

impl Folder {
    /// Opens an existing snapshot folder.
    ///
    /// # Errors
    ///
    /// See [`Dir::open`].
    pub fn open(path: impl Into<SnapshotPath>) -> Result<Folder, FileError> {
        Ok(Folder::of(Dir::open(path)?))
    }

    /// Opens a snapshot folder, first creating it with mode 0700 if it doesn't exist.
    ///
    /// # Errors
    ///
    /// See [`Dir::open_or_create`].
    pub fn open_or_create(path: impl Into<SnapshotPath>) -> Result<Folder, FileError> {
        Ok(Folder::of(Dir::open_or_create(path)?))
    }

    /// Wraps a [`Dir`] that is already open.
    pub(crate) fn of(dir: Dir) -> Folder {
        Folder {
            dir,
            is_backup: false,
            owner: None,
            recovery_point: None,
        }
    }

    /// Treats this folder as a backup, which collects snapshots from several machines. Their
    /// per-folder sequence numbers aren't comparable, so we sort them by cluster ID and Raft log
    /// position instead.
    #[must_use]
    pub fn into_backup(self) -> Folder {
        Folder {
            is_backup: true,
            ..self
        }
    }

    /// Tells [`Folder::prune_verified`] the ID of the current cluster, in case the folder also
    /// contains snapshots from other clusters with the same name.
    #[must_use]
    pub fn owned_by(self, cluster_id: u64) -> Folder {
        Folder {
            owner: Some(cluster_id),
            ..self
        }
    }

    /// Tells [`Folder::prune_verified`] which snapshot the cluster would restore after a loss of
    /// memory, so that it keeps that file.
    #[must_use]
    pub fn with_recovery_point(self, recovery_point: Option<Position>) -> Folder {
        Folder {
            recovery_point,
            ..self
        }
    }

    /// Returns the underlying folder handle, for example to create a
    /// [`SnapshotWriter`](super::SnapshotWriter).
    pub fn dir(&self) -> &Dir {
        &self.dir
    }

    /// Lists all snapshots in the folder, from any cluster, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder can't be listed. An unreadable file isn't an error,
    /// but is listed as broken.
    pub fn list(&self) -> Result<Vec<SnapshotEntry>, FileError> {
        Ok(self.scan()?.0)
    }

    /// Lists the file names that look like snapshots, without opening the files.
    pub(crate) fn names(&self) -> Result<Vec<String>, FileError> {
        Ok(self
            .dir
            .names()?
            .into_iter()
            .filter(|name| is_snapshot_name(name))
            .collect())
    }

    /// Reads up to `len` raw bytes at `offset` in a snapshot file, without validating them. Returns
    /// the file's total size, its ownership and the bytes.
    pub(crate) fn read(
        &self,
        name: &str,
        offset: u64,
        len: usize,
    ) -> Result<(u64, Option<Ownership>, Vec<u8>), FileError> {
        if !is_snapshot_name(name) {
            return Err(FileError::NotFound {
                name: format!("{name:?}"),
                folder: self.dir.path().to_owned(),
            });
        }
        let source = SnapshotSource::open_in(&self.dir, name)?;
        let mut bytes = vec![0; source.file_bytes.saturating_sub(offset).min(len as u64) as usize];
        source.read(FilePart::File, offset, &mut bytes)?;
        Ok((source.file_bytes, source.ownership, bytes))
    }

    /// Asks the kernel to evict the file `name` from the page cache.
    pub(crate) fn evict_from_page_cache(&self, name: &str) {
        if let Ok(source) = SnapshotSource::open_in(&self.dir, name) {
            source.evict_from_page_cache();
        }
    }

    /// Resolves a user's argument to a path. We first try it as the name of a snapshot in this
    /// folder, and then as a path.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::NotFound`] if neither exists, and [`FileError::Bad`] if the name refers
    /// to a symlink in this folder.
    pub fn resolve(&self, name_or_path: &str) -> Result<PathBuf, FileError> {
        if !name_or_path.contains('/') && is_snapshot_name(name_or_path) {
            let in_folder = self.dir.path_of(name_or_path);
            if self.dir.is_remote() && self.dir.has(name_or_path)? {
                return Ok(in_folder);
            }
            match in_folder.symlink_metadata() {
                Ok(metadata) if metadata.is_symlink() => {
                    return Err(not_a_file(&in_folder, IS_SYMLINK));
                }
                Ok(_) => return Ok(in_folder),
                Err(_) => {}
            }
        }
        if Path::new(name_or_path).exists() {
            return Ok(PathBuf::from(name_or_path));
        }
        Err(FileError::NotFound {
            name: name_or_path.to_owned(),
            folder: self.dir.path().to_owned(),
        })
    }

    /// Deletes old scheduled snapshots of the cluster named `cluster`, keeping at least the newest
    /// `keep`.
    ///
    /// We only delete snapshots that the newest one descends from, and only after fully verifying
    /// that newest snapshot and the files it builds on. docs/internals/snapshot-format.md lists the
    /// other snapshots that are always kept. Broken files are reported, but not deleted.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder or a file can't be read, or a file can't be deleted.
    ///
    /// If a file is unreadable, we delete nothing, because it could build on any of the others. We
    /// delete incremental snapshots before their parents, so a failure never breaks a remaining
    /// snapshot. If we lack permission to delete a file, we still delete the files that it doesn't
    /// build on.
    pub fn prune(&self, cluster: &str, keep: usize) -> Result<Pruned, FileError> {
        self.prune_with(cluster, keep, &mut |file| file.verify(&mut |_, _| {}))
    }

    /// Like [`Folder::prune`], but leaves it to the caller to verify the files.
    pub(crate) fn prune_with(
        &self,
        cluster: &str,
        keep: usize,
        verify: VerifyFn<'_>,
    ) -> Result<Pruned, FileError> {
        let rules = Retention::scheduled(keep, None);
        self.retain(cluster, rules, None, verify)
    }

    /// Like [`Folder::prune`], but for a backup that several snapshot processes write to. Call this
    /// right after verifying the backup's copy of `newest`, which we then don't read again. We
    /// delete nothing unless the listing shows `newest` as its cluster's newest snapshot.
    ///
    /// # Errors
    ///
    /// See [`Folder::prune`].
    pub fn prune_shared(&self, newest: &Meta, keep: usize) -> Result<Pruned, FileError> {
        let rules = Retention {
            head: Some(newest.cut),
            ..Retention::scheduled(keep, Some(newest.cluster_id))
        };
        self.retain(&newest.cluster, rules, None, &mut |file| {
            file.verify(&mut |_, _| {})
        })
    }

    /// Like [`Folder::prune`], but `scope` selects which snapshots can be deleted, and we first
    /// fully verify every file that will be kept. A file that is damaged or has a wrong MAC is
    /// reported as broken and doesn't count toward `keep`. Progress is reported separately for each
    /// file.
    ///
    /// # Errors
    ///
    /// See [`Folder::prune`].
    pub fn prune_verified(
        &self,
        cluster: &str,
        keep: usize,
        scope: PruneScope,
        keys: Option<&FileKeys>,
        progress: ProgressFn<'_>,
    ) -> Result<Pruned, FileError> {
        let rules = Retention {
            keep,
            scope,
            owner: self.owner,
            head: None,
            verifies_all: true,
            recovery_point: self.recovery_point,
        };
        self.retain(cluster, rules, keys, &mut |file| file.verify(progress))
    }

    fn retain(
        &self,
        cluster: &str,
        rules: Retention,
        keys: Option<&FileKeys>,
        verify: VerifyFn<'_>,
    ) -> Result<Pruned, FileError> {
        let (mut entries, read_error) = self.scan()?;
        if let Some(error) = read_error {
            return Err(error);
        }
        entries.retain(|entry| {
            entry
                .meta
                .as_ref()
                .is_none_or(|meta| meta.cluster == cluster)
        });
        self.remove_obsolete(entries, rules, keys, verify)
    }

    /// Deletes those of `entries` that are obsolete by `rules`.
    pub(super) fn remove_obsolete(
        &self,
        mut entries: Vec<SnapshotEntry>,
        rules: Retention,
        keys: Option<&FileKeys>,
        verify: VerifyFn<'_>,
    ) -> Result<Pruned, FileError> {
        let verify = |name: &str| {
            let snapshot = SnapshotFile::open_in(&self.dir, name)?;
            authenticate(&snapshot, keys, Unsigned::Accept)?;
            let is_verified =
                rules.head == Some(snapshot.meta().cut) && snapshot.meta().name().as_str() == name;
            if is_verified {
                Ok(())
            } else {
                verify(&snapshot)
            }
        };
        let obsolete = rules.choose_obsolete(&mut entries, verify)?;
        entries.retain(|entry| !entry.is_complete());
        let removed = remove_children_first(obsolete, |name| self.dir.remove(name))?;
        self.dir.sync()?;
        Ok(Pruned {
            removed,
            broken: entries,
        })
    }

    /// Deletes the temporary files that crashed snapshot writers left behind, and returns their
    /// names. Files that any process is still writing are left alone.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder can't be listed.
    pub fn sweep(&self) -> Result<Vec<String>, FileError> {
        temp::sweep(&self.dir)
    }

    /// Deletes the temporary files of any snapshots that this process is still writing. Call this
    /// when the process is about to exit.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder can't be listed.
    pub fn abandon(&self) -> Result<(), FileError> {
        temp::abandon(&self.dir)
    }

    /// Lists the temporary files that [`Folder::sweep`] would delete, and those that it can't test.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder can't be listed.
    pub fn leftovers(&self) -> Result<Leftovers, FileError> {
        temp::leftovers(&self.dir)
    }

    /// Opens every snapshot in the folder. Returns the entries, oldest first, and the first I/O
    /// error if any file was unreadable.
    ///
    /// If a file disappears before we can open it, it was probably pruned in favor of a newer
    /// snapshot that our listing missed, so we list the folder again. A file that is listed again
    /// but still can't be found counts as unreadable.
    pub(crate) fn scan(&self) -> Result<(Vec<SnapshotEntry>, Option<FileError>), FileError> {
        let mut entries = Vec::new();
        let mut read_error = None;
        let mut listed = HashSet::new();
        let mut gone = HashSet::new();
        for listing in 1..=MAX_LISTINGS {
            let gone_before = gone.len();
            for name in self.names()? {
                if listed.contains(&name) {
                    continue;
                }
                let opened = FileSummary::of(&self.dir, &name);
                if opened.as_ref().is_err_and(was_removed)
                    && listing < MAX_LISTINGS
                    && gone.insert(name.clone())
                {
                    continue;
                }
                listed.insert(name.clone());
                entries.push(self.entry(name, &opened));
                if let Err(error @ FileError::Io { .. }) = opened {
                    read_error.get_or_insert(error);
                }
            }
            if gone.len() == gone_before {
                break;
            }
        }
        sort_and_inherit(&mut entries, self.is_backup);
        Ok((entries, read_error))
    }

    fn entry(&self, name: String, opened: &Result<FileSummary, FileError>) -> SnapshotEntry {
        let path = self.dir.path_of(&name);
        match opened {
            Ok(snapshot) => SnapshotEntry {
                meta: Some(snapshot.meta.clone()),
                size_bytes: snapshot.file_bytes,
                state: SnapshotState::Complete,
                allocations: snapshot.allocations,
                has_memory: snapshot.totals.stored_bytes > 0,
                poisoned_blocks: Some(snapshot.poisoned_blocks),
                name,
                path,
            },
            Err(error) => SnapshotEntry {
                size_bytes: path.symlink_metadata().map_or(0, |metadata| metadata.len()),
                meta: peek(&self.dir, &name).ok(),
                state: SnapshotState::Broken(error.to_string()),
                allocations: None,
                has_memory: false,
                poisoned_blocks: None,
                name,
                path,
            },
        }
    }
}

impl SnapshotFile {
    /// Searches this snapshot's folder for the newest complete snapshot of the same cluster that
    /// has no poisoned blocks, and returns its path.
    ///
    /// # Errors
    ///
    /// See [`Folder::list`].
    pub fn newest_unpoisoned(&self) -> Result<Option<PathBuf>, FileError> {
        let is_ours = |meta: &Meta| {
            meta.cluster == self.meta().cluster && !meta.is_foreign_to(self.meta().cluster_id)
        };
        let mut newest_first = Folder::open(self.source.folder())?
            .list()?
            .into_iter()
            .rev();
        let found = newest_first
            .find(|entry| entry.is_unpoisoned() && entry.meta.as_ref().is_some_and(is_ours));
        Ok(found.map(|entry| entry.path))
    }
}

/// Deletes the `obsolete` snapshots, in which children must precede their parents, and returns the
/// deleted entries.
///
/// An object store might protect only recent files from deletion, so "permission denied" doesn't
/// stop us. We keep that file and the files it builds on, delete the rest, and return the first
/// such error at the end.
pub(super) fn remove_children_first(
    obsolete: Vec<SnapshotEntry>,
    mut remove: impl FnMut(&str) -> Result<(), FileError>,
) -> Result<Vec<SnapshotEntry>, FileError> {
    let mut removed = Vec::new();
    let mut denial = None;
    let mut needed = HashSet::<Uuid>::new();
    for entry in obsolete {
        let Some(meta) = &entry.meta else { continue };
        let parent = meta.parent.map(|parent| parent.cut);
        if needed.contains(&meta.cut) {
            needed.extend(parent);
            continue;
        }
        match remove(&entry.name) {
            Ok(()) => removed.push(entry),
            Err(error) if was_removed(&error) => {}
            Err(error) if error.is_denied() => {
                needed.extend(parent);
                denial.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    denial.map_or(Ok(removed), Err)
}

/// Whether `error` is "not found", which means that the file was deleted after we listed it.
fn was_removed(error: &FileError) -> bool {
    matches!(error, FileError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}
