//! Bounds how much of a server's shared-memory segment counts as a client's resident memory (RSS).
//!
//! Every page that a client reads through its mapping stays in its page tables, and so in its RSS,
//! although the page belongs to the server and costs no extra memory. Supervisors such as Dask
//! pause or kill a process because of that figure. So we track which parts of the mapping we have
//! touched, and drop them with `MADV_DONTNEED` when they exceed a budget.
//!
//! Dropping a page is nearly free if it is never read again, as in a scan. Reading it again costs a
//! page fault, which makes a small random read more than ten times slower. We therefore grow the
//! budget with each *refault*, a read of something that we dropped earlier, much as the kernel
//! detects its working set. [`set_resident_limit`] caps that growth.
//!
//! We don't use `pread` instead, although it needs no page tables: it was measured to be four to
//! six times slower than a copy from mapped pages, both for small reads and for large copies.
//!
//! There are no locks, so a thread can be stopped or forked at any point. The counts only steer
//! when we drop pages and never affect the bytes that are read, so relaxed ordering is enough.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};

use crate::layout::BLOCK_BYTES;
use crate::map::Map;
use crate::reader::SegmentReader;
use crate::span::Span;

/// We track resident memory in *windows*, aligned address ranges of this size. It matches the
/// kernel's `fault_around_bytes`, so a read fault maps the whole window around its address.
const WINDOW_BYTES: usize = 64 << 10;

/// The number of 64 KiB address ranges (windows) that one `u64` of a bitmap tracks, one per bit.
const WORD_WINDOWS: usize = u64::BITS as usize;

/// How many bytes of server memory a process initially keeps resident, divided equally among the
/// segments that it has mapped. This budget grows when the process rereads pages that we dropped.
const BASE_BYTES: u64 = 16 << 20;

/// The lower bound on each segment's budget of resident bytes. It leaves room for a few of the
/// largest reads that the client copies out of a segment in one step.
const MIN_BYTES: u64 = 4 << 20;

/// The most bytes of server memory that this process keeps resident. See [`set_resident_limit`].
static LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);

/// The number of [`BoundedReader`]s in this process.
static READERS: AtomicU64 = AtomicU64::new(0);

/// Limits how many bytes of local servers' memory stay in the resident memory (RSS) of this process
/// after it has read them. Each local server gets an equal share, but at least 4 MiB.
///
/// By default there is no limit. A single sequential scan leaves only about 16 MiB resident. Memory
/// that is read repeatedly stays resident, and so does memory that is read in random order, because
/// returning to the same 64 KiB range counts as a repeated read. If such a working set exceeds the
/// limit, reads slow down because of page faults. The limit doesn't apply to memory that the
/// program maps itself.
pub fn set_resident_limit(bytes: u64) {
    LIMIT_BYTES.store(bytes, Relaxed);
}

/// A [`SegmentReader`] that keeps only a bounded part of the segment in the page tables.
pub struct BoundedReader {
    reader: SegmentReader,
    /// The mapping's start address divided by [`WINDOW_BYTES`]. The bitmaps below have one bit per
    /// window (an aligned 64 KiB address range), and bit 0 stands for the window with this number.
    first_window: usize,
    /// A bitmap of the 64 KiB ranges that we have read since we last dropped their pages.
    resident: Box<[AtomicU64]>,
    /// A bitmap of the 64 KiB ranges of data that we have ever read. If a range is set here but not
    /// in `resident`, we have dropped its pages, and reading it again counts in `refaults`.
    seen: Box<[AtomicU64]>,
    /// The number of bits set in `resident`. It can briefly be negative, because a bit can be
    /// cleared before the thread that set it has counted it.
    resident_windows: AtomicI64,
    /// The highest bit that was ever set in `resident`.
    last_window: AtomicUsize,
    refaults: AtomicU64,
}

impl std::fmt::Debug for BoundedReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.reader.fmt(f)
    }
}

impl BoundedReader {
    /// Starts tracking the pages of `reader`. The caller must report each read by calling
    /// [`BoundedReader::record_read`].
    pub fn new(reader: SegmentReader) -> BoundedReader {
        let addresses = reader.map.addresses();
        let first_window = addresses.start / WINDOW_BYTES;
        let words = (addresses.end / WINDOW_BYTES - first_window) / WORD_WINDOWS + 1;
        // The bitmaps of an on-demand segment take megabytes, most of which we never touch.
        // SAFETY: zero is a valid `AtomicU64`.
        let bitmap = || unsafe { Box::new_zeroed_slice(words).assume_init() };
        READERS.fetch_add(1, Relaxed);
        BoundedReader {
            reader,
            first_window,
            resident: bitmap(),
            seen: bitmap(),
            resident_windows: AtomicI64::new(0),
            last_window: AtomicUsize::new(0),
            refaults: AtomicU64::new(0),
        }
    }

    /// Returns the reader whose pages we track.
    #[inline]
    pub fn reader(&self) -> &SegmentReader {
        &self.reader
    }

