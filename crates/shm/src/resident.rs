//! Bounds how much of a server's shared-memory segment counts as a client's resident memory (RSS),
//! and tells which reads would fault so often that a request is cheaper.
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
//! The server has all pages mapped, so we leave it the reads that would mostly fault. To let a
//! table that is read often end up mapped nevertheless, each such read maps a few of its pages.
//!
//! We can't tell how much a fault has mapped, so we assume the worst for each purpose: a whole
//! *region* of 2 MiB for the budget, but only a *window* of 64 KiB when we predict faults.
//!
//! We don't use `pread` instead, although it needs no page tables: it was measured to be four to
//! six times slower than a copy from mapped pages, both for small reads and for large copies.
//!
//! There are no locks, so a thread can be stopped or forked at any point. The counts only steer
//! when we drop pages and never affect the bytes that are read, so relaxed ordering is enough.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, AtomicUsize};

use crate::layout::BLOCK_BYTES;
use crate::map::Map;
use crate::reader::SegmentReader;
use crate::span::Span;

/// The aligned address range that a read fault normally maps: the default of `fault_around_bytes`.
const WINDOW_BYTES: usize = 64 << 10;

/// The aligned address range that one page table of 4 KiB pages covers. No fault maps more than
/// that, whether through fault-around, a large folio or a huge page. Kernels with larger base pages
/// also have larger huge pages, which [`BoundedReader::new`] refuses.
const REGION_BYTES: usize = 2 << 20;

const WINDOW_BLOCKS: u64 = (WINDOW_BYTES / BLOCK_BYTES) as u64;
const REGION_WINDOWS: usize = REGION_BYTES / WINDOW_BYTES;
const WORD_BITS: usize = u32::BITS as usize;
const _: () = assert!(REGION_WINDOWS == WORD_BITS, "a word of windows is a region");

/// The cost of a page fault. Our unit of cost is what the server needs to read from one block,
/// about half a microsecond.
const FAULT_COST: u64 = 14;

/// Sending this many bytes through the socket costs one unit. A whole window thus costs more to
/// send than to fault in, so we always read a scan directly.
const SENT_BYTES_PER_COST: u64 = 2048;

/// The cost of a request's round trip.
const ROUND_TRIP_COST: u64 = 4 * FAULT_COST;

/// A read that we leave to the server spends its cost divided by this on mapping pages.
const WARMING_DIVISOR: u64 = 8;

/// How many bytes of server memory a process initially keeps resident, divided equally among the
/// segments that it has mapped. This budget grows when the process rereads pages that we dropped.
const BASE_BYTES: u64 = 16 << 20;

/// The lower bound on each segment's budget of resident bytes. A small array and its seqlocks can
/// each straddle two regions.
const MIN_BYTES: u64 = 4 * REGION_BYTES as u64;

/// The part of the limit that we set aside for a segment's header and its two area bitmaps. Every
/// read needs them, so we don't track them.
const UNTRACKED_BYTES: u64 = 3 * REGION_BYTES as u64;

/// The most bytes of server memory that this process keeps resident. See [`set_resident_limit`].
static LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);

/// The number of [`BoundedReader`]s in this process.
static READERS: AtomicU64 = AtomicU64::new(0);

/// Limits how many bytes of local servers' memory stay in the resident memory (RSS) of this process
/// after it has read them. Each local server gets an equal share, but at least 14 MiB.
///
/// By default there is no limit. A single sequential scan leaves only about 16 MiB resident. Memory
/// that is read repeatedly stays resident, and so does memory that is read in random order, because
/// returning to the same 64 KiB range counts as a repeated read. If such a working set exceeds the
/// limit, scattered reads are sent to the server. The limit doesn't apply to memory that the
/// program maps itself.
pub fn set_resident_limit(bytes: u64) {
    LIMIT_BYTES.store(bytes, Relaxed);
}

/// A [`SegmentReader`] that keeps only a bounded part of the segment in the page tables.
pub struct BoundedReader {
    reader: SegmentReader,
    /// The address of the region in which the mapping starts. Our bitmaps count from it.
    origin: usize,
    /// A bitmap of the windows that we have read since we last dropped their pages.
    mapped: Box<[AtomicU32]>,
    /// A bitmap of the windows of data that we have ever read, directly or through the server.
    seen: Box<[AtomicU32]>,
    /// A bitmap of the regions in which we have mapped at least one window.
    resident: Box<[AtomicU32]>,
    /// The number of bits set in `resident`. It can briefly be negative, because a bit can be
    /// cleared before the thread that set it has counted it.
    resident_regions: AtomicI64,
    /// The highest bit that was ever set in `resident`.
    last_region: AtomicUsize,
    /// The number of windows by which repeated reads have grown the budget.
    granted_windows: AtomicU64,
    /// What we may spend on faults although a request would be cheaper; see [`FAULT_COST`]. The
    /// initial credit lets a program with little data do without requests.
    credit: AtomicU64,
}

impl std::fmt::Debug for BoundedReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.reader.fmt(f)
    }
}

