//! This process's allocator for the cluster heap (`--heap`). All processes under one `mcomp run`
//! share that heap. The exception is a child that was forked after its parent had mapped the heap,
//! which gets a separate copy (see `fork`).
//!
//! Each process maps the entire heap, but uses only the pages that it has obtained from the keeper.
//! It keeps some free pages in reserve, so that most allocations need no message. All bookkeeping
//! is in local memory, so the allocator itself never faults on a heap page.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use mcomp_keeper::{KeeperError, MemoryId, Request};
use mcomp_pager::MappedMemory;
use rangemap::RangeSet;
use rustix::io::Errno;
use rustix::mm::MapFlags;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use crate::filter::raw_calls;
use crate::link::Link;
use crate::pages::{self, MemoryRange, PAGE, READ_WRITE};

/// Allocations of at least this size are served from the cluster heap. Smaller ones stay local.
pub(crate) const BLOCK_BYTES_MIN: usize = 256 << 10;
/// How many bytes we prefer to request from the keeper at once, so that later allocations need no
/// message.
const BATCH_BYTES: usize = 4 << 20;
/// A process keeps at most `KEPT_BYTES_MAX` of free pages, and at most `1 / KEPT_DIVISOR` of the
/// heap. It returns the rest to the keeper.
const KEPT_BYTES_MAX: usize = 64 << 20;
const KEPT_DIVISOR: usize = 64;
const ENTIRE_HEAP: MemoryRange = MemoryRange {
    id: MemoryId::Heap,
    bytes: None,
    tag: 0,
};

/// The heap's address range, readable without a lock. Both are set once, `END` last, so a nonzero
/// `END` means that `START` is valid.
static START: AtomicUsize = AtomicUsize::new(0);
static END: AtomicUsize = AtomicUsize::new(0);

pub(crate) fn addresses() -> Option<Range<usize>> {
    let end = END.load(Acquire);
    (end != 0).then(|| START.load(Relaxed)..end)
}

/// Whether the address range overlaps the cluster heap.
#[inline]
pub(crate) fn overlaps(addresses: &Range<usize>) -> bool {
    addresses.start < END.load(Acquire) && START.load(Relaxed) < addresses.end
}

#[inline]
pub(crate) fn contains<T>(pointer: *const T) -> bool {
    overlaps(&(pointer.addr()..pointer.addr().saturating_add(1)))
}

/// This process's share of the cluster heap. All ranges are page-aligned virtual addresses.
pub(crate) struct Heap {
    pub(crate) pages: Range<usize>,
    /// The mapping of the heap's cluster memory. `None` in a forked child that has its copy of the
    /// heap in local memory, or has no copy.
    memory: Option<MappedMemory>,
    /// Pages that the keeper has assigned to this process, but that the program isn't using.
    free: RangeSet<usize>,
    /// The subset of `free` that is still all zeros, because it hasn't been used since the keeper
    /// zeroed it.
    clean: RangeSet<usize>,
    /// The length of each live malloc(3) block, by start address.
    blocks: BTreeMap<usize, usize>,
    /// The pages handed out by mmap(2). We don't track individual mappings, because a program can
    /// unmap any part of one.
    areas: RangeSet<usize>,
    /// Allocated pages that the program has passed to pthread_attr_setstack(3). A forked child is
    /// likely to crash while there are any.
    stacks: RangeSet<usize>,
}

impl Heap {
    pub(crate) fn map(link: &Link) -> Result<Heap, KeeperError> {
        // Allocators merge adjacent mappings, so we put a guard page on each side to keep local
        // mappings from touching the heap.
        let len = ENTIRE_HEAP.measure(link)? + 2 * PAGE;
        // SAFETY: without `MAP_FIXED`, no existing mapping is replaced.
        let guarded = unsafe { raw_calls::reserve_filtered(0, len, MapFlags::empty()) }?;
        let pages = guarded.start + PAGE..guarded.end - PAGE;
        // SAFETY: we just reserved these pages for the heap, and the program can't know about them
        // yet.
        let memory = unsafe {
            raw_calls::reject_zeroing(&pages)
                .and_then(|()| ENTIRE_HEAP.map(link, &pages))
                .inspect_err(|_| pages::release(&guarded))
        }?;
        // A process that wasn't started by `mcomp run` doesn't have our seccomp filter (see
        // `filter`), so it could write to our heap with process_vm_writev(2), and such writes can
        // be lost. Making this process non-dumpable forbids that for everyone but root. The call
        // can't fail.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
        START.store(pages.start, Relaxed);
        END.store(pages.end, Release);
        Ok(Heap {
            pages,
            memory: Some(memory),
            free: RangeSet::new(),
            clean: RangeSet::new(),
            blocks: BTreeMap::new(),
            areas: RangeSet::new(),
            stacks: RangeSet::new(),
        })
    }

