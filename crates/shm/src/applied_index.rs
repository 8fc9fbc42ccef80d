//! Header fields that record how much of the metadata log (Raft) has been applied to this memory.
//!
//! When a log entry allocates memory, the server zeroes that memory and then stores the entry's
//! index as the *applied index*. A restarted server therefore doesn't zero the memory a second
//! time, which would destroy what the new owner has written.
//!
//! The header word `ended` holds the index of the last entry that ended an allocation here, for
//! example by freeing it. Clients that read the segment directly watch this word to notice that
//! their allocation might be gone. A restarted server accepts no request for an allocation until
//! its log has caught up with that entry.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use crate::layout::SegmentHeader;
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The header word `ended` identifies the last Raft log entry that ended an allocation, for example
/// by freeing it. This many low bits hold the entry's index, and the rest holds part of the log's
/// ID. Clients watch the word for changes, so it must differ even if a new log reaches the same
/// index.
const INDEX_BITS: u32 = 48;

impl Segment {
    /// Returns the ID of the Raft log that is applied to this memory, or 0 if there is none yet.
    /// This is also the cluster ID.
    pub fn log_id(&self) -> u64 {
        self.header().applied_log.load(Acquire)
    }

    /// Returns the index of the last entry of the Raft log `log` whose newly allocated memory has
    /// been zeroed. Returns 0 if there is no such entry, or if this memory follows a different log.
    pub fn applied_index(&self, log: u64) -> u64 {
        // Only one server thread writes these words. The load is Acquire so that a snapshot which
        // records this index also sees the memory zeroed.
        if self.log_id() == log {
            self.header().applied_index.load(Acquire)
        } else {
            0
        }
    }

    /// Records that the Raft log `log` has been applied up to `index`. Call this only after zeroing
    /// the newly allocated memory, so that a crash in between makes the next server zero it again.
    pub fn set_applied_index(&self, log: u64, index: u64) {
        let header = self.header();
        if header.applied_log.load(Relaxed) != log {
            // The log ID and the index can't change atomically. Clear the ID first, so that nobody
            // pairs the index of one log with the ID of the other.
            header.applied_log.store(0, Release);
            header.applied_index.store(index, Release);
            header.applied_log.store(log, Release);
        }
        header.applied_index.store(index, Release);
    }

    /// Returns the index of the last entry of the Raft log `log` that ended an allocation in this
    /// memory, for example by freeing it. Returns 0 if there is none.
    pub fn ended_index(&self, log: u64) -> u64 {
        if self.log_id() == log {
            self.header().ended.load(Relaxed) % (1 << INDEX_BITS)
        } else {
            0
        }
    }

    /// Raises [`Segment::ended_index`] to at least `index`. Call this before the memory of the
    /// ended allocation is zeroed, so that clients which read the segment directly notice the
    /// reuse.
    pub fn raise_ended_index(&self, log: u64, index: u64) {
        let index = index.max(self.ended_index(log));
        self.header()
            .ended
            .store((log << INDEX_BITS) | index, Release);
    }

    /// Returns the path of the Raft log file that was last applied to this memory, if known.
    pub fn log_path(&self) -> Option<PathBuf> {
        self.header().log_path()
    }

    /// Stores the path of the Raft log file. A path that doesn't fit clears the field instead.
    pub fn set_log_path(&self, path: &Path) {
        store_bytes(&self.header().log_path, path.as_os_str().as_bytes());
    }

    /// Returns the stored addresses of other servers as text, which may be empty. A server that has
    /// lost its Raft log uses them to find the cluster again.
    pub fn seeds(&self) -> String {
        load_bytes(&self.header().seeds)
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .unwrap_or_default()
    }

    /// Stores the text that [`Segment::seeds`] returns. A text longer than
    /// [`SEEDS_MAX_BYTES`](crate::SEEDS_MAX_BYTES) clears the field instead.
    pub fn set_seeds(&self, text: &str) {
        store_bytes(&self.header().seeds, text.as_bytes());
    }
}

impl SegmentReader {
    /// Returns the ID of the Raft log that is applied to this memory, like [`Segment::log_id`].
    pub fn log_id(&self) -> u64 {
        self.header().applied_log.load(Relaxed)
    }

    /// Returns the path of the Raft log file that was last applied to this memory, if known.
    pub fn log_path(&self) -> Option<PathBuf> {
        self.header().log_path()
    }
}

impl SegmentHeader {
    fn log_path(&self) -> Option<PathBuf> {
        load_bytes(&self.log_path).map(|bytes| OsString::from_vec(bytes).into())
    }
}

/// Stores `bytes` in a header field whose first word is the length. If they don't fit, the field is
/// left empty.
fn store_bytes(field: &[AtomicU64], bytes: &[u8]) {
    let len_bytes = &field[0];
    let words = &field[1..];
    // Set the length to 0 first, so that a crash leaves an empty field rather than a garbled one.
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

/// Reads a header field that [`store_bytes`] wrote. Returns `None` if the field is empty.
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
