//! Changes of blocks.
//!
//! The writer has recorded the change in its redo slot (`slot`). It locks the block, names the slot
//! in the block's entry, makes `seq` odd, saves the shadow page if a cut needs it, changes the
//! bytes, makes `seq` even, and unlocks the block.
//!
//! | order | reason |
//! |---|---|
//! | record and `writer` before the odd `seq` (compiler order) | recovery finds the complete record of every odd block |
//! | SeqCst swap of `seq`, then SeqCst load of `cut` | either the writer sees a new cut, or the thread that starts or ends the cut sees the odd `seq`. Both accesses of both sides are SeqCst, because otherwise each side could miss the other |
//! | release fence after these two | a thread that sees a byte of the change or of the shadow page also sees the odd `seq` and the cut word |
//! | release store of the even `seq` | a thread that sees it also sees the whole change |
//!
//! Between odd and even nothing panics or waits for another thread, because readers cannot use an
//! odd block. The only system calls save a shadow page, or hide a page from programs (`holders`).

use crate::copy;
use crate::error::{BlockError, Torn};
use crate::layout::{BlockEntry, FLAG_EXCLUSIVE, FLAG_FREED, FLAG_LOST, FLAG_TORN, TORN_AT_CUT};
use crate::mutant;
use crate::segment::Segment;
use crate::semaphore::{self, SemaphoreGuard};
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::wait_while;

/// A locked block. At most one change follows.
pub(crate) struct BlockGuard<'a> {
    _semaphore: SemaphoreGuard<'a>,
    /// `seq` of the block.
    pub(crate) seq: u64,
}

impl BlockGuard<'_> {
    /// Whether programs may store to the block. The `seq` of a locked block is odd for no other
    /// reason.
    #[inline]
    pub(crate) fn is_exported(&self) -> bool {
        self.seq % 2 == 1
    }
}

impl Segment {
    /// Makes the change that `slot` records for `part`. `from` is the address of the new bytes.
    ///
    /// # Safety
    /// `from` is readable for the part's length, and no thread changes these bytes.
    #[inline]
    pub(crate) unsafe fn write_part(
        &self,
        slot: &RedoSlot<'_>,
        part: BlockSpan,
        from: *const u8,
    ) -> Result<(), BlockError> {
        let mut guard = self.lock_block(part.block);
        if guard.is_exported() {
            let store = |word: &AtomicU64| {
                // SAFETY: the caller's promise, for a part of one word.
                let value = unsafe { from.cast::<u64>().read_unaligned() };
                word.store(value, Relaxed);
            };
            if self.in_exported_word(part, store).is_some() {
                return Ok(());
            }
            self.take_back(part.block, &mut guard)?;
        }
        if !part.is_whole() {
            self.reject_torn_block(part.block)?;
        }
        // SAFETY: the caller's promise.
        self.change(part.block, &guard, slot, part.is_whole(), || unsafe {
            self.store_part(part, from)
        });
        Ok(())
    }

    /// Copies the new bytes of `part` into its block, during a change.
    ///
    /// # Safety
    /// As for [`Segment::write_part`].
    #[inline]
    pub(crate) unsafe fn store_part(&self, part: BlockSpan, from: *const u8) {
        // SAFETY: the part lies inside its block by its invariant.
        let to = unsafe { self.map.block(part.block).add(part.within) };
        let done = mutant::pause_in_copy(part.len_bytes, |half| {
            // SAFETY: `half` is at most the part's length; the rest as below.
            unsafe { copy::to_shared(from, to, half) }
        });
        // SAFETY: the part lies inside its block, which is mapped and writable. `from` is the
        // caller's promise.
        unsafe { copy::to_shared(from.add(done), to.add(done), part.len_bytes - done) };
    }