impl BoundedReader {
    /// Starts tracking the pages of `reader`. The caller must report each read by calling
    /// [`BoundedReader::record_read`] or [`BoundedReader::record_block`].
    ///
    /// Returns `None` if a single fault can map more than a region. That takes transparent huge
    /// pages on top of base pages of 16 or 64 KiB, where one huge page has 32 or 512 MiB and so
    /// exceeds the whole budget.
    pub fn new(reader: SegmentReader) -> Option<BoundedReader> {
        if reader.max_page_bytes()? > REGION_BYTES as u64 {
            return None;
        }
        let reader = reader.without_file();
        let addresses = reader.map.addresses();
        let origin = addresses.start - addresses.start % REGION_BYTES;
        let regions = (addresses.end - origin).div_ceil(REGION_BYTES);
        // The bitmaps of an on-demand segment take megabytes, most of which we never touch.
        // SAFETY: zero is a valid `AtomicU32`.
        let bitmap = |words| unsafe { Box::new_zeroed_slice(words).assume_init() };
        READERS.fetch_add(1, Relaxed);
        Some(BoundedReader {
            reader,
            origin,
            mapped: bitmap(regions),
            seen: bitmap(regions),
            resident: bitmap(regions.div_ceil(WORD_BITS)),
            resident_regions: AtomicI64::new(0),
            last_region: AtomicUsize::new(0),
            granted_windows: AtomicU64::new(0),
            credit: AtomicU64::new(BASE_BYTES / WINDOW_BYTES as u64 * FAULT_COST),
        })
    }

    /// Returns the reader whose pages we track.
    #[inline]
    pub fn reader(&self) -> &SegmentReader {
        &self.reader
    }

    /// Whether we expect to read all of `span` without a page fault.
    #[inline]
    pub fn is_mapped(&self, span: Span) -> bool {
        self.block_per_window(span)
            .all(|block| self.is_block_mapped(block))
    }

    /// Decides whether a call that touches every block of `spans` should read them directly, and
    /// not with a request. If it shouldn't, we map a few of its pages for later calls. `lengths`
    /// has the number of bytes in each range that the request would list.
    pub fn admit(
        &self,
        spans: impl Iterator<Item = Span>,
        lengths: impl Iterator<Item = u64>,
    ) -> bool {
        // Copying the blocks costs the same here as on the server, so a direct read saves only the
        // round trip and the bytes sent. A column sends few bytes per block, so it saves little.
        let sending_cost: u64 = lengths.map(|len| len.div_ceil(SENT_BYTES_PER_COST)).sum();
        let saving = ROUND_TRIP_COST + sending_cost;
        let mut request_cost = ROUND_TRIP_COST;
        let mut faulting = Vec::new();
        for span in spans {
            request_cost += span.blocks().end - span.blocks().start;
            for block in self.block_per_window(span) {
                if !self.is_block_mapped(block) {
                    faulting.push(block);
                }
            }
        }
        faulting.sort_unstable();
        faulting.dedup_by_key(|block| self.data_window(*block));
        let fault_cost = faulting.len() as u64 * FAULT_COST;
        if fault_cost <= saving || self.spend(fault_cost - saving) {
            return true;
        }
        self.warm(&faulting, request_cost / WARMING_DIVISOR);
        false
    }

    /// Maps some of those `blocks` whose windows were read before, for about `allowance`.
    fn warm(&self, blocks: &[u64], allowance: u64) {
        let mut repeated = Vec::new();
        for &block in blocks {
            if !set_bit(&self.seen, self.data_window(block)) {
                repeated.push(block);
            }
        }
        // Consecutive calls of a single pass can share a window.
        if repeated.len() <= 1 {
            return;
        }
        let needed = repeated.len() as u64 * FAULT_COST;
        self.credit.fetch_add(allowance.min(needed), Relaxed);
        for block in repeated {
            // A new region also needs a page table, and its seqlocks probably fault too.
            let is_new = !is_set(&self.resident, self.data_window(block) / REGION_WINDOWS);
            let faults = if is_new { 3 } else { 1 };
            if !self.spend(faults * FAULT_COST) {
                return;
            }
            if is_new {
                self.granted_windows
                    .fetch_add(REGION_WINDOWS as u64, Relaxed);
            }
            let byte = self
                .reader
                .span(block * BLOCK_BYTES as u64, 1)
                .expect("a block of a span");
            // We only want the fault. If the block can't be read, the server will say so.
            let _ = self.reader.read_into(byte, std::hint::black_box(&mut [0]));
            self.record_block(block);
        }
    }

    /// Takes `cost` from the credit. Returns false if there isn't enough.
    fn spend(&self, cost: u64) -> bool {
        let remainder = |credit: u64| credit.checked_sub(cost);
        self.credit.try_update(Relaxed, Relaxed, remainder).is_ok()
    }

    /// Counts the pages of `span` as resident, and drops pages from the page tables if too many are
    /// resident. Call this after reading `span`, not before. Otherwise another thread could drop
    /// the pages between this call and the read, which would map them again without being counted.
    #[inline]
    pub fn record_read(&self, span: Span) {
        for block in self.block_per_window(span) {
            self.record_block(block);
        }
    }

