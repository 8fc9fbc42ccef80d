//! Redo slots: records of writes in progress, from which the next server repeats a write that a
//! crash cut off.
//!
//! A writer puts the new bytes and their place into its slot. Only then does it make the `seq` of
//! the block odd, and name the slot in the block's entry. If the server is killed during the copy,
//! recovery finds the odd block, makes the change again from the slot, and makes `seq` even.
//! Recovery may be cut off and repeated as well, because `seq` changes last.
//!
//! - **Old records.** Recovery ignores a block with an even `seq`. Its writer has finished, and
//!   other writers may have changed the block since.
//! - **Complete records.** A killed thread has executed its instructions up to some point and none
//!   after it. So only the order of the instructions matters, as for a signal handler, and compiler
//!   fences keep it. A record changes only after the block that it was used for before is even, and
//!   a block becomes odd only after its record is complete.
//! - **Lock order.** A thread locks one slot, before the semaphore of any block. It unlocks the
//!   slot when the last block of its write, or of several writes, is even.

use crate::copy;
use crate::export;
use crate::layout::{
    BLOCK_BYTES, FLAG_LOST, FLAG_TORN, REGISTER_BYTES, SLOT_BYTES_OF_PAGE, SLOT_FILL,
    SLOT_PROGRESS, SLOT_REGISTER,
};
use crate::map::Map;
use crate::mutant;
use crate::register;
use crate::semaphore::{self, SemaphoreGuard};
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::{compiler_fence, fence};
use crate::sync::thread_number;

/// A redo slot that the calling thread has locked.
pub(crate) struct RedoSlot<'a> {
    map: &'a Map,
    index: u32,
    _guard: SemaphoreGuard<'a>,
}

