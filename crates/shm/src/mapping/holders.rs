//! Blocks that pagers of other machines hold. The segment stores the holders, so that the next
//! server knows them.
//!
//! A block is *away* while a pager may store to it. Its bytes here are stale then. Operations of
//! [`Segment`] do not check that, because the server recalls blocks before it uses them (crate
//! `coherence`).
//!
//! A reader needs no more than one look at the flag before it copies. If the block leaves
//! meanwhile, the bytes here are still those of an instant during the read.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

use crate::copy;
use crate::error::BlockError;
use crate::export;
use crate::layout::{BLOCK_BYTES, FLAG_EXCLUSIVE, FLAG_FREED, FLAG_LOST, FLAG_TORN};
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span};

/// Delay between attempts to get a page back from a full /dev/shm.
const REFILL_DELAY: Duration = Duration::from_millis(10);
/// Greatest block of a stored span. As its end it means all further blocks.
const SPAN_MAX: u64 = u32::MAX as u64;

impl Segment {
    /// Token of each number that a pager can have; 0 if the number is free.
    pub fn pager_tokens(&self) -> impl Iterator<Item = u64> {
        self.header().pagers.iter().map(|token| token.load(Relaxed))
    }

    /// Stores the token of a pager before its first block, or 0 after its last one.
    pub fn set_pager_token(&self, pager: u8, token: u64) {
        self.header().pagers[usize::from(pager)].store(token, Release);
    }

    /// One bit for each pager that is expired. The caller has the lock under which they change.
    pub fn expired_pagers(&self) -> u128 {
        let [low, high] = &self.header().expired_pagers;
        u128::from(low.load(Relaxed)) | (u128::from(high.load(Relaxed)) << 64)
    }

    /// Whether a block was taken from an expired pager.
    pub fn is_lease_broken(&self, pager: u8) -> bool {
        has_bit(&self.header().broken_leases, pager)
    }

    /// Stores the standing of a pager. `is_lease_broken` counts only for an expired one.
    pub fn set_pager_state(&self, pager: u8, is_expired: bool, is_lease_broken: bool) {
        set_bit(&self.header().broken_leases, pager, is_lease_broken);
        set_bit(&self.header().expired_pagers, pager, is_expired);
    }

    /// Whether a pager may still have a mapping of memory that was freed and zeroed.
    pub fn is_uninformed(&self, pager: u8) -> bool {
        has_bit(&self.header().uninformed_pagers, pager)
    }

    /// Stores that before the memory is zeroed, and clears it after the pager has ended the
    /// mapping.
    pub fn set_uninformed(&self, pager: u8, is_uninformed: bool) {
        set_bit(&self.header().uninformed_pagers, pager, is_uninformed);
    }

    /// Blocks outside of which a pager maps none. The next server needs that until the pager has
    /// announced its claims.
    pub fn pager_span(&self, pager: u8) -> Range<u64> {
        let word = self.header().pager_spans[usize::from(pager)].load(Relaxed);
        let start = word & SPAN_MAX;
        let end = word >> 32;
        if end == SPAN_MAX {
            start..u64::MAX
        } else {
            start..end
        }
    }

    /// Stores that span before the pager learns that a claim is allowed. Beyond 16 TiB it becomes
    /// wider.
    pub fn set_pager_span(&self, pager: u8, blocks: &Range<u64>) {
        let word = blocks.start.min(SPAN_MAX) | (blocks.end.min(SPAN_MAX) << 32);
        self.header().pager_spans[usize::from(pager)].store(word, Release);
    }

    /// Longest lease that a pager may rely on.
    pub fn pager_lease(&self) -> Duration {
        Duration::from_millis(self.header().pager_lease_ms.load(Relaxed))
    }

    /// Stores that lease before a pager learns of it.
    pub fn set_pager_lease(&self, lease: Duration) {
        self.header()
            .pager_lease_ms
            .store(lease.as_millis() as u64, Release);
    }

