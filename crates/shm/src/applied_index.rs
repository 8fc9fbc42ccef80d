//! Applied index: how far this memory follows the log of the metadata (Raft).
//!
//! The server stores the index after it has zeroed the memory for its new owner. After a restart it does not zero that memory
//! again, to which the owner may have written.
//!
//! The word `ended` names the last entry that has ended an allocation here. Clients that read the segment watch it, and a
//! restarted server accepts no generation before it has that entry again.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::layout::{LOG_PATH_MAX_BYTES, SegmentHeader};
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Bits of `ended` for the index. The others have a part of the log's id, so that no value returns with a new log.
const INDEX_BITS: u32 = 48;

impl Segment {
    /// Id of the log that this memory follows, 0 if there is none. It is also the id of the cluster.
    pub fn log_id(&self) -> u64 {
        self.header().applied_log.load(Acquire)
    }

    /// Last entry of the log `log` for which memory with a new owner was zeroed, 0 if there is none.
    pub fn applied_index(&self, log: u64) -> u64 {
        // One thread of the server writes these words. Acquire: the zeros precede the switch of a cut that notes the index.
        if self.log_id() == log { self.header().applied_index.load(Acquire) } else { 0 }
    }

    /// Stores the applied index. Call it after the memory was zeroed: a server that is killed in between zeroes it again.
    pub fn set_applied_index(&self, log: u64, index: u64) {
        let header = self.header();
        if header.applied_log.load(Relaxed) != log {
            // While both words change, the memory follows no log.
            header.applied_log.store(0, Release);
            header.applied_index.store(index, Release);
            header.applied_log.store(log, Release);
        }
        header.applied_index.store(index, Release);
    }

    /// Last entry of the log `log` that has ended an allocation in this memory, 0 if there is none.
    pub fn ended_index(&self, log: u64) -> u64 {
        if self.log_id() == log { self.header().ended.load(Relaxed) % (1 << INDEX_BITS) } else { 0 }
    }

    /// Raises the index of [`Segment::ended_index`]. Call it before the memory of that allocation is zeroed.
    pub fn raise_ended_index(&self, log: u64, index: u64) {
        self.header().ended.store(log << INDEX_BITS | index.max(self.ended_index(log)), Release);
    }

    /// Path of the log that was applied last, if it was stored.
    pub fn log_path(&self) -> Option<PathBuf> {
        self.header().log_path()
    }

    /// Stores the path of the log. A path that is too long is not stored.
    pub fn set_log_path(&self, path: &Path) {
        let bytes = Some(path.as_os_str().as_bytes()).filter(|bytes| bytes.len() <= LOG_PATH_MAX_BYTES);
        let [len_bytes, words @ ..] = &self.header().log_path;
        // While the path changes, there is none.
        len_bytes.store(0, Release);
        for (word, eight) in words.iter().zip(bytes.unwrap_or_default().chunks(8)) {
            let mut padded = [0; 8];
            padded[..eight.len()].copy_from_slice(eight);
            word.store(u64::from_le_bytes(padded), Release);
        }
        len_bytes.store(bytes.map_or(0, <[u8]>::len) as u64, Release);
    }
}

impl SegmentReader {
    /// As [`Segment::log_id`].
    pub fn log_id(&self) -> u64 {
        self.header().applied_log.load(Relaxed)
    }

    /// Path of the log that was applied last, if it was stored.
    pub fn log_path(&self) -> Option<PathBuf> {
        self.header().log_path()
    }
}

impl SegmentHeader {
    fn log_path(&self) -> Option<PathBuf> {
        let [len_bytes, words @ ..] = &self.log_path;
        let len_bytes = usize::try_from(len_bytes.load(Acquire)).ok()?;
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.load(Relaxed).to_le_bytes()).collect();
        let path = bytes.get(..len_bytes).filter(|path| !path.is_empty())?;
        Some(PathBuf::from(OsStr::from_bytes(path)))
    }
}
