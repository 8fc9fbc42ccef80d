//! A snapshot with all its ancestors.
//!
//! The chain of a full snapshot has one file. The parent of an incremental one is the file with the
//! parent's cut id in the same folder, with any name. Parent and child must have the same cluster,
//! N, k and segments, and no gap between their epochs. An open chain is complete. [`Chain::verify`]
//! also checks its chunks.
//!
//! Leaves out: files that are still being written, and the search for parents in other folders.

use std::ops::Range;
use std::path::Path;

use uuid::Uuid;

use super::dir::parent_of;
use super::error::{FilePart, FormatError, io_error};
use super::format::name::SUFFIX;
use super::reader::peek;
use super::runs::{Runs, non_zero_end};
use super::{
    Dir, FileError, FileKeys, Mac, Meta, PoisonedBlocks, ProgressFn, SnapshotFile, Unsigned,
};
use crate::s3::is_in_object_store;

/// Maximum number of files in a chain. Each needs an open file, and up to 1 MiB while it is read.
/// So writers of incremental snapshots must make a full one long before.
pub const MAX_CHAIN_FILES: usize = 256;

/// A snapshot and its ancestors, all open.
///
/// - There is at least one file. The newest comes first, and the last is full.
/// - Each file except the last is followed by its parent, which was checked, and has an earlier
///   epoch.
#[derive(Debug)]
pub struct Chain {
    files: Vec<SnapshotFile>,
    /// The marks of the newest file, unless they were accepted.
    poison: PoisonedBlocks,
}

