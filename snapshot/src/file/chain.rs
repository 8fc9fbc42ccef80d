//! Opens a snapshot together with all the files that it builds on.
//!
//! A *chain* leads from an incremental snapshot through its parent, its parent's parent and so on,
//! to a full snapshot. We find a parent by searching the headers of the files in the same folder
//! for its cut ID, so file names don't matter. We then check that parent and child come from the
//! same cluster and the same shared memory segments, and that no changes are missing between them.
//!
//! Opening a chain validates everything except the chunks of memory, which [`Chain::verify`]
//! checks. Files that are still being written are ignored.

use std::ops::Range;
use std::path::Path;

use rangemap::RangeSet;
use uuid::Uuid;

use super::dir::parent_of;
use super::error::{FilePart, FormatError, io_error};
use super::format::name::SUFFIX;
use super::merge::{MemoryCursor, data_outside, data_parts, non_zero_end};
use super::reader::peek;
use super::{
    Dir, FileError, FileKeys, Mac, Meta, PoisonedBlocks, ProgressFn, SnapshotFile, Unsigned,
};
use crate::s3::{SnapshotPath, is_in_object_store};

/// Maximum number of files in a chain of incremental snapshots. Reading a chain takes a file
/// descriptor and a 1 MiB buffer for each file, so writers should start over with a full snapshot
/// well before this limit.
pub const MAX_CHAIN_FILES: usize = 256;

/// An open snapshot, together with all the older snapshots that it builds on.
///
/// `files` is never empty. It starts with the newest snapshot and ends with a full one, and every
/// other file is followed by its validated parent.
#[derive(Debug)]
pub struct Chain {
    files: Vec<SnapshotFile>,
    /// The newest snapshot's poisoned blocks, whose saved bytes might be stale.
    /// [`Chain::accept_loss`] clears this set.
    poison: PoisonedBlocks,
}

impl Chain {
    /// Opens the snapshot at `path`. If it is incremental, this also opens the snapshots that it
    /// builds on, which must be in the same folder.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Chain`] if one of those older snapshots is missing, is damaged, or
    /// doesn't match its child. See [`SnapshotFile::open`] for other errors.
    pub fn open(path: impl Into<SnapshotPath>) -> Result<Chain, FileError> {
        Chain::of(SnapshotFile::open(path)?)
    }

    /// Like [`Chain::open`], but starts from a snapshot file that is already open.
    ///
    /// # Errors
    ///
    /// See [`Chain::open`].
    pub fn of(snapshot: SnapshotFile) -> Result<Chain, FileError> {
        let poison = snapshot.poisoned_blocks().clone();
        if snapshot.meta().is_full() {
            return Ok(Chain {
                files: vec![snapshot],
                poison,
            });
        }
        let path = snapshot.path();
        let folder = if is_in_object_store(path) {
            snapshot.source.folder()
        } else {
            // If the path is a symlink, look for the parent snapshots next to its target.
            let target = path.canonicalize().map_err(io_error("resolve", path))?;
            parent_of(&target).into()
        };
        let mut index = FolderIndex::scan(&Dir::open(folder)?)?;
        let mut files = vec![snapshot];
        while let Some(parent) = index.parent_of(&files)? {
            files.push(parent);
        }
        Ok(Chain { files, poison })
    }