    pub(crate) fn is_mapped(&self) -> bool {
        self.memory.is_some()
    }

    pub(crate) fn memory(&self) -> Option<&MappedMemory> {
        self.memory.as_ref()
    }

    /// Returns the pages that the program has allocated, with either `malloc` or `mmap`.
    pub(crate) fn used_pages(&self) -> RangeSet<usize> {
        let mut used = self.areas.clone();
        for (start, len) in &self.blocks {
            used.insert(*start..start + len);
        }
        used
    }

    pub(crate) fn note_stack(&mut self, pages: Range<usize>) {
        if !pages.is_empty() {
            self.stacks.insert(pages);
        }
    }

    pub(crate) fn has_stack(&self) -> bool {
        !self.stacks.is_empty()
    }

    /// Marks the heap as unmapped in a forked child. We keep the bookkeeping, so that the child can
    /// still free its blocks.
    pub(crate) fn mark_unmapped(&mut self) {
        self.memory = None;
    }

    /// In a forked child, maps the copy of the heap that the keeper has made.
    ///
    /// # Safety
    /// The heap's address range must be reserved and otherwise unused.
    pub(crate) unsafe fn remap_after_fork(&mut self, link: &Link) -> Result<(), KeeperError> {
        // SAFETY: the caller guarantees that the heap's address range is reserved.
        self.memory = Some(unsafe { ENTIRE_HEAP.map(link, &self.pages) }?);
        Ok(())
    }

    /// Allocates a block for malloc(3) and returns its address, or `None` if the heap is full.
    pub(crate) fn allocate(
        &mut self,
        link: &Link,
        len: usize,
        align: usize,
        zeroes: bool,
    ) -> Result<Option<usize>, KeeperError> {
        let Some(block) = self.allocate_pages(link, len, align.max(PAGE), zeroes)? else {
            return Ok(None);
        };
        self.blocks.insert(block.start, block.len());
        Ok(Some(block.start))
    }

    pub(crate) fn block_len(&self, start: usize) -> Option<usize> {
        self.blocks.get(&start).copied()
    }

    /// Frees the `malloc` block at `start`. Returns `false` if there is no such block.
    pub(crate) fn free_block(&mut self, link: Option<&Link>, start: usize) -> bool {
        let Some(len) = self.blocks.remove(&start) else {
            return false;
        };
        self.release_pages(link, start..start + len);
        true
    }

    /// Resizes a `malloc` block in place. Returns `false` if the pages after it aren't available.
    pub(crate) fn resize_block(
        &mut self,
        link: &Link,
        start: usize,
        len: usize,
    ) -> Result<bool, KeeperError> {
        let old_end = start + self.block_len(start).ok_or(Errno::INVAL)?;
        let end = pages::covering(pages::pointer(start), len).end;
        if end > old_end && !self.allocate_exactly(link, old_end..end, false)? {
            return Ok(false);
        }
        self.release_pages(Some(link), end..old_end);
        self.blocks.insert(start, end - start);
        Ok(true)
    }

    /// Allocates zeroed pages for mmap(2) and returns their address, or `None` if the heap is full.
    pub(crate) fn map_area(
        &mut self,
        link: &Link,
        len: usize,
    ) -> Result<Option<usize>, KeeperError> {
        let Some(area) = self.allocate_pages(link, len, PAGE, true)? else {
            return Ok(None);
        };
        self.areas.insert(area.clone());
        Ok(Some(area.start))
    }

    /// Allocates exactly these pages, zeroed, to grow an `mmap` mapping in place. Returns `false`
    /// if they aren't available.
    pub(crate) fn extend_area(
        &mut self,
        link: &Link,
        pages: Range<usize>,
    ) -> Result<bool, KeeperError> {
        let is_allocated = self.allocate_exactly(link, pages.clone(), true)?;
        if is_allocated {
            self.areas.insert(pages);
        }
        Ok(is_allocated)
    }

    pub(crate) fn unmap_areas(&mut self, link: Option<&Link>, pages: &Range<usize>) {
        for area in common(&self.areas, pages) {
            self.areas.remove(area.clone());
            self.release_pages(link, area);
        }
    }

    /// Whether all these pages are allocated to the program, either by `mmap` or within a single
    /// `malloc` block.
    pub(crate) fn is_allocated(&self, pages: &Range<usize>) -> bool {
        let in_block = self
            .blocks
            .range(..=pages.start)
            .next_back()
            .is_some_and(|(start, len)| pages.end <= start + len);
        in_block || self.is_area(pages)
    }

    pub(crate) fn is_area(&self, pages: &Range<usize>) -> bool {
        self.areas.gaps(pages).next().is_none()
    }

