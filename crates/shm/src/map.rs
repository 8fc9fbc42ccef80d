//! The mapping of a segment, and the typed words in it.
//!
//! Only `Map` knows the address. It returns references to the header and to entries of the tables,
//! which consist of atomics, and raw pointers to the bytes of blocks. Only `copy` and `send` use
//! these pointers for an access.
//!
//! An access beyond the end of a mapped file is a SIGBUS. So a segment never shrinks, in any
//! version, and a process maps one only after it has compared the file size with the header.

use std::fs::File;
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rustix::io::Errno;
use rustix::mm::{self, Advice, MapFlags, ProtFlags};

use crate::layout::{
    BLOCK_BYTES, BlockEntry, ENTRY_BYTES, PROGRESS_BYTES, ProgressRecord, REGISTER_BYTES,
    RedoRecord, Regions, SLOT_RECORD_BYTES, SegmentHeader,
};

/// Whether a process may write through its mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// A mapped segment.
///
/// * `base` is page-aligned and mapped for `regions.file_bytes` until drop.
/// * On a read-only mapping only relaxed loads are made, ordered by fences. Rust allows no other
///   atomics on read-only memory.
pub(crate) struct Map {
    base: NonNull<u8>,
    access: Access,
    regions: Regions,
}

// SAFETY: the mapping belongs to the process, not to a thread. `Map` returns only atomics, and raw
// pointers whose users state their own reasons.
unsafe impl Send for Map {}
// SAFETY: as for Send.
unsafe impl Sync for Map {}

impl Map {
    /// Maps the whole file. The caller has checked that its size is `regions.file_bytes`.
    pub(crate) fn new(file: &File, regions: Regions, access: Access) -> io::Result<Map> {
        let protection = match access {
            Access::ReadOnly => ProtFlags::READ,
            Access::ReadWrite => ProtFlags::READ | ProtFlags::WRITE,
        };
        let len_bytes = regions.file_bytes as usize;
        // SAFETY: a new mapping at an address that the kernel chooses overlaps nothing.
        let base = unsafe {
            mm::mmap(
                std::ptr::null_mut(),
                len_bytes,
                protection,
                MapFlags::SHARED,
                file,
                0,
            )?
        };
        let base = NonNull::new(base.cast()).ok_or(Errno::FAULT)?;
        Ok(Map {
            base,
            access,
            regions,
        })
    }

    #[inline]
    pub(crate) fn regions(&self) -> &Regions {
        &self.regions
    }

    #[inline]
    pub(crate) fn header(&self) -> &SegmentHeader {
        // SAFETY: the header is the first page of the mapping. `SegmentHeader` is 4096 bytes of
        // atomics, which are valid for any bytes and under any concurrent change.
        unsafe { self.base.cast::<SegmentHeader>().as_ref() }
    }

    /// Entry of a block in the block table.
    #[inline]
    pub(crate) fn entry(&self, block: u64) -> &BlockEntry {
        let offset = self.regions.table_offset + self.checked(block) * ENTRY_BYTES as u64;
        // SAFETY: the table is inside the mapping and has an entry for each block. Entries are
        // 64-byte aligned, because the table is page-aligned. `BlockEntry` consists of atomics.
        unsafe { self.base.add(offset as usize).cast::<BlockEntry>().as_ref() }
    }

    /// Bytes in blocks that have ever been written.
    pub(crate) fn bytes_used(&self) -> u64 {
        let written = (0..self.regions.blocks())
            .filter(|&block| self.entry(block).change_epoch.load(Relaxed) != 0);
        written.count() as u64 * BLOCK_BYTES as u64
    }