    /// One bit for each pager that holds the block. Blocks without replicas use the words of the
    /// ballots for that.
    pub fn holders(&self, block: u64) -> u128 {
        let entry = self.map.entry(block);
        u128::from(entry.promised.load(Relaxed)) | (u128::from(entry.accepted.load(Relaxed)) << 64)
    }

    /// Whether a pager may store to the block. Acquire: the bytes that it gave were written before
    /// the flag was cleared.
    #[inline]
    pub fn is_exclusive(&self, block: u64) -> bool {
        self.map.entry(block).flags.load(Acquire) & FLAG_EXCLUSIVE != 0
    }

    /// Changes one holder of a block. A block that is away has its holder after each step, so the
    /// server may be killed.
    pub fn set_holders(&self, block: u64, pagers: u128, is_exclusive: bool) {
        let entry = self.map.entry(block);
        if !is_exclusive {
            entry.flags.fetch_and(!FLAG_EXCLUSIVE, Release);
        }
        entry.promised.store(pagers as u64, Release);
        entry.accepted.store((pagers >> 64) as u64, Release);
        if is_exclusive {
            entry.last_pager.store(pagers.trailing_zeros() + 1, Relaxed);
            entry.flags.fetch_and(!FLAG_FREED, Relaxed);
            entry.flags.fetch_or(FLAG_EXCLUSIVE, Release);
        }
    }

    /// The last pager that could store to the block. Its number may belong to another pager by now.
    pub fn last_pager(&self, block: u64) -> Option<u8> {
        self.map
            .entry(block)
            .last_pager
            .load(Relaxed)
            .checked_sub(1)?
            .try_into()
            .ok()
    }

    /// Whether programs of this machine may store to the block.
    pub fn is_exported(&self, block: u64) -> bool {
        export::is_exported(self.map.entry(block))
    }

    /// Whether the block is torn or lost.
    pub fn is_torn(&self, block: u64) -> bool {
        self.reject_torn_block(block).is_err()
    }

    /// Whether the block was lost with a pager.
    pub fn is_lost(&self, block: u64) -> bool {
        self.map.entry(block).flags.load(Relaxed) & FLAG_LOST != 0
    }

    /// Marks a block as lost with its pager. It counts as torn until it is written completely or
    /// accepted.
    pub fn lose(&self, block: u64) {
        self.set_lost(block, true);
    }

    /// Serves the bytes of a lost block again. Returns whether it was lost.
    pub fn unpoison(&self, block: u64) -> bool {
        self.is_lost(block) && self.set_lost(block, false)
    }

    /// Serves the older bytes of all lost blocks again, except those of expired pagers. Returns the
    /// number of these blocks.
    pub fn accept_lost_blocks(&self) -> u64 {
        let mut accepted = 0;
        for block in 0..self.blocks() {
            if !self.is_exclusive(block) && self.unpoison(block) {
                accepted += 1;
            }
        }
        accepted
    }

    /// Sets or clears the mark of a lost block, and returns whether it has changed.
    ///
    /// A cut must have the marks of its own instant. So this is a change like any other, which
    /// saves the shadow page. Its record writes the first byte again.
    fn set_lost(&self, block: u64, is_lost: bool) -> bool {
        let slot = RedoSlot::lock(&self.map);
        let guard = self.lock_block(block);
        // An exported block has never left: its grant was not sent.
        if guard.is_exported() || self.is_lost(block) == is_lost {
            return false;
        }
        let first_byte = self.map.word(block, 0).load(Relaxed).to_le_bytes()[0];
        slot.record_fill(
            &BlockSpan {
                block,
                within: 0,
                len_bytes: 1,
                skip_bytes: 0,
            },
            first_byte,
        );
        let flags = &self.map.entry(block).flags;
        let was_torn = self.is_torn(block);
        self.change(block, &guard, &slot, false, || {
            if is_lost {
                flags.fetch_or(FLAG_TORN | FLAG_LOST, Release);
            } else {
                flags.fetch_and(!(FLAG_TORN | FLAG_LOST), Release);
            }
        });
        if is_lost && !was_torn {
            self.torn.fetch_add(1, Relaxed);
        } else if !is_lost && was_torn {
            self.torn.fetch_sub(1, Relaxed);
        }
        true
    }

