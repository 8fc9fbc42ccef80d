//! Maps a segment into this process, and provides bounds-checked access to its regions.
//!
//! Only `Map` knows the base address. It hands out references to the header and to table entries,
//! which consist entirely of atomics, and raw pointers to the data. Those pointers are only
//! accessed through the module `copy` or by system calls.
//!
//! Accessing a mapping beyond the end of its file raises SIGBUS. So no version of mcomp ever
//! shrinks a segment, and a process checks the file size against the header before it maps the
//! file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rustix::io::Errno;
use rustix::mm::{self, Advice, MapFlags, MprotectFlags, ProtFlags};
use rustix::process::{Resource, getrlimit};

use crate::layout::{
    AREA_BYTES, BLOCK_BYTES, BlockEntry, ENTRY_BYTES, K_MAX_BYTES, PROGRESS_BYTES, ProgressRecord,
    REGISTER_BYTES, RedoRecord, Regions, SLOT_COUNT, SLOT_RECORD_BYTES, SegmentHeader,
};

/// Returns the size of this machine's pages, in which the kernel allocates and frees memory. Some
/// AArch64 kernels have pages of 16 or 64 KiB, to which a segment's regions aren't aligned.
pub fn page_bytes() -> u64 {
    // SAFETY: this call takes only an integer argument, and has no side effects.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// Returns the largest power of two that `count` on-demand segments can have as their `k`, under
/// this process's limits on file sizes and addresses. The result is at least one area.
///
/// A client maps all segments of its machine. They get at most a third of its addresses, because it
/// needs as many again to map their arrays, and some for its own memory.
pub fn max_on_demand_k(count: u64) -> u64 {
    // We don't try this limit out, because exceeding it raises SIGXFSZ.
    let max_file_bytes = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    let fits = |regions: Regions| {
        regions.file_bytes <= max_file_bytes
            && has_addresses(regions.shadow_offset.saturating_mul(3 * count))
    };
    let mut k = K_MAX_BYTES;
    while k > AREA_BYTES && !Regions::new(k, SLOT_COUNT, BLOCK_BYTES as u32, true).is_some_and(fits)
    {
        k /= 2;
    }
    k
}

/// Whether this process could map so many bytes, which depends on `ulimit -v`, the processor and
/// the kernel's configuration.
fn has_addresses(len_bytes: u64) -> bool {
    let len_bytes = len_bytes as usize;
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: the kernel chooses an unused address, and we unmap only what we have just mapped.
    unsafe {
        mm::mmap_anonymous(std::ptr::null_mut(), len_bytes, ProtFlags::empty(), flags)
            .and_then(|base| mm::munmap(base, len_bytes))
            .is_ok()
    }
}

/// Names `ulimit -v` if that has refused a mapping, because the kernel's error blames the memory.
fn map_error(errno: Errno, len_bytes: usize) -> io::Error {
    match getrlimit(Resource::As).current {
        Some(limit) if errno == Errno::NOMEM => io::Error::new(
            io::ErrorKind::OutOfMemory,
            format!(
                "{} MiB more don't fit into this process's {} MiB of addresses: raise `ulimit -v`, \
                 or choose a smaller size",
                len_bytes >> 20,
                limit >> 20
            ),
        ),
        _ => errno.into(),
    }
}

/// Whether a segment is mapped writably.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// A segment that is mapped into this process.
///
/// * `base` is page-aligned, and the file stays mapped up to its shadow pages until the `Map` is
///   dropped.
/// * On a read-only mapping, use only relaxed loads and order them with fences. Rust allows no
///   other atomic operations on read-only memory.
pub(crate) struct Map {
    base: NonNull<u8>,
    access: Access,
    regions: Regions,
}

// SAFETY: the mapping belongs to the process rather than to a thread. `Map` hands out only atomics
// and raw pointers, and users of the pointers justify their own accesses.
unsafe impl Send for Map {}
// SAFETY: the argument for `Send` above also covers concurrent access.
unsafe impl Sync for Map {}

impl Map {
    /// Maps the file. The caller must have checked that its size is `regions.file_bytes`.
    pub(crate) fn new(file: &File, regions: Regions, access: Access) -> io::Result<Map> {
        let protection = match access {
            Access::ReadOnly => MprotectFlags::READ,
            Access::ReadWrite => MprotectFlags::READ | MprotectFlags::WRITE,
        };
        let len_bytes = regions.shadow_offset as usize;
        // SAFETY: the kernel chooses the address, so the new mapping overlaps no existing memory.
        let base = unsafe {
            mm::mmap(
                std::ptr::null_mut(),
                len_bytes,
                ProtFlags::empty(),
                MapFlags::SHARED,
                file,
                0,
            )
            .map_err(|errno| map_error(errno, len_bytes))?
        };
        let map = Map {
            base: NonNull::new(base.cast()).ok_or(Errno::FAULT)?,
            access,
            regions,
        };
        // SAFETY: we have just created this mapping, and the calls change none of its bytes.
        unsafe {
            if regions.is_on_demand() {
                // mlockall(MCL_FUTURE) would touch every page, and thereby allocate it. That is
                // also why the mapping starts out inaccessible.
                let _ = mm::munlock(base, len_bytes);
            }
            // By default, a core file includes all of a mapped file that has no name.
            let _ = mm::madvise(base, len_bytes, Advice::LinuxDontDump);
            mm::mprotect(base, len_bytes, protection)?;
        }
        Ok(map)
    }

    #[inline]
    pub(crate) fn regions(&self) -> &Regions {
        &self.regions
    }

    #[inline]
    pub(crate) fn header(&self) -> &SegmentHeader {
        // SAFETY: the header is the first page of the mapping. `SegmentHeader` consists of 4096
        // bytes of atomics, which are valid for any bit pattern and tolerate concurrent changes.
        unsafe { self.base.cast::<SegmentHeader>().as_ref() }
    }

    /// Returns the block's metadata in the block table.
    #[inline]
    pub(crate) fn entry(&self, block: u64) -> &BlockEntry {
        let offset = self.regions.table_offset + self.checked(block) * ENTRY_BYTES as u64;
        // SAFETY: the table is inside the mapping and has an entry for each block. Entries are
        // 64-byte aligned, because the table is page-aligned. `BlockEntry` consists of atomics.
        unsafe { self.base.add(offset as usize).cast::<BlockEntry>().as_ref() }
    }

    /// Like [`Map::entry`], but only for loads. It doesn't touch the table of an area that has
    /// none, because that would allocate it.
    #[inline]
    pub(crate) fn peek(&self, block: u64) -> &BlockEntry {
        // SAFETY: `BlockEntry` consists of atomics, which are valid for any bit pattern.
        static UNUSED: BlockEntry = unsafe { std::mem::zeroed() };
        if self.has_table(block) {
            self.entry(block)
        } else {
            &UNUSED
        }
    }

    /// Returns the two area bitmaps, back to back.
    #[inline]
    pub(crate) fn bitmaps(&self) -> &[AtomicU64] {
        let words = 2 * self.regions.bitmap_bytes as usize / size_of::<u64>();
        // SAFETY: the region is page-aligned and inside the mapping, and atomics tolerate racing
        // accesses.
        unsafe {
            let start = self.base.add(self.regions.bitmaps_offset as usize);
            std::slice::from_raw_parts(start.cast().as_ptr(), words)
        }
    }

    /// Returns the total size of the reserved blocks that have ever been written.
    pub(crate) fn bytes_used(&self) -> u64 {
        let written = self
            .reserved_blocks()
            .filter(|&block| self.entry(block).change_epoch.load(Relaxed) != 0);
        written.count() as u64 * BLOCK_BYTES as u64
    }

    /// Returns a pointer to a block's data. It is valid for reading `BLOCK_BYTES`, and also for
    /// writing if the mapping is writable.
    #[inline]
    pub(crate) fn block(&self, block: u64) -> *mut u8 {
        let offset = self.regions.data_offset + self.checked(block) * BLOCK_BYTES as u64;
        // SAFETY: the data region is inside the mapping, and we checked that it contains this
        // block.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// Returns the file offset of the block's shadow page, which preserves its old contents for a
    /// snapshot. Never access that page through a mapping, because it may not be allocated.
    pub(crate) fn shadow_offset(&self, block: u64) -> u64 {
        self.regions.shadow_offset + self.checked(block) * BLOCK_BYTES as u64
    }

    /// Returns the record in which a redo slot describes its write.
    #[inline]
    pub(crate) fn slot(&self, slot: u32) -> &RedoRecord {
        let offset = self.regions.slots_offset + self.checked_slot(slot) * SLOT_RECORD_BYTES as u64;
        // SAFETY: the region is inside the mapping and begins with a record for each slot. Records
        // are 64-byte aligned, because the region is page-aligned. `RedoRecord` consists of
        // atomics.
        unsafe { self.base.add(offset as usize).cast::<RedoRecord>().as_ref() }
    }

    /// Returns a pointer to the page in which a redo slot keeps the bytes to be written. It is
    /// valid for `BLOCK_BYTES`. While the server runs, only the thread that has locked the slot
    /// uses it.
    #[inline]
    pub(crate) fn slot_page(&self, slot: u32) -> *mut u8 {
        let offset = self.regions.slot_pages_offset + self.checked_slot(slot) * BLOCK_BYTES as u64;
        // SAFETY: the mapping contains one page for each redo slot, and we checked the slot's
        // index.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// Returns a pointer to a replicated block's register (its Paxos state). It is valid for
    /// reading `REGISTER_BYTES`, and also for writing if the mapping is writable.
    #[inline]
    pub(crate) fn register(&self, block: u64) -> *mut u8 {
        assert!(
            self.regions.has_registers(),
            "a register of blocks without replicas"
        );
        let offset = self.regions.registers_offset + self.checked(block) * REGISTER_BYTES as u64;
        // SAFETY: a replicated segment's mapping contains one register for each block, and we
        // checked the block's index.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// Returns a pointer to the space in which a redo slot keeps a block's new Paxos state. It is
    /// valid for `REGISTER_BYTES`, under the same rules as [`Map::slot_page`].
    #[inline]
    pub(crate) fn slot_register(&self, slot: u32) -> *mut u8 {
        assert!(
            self.regions.has_registers(),
            "a slot's register for blocks without replicas"
        );
        let offset =
            self.regions.slot_registers_offset + self.checked_slot(slot) * REGISTER_BYTES as u64;
        // SAFETY: a replicated segment's mapping contains one register for each redo slot, and we
        // checked the slot's index.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// Returns the progress record with the given index.
    #[inline]
    pub(crate) fn progress(&self, record: u32) -> &ProgressRecord {
        assert!(
            record < self.regions.progress_count,
            "progress record {record} of {}",
            self.regions.progress_count
        );
        let offset = self.regions.progress_offset + u64::from(record) * PROGRESS_BYTES as u64;
        // SAFETY: the region is inside the mapping, and the assertion shows that it contains this
        // record. Records are 64-byte aligned, because the region is page-aligned. `ProgressRecord`
        // consists of atomics.
        unsafe {
            self.base
                .add(offset as usize)
                .cast::<ProgressRecord>()
                .as_ref()
        }
    }

    #[inline]
    fn checked_slot(&self, slot: u32) -> u64 {
        assert!(
            slot < self.regions.slot_count,
            "slot {slot} of {}",
            self.regions.slot_count
        );
        u64::from(slot)
    }

    /// Returns the aligned 8-byte word at offset `within` in a block.
    #[inline]
    pub(crate) fn word(&self, block: u64, within: usize) -> &AtomicU64 {
        assert!(
            within.is_multiple_of(8) && within < BLOCK_BYTES,
            "word at {within} of a block"
        );
        // SAFETY: the assertion shows that the word lies inside the block. It is aligned because
        // blocks are page-aligned, and atomics tolerate racing accesses.
        unsafe { AtomicU64::from_ptr(self.block(block).add(within).cast()) }
    }

    /// Asserts that `block` is in range, and returns it. The safety of every pointer to a block or
    /// its metadata depends on this check.
    #[inline]
    fn checked(&self, block: u64) -> u64 {
        assert!(
            block < self.regions.blocks(),
            "block {block} of a segment of {} blocks",
            self.regions.blocks()
        );
        block
    }

    /// Returns the virtual addresses that the mapping occupies.
    pub(crate) fn addresses(&self) -> Range<usize> {
        let start = self.base.addr().get();
        start..start + self.regions.shadow_offset as usize
    }

    /// Removes the pages at these page-aligned virtual addresses from our page tables, ignoring any
    /// part outside the mapping. The next access maps them again.
    pub(crate) fn drop_pages(&self, addresses: Range<usize>) {
        let own = self.addresses();
        let start = addresses.start.clamp(own.start, own.end);
        let end = addresses.end.clamp(start, own.end);
        // SAFETY: we clamped the range to the mapping. The mapping is shared, so its bytes stay in
        // the file, and concurrent accesses merely fault them in again.
        // The call fails if the program has locked its memory, and then the pages should stay.
        let _ = unsafe {
            let pages = self.base.as_ptr().add(start - own.start);
            mm::madvise(pages.cast(), end - start, Advice::LinuxDontNeed)
        };
    }

    /// Sets whether the kernel counts our accesses when it chooses pages to swap out. If it does,
    /// [`Map::drop_pages`] marks each page as recently used, which takes two thirds of its time.
    pub(crate) fn set_tracks_recency(&self, is_tracked: bool) {
        let advice = if is_tracked {
            Advice::Normal
        } else {
            Advice::Random
        };
        // SAFETY: the range is our mapping, and this advice changes none of its bytes.
        let _ = unsafe { mm::madvise(self.base.as_ptr().cast(), self.addresses().len(), advice) };
    }

    /// Prefaults a range of already allocated pages, so that later writes cause no page faults.
    pub(crate) fn populate(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        let end = offset
            .checked_add(len_bytes)
            .filter(|&end| end <= self.regions.shadow_offset);
        assert!(
            self.access == Access::ReadWrite && end.is_some(),
            "populate {offset}+{len_bytes}"
        );
        let pages = (offset - offset % page_bytes()) as usize..(offset + len_bytes) as usize;
        // SAFETY: the assertion shows that the range is inside the mapping, and prefaulting doesn't
        // change any bytes.
        let populated = unsafe {
            let start = self.base.as_ptr().add(pages.start);
            mm::madvise(start.cast(), pages.len(), Advice::LinuxPopulateWrite)
        };
        if populated != Err(Errno::INVAL) {
            return Ok(populated?);
        }
        // Older kernels and gVisor don't know that advice. In gVisor, fallocate(2) takes no memory
        // either, so pages that we left untouched would still count as free.
        for at in pages.step_by(page_bytes() as usize) {
            // SAFETY: the word is aligned and inside the mapping, and atomics tolerate races.
            let word = unsafe { self.base.add(at).cast::<AtomicU64>().as_ref() };
            std::hint::black_box(word.load(Relaxed));
        }
        Ok(())
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: we created this mapping, and every reference into it borrows from `self`, so none
        // outlives it.
        let unmapped = unsafe {
            mm::munmap(
                self.base.as_ptr().cast(),
                self.regions.shadow_offset as usize,
            )
        };
        debug_assert!(unmapped.is_ok(), "munmap of our own mapping");
    }
}
