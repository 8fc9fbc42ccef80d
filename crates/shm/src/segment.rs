//! The [`Segment`] type, through which a server accesses its own memory.
//!
//! This module contains its identity, statistics and shutdown. Other modules add more methods:
//! `open` creates or reopens a segment, `block` reads and writes it, and `cut` supports snapshots.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::error::ShmError;
use crate::export::PageTables;
use crate::file::object::{FileId, SegmentFile};
use crate::layout::{BLOCK_BYTES, ENTRY_BYTES, SegmentHeader, SegmentState};
use crate::map::{Map, page_bytes};
use crate::mutant::{self, Mutant};
use crate::shadow::{Shadow, ShadowAccount};
use crate::span::{Span, Word8, Word16};

/// The number of stream locks. Unrelated calls should rarely share one, but each snapshot cut takes
/// them all. A prime spreads records evenly, whatever the distance between them.
const STREAM_LOCKS: usize = 1021;

/// The shared memory that this server process serves. Any number of threads can use it
/// concurrently.
///
/// A `Segment` holds the lock on its file, so no other server can open it. The mapping is writable,
/// and its memory is allocated before it is used.
///
/// Dropping it closes the file but keeps all data, just as a crash would, and the next server takes
/// over the same memory.
pub struct Segment {
    pub(crate) map: Map,
    pub(crate) file: SegmentFile,
    pub(crate) shadow: Mutex<Shadow>,
    /// Held for one step of reserving or releasing areas. It comes after `shadow`, a redo slot and
    /// a stream in the lock order, and before blocks.
    pub(crate) areas: Mutex<()>,
    /// How much memory a snapshot's shadow pages have taken, and can still take.
    pub(crate) shadow_account: ShadowAccount,
    pub(crate) can_punch_holes: bool,
    /// The number of torn (poisoned) blocks. This is just a statistic, so accesses are Relaxed.
    pub(crate) torn: AtomicU64,
    /// The ID to try first for the next mapping. This is just a hint, so accesses are Relaxed.
    pub(crate) next_mapping: std::sync::atomic::AtomicU32,
    repaired: u64,
    pub(crate) mutant: Mutant,
    /// Controls the page tables of programs that map the segment. It is set once, before any
    /// program is allowed to map.
    pub(crate) page_tables: OnceLock<Arc<dyn PageTables>>,
    /// The number of programs' page faults that we are currently handling.
    pub(crate) faults: AtomicU64,
    /// The semaphores of open streams (see the module `stream`). Each one covers the stream records
    /// whose word index has the same remainder.
    pub(crate) stream_locks: Vec<std::sync::atomic::AtomicU32>,
}