    /// Zeroes a span for a new owner. Unlike [`Segment::fill`], it also zeroes a part of a torn
    /// block, which stays torn. So the bytes of the old owner do not return if the block is
    /// accepted.
    ///
    /// # Errors
    /// [`BlockError::Mapped`]; the blocks before that one have been zeroed then.
    pub fn zero(&self, span: Span) -> Result<(), BlockError> {
        let slot = RedoSlot::lock(&self.map);
        let zeros = [0; BLOCK_BYTES];
        for part in span.block_spans() {
            slot.record_fill(&part, 0);
            let mut guard = self.lock_block(part.block);
            if guard.is_exported() {
                self.take_back(part.block, &mut guard)?;
            }
            self.change(part.block, &guard, &slot, part.is_whole(), || {
                // SAFETY: the part lies inside its block, which is mapped and writable. No part is
                // longer than `zeros`.
                unsafe {
                    copy::to_shared(
                        zeros.as_ptr(),
                        self.map.block(part.block).add(part.within),
                        part.len_bytes,
                    )
                };
            });
        }
        Ok(())
    }

    /// Removes a block from the page tables of all programs, so that their next load is a fault.
    /// The caller serves no fault of the block meanwhile.
    ///
    /// Only a hole in the file has this effect, and the file has the only copy. So this is a change
    /// with a record in a redo slot, which writes the same bytes again.
    ///
    /// # Errors
    /// [`BlockError`]; nothing has changed then.
    pub fn hide(&self, block: u64) -> Result<(), BlockError> {
        let slot = RedoSlot::lock(&self.map);
        let guard = self.lock_whole_block(block)?;
        let mut bytes = [0; BLOCK_BYTES];
        // SAFETY: the block is mapped, and both are one block long.
        unsafe { copy::from_shared(self.map.block(block), bytes.as_mut_ptr(), BLOCK_BYTES) };
        slot.record(
            &BlockSpan {
                block,
                within: 0,
                len_bytes: BLOCK_BYTES,
                skip_bytes: 0,
            },
            &bytes,
        );
        let file = &self.file.file;
        let offset = self.map.regions().data_offset + block * BLOCK_BYTES as u64;
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.change(block, &guard, &slot, true, || {
            // In a full /dev/shm another file may get the page in between. The bytes then wait in
            // the redo slot.
            while fallocate(file, hole, offset, BLOCK_BYTES as u64).is_err()
                || file.write_all_at(&bytes, offset).is_err()
            {
                std::thread::sleep(REFILL_DELAY);
            }
        });
        Ok(())
    }
}

fn has_bit(words: &[AtomicU64; 2], pager: u8) -> bool {
    let word = words[usize::from(pager / 64)].load(Relaxed);
    (word >> (pager % 64)) & 1 == 1
}

fn set_bit(words: &[AtomicU64; 2], pager: u8, is_set: bool) {
    let word = &words[usize::from(pager / 64)];
    let bit = 1 << (pager % 64);
    if is_set {
        word.fetch_or(bit, Release);
    } else {
        word.fetch_and(!bit, Release);
    }
}

impl SegmentReader {
    /// As [`Segment::is_exclusive`].
    #[inline]
    pub(crate) fn is_exclusive(&self, block: u64) -> bool {
        let flags = self.map.entry(block).flags.load(Relaxed);
        std::sync::atomic::fence(Acquire);
        flags & FLAG_EXCLUSIVE != 0
    }
}
