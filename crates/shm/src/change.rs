//! The writer's side of the per-block seqlock.
//!
//! The writer first logs the change in its redo slot (see the module `slot`) and locks the block.
//! It stores the slot's index in the block's `writer` field and makes `seq` odd. If a snapshot
//! still needs the old contents, it saves them in the block's shadow page. Then it changes the
//! bytes, makes `seq` even, and unlocks the block.
//!
//! These steps must be ordered as follows:
//!
//! - The redo record and `writer` are stored before `seq` becomes odd, so that recovery finds a
//!   complete record for every odd block. Compiler ordering is enough for this.
//! - The swap of `seq` and the following load of the header's `cut` word are both SeqCst, as are
//!   the opposite accesses of a thread that starts or ends a snapshot cut. So either the writer
//!   sees the new cut word, or that thread sees the odd `seq`. With weaker orderings, each side
//!   could miss the other.
//! - A release fence follows those two accesses, so a thread that sees any byte of the change or of
//!   the shadow page also sees the odd `seq` and the cut word.
//! - The even `seq` is stored with Release, so a thread that sees it also sees the whole change.
//!
//! While `seq` is odd, the writer must not panic or wait for another thread, because nobody can
//! read the block. The one exception is the brief lock on the list of mappings during a snapshot's
//! hold. The writer's only system calls save a shadow page or unmap the page from programs (see the
//! module `holders`).

use crate::copy;
use crate::error::{BlockError, NoMemory, Torn};
use crate::layout::{
    BlockEntry, FLAG_EXCLUSIVE, FLAG_FREED, FLAG_LOST, FLAG_OMITTED, FLAG_TORN, TORN_AT_CUT,
};
use crate::mutant;
use crate::segment::Segment;
use crate::semaphore::{self, SemaphoreGuard};
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::wait_while;

/// Holds the lock of a block. Each guard may be used for at most one change.
pub(crate) struct BlockGuard<'a> {
    _semaphore: SemaphoreGuard<'a>,
    /// The block's current sequence number.
    pub(crate) seq: u64,
}

impl BlockGuard<'_> {
    /// Whether the block is exported, which means that programs can store to it through their own
    /// mappings. Since we hold the lock, that is the only possible reason for an odd `seq`.
    #[inline]
    pub(crate) fn is_exported(&self) -> bool {
        self.seq % 2 == 1
    }
}

impl Segment {
    /// Locks the block and writes the bytes at `from` to `part`. The caller must already have
    /// logged this write in the redo slot `slot`.
    ///
    /// # Safety
    /// `from` must be readable for the length of the part, and no thread may change those bytes.
    #[inline]
    pub(crate) unsafe fn write_part(
        &self,
        slot: &RedoSlot<'_>,
        part: BlockSpan,
        from: *const u8,
    ) -> Result<(), BlockError> {
        let mut guard = self.lock_reserved_block(part.block)?;
        if guard.is_exported() {
            let store = |word: &AtomicU64| {
                // SAFETY: this runs only if the part is exactly eight bytes long, and the caller
                // guarantees that `from` is readable for that length.
                let value = unsafe { from.cast::<u64>().read_unaligned() };
                slot.without_redo(|| word.store(value, Relaxed));
            };
            if self.in_exported_word(part, store).is_some() {
                return Ok(());
            }
            self.take_back(part.block, &mut guard)?;
        }
        if !part.is_whole() {
            self.reject_torn_block(part.block)?;
        }
        // SAFETY: `store_part` has the same requirements for `from` as this function.
        self.change(part.block, &guard, slot, part.is_whole(), || unsafe {
            self.store_part(part, from)
        });
        Ok(())
    }

    /// Copies the bytes at `from` into the block. Call this only from inside [`Segment::change`].
    ///
    /// # Safety
    /// The same as for [`Segment::write_part`].
    #[inline]
    pub(crate) unsafe fn store_part(&self, part: BlockSpan, from: *const u8) {
        // SAFETY: a `BlockSpan` always lies inside its block.
        let to = unsafe { self.map.block(part.block).add(part.within) };
        let done = mutant::pause_in_copy(part.len_bytes, |half| {
            // SAFETY: `half` is at most the part's length, so this is a prefix of the copy below.
            unsafe { copy::to_shared(from, to, half) }
        });
        // SAFETY: the part lies inside its block, which is mapped writably. The caller guarantees
        // that `from` is readable.
        unsafe { copy::to_shared(from.add(done), to.add(done), part.len_bytes - done) };
    }