    /// Builds a chain from files that are already open and can be in different folders. They must
    /// be ordered newest first, ending with a full snapshot. Fails if a file isn't followed by its
    /// parent.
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
            poison: files[0].poisoned_blocks().clone(),
            files,
        })
    }

    /// Returns the newest snapshot in the chain.
    pub fn newest(&self) -> &SnapshotFile {
        &self.files[0]
    }

    /// Returns the newest snapshot's metadata. The cluster name and memory size are the same for
    /// all files in the chain.
    pub fn meta(&self) -> &Meta {
        self.newest().meta()
    }

    /// Returns the poisoned blocks, whose true contents were unknown when the snapshot was taken.
    pub fn poisoned_blocks(&self) -> &PoisonedBlocks {
        &self.poison
    }

    /// Clears the list of poisoned blocks, so that their saved bytes are treated as valid even
    /// though they might be stale.
    pub fn accept_loss(&mut self) {
        self.poison = PoisonedBlocks::default();
    }

    /// Fails if the snapshot has poisoned blocks. Call this before copying the memory to a
    /// destination that can't record which blocks are poisoned. `target` names that destination in
    /// the error message.
    pub(crate) fn reject_poisoned(&self, target: &'static str) -> Result<(), FileError> {
        self.reject_poisoned_in(0..self.meta().space_bytes(), target)
    }

    /// Fails if `range` overlaps a poisoned block, whose saved bytes might be stale. `target` names
    /// the destination of the bytes in the error message.
    pub(super) fn reject_poisoned_in(
        &self,
        range: Range<u64>,
        target: &'static str,
    ) -> Result<(), FileError> {
        let poison = self.poison.within(range);
        let Some(first) = poison.ranges().first() else {
            return Ok(());
        };
        let path = self.newest().path().to_owned();
        Err(FileError::Poisoned {
            path,
            blocks: poison.count(),
            first: first.start,
            target,
        })
    }

    /// Whether the snapshot belongs to an unrelated cluster; see [`Meta::is_foreign_to`]. That test
    /// relies on the snapshot's timestamp, so we return false if the timestamp is in the future and
    /// thus can't be trusted.
    pub fn is_foreign_to(&self, cluster_id: u64) -> bool {
        let meta = self.meta();
        meta.is_foreign_to(cluster_id) && meta.created_us < jiff::Timestamp::now().as_microsecond()
    }

    /// Returns a hex-encoded hash that identifies the files in this chain. It is derived from the
    /// same hashes that their MACs sign, but needs no key, so another process can use it to check
    /// that it has opened the same files.
    pub fn fingerprint(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for file in &self.files {
            hasher.update(file.hash.as_bytes());
        }
        hasher.finalize().to_string()
    }

    /// Returns the chain's files, newest first.
    pub fn files(&self) -> &[SnapshotFile] {
        &self.files
    }

    /// Returns the total size of the chain's files, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.files.iter().map(SnapshotFile::file_bytes).sum()
    }

    /// Returns the total uncompressed size of all files' chunks, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.files.iter().map(SnapshotFile::memory_bytes).sum()
    }

    /// Whether one of the files is in an object store, or at another snapshot process.
    pub(crate) fn is_remote(&self) -> bool {
        self.files.iter().any(|file| file.source.is_remote())
    }

    /// Checks the MAC of every file in the chain, and returns the results, newest file first. If
    /// `keys` is `None`, all files are accepted.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Bad`] if a MAC is wrong. Returns [`FileError::Unauthenticated`] if a
    /// file is unsigned or signed with an unknown key, unless `unsigned` is [`Unsigned::Accept`].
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

    /// Reads and verifies every chunk of every file in the chain. Progress is measured against the
    /// total size of the files.
    ///
    /// # Errors
    ///
    /// See [`SnapshotFile::verify`].
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), FileError> {
        let total = self.file_bytes();
        let mut before = 0;
        for file in &self.files {
            file.verify(&mut |done, _| progress(before + done, total))?;
            before += file.file_bytes();
        }
        Ok(())
    }

    /// Returns a cursor over the snapshot's memory in address order, which takes each byte from the
    /// newest file that contains it. Addresses that no file contains are skipped, and their memory
    /// is zero.
    ///
    /// The cursor buffers about 1 MiB per file. It doesn't check for [poisoned
    /// blocks](Chain::poisoned_blocks), and returns their saved bytes like any others.
    pub fn cursor(&self) -> MemoryCursor<'_> {
        MemoryCursor::of(&self.files)
    }

    /// Returns the address just past the last nonzero byte, or 0 if the memory is all zeros. The
    /// snapshot's data fits into any address space of at least this size.
    ///
    /// # Errors
    ///
    /// This has to read some chunks; see [`SnapshotFile::read_chunk`].
    pub fn non_zero_end(&self) -> Result<u64, FileError> {
        non_zero_end(&self.files)
    }

    /// Yields ranges outside of which the memory is zero, without reading any chunk.
    pub(crate) fn data_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        data_parts(&self.files).map(|part| part.address..part.end)
    }

    /// Returns ranges that cover the nonzero bytes outside of `allocated`, unless we know that
    /// those are leftovers of freed allocations. This reads some chunks.
    pub(crate) fn plain_data(&self, allocated: &RangeSet<u64>) -> Result<RangeSet<u64>, FileError> {
        if self.meta().is_handle_only {
            return Ok(RangeSet::new());
        }
        data_outside(&self.files, allocated)
    }
}

/// Maps the unique ID of each snapshot in a folder to its file name, so that we can find the
/// parents of incremental snapshots.
struct FolderIndex {
    dir: Dir,
    files_by_cut: Vec<(Uuid, String)>,
    /// An I/O error from a file that we couldn't read. If we don't find a parent, we report this
    /// error, because that file might be the parent.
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
                // The folder can contain several copies of a snapshot. Try the one with the
                // original name first, because a renamed copy is more likely to be damaged.
                Ok(meta) if meta.name().as_str() == name => {
                    files_by_cut.insert(0, (meta.cut, name))
                }
                Ok(meta) => files_by_cut.push((meta.cut, name)),
                Err(error @ FileError::Io { .. }) => read_error = Some(error),
                // A file without a valid header can't be a parent snapshot, so skip it.
                Err(_) => {}
            }
        }
        Ok(FolderIndex {
            dir: dir.clone(),
            files_by_cut,
            read_error,
        })
    }

    /// Opens and validates the parent of the last snapshot in `files`. Returns `None` if that is a
    /// full snapshot, which has no parent.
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

    /// Opens the snapshot with the ID `cut`, which is the parent of `child`. If the folder contains
    /// several copies, we use the first valid one.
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

/// Checks the MAC of a single file, by the same rules as [`Chain::authenticate`].
pub(crate) fn authenticate(
    file: &SnapshotFile,
    keys: Option<&FileKeys>,
    unsigned: Unsigned,
) -> Result<Mac, FileError> {
    match file.mac(keys) {
        Mac::Wrong => {
            Err(FormatError::new(FilePart::Footer, Mac::Wrong.to_string()).read_from(file.path()))
        }
        mac if mac == Mac::Valid || keys.is_none() || unsigned == Unsigned::Accept => Ok(mac),
        mac => Err(FileError::Unauthenticated {
            path: file.path().to_owned(),
            why: rejection_reason(mac, keys).to_owned(),
        }),
    }
}

/// Explains why we reject a file that is unsigned or signed with an unknown key, in a cluster that
/// has a secret.
fn rejection_reason(mac: Mac, keys: Option<&FileKeys>) -> &'static str {
    match mac {
        Mac::None => "it is not signed, but the cluster has a secret",
        _ if keys.is_some_and(FileKeys::is_empty) => {
            "it is signed with a node key, but the secret here has none: use a secret with node \
             keys"
        }
        _ => "it is signed with a key that is not known here",
    }
}

/// Whether a file with this name could be a snapshot. We don't insist on the generated form of the
/// name, because users are allowed to rename snapshots. We do exclude control characters, which
/// would garble listings.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    name.ends_with(SUFFIX) && !name.starts_with('.') && !name.contains(char::is_control)
}
