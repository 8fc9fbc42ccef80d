//! Applied index: how far this memory follows the log of the metadata (Raft).
//!
//! The server stores the index after it has zeroed the memory for its new owner. After a restart it
//! does not zero that memory again, to which the owner may have written.
//!
//! The word `ended` names the last entry that has ended an allocation here. Clients that read the
//! segment watch it, and a restarted server accepts no generation before it has that entry again.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use crate::layout::SegmentHeader;
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Bits of `ended` for the index. The others have a part of the log's id, so that no value returns
/// with a new log.
const INDEX_BITS: u32 = 48;

impl Segment {
    /// Id of the log that this memory follows, 0 if there is none. It is also the id of the
    /// cluster.
    pub fn log_id(&self) -> u64 {
        self.header().applied_log.load(Acquire)
    }

    /// Last entry of the log `log` for which memory with a new owner was zeroed, 0 if there is
    /// none.
    pub fn applied_index(&self, log: u64) -> u64 {
        // One thread of the server writes these words. Acquire: the zeros precede the switch of a
        // cut that notes the index.
        if self.log_id() == log {
            self.header().applied_index.load(Acquire)
        } else {
            0
        }
    }

    /// Stores the applied index. Call it after the memory was zeroed: a server that is killed in
    /// between zeroes it again.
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
        if self.log_id() == log {
            self.header().ended.load(Relaxed) % (1 << INDEX_BITS)
        } else {
            0
        }
    }

    /// Raises the index of [`Segment::ended_index`]. Call it before the memory of that allocation
    /// is zeroed.
    pub fn raise_ended_index(&self, log: u64, index: u64) {
        let index = index.max(self.ended_index(log));
        self.header()
            .ended
            .store((log << INDEX_BITS) | index, Release);
    }

    /// Path of the log that was applied last, if it was stored.
    pub fn log_path(&self) -> Option<PathBuf> {
        self.header().log_path()
    }

    /// Stores the path of the log. A path that is too long is not stored.
    pub fn set_log_path(&self, path: &Path) {
        store_bytes(&self.header().log_path, path.as_os_str().as_bytes());
    }

    /// Text with the addresses of other servers, for a server that has lost its log. It may be
    /// empty.
    pub fn seeds(&self) -> String {
        load_bytes(&self.header().seeds)
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .unwrap_or_default()
    }

    /// Stores [`Segment::seeds`]. A text above [`SEEDS_MAX_BYTES`](crate::SEEDS_MAX_BYTES) is not
    /// stored.
    pub fn set_seeds(&self, text: &str) {
        store_bytes(&self.header().seeds, text.as_bytes());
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
        load_bytes(&self.log_path).map(|bytes| OsString::from_vec(bytes).into())
    }
}

/// Stores bytes behind their length, which is the first word. Too many bytes leave the field empty.
fn store_bytes(field: &[AtomicU64], bytes: &[u8]) {
    let len_bytes = &field[0];
    let words = &field[1..];
    // While the bytes change, there are none.
    len_bytes.store(0, Release);
    if bytes.len() <= 8 * words.len() {
        for (word, eight) in words.iter().zip(bytes.chunks(8)) {
            let mut padded = [0; 8];
            padded[..eight.len()].copy_from_slice(eight);
            word.store(u64::from_le_bytes(padded), Release);
        }
        len_bytes.store(bytes.len() as u64, Release);
    }
}

/// The bytes of [`store_bytes`], unless there are none.
fn load_bytes(field: &[AtomicU64]) -> Option<Vec<u8>> {
    let len_bytes = usize::try_from(field[0].load(Acquire)).ok()?;
    let bytes: Vec<u8> = field[1..]
        .iter()
        .flat_map(|word| word.load(Relaxed).to_le_bytes())
        .collect();
    bytes
        .get(..len_bytes)
        .filter(|bytes| !bytes.is_empty())
        .map(<[u8]>::to_vec)
}
