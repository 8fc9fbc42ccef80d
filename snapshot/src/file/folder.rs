//! The snapshot folder: its list, the files that a name can mean, and the removal of old snapshots.
//!
//! Module `retention` has the rules for removal. If a file cannot be read at all, nothing is
//! removed.
//!
//! Leaves out: reading chunks, except before a removal. All other functions treat a file with
//! damaged chunks as complete.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::chain::{authenticate, is_snapshot_name};
use super::dir::{A_LINK, not_a_file, parent_of};
use super::entry::arrange;
use super::reader::peek;
use super::source::SnapshotSource;
use super::{
    Dir, FileError, FileKeys, FilePart, Meta, ProgressFn, PruneScope, Retention, SnapshotEntry,
    SnapshotFile, SnapshotState, Unsigned, temp,
};

/// Maximum number of listings in one scan. A folder is listed again if one of its files was removed
/// meanwhile.
const MAX_LISTINGS: usize = 4;

/// A folder of snapshots.
#[derive(Debug, Clone)]
pub struct Folder {
    dir: Dir,
    is_backup: bool,
    /// Id of the only cluster whose files [`Folder::prune_verified`] removes.
    owner: Option<u64>,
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
        Ok(Folder::of(Dir::open(path)?))
    }

    /// Opens a folder. If it is missing, creates it with access for its owner only.
    ///
    /// # Errors
    ///
    /// The errors of [`Dir::open_or_create`].
    pub fn open_or_create(path: impl AsRef<Path>) -> Result<Folder, FileError> {
        Ok(Folder::of(Dir::open_or_create(path)?))
    }

    /// The folder of an open [`Dir`].
    pub(crate) fn of(dir: Dir) -> Folder {
        Folder {
            dir,
            is_backup: false,
            owner: None,
        }
    }

    /// The same folder as a backup. Its snapshots are ordered by cluster and position, because
    /// their numbers come from the folders of several machines.
    #[must_use]
    pub fn into_backup(self) -> Folder {
        Folder {
            is_backup: true,
            ..self
        }
    }

    /// The same folder, in which [`Folder::prune_verified`] regards the cluster with this id as the
    /// present one.
    #[must_use]
    pub fn owned_by(self, cluster_id: u64) -> Folder {
        Folder {
            owner: Some(cluster_id),
            ..self
        }
    }

    /// The folder itself, for a [`SnapshotWriter`](super::SnapshotWriter).
    pub fn dir(&self) -> &Dir {
        &self.dir
    }

    /// Lists the snapshots of all clusters, the oldest cut first.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read. A file that cannot be read is listed as
    /// broken.
    pub fn list(&self) -> Result<Vec<SnapshotEntry>, FileError> {
        Ok(self.scan()?.0)
    }

    /// The names of the files that may be snapshots.
    pub(crate) fn names(&self) -> Result<Vec<String>, FileError> {
        Ok(self
            .dir
            .names()?
            .into_iter()
            .filter(|name| is_snapshot_name(name))
            .collect())
    }

    /// Reads `len` bytes of a snapshot file as they are, or fewer at its end. Returns the size of
    /// the file too.
    pub(crate) fn read(
        &self,
        name: &str,
        offset: u64,
        len: usize,
    ) -> Result<(u64, Vec<u8>), FileError> {
        if !is_snapshot_name(name) {
            return Err(FileError::NotFound {
                name: format!("{name:?}"),
                folder: self.dir.path().to_owned(),
            });
        }
        let source = SnapshotSource::open_in(&self.dir, name)?;
        let mut bytes = vec![0; source.file_bytes.saturating_sub(offset).min(len as u64) as usize];
        source.read(FilePart::File, offset, &mut bytes)?;
        Ok((source.file_bytes, bytes))
    }

    /// Finds the file for a name in this folder, or for a path.
    ///
    /// # Errors
    ///
    /// [`FileError::NotFound`] when there is neither, [`FileError::Bad`] when the name is that of a
    /// link.
    pub fn resolve(&self, name_or_path: &str) -> Result<PathBuf, FileError> {
        if !name_or_path.contains('/') && is_snapshot_name(name_or_path) {
            let in_folder = self.dir.path_of(name_or_path);
            if self.dir.is_remote() && self.dir.has(name_or_path)? {
                return Ok(in_folder);
            }
            match in_folder.symlink_metadata() {
                Ok(facts) if facts.is_symlink() => return Err(not_a_file(&in_folder, A_LINK)),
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

    /// Removes old scheduled snapshots from which the newest one with this cluster name descends.
    /// Reads that one and its chain to the end first. docs/snapshot.md lists the files that stay.
    /// Broken files are reported.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder or a file cannot be read, or a file cannot be removed. A
    /// file that cannot be read may build on any other one, so nothing is removed then. Children
    /// are removed before their parents, so the remaining files stay as complete as before. After a
    /// denied removal, the files of other chains are still removed.
    pub fn prune(&self, cluster: &str, keep: usize) -> Result<Pruned, FileError> {
        let rules = Retention {
            keep,
            scope: PruneScope::Scheduled,
            owner: None,
            head: None,
            verifies_all: false,
        };
        self.retain(cluster, rules, None, &mut |_, _| {})
    }

    /// Like [`Folder::prune`] for a place that several processes use, just after the copy of
    /// `newest` was verified. That file is not read again. Removes nothing unless the place shows
    /// it as the newest of its cluster.
    ///
    /// # Errors
    ///
    /// The errors of [`Folder::prune`].
    pub fn prune_shared(&self, newest: &Meta, keep: usize) -> Result<Pruned, FileError> {
        let owner = Some(newest.cluster_id);
        let head = Some(newest.cut);
        let rules = Retention {
            keep,
            scope: PruneScope::Scheduled,
            owner,
            head,
            verifies_all: false,
        };
        self.retain(&newest.cluster, rules, None, &mut |_, _| {})
    }

    /// Like [`Folder::prune`], for the snapshots of `scope`, but first reads everything that is
    /// kept to its end. Damaged files and those with a wrong MAC are broken, and do not count as
    /// kept. Progress is in bytes of one file after another.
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
        let rules = Retention {
            keep,
            scope,
            owner: self.owner,
            head: None,
            verifies_all: true,
        };
        self.retain(cluster, rules, keys, progress)
    }

    fn retain(
        &self,
        cluster: &str,
        rules: Retention,
        keys: Option<&FileKeys>,
        progress: ProgressFn<'_>,
    ) -> Result<Pruned, FileError> {
        let (mut entries, unread) = self.scan()?;
        if let Some(error) = unread {
            return Err(error);
        }
        entries.retain(|entry| {
            entry
                .meta
                .as_ref()
                .is_none_or(|meta| meta.cluster == cluster)
        });
        let verify = |name: &str| {
            let snapshot = SnapshotFile::open_in(&self.dir, name)?;
            authenticate(&snapshot, keys, Unsigned::Accept)?;
            let is_verified =
                rules.head == Some(snapshot.meta().cut) && snapshot.meta().name().as_str() == name;
            if is_verified {
                Ok(())
            } else {
                snapshot.verify(progress)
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

    /// Removes the temporary files of dead writers, and returns their names. Those of running
    /// writers stay, in any process.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when the folder cannot be read.
    pub fn sweep(&self) -> Result<Vec<String>, FileError> {
        temp::sweep(&self.dir)
    }

    /// Removes the temporary files of this process in the folder, because the process is about to
    /// end.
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
    ///
    /// A file that is gone was probably replaced by a newer one, so the folder is listed again. A
    /// file that is gone and still listed counts as one that could not be read.
    pub(crate) fn scan(&self) -> Result<(Vec<SnapshotEntry>, Option<FileError>), FileError> {
        let mut entries = Vec::new();
        let mut unread = None;
        let mut listed = HashSet::new();
        let mut gone = HashSet::new();
        for listing in 1..=MAX_LISTINGS {
            let gone_before = gone.len();
            for name in self.names()? {
                if listed.contains(&name) {
                    continue;
                }
                let opened = SnapshotFile::open_in(&self.dir, &name);
                if opened.as_ref().is_err_and(was_removed)
                    && listing < MAX_LISTINGS
                    && gone.insert(name.clone())
                {
                    continue;
                }
                listed.insert(name.clone());
                entries.push(self.entry(name, &opened));
                if let Err(error @ FileError::Io { .. }) = opened {
                    unread.get_or_insert(error);
                }
            }
            if gone.len() == gone_before {
                break;
            }
        }
        arrange(&mut entries, self.is_backup);
        Ok((entries, unread))
    }

    fn entry(&self, name: String, opened: &Result<SnapshotFile, FileError>) -> SnapshotEntry {
        let path = self.dir.path_of(&name);
        let (meta, size_bytes, state) = match opened {
            Ok(snapshot) => (
                Some(snapshot.meta().clone()),
                snapshot.file_bytes(),
                SnapshotState::Complete,
            ),
            Err(error) => {
                let size_bytes = path.symlink_metadata().map_or(0, |facts| facts.len());
                (
                    peek(&self.dir, &name).ok(),
                    size_bytes,
                    SnapshotState::Broken(error.to_string()),
                )
            }
        };
        let allocations = opened.as_ref().ok().and_then(SnapshotFile::allocations);
        let has_memory = opened
            .as_ref()
            .is_ok_and(|snapshot| snapshot.stored_bytes() > 0);
        let poisoned_blocks = opened
            .as_ref()
            .ok()
            .map(|snapshot| snapshot.poison().blocks());
        SnapshotEntry {
            name,
            path,
            meta,
            size_bytes,
            state,
            allocations,
            has_memory,
            poisoned_blocks,
        }
    }
}

impl SnapshotFile {
    /// Path of the newest complete snapshot without marks, of the same cluster and in the same
    /// folder as this one.
    ///
    /// # Errors
    ///
    /// The errors of [`Folder::list`].
    pub fn newest_unpoisoned(&self) -> Result<Option<PathBuf>, FileError> {
        let is_ours = |meta: &Meta| {
            meta.cluster == self.meta().cluster && !meta.is_foreign_to(self.meta().cluster_id)
        };
        let mut newest_first = Folder::open(parent_of(self.path()))?
            .list()?
            .into_iter()
            .rev();
        let found = newest_first
            .find(|entry| entry.is_unpoisoned() && entry.meta.as_ref().is_some_and(is_ours));
        Ok(found.map(|entry| entry.path))
    }
}

/// Removes files in this order, and returns them. A store may protect only its young files, so a
/// denial ends nothing: that file stays with its ancestors, and the first denial is returned at the
/// end.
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

/// Whether the file was removed since its name was listed.
fn was_removed(error: &FileError) -> bool {
    matches!(error, FileError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}
