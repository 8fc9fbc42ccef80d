//! What listing, pruning and choosing a parent need to know about a file.
//!
//! We only believe a header once we have hashed the file's chunk table, which can have gigabytes. A
//! job that is being killed has no time to do that for its whole folder. So a process remembers its
//! summary of a large file for as long as the file's inode is unchanged.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use parking_lot::Mutex;

use super::format::footer::Totals;
use super::format::mac::Signature;
use super::source::SnapshotSource;
use super::{Dir, FileError, FileKeys, Mac, Meta, SnapshotFile};

/// A smaller chunk table takes only milliseconds to read again.
const MIN_CACHED_CHUNKS: u64 = 16_384;
const MAX_CACHED_FILES: usize = 4096;

/// A file's device, inode number, size, and time of its last change in seconds and nanoseconds.
type FileVersion = (u64, u64, u64, i64, i64);

static SUMMARIES: Mutex<BTreeMap<FileVersion, FileSummary>> = Mutex::new(BTreeMap::new());

/// The validated description of a snapshot file, without its tables.
#[derive(Clone, Debug)]
pub(crate) struct FileSummary {
    pub(crate) meta: Meta,
    pub(crate) totals: Totals,
    pub(crate) file_bytes: u64,
    pub(super) allocations: Option<u64>,
    pub(super) poisoned_blocks: u64,
    signature: Option<Signature>,
    hash: blake3::Hash,
}

impl FileSummary {
    /// Describes the file `name`. The errors are those of [`SnapshotFile::open_in`].
    pub(crate) fn of(dir: &Dir, name: &str) -> Result<FileSummary, FileError> {
        let source = SnapshotSource::open_in(dir, name)?;
        let version = source.metadata().map(|file| {
            (
                file.dev(),
                file.ino(),
                file.len(),
                file.ctime(),
                file.ctime_nsec(),
            )
        });
        if let Some(version) = &version
            && let Some(summary) = SUMMARIES.lock().get(version)
        {
            return Ok(summary.clone());
        }
        let file = SnapshotFile::load(source)?;
        let summary = FileSummary {
            meta: file.meta().clone(),
            totals: file.table.totals(),
            file_bytes: file.file_bytes(),
            allocations: file.allocation_count(),
            poisoned_blocks: file.poisoned_blocks().count(),
            signature: file.signature,
            hash: file.hash,
        };
        if let Some(version) = version
            && summary.totals.count >= MIN_CACHED_CHUNKS
        {
            let mut summaries = SUMMARIES.lock();
            if summaries.len() >= MAX_CACHED_FILES {
                summaries.clear();
            }
            summaries.insert(version, summary.clone());
        }
        Ok(summary)
    }

    /// Whether the file is signed with one of `keys`. Without keys, every file is accepted.
    pub(crate) fn is_authentic(&self, keys: Option<&FileKeys>) -> bool {
        keys.is_none()
            || Mac::check(self.signature.as_ref(), &self.hash, &self.meta, keys) == Mac::Valid
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::fixture::{full, write_chunks};

    #[test]
    fn a_remembered_file_is_read_again_after_a_change() {
        let folder = tempfile::tempdir().unwrap();
        let dir = Dir::open(folder.path()).unwrap();
        let chunks =
            Vec::from_iter((0..MIN_CACHED_CHUNKS).map(|block| (block * 4096, &[0; 4096][..])));
        let file = write_chunks(&dir, &full(1, MIN_CACHED_CHUNKS), &chunks);
        FileSummary::of(&dir, file.name.as_str()).unwrap();
        assert!(!SUMMARIES.lock().is_empty());

        let changed_at = || file.path.metadata().unwrap().ctime_nsec();
        let before = changed_at();
        let mut bytes = std::fs::read(&file.path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        // The kernel's clock for files ticks only every few milliseconds.
        while changed_at() == before {
            std::fs::write(&file.path, &bytes).unwrap();
        }
        FileSummary::of(&dir, file.name.as_str()).unwrap_err();
    }
}