    /// Locks a block: no other thread changes it until the guard is dropped.
    #[inline]
    pub(crate) fn lock_block(&self, block: u64) -> BlockGuard<'_> {
        let entry = self.map.entry(block);
        let semaphore = semaphore::lock(&entry.sem);
        BlockGuard {
            _semaphore: semaphore,
            seq: entry.seq.load(Relaxed),
        }
    }

    /// Locks a block, and takes it back if it is exported. Fails if it is torn.
    #[inline]
    pub(crate) fn lock_whole_block(&self, block: u64) -> Result<BlockGuard<'_>, BlockError> {
        let mut guard = self.lock_block(block);
        if guard.is_exported() {
            self.take_back(block, &mut guard)?;
        }
        self.reject_torn_block(block)?;
        Ok(guard)
    }

    /// Changes a locked block with `store`, as `slot` records it. `is_whole` says that `store`
    /// writes the whole block, so that it is no longer torn. `store` must neither panic nor wait.
    #[inline]
    pub(crate) fn change(
        &self,
        block: u64,
        guard: &BlockGuard<'_>,
        slot: &RedoSlot<'_>,
        is_whole: bool,
        store: impl FnOnce(),
    ) {
        let entry = self.map.entry(block);
        let seq = self.begin_change(block, guard.seq, slot.writer());
        store();
        // The flags go after the bytes, because a program gets the page without the lock as soon as
        // they are clear.
        if is_whole && entry.flags.load(Relaxed) & FLAG_TORN != 0 {
            entry.flags.fetch_and(!(FLAG_TORN | FLAG_LOST), Release);
            self.torn.fetch_sub(1, Relaxed);
        }
        entry.seq.store(seq.wrapping_add(1), Release);
    }

    /// Makes the `seq` of a locked block odd and returns it: from now on `writer` may store to the
    /// block.
    #[inline]
    pub(crate) fn begin_change(&self, block: u64, mut seq: u64, writer: u32) -> u64 {
        debug_assert_eq!(
            seq % 2,
            0,
            "seq of block {block}, which has just been locked"
        );
        let entry = self.map.entry(block);
        loop {
            seq = seq.wrapping_add(1);
            entry.writer.store(writer, Relaxed);
            entry.seq.swap(seq, SeqCst);
            let cut = self.header().cut.load(SeqCst);
            fence(Release);
            let epoch = cut >> 1;
            let is_cut_active = cut & 1 == 1;
            if is_cut_active {
                let needs_shadow_page = entry.shadow_epoch.load(Relaxed) < epoch;
                mutant!(NaiveCopy in self.mutant, needs_shadow_page = false);
                if needs_shadow_page && self.is_change_held(block, epoch) {
                    // Nothing has changed yet.
                    seq = seq.wrapping_add(1);
                    entry.seq.store(seq, Release);
                    wait_while(&self.header().hold, epoch);
                    continue;
                }
                if needs_shadow_page {
                    self.save_shadow_page(block, entry, epoch);
                }
            }
            entry.change_epoch.store(epoch, Relaxed);
            // A pager that returns a block brings stores from before the free.
            if entry.flags.load(Relaxed) & (FLAG_FREED | FLAG_EXCLUSIVE) == FLAG_FREED {
                entry.flags.fetch_and(!FLAG_FREED, Relaxed);
            }
            return seq;
        }
    }

    /// Saves the block in its shadow page for the cut of `epoch`, before the first change after
    /// that cut.
    #[cold]
    fn save_shadow_page(&self, block: u64, entry: &BlockEntry, epoch: u64) {
        let is_torn = entry.flags.load(Relaxed) & FLAG_TORN != 0;
        let torn_bit = if is_torn { TORN_AT_CUT } else { 0 };
        let change = entry.change_epoch.load(Relaxed) | torn_bit;
        // `end_cut` frees the page only after the `seq` of this block, which is odd now, has
        // changed.
        if !self.write_shadow_page(block) {
            // The write continues without a copy, so the cut is given up. A reader of the changed
            // block sees that, because it sees the new `seq`, which is stored later.
            let cut = &self.header().cut;
            let _ = cut.compare_exchange((epoch << 1) | 1, epoch << 1, Relaxed, Relaxed);
            return;
        }
        entry.shadow_change.store(change, Relaxed);
        entry.shadow_epoch.store(epoch, Release);
    }

    /// Rejects a torn block. The flag is cleared only while the block is locked.
    #[inline]
    pub(crate) fn reject_torn_block(&self, block: u64) -> Result<(), Torn> {
        let is_torn = self.map.entry(block).flags.load(Relaxed) & FLAG_TORN != 0;
        if is_torn { Err(Torn { block }) } else { Ok(()) }
    }
}