impl Chain {
    /// Opens the snapshot at `path` and its ancestors in the same folder.
    ///
    /// # Errors
    ///
    /// [`FileError::Chain`] when an ancestor is missing, broken, or does not fit. Otherwise those
    /// of [`SnapshotFile::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Chain, FileError> {
        Chain::of(SnapshotFile::open(path)?)
    }

    /// Opens the ancestors of an open snapshot.
    ///
    /// # Errors
    ///
    /// The errors of [`Chain::open`].
    pub fn of(snapshot: SnapshotFile) -> Result<Chain, FileError> {
        let poison = snapshot.poison().clone();
        if snapshot.meta().is_full() {
            return Ok(Chain {
                files: vec![snapshot],
                poison,
            });
        }
        // The ancestors are in the folder of the file, not in that of a link to it.
        let path = match snapshot.path() {
            path if is_in_object_store(path) => path.to_owned(),
            path => path.canonicalize().map_err(io_error("resolve", path))?,
        };
        let mut index = FolderIndex::scan(&Dir::open(parent_of(&path))?)?;
        let mut files = vec![snapshot];
        while let Some(parent) = index.parent_of(&files)? {
            files.push(parent);
        }
        Ok(Chain { files, poison })
    }

    /// A chain of open files, which may be in several folders. The newest comes first, and the last
    /// is full.
    pub(crate) fn of_files(files: Vec<SnapshotFile>) -> Result<Chain, FileError> {
        assert!(
            files.last().is_some_and(|last| last.meta().is_full()),
            "a chain ends with a full file"
        );
        for (child, parent) in files.iter().zip(&files[1..]) {
            let checked = child.meta().check_parent(parent.meta());
            checked.map_err(|mismatch| FileError::Chain {
                path: child.path().to_owned(),
                why: mismatch.to_string(),
            })?;
        }
        Ok(Chain {
            poison: files[0].poison().clone(),
            files,
        })
    }

    /// The newest snapshot.
    pub fn newest(&self) -> &SnapshotFile {
        &self.files[0]
    }

    /// The facts of the newest snapshot. All files have the same cluster, N and k.
    pub fn meta(&self) -> &Meta {
        self.newest().meta()
    }

    /// The blocks that have no value in this snapshot.
    pub fn poison(&self) -> &PoisonedBlocks {
        &self.poison
    }

    /// Lets the saved bytes of all poisoned blocks pass for their value.
    pub fn accept_loss(&mut self) {
        self.poison = PoisonedBlocks::default();
    }

    /// Fails if there are marks. `target` describes the destination that would lose them.
    pub(crate) fn reject_poisoned(&self, target: &'static str) -> Result<(), FileError> {
        self.reject_poisoned_in(0..self.meta().space_bytes(), target)
    }

    /// Like [`Chain::reject_poisoned`], for a range of the memory.
    pub(super) fn reject_poisoned_in(
        &self,
        range: Range<u64>,
        target: &'static str,
    ) -> Result<(), FileError> {
        let poison = self.poison.within(range);
        let Some(first) = poison.runs().first() else {
            return Ok(());
        };
        let path = self.newest().path().to_owned();
        Err(FileError::Poisoned {
            path,
            blocks: poison.blocks(),
            first: first.start,
            target,
        })
    }

    /// Like [`Meta::is_foreign_to`]. A date in the future shows nothing.
    pub fn is_foreign_to(&self, cluster_id: u64) -> bool {
        let meta = self.meta();
        meta.is_foreign_to(cluster_id) && meta.created_us < jiff::Timestamp::now().as_microsecond()
    }

    /// A hash of all that the MACs cover, as hex digits. Another process can recognize the files by
    /// it, without a key.
    pub fn fingerprint(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for file in &self.files {
            hasher.update(file.hash.as_bytes());
        }
        hasher.finalize().to_string()
    }

    /// All files, the newest first.
    pub fn files(&self) -> &[SnapshotFile] {
        &self.files
    }

    /// Bytes of all files together.
    pub fn file_bytes(&self) -> u64 {
        self.files.iter().map(SnapshotFile::file_bytes).sum()
    }

    /// Removes all files from the page cache, because a newer snapshot needs none of them.
    pub fn leave_cache(&self) {
        for file in &self.files {
            file.leave_cache();
        }
    }

    /// Checks the MAC of every file, and returns the results, the newest file first. Without
    /// `keys`, no file is rejected.
    ///
    /// # Errors
    ///
    /// [`FileError::Bad`] when a MAC is wrong. [`FileError::Unproved`] when a MAC is missing or its
    /// key is unknown, unless `unsigned` accepts that.
    pub fn authenticate(
        &self,
        keys: Option<&FileKeys>,
        unsigned: Unsigned,
    ) -> Result<Vec<Mac>, FileError> {
        self.files
            .iter()
            .map(|file| authenticate(file, keys, unsigned))
            .collect()
    }

    /// Reads and checks every chunk of every file. Progress is in bytes of files.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::verify`].
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), FileError> {
        let total = self.file_bytes();
        let mut before = 0;
        for file in &self.files {
            file.verify(&mut |done, _| progress(before + done, total))?;
            before += file.file_bytes();
        }
        Ok(())
    }

    /// The recorded memory in ascending order. For each byte, the newest file that contains it is
    /// right. Other memory is zero. This needs at most 1 MiB for each file. The runs include the
    /// bytes of [poisoned blocks](Chain::poison).
    pub fn runs(&self) -> Runs<'_> {
        Runs::of(&self.files)
    }

    /// Address after the last byte that is not zero, or 0. The snapshot fits into a memory of that
    /// size.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::read_chunk`], for the chunks that must be read.
    pub fn non_zero_end(&self) -> Result<u64, FileError> {
        non_zero_end(&self.files)
    }
}

/// The snapshot files of a folder, by the cut id in their header.
struct FolderIndex {
    dir: Dir,
    files_by_cut: Vec<(Uuid, String)>,
    /// Error of a file that could not be read. Any missing parent may be that file.
    read_error: Option<FileError>,
}