/// Tells whether [`Segment::open`] created a new segment or took over an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opened {
    /// The segment is new, and all bytes are zero.
    Created,
    /// We took over an earlier server's segment with all its data.
    TakenOver {
        /// Whether the earlier server shut down cleanly.
        clean: bool,
        /// The number of blocks whose unfinished write was replayed.
        repaired: u64,
        /// The number of blocks that were left half-written and couldn't be repaired, because their
        /// redo record was missing or damaged.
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
        // A hole beyond the end of the file changes nothing.
        let end = map.regions().file_bytes;
        let can_punch_holes = file.punch(end..end + BLOCK_BYTES as u64).is_ok();
        Segment {
            map,
            file,
            shadow: Mutex::new(Shadow { is_in_use: false }),
            areas: Mutex::new(()),
            shadow_account: ShadowAccount::default(),
            can_punch_holes,
            torn: AtomicU64::new(torn),
            next_mapping: 0.into(),
            repaired,
            mutant: mutant::active(),
            page_tables: OnceLock::new(),
            faults: AtomicU64::new(0),
            stream_locks: (0..STREAM_LOCKS).map(|_| 0.into()).collect(),
        }
    }

    /// Whether the segment can give memory back to the system. In gVisor it can't, so it keeps its
    /// areas and shadow pages for reuse.
    pub fn can_punch_holes(&self) -> bool {
        self.can_punch_holes
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    /// Returns the span of `len_bytes` at `offset`, or `None` if it doesn't lie inside the segment.
    #[inline]
    pub fn span(&self, offset: u64, len_bytes: u64) -> Option<Span> {
        Span::new(offset, len_bytes, self.k_bytes())
    }

    /// Returns the 8-byte word at `offset`, or `None` if it is unaligned or outside the segment.
    pub fn word8(&self, offset: u64) -> Option<Word8> {
        Word8::new(offset, self.k_bytes())
    }

    /// Returns the 16-byte word at `offset`, or `None` if it is unaligned or outside the segment.
    pub fn word16(&self, offset: u64) -> Option<Word16> {
        Word16::new(offset, self.k_bytes())
    }

    /// Returns the size of the segment's data in bytes.
    #[inline]
    pub fn k_bytes(&self) -> u64 {
        self.map.regions().k_bytes
    }

    /// Exposes the data as a slice of atomic words. This is only for benchmarks, because such
    /// accesses bypass locking and snapshots.
    pub fn raw_words(&self) -> &[AtomicU64] {
        // SAFETY: the data is page-aligned and stays mapped while `self` is borrowed. Atomics
        // tolerate racing accesses.
        unsafe { std::slice::from_raw_parts(self.map.block(0).cast(), self.k_bytes() as usize / 8) }
    }

    /// Returns the number of blocks in the segment.
    pub fn blocks(&self) -> u64 {
        self.map.regions().blocks()
    }

    /// Returns the blocks of this unreplicated segment that overlap a range of cluster addresses.
    pub fn blocks_overlapping(&self, addresses: Range<u64>) -> Range<u64> {
        let bytes = self.clip(addresses);
        bytes.start / BLOCK_BYTES as u64..bytes.end.div_ceil(BLOCK_BYTES as u64)
    }

    /// Like [`Segment::blocks_overlapping`], without the blocks that are only partly covered.
    pub fn blocks_within(&self, addresses: Range<u64>) -> Range<u64> {
        let bytes = self.clip(addresses);
        bytes.start.div_ceil(BLOCK_BYTES as u64)..bytes.end / BLOCK_BYTES as u64
    }

    /// Converts cluster addresses to offsets, and cuts off what lies on other servers.
    fn clip(&self, addresses: Range<u64>) -> Range<u64> {
        let first = u64::from(self.server()) * self.k_bytes();
        let offset = |addr: u64| addr.saturating_sub(first).min(self.k_bytes());
        offset(addresses.start)..offset(addresses.end)
    }

    /// Path of the segment's file.
    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// Returns the device and inode number of the segment's file.
    pub fn file_id(&self) -> Result<FileId, ShmError> {
        Ok(FileId::of(&self.file.stat()?))
    }

    /// Returns the ID of the server that the segment belongs to.
    pub fn server(&self) -> u32 {
        self.header().id.load(Relaxed)
    }

    /// Returns the random ID that the segment was given at its creation.
    pub fn segment_id(&self) -> [u8; 16] {
        words_to_bytes(&self.header().segment_id)
    }

    /// Returns the server's incarnation number, which grows each time a server opens the segment or
    /// replaces its contents.
    pub fn incarnation(&self) -> u64 {
        self.header().incarnation.load(Relaxed)
    }

    /// Returns the number of torn (half-written or lost) blocks. Reading such a block fails until
    /// it is overwritten completely.
    pub fn torn_blocks(&self) -> u64 {
        self.torn.load(Relaxed)
    }

    /// Returns the number of half-written blocks that crash recovery repaired when this server
    /// opened the segment.
    pub fn repaired_blocks(&self) -> u64 {
        self.repaired
    }

    /// Returns the total size of the blocks that have ever been written. This scans the whole block
    /// table, which takes about a millisecond per GiB of data.
    pub fn bytes_used(&self) -> u64 {
        self.map.bytes_used()
    }

    /// Returns how often a block has been changed, for statistics. Each period in which programs
    /// could store to it directly counts as one change.
    pub fn changes(&self, block: u64) -> u64 {
        self.map.peek(block).seq.load(Relaxed).div_ceil(2)
    }

    /// Returns the segment's memory overhead in bytes: the header, block table, redo slots, Paxos
    /// registers and progress records.
    pub fn table_bytes(&self) -> u64 {
        let mut bytes = self.map.regions().fixed_bytes();
        for blocks in self.map.table_ranges(0..u64::MAX) {
            bytes += (blocks.end - blocks.start) * ENTRY_BYTES as u64;
            bytes = bytes.next_multiple_of(page_bytes());
        }
        bytes
    }

    /// Records that the server has shut down cleanly. The segment must not be used afterwards. Its
    /// data remains for the next server.
    pub fn mark_clean(&self) {
        self.header().pid.store(0, Relaxed);
        self.header().state.store(SegmentState::CLEAN, Release);
    }

    /// Deletes the segment. Processes that still map it see that its state is now retired, and the
    /// kernel frees the memory once they have all unmapped it.
    pub fn retire_and_unlink(self) -> Result<(), ShmError> {
        self.retire();
        self.file.unlink()
    }

    /// Tells the processes that map the segment to stop using it.
    pub(crate) fn retire(&self) {
        self.header().state.store(SegmentState::RETIRED, SeqCst);
    }
}

/// Concatenates two words into 16 little-endian bytes.
pub(crate) fn words_to_bytes(words: &[AtomicU64; 2]) -> [u8; 16] {
    let [low, high] = words
        .each_ref()
        .map(|word| word.load(Relaxed).to_le_bytes());
    std::array::from_fn(|i| if i < 8 { low[i] } else { high[i - 8] })
}