    /// Emulates an anonymous `MAP_FIXED` mapping over allocated pages, by zeroing them and setting
    /// their protection.
    pub(crate) fn replace(
        &self,
        link: &Link,
        pages: &Range<usize>,
        protection: c_int,
    ) -> Result<(), KeeperError> {
        self.zero(link, pages)?;
        Ok(pages::protect(pages, protection)?)
    }

    pub(crate) fn zero(&self, link: &Link, pages: &Range<usize>) -> Result<(), KeeperError> {
        link.call(Request::Zero(self.offsets(pages)))
    }

    fn allocate_pages(
        &mut self,
        link: &Link,
        len: usize,
        align: usize,
        zeroes: bool,
    ) -> Result<Option<Range<usize>>, KeeperError> {
        let Some(len) = len
            .checked_next_multiple_of(PAGE)
            .filter(|len| *len <= self.pages.len())
        else {
            return Ok(None);
        };
        let place = |free: &Range<usize>| {
            free.start
                .checked_next_multiple_of(align)
                .filter(|start| start + len <= free.end)
        };
        let room = len.saturating_add(align - PAGE);
        if self.free.iter().find_map(place).is_none() {
            let batch = room.max(BATCH_BYTES.min(self.kept_bytes()));
            if !self.fetch(link, batch, None, false)? {
                // Return all our free pages first, so that the keeper can merge them with adjacent
                // free ranges, and then ask for just what we need.
                self.trim(link, 0);
                self.fetch(link, room, None, true)?;
            }
        }
        let Some(start) = self.free.iter().find_map(place) else {
            return Ok(None);
        };
        self.use_free(link, start..start + len, zeroes)
            .map(|()| Some(start..start + len))
    }

    fn allocate_exactly(
        &mut self,
        link: &Link,
        pages: Range<usize>,
        zeroes: bool,
    ) -> Result<bool, KeeperError> {
        let missing: Vec<_> = self.free.gaps(&pages).collect();
        for gap in missing {
            if gap.end > self.pages.end || !self.fetch(link, gap.len(), Some(gap.start), false)? {
                return Ok(false);
            }
        }
        self.use_free(link, pages, zeroes).map(|()| true)
    }

    fn use_free(
        &mut self,
        link: &Link,
        pages: Range<usize>,
        zeroes: bool,
    ) -> Result<(), KeeperError> {
        if zeroes {
            for used in self.clean.gaps(&pages) {
                self.zero(link, &used)?;
            }
        }
        self.clean.remove(pages.clone());
        self.free.remove(pages);
        Ok(())
    }

    /// Requests pages from the keeper and adds them to our free list. Returns `false` if the keeper
    /// has no suitable range.
    fn fetch(
        &mut self,
        link: &Link,
        len: usize,
        at: Option<usize>,
        is_last_attempt: bool,
    ) -> Result<bool, KeeperError> {
        let at = at.map(|at| (at - self.pages.start) as u64);
        let request = Request::Allocate {
            len: len as u64,
            at,
            is_last_attempt,
        };
        let Some(offset) = link.call::<Option<u64>>(request)? else {
            return Ok(false);
        };
        let start = self.pages.start + offset as usize;
        self.free.insert(start..start + len);
        self.clean.insert(start..start + len);
        Ok(true)
    }

    fn release_pages(&mut self, link: Option<&Link>, pages: Range<usize>) {
        if pages.is_empty() {
            return;
        }
        self.stacks.remove(pages.clone());
        // The program might have changed the pages' protection. If we can't make them read-write
        // again, we leak them rather than reuse them.
        if let Some(link) = link
            && self.is_mapped()
            && pages::protect(&pages, READ_WRITE).is_ok()
        {
            self.free.insert(pages);
            self.trim(link, self.kept_bytes());
        }
    }

    fn kept_bytes(&self) -> usize {
        KEPT_BYTES_MAX.min(self.pages.len() / KEPT_DIVISOR / PAGE * PAGE)
    }

    /// Returns free ranges to the keeper, longest first, until at most `kept_bytes` remain.
    fn trim(&mut self, link: &Link, kept_bytes: usize) {
        while self.free.iter().map(Range::len).sum::<usize>() > kept_bytes {
            let longest = self
                .free
                .iter()
                .max_by_key(|free| free.len())
                .expect("some bytes are free")
                .clone();
            // If this fails, the pages are leaked until the process exits.
            let _ = link.call::<()>(Request::Free(self.offsets(&longest)));
            self.clean.remove(longest.clone());
            self.free.remove(longest);
        }
    }

    fn offsets(&self, pages: &Range<usize>) -> Range<u64> {
        (pages.start - self.pages.start) as u64..(pages.end - self.pages.start) as u64
    }
}

fn common(set: &RangeSet<usize>, pages: &Range<usize>) -> Vec<Range<usize>> {
    set.overlapping(pages)
        .map(|found| found.start.max(pages.start)..found.end.min(pages.end))
        .collect()
}