impl<'a> RedoSlot<'a> {
    /// Locks the slot of the calling thread. Threads share a slot only if there are more threads
    /// than slots.
    #[inline]
    pub(crate) fn lock(map: &'a Map) -> RedoSlot<'a> {
        let index = thread_number() % map.regions().slot_count;
        RedoSlot {
            map,
            index,
            _guard: semaphore::lock(&map.slot(index).sem),
        }
    }

    /// Value of a block's `writer` word while this slot is used for it.
    #[inline]
    pub(crate) fn writer(&self) -> u32 {
        self.index + 1
    }

    /// Address of the bytes of `part` in the slot's page. They have the same position as in their
    /// block, because some processors copy slowly between addresses that differ by a few bytes
    /// modulo a page.
    #[inline]
    pub(crate) fn page_at(&self, part: &BlockSpan) -> *mut u8 {
        // The page changes only after the block that it was used for before is even.
        compiler_fence(SeqCst);
        assert!(part.within + part.len_bytes <= BLOCK_BYTES, "{part:?}");
        // SAFETY: the page has `BLOCK_BYTES`, and the address lies in it by the assertion.
        unsafe { self.map.slot_page(self.index).add(part.within) }
    }

    /// Records that `part` will contain `bytes`.
    #[inline]
    pub(crate) fn record(&self, part: &BlockSpan, bytes: &[u8]) {
        self.place(part, bytes);
        self.record_placed(part);
    }

    /// Records that `part` will contain `bytes`, and that the progress record with this number will
    /// contain `word`.
    #[inline]
    pub(crate) fn record_with_progress(
        &self,
        part: &BlockSpan,
        bytes: &[u8],
        number: u32,
        word: u64,
    ) {
        self.place(part, bytes);
        let record = self.map.slot(self.index);
        record.progress_record.store(number, Relaxed);
        record.progress_word.store(word, Relaxed);
        self.describe(part, SLOT_PROGRESS, 0);
    }

    #[inline]
    fn place(&self, part: &BlockSpan, bytes: &[u8]) {
        assert_eq!(part.len_bytes, bytes.len(), "bytes of a part");
        // SAFETY: the page has room for the part at this address. While the slot is locked, no
        // other thread uses the page; the next server reads it only after this process has ended.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.page_at(part), bytes.len()) };
    }

    /// Records that `part` will contain the bytes that are at [`RedoSlot::page_at`] already.
    #[inline]
    pub(crate) fn record_placed(&self, part: &BlockSpan) {
        self.describe(part, SLOT_BYTES_OF_PAGE, 0);
    }

    /// Records that every byte of `part` will be `byte`.
    #[inline]
    pub(crate) fn record_fill(&self, part: &BlockSpan, byte: u8) {
        self.describe(part, SLOT_FILL, byte);
    }

    /// Records the contents and the register of a replicated block.
    pub(crate) fn record_block(
        &self,
        part: &BlockSpan,
        page: &[u8; BLOCK_BYTES],
        register: &[u8; REGISTER_BYTES],
    ) {
        // SAFETY: as in `record`; both are one page long.
        unsafe { std::ptr::copy_nonoverlapping(page.as_ptr(), self.page_at(part), BLOCK_BYTES) };
        self.record_placed_block(part, register);
    }

    /// Records a replicated block whose contents are at [`RedoSlot::page_at`] already, and its
    /// register.
    pub(crate) fn record_placed_block(&self, part: &BlockSpan, register: &[u8; REGISTER_BYTES]) {
        // SAFETY: the slot has `REGISTER_BYTES` beside its page, and no other thread uses them
        // while the slot is locked.
        unsafe {
            std::ptr::copy_nonoverlapping(
                register.as_ptr(),
                self.map.slot_register(self.index),
                REGISTER_BYTES,
            );
        }
        self.describe(part, SLOT_REGISTER, 0);
    }

    #[inline]
    fn describe(&self, part: &BlockSpan, kind: u32, byte: u8) {
        mutant!(NoRecord, return);
        compiler_fence(SeqCst);
        let record = self.map.slot(self.index);
        record.kind.store(kind, Relaxed);
        record.block.store(part.block, Relaxed);
        record.within.store(part.within as u32, Relaxed);
        record.len_bytes.store(part.len_bytes as u32, Relaxed);
        record.byte.store(u32::from(byte), Relaxed);
        compiler_fence(SeqCst);
    }
}

/// Result of recovery for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedoOutcome {
    /// No write was in progress. Programs may store to the block, if it is exported.
    Whole,
    /// The write in progress was repeated from its redo slot.
    Repaired,
    /// The redo slot has no record of the write, and the block is marked as torn.
    Torn,
}

/// Repeats the write that a crash cut off, if there was one, as a change of `epoch`. No server
/// thread may run; processes that map the segment read-only may.
pub(crate) fn redo(map: &Map, block: u64, epoch: u64) -> RedoOutcome {
    let entry = map.entry(block);
    let seq = entry.seq.load(Relaxed);
    if seq.is_multiple_of(2) || export::is_exported(entry) {
        return RedoOutcome::Whole;
    }
    // As for any change: a reader that sees a byte written below also sees that `seq` is odd.
    fence(Release);
    let outcome = match CheckedRecord::of(map, block) {
        Some(record) => {
            record.apply(map);
            entry.change_epoch.store(epoch, Relaxed);
            if record.part.is_whole() {
                entry.flags.fetch_and(!(FLAG_TORN | FLAG_LOST), Relaxed);
            }
            RedoOutcome::Repaired
        }
        None => {
            entry.flags.fetch_or(FLAG_TORN, Relaxed);
            RedoOutcome::Torn
        }
    };
    // Last, so that the next server finds the block odd if this one is killed before.
    entry.seq.store(seq.wrapping_add(1), Release);
    outcome
}

/// Repeats the writes of all slots, also those of even blocks: a known mistake, see
/// [`mutant::Mutant::RedoEven`].
pub(crate) fn redo_all(map: &Map) {
    for slot in 0..map.regions().slot_count {
        if let Some(record) = CheckedRecord::in_slot(map, slot) {
            record.apply(map);
        }
    }
}