    /// Like [`BoundedReader::record_read`], for one block. A scattered read must call this after
    /// each block, because each one can map a whole region.
    #[inline]
    pub fn record_block(&self, block: u64) {
        if !self.is_block_mapped(block) {
            self.record_fault(block);
        }
    }

    #[inline(never)]
    fn record_fault(&self, block: u64) {
        let window = self.data_window(block);
        self.mark_mapped(window);
        if !set_bit(&self.seen, window) {
            self.granted_windows.fetch_add(1, Relaxed);
        }
        // The read also touched the block's seqlock, which is stored in a separate table. At 1/64
        // of the size of the data, that table is too large to ignore. Later reads within the same
        // 64 KiB of data won't get here, so we also count the seqlocks of the neighboring blocks.
        let lowest = block.saturating_sub(WINDOW_BLOCKS);
        let highest = (block + WINDOW_BLOCKS).min(self.reader.blocks() - 1);
        for neighbor in [lowest, highest] {
            let entry = std::ptr::from_ref(self.map().entry(neighbor));
            self.mark_mapped(self.window_of(entry.addr()));
        }
        if self.resident_regions.load(Relaxed) > self.budget_regions() {
            self.drop_pages();
        }
    }

    fn mark_mapped(&self, window: usize) {
        set_bit(&self.mapped, window);
        let region = window / REGION_WINDOWS;
        if set_bit(&self.resident, region) {
            self.last_region.fetch_max(region, Relaxed);
            self.resident_regions.fetch_add(1, Relaxed);
        }
    }

    fn budget_regions(&self) -> i64 {
        let readers = READERS.load(Relaxed);
        // We grant slightly more than a window, to leave room for the seqlocks of its blocks.
        let grant = (WINDOW_BYTES + WINDOW_BYTES / 32) as u64;
        let granted = self.granted_windows.load(Relaxed).saturating_mul(grant);
        let wanted = BASE_BYTES / readers + granted;
        let limit = (LIMIT_BYTES.load(Relaxed) / readers).saturating_sub(UNTRACKED_BYTES);
        (wanted.min(limit).max(MIN_BYTES) / REGION_BYTES as u64) as i64
    }

    /// Drops all pages that we count as resident from the page tables. We skip the parts of the
    /// mapping that haven't been read since the last drop, because the kernel would waste time
    /// walking the empty page tables that earlier reads left there.
    #[cold]
    fn drop_pages(&self) {
        let last_word = self.last_region.load(Relaxed) / WORD_BITS;
        self.map().set_tracks_recency(false);
        for (index, word) in self.resident[..=last_word].iter().enumerate() {
            if word.load(Relaxed) == 0 {
                continue;
            }
            // Clear the bits before dropping the pages, so that a concurrent read which faults the
            // pages back in finds its bit clear and counts them again.
            let bits = word.swap(0, Relaxed);
            self.resident_regions
                .fetch_sub(i64::from(bits.count_ones()), Relaxed);
            for bit in (0..WORD_BITS).filter(|bit| bits & (1 << bit) != 0) {
                let region = index * WORD_BITS + bit;
                self.mapped[region].store(0, Relaxed);
                let start = self.origin + region * REGION_BYTES;
                self.map().drop_pages(start..start + REGION_BYTES);
            }
        }
        self.map().set_tracks_recency(true);
    }

    /// Yields the first block of `span` in each window that it touches.
    #[inline]
    fn block_per_window(&self, span: Span) -> impl Iterator<Item = u64> {
        let mut rest = span.blocks();
        std::iter::from_fn(move || {
            let block = rest.next()?;
            let within = self.map().block(block).addr() % WINDOW_BYTES / BLOCK_BYTES;
            rest.start = block + WINDOW_BLOCKS - within as u64;
            Some(block)
        })
    }

    #[inline]
    fn is_block_mapped(&self, block: u64) -> bool {
        is_set(&self.mapped, self.data_window(block))
    }

    #[inline]
    fn data_window(&self, block: u64) -> usize {
        self.window_of(self.map().block(block).addr())
    }

    #[inline]
    fn map(&self) -> &Map {
        &self.reader.map
    }

    /// Returns the bitmap index of the 64 KiB range that contains the virtual address `address`.
    #[inline]
    fn window_of(&self, address: usize) -> usize {
        (address - self.origin) / WINDOW_BYTES
    }
}

impl Drop for BoundedReader {
    fn drop(&mut self) {
        READERS.fetch_sub(1, Relaxed);
    }
}

#[inline]
fn is_set(bitmap: &[AtomicU32], index: usize) -> bool {
    bitmap[index / WORD_BITS].load(Relaxed) & (1 << (index % WORD_BITS)) != 0
}

/// Sets bit number `index`, and returns whether it was clear. We check with a plain load first, so
/// that threads don't contend for the cache line in the common case that the bit is already set.
fn set_bit(bitmap: &[AtomicU32], index: usize) -> bool {
    let bit = 1 << (index % WORD_BITS);
    !is_set(bitmap, index) && bitmap[index / WORD_BITS].fetch_or(bit, Relaxed) & bit == 0
}