    /// Locks a block, so that no other server thread can change it until the guard is dropped.
    #[inline]
    pub(crate) fn lock_block(&self, block: u64) -> BlockGuard<'_> {
        let entry = self.map.entry(block);
        let semaphore = semaphore::lock(&entry.sem);
        BlockGuard {
            _semaphore: semaphore,
            seq: entry.seq.load(Relaxed),
        }
    }

    /// Locks a block that has memory, which we reserve if necessary. The lock keeps it from being
    /// released.
    #[inline]
    pub(crate) fn lock_reserved_block(&self, block: u64) -> Result<BlockGuard<'_>, NoMemory> {
        loop {
            if let Some(guard) = self.lock_block_if_reserved(block) {
                return Ok(guard);
            }
            self.reserve_for_write(block..block + 1)?;
        }
    }

    #[inline]
    pub(crate) fn lock_block_if_reserved(&self, block: u64) -> Option<BlockGuard<'_>> {
        if !self.map.has_table(block) {
            return None;
        }
        let guard = self.lock_block(block);
        self.map.is_reserved(block).then_some(guard)
    }

    /// Locks a block and makes sure that its contents are stable and valid. This revokes the write
    /// access of any programs that map the block, and fails if the block is torn.
    #[inline]
    pub(crate) fn lock_whole_block(&self, block: u64) -> Result<BlockGuard<'_>, BlockError> {
        let mut guard = self.lock_reserved_block(block)?;
        if guard.is_exported() {
            self.take_back(block, &mut guard)?;
        }
        self.reject_torn_block(block)?;
        Ok(guard)
    }

    /// Calls `store` to modify a locked block, and keeps the block's `seq` odd meanwhile. `slot`
    /// must already hold the redo record for this change. `store` must not panic or wait for
    /// another thread.
    ///
    /// Set `is_whole` if `store` overwrites the entire block, which repairs a torn block.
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
        if let Some(execution) = slot.execution() {
            execution.finish_part();
        }
        // Clear the poison flags only after storing the bytes. As soon as the flags are clear, a
        // program can be given the page without anyone taking the block's lock.
        if is_whole && entry.flags.load(Relaxed) & FLAG_TORN != 0 {
            entry.flags.fetch_and(!(FLAG_TORN | FLAG_LOST), Release);
            self.torn.fetch_sub(1, Relaxed);
        }
        entry.seq.store(seq.wrapping_add(1), Release);
    }

    /// Starts a change of a locked block by making its `seq` odd, and returns the new `seq`. If a
    /// snapshot still needs the old contents, this saves them first. Afterwards, the redo slot or
    /// mapping that `writer` identifies is allowed to store to the block.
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
                // A program must not see this write before all servers have made the snapshot cut.
                let is_held = needs_shadow_page && self.is_change_held(block, epoch);
                if is_held || (needs_shadow_page && !self.save_shadow_page(block, entry, epoch)) {
                    // No byte has changed yet, so we can make `seq` even again while we wait.
                    seq = seq.wrapping_add(1);
                    entry.seq.store(seq, Release);
                    if is_held {
                        wait_while(&self.header().hold, epoch);
                    } else {
                        self.yield_to_snapshot();
                    }
                    continue;
                }
            }
            entry.change_epoch.store(epoch, Relaxed);
            let flags = entry.flags.load(Relaxed);
            if flags & FLAG_OMITTED != 0 {
                entry.flags.fetch_and(!FLAG_OMITTED, Relaxed);
            }
            // A write to freed memory makes the block count as in use again. The exception is a
            // write-back from a remote pager, whose stores were made before the free.
            if flags & (FLAG_FREED | FLAG_EXCLUSIVE) == FLAG_FREED {
                entry.flags.fetch_and(!FLAG_FREED, Relaxed);
            }
            return seq;
        }
    }

    /// Saves the block's current contents in its shadow page, so that the snapshot of `epoch` can
    /// still read them. This happens before the block's first change after that snapshot's cut.
    /// Returns false if that change has to wait, because there is no memory for the page.
    #[cold]
    fn save_shadow_page(&self, block: u64, entry: &BlockEntry, epoch: u64) -> bool {
        let is_torn = entry.flags.load(Relaxed) & FLAG_TORN != 0;
        let torn_bit = if is_torn { TORN_AT_CUT } else { 0 };
        let change = entry.change_epoch.load(Relaxed) | torn_bit;
        // `end_cut` can't free the shadow page while we write it, because it waits for this block's
        // `seq`, which is odd now, to change.
        if !self.write_shadow_page(block) {
            if self.writers_yield() {
                return false;
            }
            // We are out of memory, so abort the snapshot and let the write proceed. A snapshot
            // reader that sees the changed block also sees the abort, because we store the block's
            // new `seq` afterwards.
            let cut = &self.header().cut;
            let _ = cut.compare_exchange((epoch << 1) | 1, epoch << 1, Relaxed, Relaxed);
            return true;
        }
        entry.shadow_change.store(change, Relaxed);
        entry.shadow_epoch.store(epoch, Release);
        true
    }

    /// Fails if the block is torn or lost. That flag is only ever cleared under the block's lock.
    #[inline]
    pub(crate) fn reject_torn_block(&self, block: u64) -> Result<(), Torn> {
        let is_torn = self.map.peek(block).flags.load(Relaxed) & FLAG_TORN != 0;
        if is_torn { Err(Torn { block }) } else { Ok(()) }
    }
}