/// Record of a redo slot, checked because the segment may be damaged.
struct CheckedRecord {
    part: BlockSpan,
    from: RedoSource,
}

enum RedoSource {
    Page { slot: u32 },
    PageWithProgress { slot: u32, number: u32, word: u64 },
    Byte(u8),
    Register { slot: u32 },
}

impl CheckedRecord {
    /// Record of the write that left `block` odd.
    fn of(map: &Map, block: u64) -> Option<CheckedRecord> {
        let slot = map.entry(block).writer.load(Relaxed).checked_sub(1)?;
        CheckedRecord::in_slot(map, slot).filter(|record| record.part.block == block)
    }

    /// Record of a slot, if it describes a possible change of this segment.
    fn in_slot(map: &Map, slot: u32) -> Option<CheckedRecord> {
        if slot >= map.regions().slot_count {
            return None;
        }
        let record = map.slot(slot);
        let block = record.block.load(Relaxed);
        let within = record.within.load(Relaxed) as usize;
        let len_bytes = record.len_bytes.load(Relaxed) as usize;
        let fits = within < BLOCK_BYTES && (1..=BLOCK_BYTES - within).contains(&len_bytes);
        if block >= map.regions().blocks() || !fits {
            return None;
        }
        let kind = record.kind.load(Relaxed);
        let fill_byte = u8::try_from(record.byte.load(Relaxed));
        let from = match (kind, fill_byte) {
            (SLOT_BYTES_OF_PAGE, _) => RedoSource::Page { slot },
            (SLOT_PROGRESS, _) => {
                let number = record.progress_record.load(Relaxed);
                let word = record.progress_word.load(Relaxed);
                if number >= map.regions().progress_count {
                    return None;
                }
                RedoSource::PageWithProgress { slot, number, word }
            }
            (SLOT_FILL, Ok(byte)) => RedoSource::Byte(byte),
            (SLOT_REGISTER, _) if map.regions().has_registers() && len_bytes == BLOCK_BYTES => {
                RedoSource::Register { slot }
            }
            _ => return None,
        };
        Some(CheckedRecord {
            part: BlockSpan {
                block,
                within,
                len_bytes,
                skip_bytes: 0,
            },
            from,
        })
    }

    fn apply(&self, map: &Map) {
        let BlockSpan {
            block,
            within,
            len_bytes,
            ..
        } = self.part;
        let mut page = [0; BLOCK_BYTES];
        let bytes = &mut page[..len_bytes];
        match self.from {
            // SAFETY: `in_slot` has checked that the part lies inside a page, and the slot's page
            // is one.
            RedoSource::Page { slot } | RedoSource::PageWithProgress { slot, .. } => unsafe {
                copy::from_shared(
                    map.slot_page(slot).add(within),
                    bytes.as_mut_ptr(),
                    len_bytes,
                );
            },
            RedoSource::Byte(byte) => bytes.fill(byte),
            RedoSource::Register { slot } => {
                let mut register = [0; REGISTER_BYTES];
                // SAFETY: the slot's page and register have these sizes.
                unsafe {
                    copy::from_shared(map.slot_page(slot), bytes.as_mut_ptr(), BLOCK_BYTES);
                    copy::from_shared(
                        map.slot_register(slot),
                        register.as_mut_ptr(),
                        REGISTER_BYTES,
                    );
                }
                register::store(map, block, &register);
            }
        }
        // SAFETY: the part lies inside its block, which is mapped and writable; `bytes` has its
        // length.
        unsafe { copy::to_shared(bytes.as_ptr(), map.block(block).add(within), len_bytes) };
        if let RedoSource::PageWithProgress { number, word, .. } = self.from {
            mutant!(NoProgress, return);
            map.progress(number).word.store(word, Relaxed);
        }
    }
}
