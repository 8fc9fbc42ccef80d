//! A segment that this process serves: its identity, its counters and its end.
//!
//! `open` creates or opens it, `block` has the operations, `cut` the cuts. Any number of threads
//! may use a `Segment` at once. Dropping it closes the file and keeps all data, as a kill would:
//! the next server opens the same memory.

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::{Arc, Mutex, OnceLock};

use crate::error::ShmError;
use crate::export::PageTables;
use crate::file::object::{FileId, SegmentFile};
use crate::layout::{SegmentHeader, SegmentState};
use crate::map::Map;
use crate::mutant::{self, Mutant};
use crate::shadow::{Allowance, Shadow};
use crate::span::{Span, Word8, Word16};

/// A segment that this process serves.
///
/// * It holds the lock of the file, so no other server has the segment open.
/// * The mapping is writable, and all regions except the shadow area are allocated.
pub struct Segment {
    pub(crate) map: Map,
    pub(crate) file: SegmentFile,
    pub(crate) shadow: Mutex<Shadow>,
    /// Memory for shadow pages.
    pub(crate) allowance: Allowance,
    /// Number of torn blocks. Relaxed, because it orders nothing.
    pub(crate) torn: AtomicU64,
    /// Number that the next mapping tries first. Relaxed, because it is only a hint.
    pub(crate) next_mapping: std::sync::atomic::AtomicU32,
    repaired: u64,
    pub(crate) mutant: Mutant,
    /// Set once, before programs may map the segment.
    pub(crate) page_tables: OnceLock<Arc<dyn PageTables>>,
    /// Faults of programs that are being served.
    pub(crate) faults: AtomicU64,
}

/// Origin of a server's segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opened {
    /// The segment is new, and all bytes are zero.
    Created,
    /// The segment of an earlier server, with all its data.
    TakenOver {
        /// Whether the earlier server stopped cleanly.
        clean: bool,
        /// Blocks whose unfinished write was repeated.
        repaired: u64,
        /// Blocks that have become torn, because their redo slot has no record of the unfinished
        /// write.
        torn: u64,
    },
}

impl std::fmt::Debug for Segment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Segment")
            .field("path", &self.file.path)
            .field("k_bytes", &self.k_bytes())
            .finish_non_exhaustive()
    }
}

impl Segment {
    pub(crate) fn new(map: Map, file: SegmentFile, repaired: u64, torn: u64) -> Segment {
        Segment {
            map,
            file,
            shadow: Mutex::new(Shadow { is_in_use: false }),
            allowance: Allowance::default(),
            torn: AtomicU64::new(torn),
            next_mapping: 0.into(),
            repaired,
            mutant: mutant::active(),
            page_tables: OnceLock::new(),
            faults: AtomicU64::new(0),
        }
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    /// The checked span of `len_bytes` from `offset`, or `None` if it is not inside the segment.
    #[inline]
    pub fn span(&self, offset: u64, len_bytes: u64) -> Option<Span> {
        Span::new(offset, len_bytes, self.k_bytes())
    }

    /// The checked word of 8 bytes at `offset`, or `None` if it is unaligned or not inside the
    /// segment.
    pub fn word8(&self, offset: u64) -> Option<Word8> {
        Word8::new(offset, self.k_bytes())
    }

    /// The checked word of 16 bytes at `offset`, or `None` if it is unaligned or not inside the
    /// segment.
    pub fn word16(&self, offset: u64) -> Option<Word16> {
        Word16::new(offset, self.k_bytes())
    }

    /// Size of the data in bytes.
    #[inline]
    pub fn k_bytes(&self) -> u64 {
        self.map.regions().k_bytes
    }

    /// The data as words, in the plain shared mapping of this process. Only for benchmarks:
    /// accesses bypass locks and cuts.
    pub fn raw_words(&self) -> &[AtomicU64] {
        // SAFETY: the data begins at a page, and is mapped while `self` is borrowed. Atomics allow
        // racing accesses.
        unsafe { std::slice::from_raw_parts(self.map.block(0).cast(), self.k_bytes() as usize / 8) }
    }

    /// Number of blocks.
    pub fn blocks(&self) -> u64 {
        self.map.regions().blocks()
    }

    /// Path of the segment's file.
    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// Identity of the segment's file.
    pub fn file_id(&self) -> Result<FileId, ShmError> {
        Ok(FileId::of(&self.file.stat()?))
    }

    /// Id of the server.
    pub fn server(&self) -> u32 {
        self.header().id.load(Relaxed)
    }

    /// Random id of the segment, from its creation.
    pub fn segment_id(&self) -> [u8; 16] {
        words_to_bytes(&self.header().segment_id)
    }

    /// Incarnation of the server process; it grows each time a server opens the segment.
    pub fn incarnation(&self) -> u64 {
        self.header().incarnation.load(Relaxed)
    }

    /// Time of creation, in milliseconds since 1970.
    pub fn created_unix_ms(&self) -> u64 {
        self.header().created_unix_ms.load(Relaxed)
    }

    /// Number of torn blocks. Reads of them fail until the whole block is written.
    pub fn torn_blocks(&self) -> u64 {
        self.torn.load(Relaxed)
    }

    /// Number of blocks whose unfinished write this server repeated when it opened the segment.
    pub fn repaired_blocks(&self) -> u64 {
        self.repaired
    }

    /// Bytes in blocks that have ever been written. It reads the whole block table, about a
    /// millisecond for each GiB.
    pub fn bytes_used(&self) -> u64 {
        self.map.bytes_used()
    }

    /// Number of changes of a block, for statistics. All stores to an exported block count as one.
    pub fn changes(&self, block: u64) -> u64 {
        self.map.entry(block).seq.load(Relaxed).div_ceil(2)
    }

    /// Memory for the header, the block table, redo slots, registers and progress records, in
    /// bytes.
    pub fn table_bytes(&self) -> u64 {
        self.map.regions().shadow_offset - self.k_bytes()
    }

    /// Marks the segment as cleanly closed. No operation may follow. The data stay for the next
    /// server.
    pub fn mark_clean(&self) {
        self.header().pid.store(0, Relaxed);
        self.header().state.store(SegmentState::CLEAN, Release);
    }

    /// Deletes the segment. Processes that still map it see the state retired, and the memory is
    /// freed when the last of them has unmapped it.
    pub fn retire_and_unlink(self) -> Result<(), ShmError> {
        self.retire();
        self.file.unlink()
    }

    /// Tells the processes that map the segment to stop using it.
    pub(crate) fn retire(&self) {
        self.header().state.store(SegmentState::RETIRED, SeqCst);
    }
}

/// The sixteen bytes of two header words.
pub(crate) fn words_to_bytes(words: &[AtomicU64; 2]) -> [u8; 16] {
    let [low, high] = words
        .each_ref()
        .map(|word| word.load(Relaxed).to_le_bytes());
    std::array::from_fn(|i| if i < 8 { low[i] } else { high[i - 8] })
}