    /// Counts the pages of `span` as resident, and drops pages from the page tables if too many are
    /// resident. Call this after reading `span`, not before. Otherwise another thread could drop
    /// the pages between this call and the read, which would map them again without being counted.
    #[inline]
    pub fn record_read(&self, span: Span) {
        if span.len_bytes() == 0 {
            return;
        }
        let first_block = span.offset() / BLOCK_BYTES as u64;
        let last_block = (span.offset() + span.len_bytes() as u64 - 1) / BLOCK_BYTES as u64;
        let first = self.window_of(self.map().block(first_block).addr());
        let (word, bit) = bit_of(&self.resident, first);
        if first_block != last_block || word.load(Relaxed) & bit == 0 {
            self.record_blocks(first_block..=last_block);
        }
    }

    #[inline(never)]
    fn record_blocks(&self, blocks: RangeInclusive<u64>) {
        let data_window = |block: &u64| self.window_of(self.map().block(*block).addr());
        let mut has_grown = false;
        for window in data_window(blocks.start())..=data_window(blocks.end()) {
            if self.mark_resident(window) {
                has_grown = true;
                if !set_bit(&self.seen, window) {
                    self.refaults.fetch_add(1, Relaxed);
                }
            }
        }
        if !has_grown {
            return;
        }
        // The read also touched the blocks' seqlocks, which are stored in a separate table. At 1/64
        // of the size of the data, that table is too large to ignore. Later reads within the same
        // 64 KiB of data won't get here, so we also count the seqlocks of the neighboring blocks.
        let margin = (WINDOW_BYTES / BLOCK_BYTES) as u64;
        let lowest = blocks.start().saturating_sub(margin);
        let highest = (blocks.end() + margin).min(self.reader.blocks() - 1);
        let table_window =
            |block| self.window_of(std::ptr::from_ref(self.map().entry(block)).addr());
        for window in table_window(lowest)..=table_window(highest) {
            self.mark_resident(window);
        }
        if self.resident_windows.load(Relaxed) > self.budget_windows() {
            self.drop_pages();
        }
    }

    /// Counts the 64 KiB range with index `window` as resident. Returns false if it already was.
    fn mark_resident(&self, window: usize) -> bool {
        let is_new = set_bit(&self.resident, window);
        if is_new {
            self.last_window.fetch_max(window, Relaxed);
            self.resident_windows.fetch_add(1, Relaxed);
        }
        is_new
    }

    fn budget_windows(&self) -> i64 {
        let readers = READERS.load(Relaxed);
        // The budget grows each time we reread a 64 KiB range whose pages we had dropped. We add
        // slightly more than 64 KiB, to leave room for the seqlocks of the range's blocks.
        let grant = (WINDOW_BYTES + WINDOW_BYTES / 32) as u64;
        let wanted = BASE_BYTES / readers + self.refaults.load(Relaxed).saturating_mul(grant);
        let allowed = wanted.min(LIMIT_BYTES.load(Relaxed) / readers);
        (allowed.max(MIN_BYTES) / WINDOW_BYTES as u64) as i64
    }

    /// Drops all pages that we count as resident from the page tables. We skip the parts of the
    /// mapping that haven't been read since the last drop, because the kernel would waste time
    /// walking the empty page tables that earlier reads left there.
    #[cold]
    fn drop_pages(&self) {
        let last_word = self.last_window.load(Relaxed) / WORD_WINDOWS;
        for (index, word) in self.resident[..=last_word].iter().enumerate() {
            if word.load(Relaxed) == 0 {
                continue;
            }
            // Clear the bits before dropping the pages, so that a concurrent read which faults the
            // pages back in finds its bit clear and counts them again.
            let bits = word.swap(0, Relaxed);
            self.resident_windows
                .fetch_sub(i64::from(bits.count_ones()), Relaxed);
            let start = (self.first_window + index * WORD_WINDOWS) * WINDOW_BYTES;
            self.map()
                .drop_pages(start..start + WORD_WINDOWS * WINDOW_BYTES);
        }
    }

    #[inline]
    fn map(&self) -> &Map {
        &self.reader.map
    }

    /// Returns the bitmap index of the 64 KiB range that contains the virtual address `address`.
    #[inline]
    fn window_of(&self, address: usize) -> usize {
        address / WINDOW_BYTES - self.first_window
    }
}

impl Drop for BoundedReader {
    fn drop(&mut self) {
        READERS.fetch_sub(1, Relaxed);
    }
}

/// Returns the word of `bitmap` that contains bit number `window`, and the mask for that bit.
#[inline]
fn bit_of(bitmap: &[AtomicU64], window: usize) -> (&AtomicU64, u64) {
    (&bitmap[window / WORD_WINDOWS], 1 << (window % WORD_WINDOWS))
}

/// Sets bit number `window`, and returns whether it was clear. We check with a plain load first, so
/// that threads don't contend for the cache line in the common case that the bit is already set.
fn set_bit(bitmap: &[AtomicU64], window: usize) -> bool {
    let (word, bit) = bit_of(bitmap, window);
    word.load(Relaxed) & bit == 0 && word.fetch_or(bit, Relaxed) & bit == 0
}