    /// First byte of a block. Valid for reads of `BLOCK_BYTES`, and for writes if the mapping is
    /// writable.
    #[inline]
    pub(crate) fn block(&self, block: u64) -> *mut u8 {
        let offset = self.regions.data_offset + self.checked(block) * BLOCK_BYTES as u64;
        // SAFETY: the data region is inside the mapping, and has `BLOCK_BYTES` for each block.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// Position of a block's shadow page in the file. No process accesses the page through a
    /// mapping, because it may not be allocated.
    pub(crate) fn shadow_offset(&self, block: u64) -> u64 {
        self.regions.shadow_offset + self.checked(block) * BLOCK_BYTES as u64
    }

    /// Record of a redo slot.
    #[inline]
    pub(crate) fn slot(&self, slot: u32) -> &RedoRecord {
        let offset = self.regions.slots_offset + self.checked_slot(slot) * SLOT_RECORD_BYTES as u64;
        // SAFETY: the region is inside the mapping and begins with a record for each slot. Records
        // are 64-byte aligned, because the region is page-aligned. `RedoRecord` consists of
        // atomics.
        unsafe { self.base.add(offset as usize).cast::<RedoRecord>().as_ref() }
    }

    /// First byte of a redo slot's page. Valid for `BLOCK_BYTES`, and used by the slot's owner only
    /// while the server runs.
    #[inline]
    pub(crate) fn slot_page(&self, slot: u32) -> *mut u8 {
        let offset = self.regions.slot_pages_offset + self.checked_slot(slot) * BLOCK_BYTES as u64;
        // SAFETY: a page for each slot follows the records, inside the mapping.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// First byte of the register of a replicated block. Valid for `REGISTER_BYTES`, and for writes
    /// if the mapping is writable.
    #[inline]
    pub(crate) fn register(&self, block: u64) -> *mut u8 {
        assert!(
            self.regions.has_registers(),
            "a register of blocks without replicas"
        );
        let offset = self.regions.registers_offset + self.checked(block) * REGISTER_BYTES as u64;
        // SAFETY: the region is inside the mapping, and has a register for each block.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// First byte of the register in a redo slot. Valid for `REGISTER_BYTES`, and used like
    /// [`Map::slot_page`].
    #[inline]
    pub(crate) fn slot_register(&self, slot: u32) -> *mut u8 {
        assert!(
            self.regions.has_registers(),
            "a slot's register for blocks without replicas"
        );
        let offset =
            self.regions.slot_registers_offset + self.checked_slot(slot) * REGISTER_BYTES as u64;
        // SAFETY: a register for each slot follows the pages, inside the mapping.
        unsafe { self.base.as_ptr().add(offset as usize) }
    }

    /// A progress record.
    #[inline]
    pub(crate) fn progress(&self, record: u32) -> &ProgressRecord {
        assert!(
            record < self.regions.progress_count,
            "progress record {record} of {}",
            self.regions.progress_count
        );
        let offset = self.regions.progress_offset + u64::from(record) * PROGRESS_BYTES as u64;
        // SAFETY: the region is inside the mapping, and has this record by the assertion. Records
        // are 64-byte aligned, because the region is page-aligned. `ProgressRecord` consists of
        // atomics.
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

    /// The aligned word at `within` of a block.
    #[inline]
    pub(crate) fn word(&self, block: u64, within: usize) -> &AtomicU64 {
        assert!(
            within.is_multiple_of(8) && within < BLOCK_BYTES,
            "word at {within} of a block"
        );
        // SAFETY: by the assertion the word is inside the block, and aligned because blocks are. It
        // is atomic.
        unsafe { AtomicU64::from_ptr(self.block(block).add(within).cast()) }
    }

    /// The block index, asserted. Every pointer to a block or its entry depends on this check.
    #[inline]
    fn checked(&self, block: u64) -> u64 {
        assert!(
            block < self.regions.blocks(),
            "block {block} of a segment of {} blocks",
            self.regions.blocks()
        );
        block
    }

    /// Maps a range of allocated pages into the page tables of this process, so that later writes
    /// cause no page faults.
    pub(crate) fn populate(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        let end = offset
            .checked_add(len_bytes)
            .filter(|&end| end <= self.regions.file_bytes);
        assert!(
            self.access == Access::ReadWrite && end.is_some(),
            "populate {offset}+{len_bytes}"
        );
        // SAFETY: the range is inside the mapping by the assertion, and no byte changes.
        let populated = unsafe {
            let start = self.base.as_ptr().add(offset as usize);
            mm::madvise(start.cast(), len_bytes as usize, Advice::LinuxPopulateWrite)
        };
        match populated {
            // Kernels before 5.14 do not know this advice. There, the first write to each page
            // causes a fault.
            Err(Errno::INVAL) => Ok(()),
            result => Ok(result?),
        }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: this process has made the mapping, and every reference into it borrows from
        // `self`.
        let unmapped =
            unsafe { mm::munmap(self.base.as_ptr().cast(), self.regions.file_bytes as usize) };
        debug_assert!(unmapped.is_ok(), "munmap of our own mapping");
    }
}