impl FolderIndex {
    fn scan(dir: &Dir) -> Result<FolderIndex, FileError> {
        let names = dir
            .names()?
            .into_iter()
            .filter(|name| is_snapshot_name(name));
        let mut files_by_cut = Vec::new();
        let mut read_error = None;
        for name in names {
            match peek(dir, &name) {
                // A file with its original name comes first, because a copy may be damaged.
                Ok(meta) if meta.name().as_str() == name => {
                    files_by_cut.insert(0, (meta.cut, name))
                }
                Ok(meta) => files_by_cut.push((meta.cut, name)),
                Err(error @ FileError::Io { .. }) => read_error = Some(error),
                // A file without a valid header cannot be a parent.
                Err(_) => {}
            }
        }
        Ok(FolderIndex {
            dir: dir.clone(),
            files_by_cut,
            read_error,
        })
    }

    /// Opens the parent of the last file of `files`. None if that file is full.
    fn parent_of(&mut self, files: &[SnapshotFile]) -> Result<Option<SnapshotFile>, FileError> {
        let child = files.last().expect("a chain has a file");
        let Some(parent) = child.meta().parent else {
            return Ok(None);
        };
        let chain_error = |why| FileError::Chain {
            path: child.path().to_owned(),
            why,
        };
        if files.iter().any(|file| file.meta().cut == parent.cut) {
            return Err(chain_error(format!(
                "its parent {} builds on it",
                parent.cut
            )));
        }
        if files.len() >= MAX_CHAIN_FILES {
            return Err(chain_error(format!(
                "its chain has more than {MAX_CHAIN_FILES} files"
            )));
        }
        let snapshot = self.open(parent.cut, child.path())?;
        child
            .meta()
            .check_parent(snapshot.meta())
            .map_err(|mismatch| chain_error(mismatch.to_string()))?;
        Ok(Some(snapshot))
    }

    /// Opens the parent of `child`, which has the id `cut`. If there are several copies, it takes
    /// the first valid one.
    fn open(&mut self, cut: Uuid, child: &Path) -> Result<SnapshotFile, FileError> {
        let mut why = format!(
            "its parent, cut {cut}, is not in {}; put it there",
            self.dir.path().display()
        );
        for (_, name) in self.files_by_cut.iter().filter(|(found, _)| *found == cut) {
            match SnapshotFile::open_in(&self.dir, name) {
                Ok(snapshot) if snapshot.meta().cut == cut => return Ok(snapshot),
                Ok(_) => continue,
                Err(error @ FileError::Io { .. }) => self.read_error = Some(error),
                Err(error) => why = format!("its parent, cut {cut}, is broken: {error}"),
            }
        }
        Err(self.read_error.take().unwrap_or_else(|| FileError::Chain {
            path: child.to_owned(),
            why,
        }))
    }
}

/// Checks the MAC of one file. The errors are those of [`Chain::authenticate`].
pub(crate) fn authenticate(
    file: &SnapshotFile,
    keys: Option<&FileKeys>,
    unsigned: Unsigned,
) -> Result<Mac, FileError> {
    match file.mac(keys) {
        Mac::Wrong => {
            Err(FormatError::new(FilePart::Footer, Mac::Wrong.to_string()).read_from(file.path()))
        }
        mac if mac == Mac::Fits || keys.is_none() || unsigned == Unsigned::Accept => Ok(mac),
        mac => Err(FileError::Unproved {
            path: file.path().to_owned(),
            why: unproved(mac, keys).to_owned(),
        }),
    }
}

/// Reason why a file without a verified MAC is not accepted, although there is a secret.
fn unproved(mac: Mac, keys: Option<&FileKeys>) -> &'static str {
    match mac {
        Mac::None => "it is not signed, but the cluster has a secret",
        _ if keys.is_some_and(FileKeys::is_empty) => {
            "it is signed with a node key, but the secret here has none: use a secret with node \
             keys"
        }
        _ => "it is signed with a key that the secret here does not have",
    }
}

/// Whether a file with this name can be a snapshot. A person may have renamed it, but control
/// characters would garble a listing.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    name.ends_with(SUFFIX) && !name.starts_with('.') && !name.contains(char::is_control)
}
