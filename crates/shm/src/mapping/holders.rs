//! Tracks which remote pagers hold each block. A pager is the process that caches mapped blocks for
//! the programs on another machine. We store this state in the segment so that it survives a server
//! restart.
//!
//! A block is *exclusive* while a pager has write access to it, and the bytes in the segment may
//! then be stale. The operations of [`Segment`] don't check for this, because the server recalls a
//! block before using it (see the crate `coherence`).
//!
//! A direct reader only has to check the flag once, before it copies. If the block becomes
//! exclusive during the copy, the bytes here were still current at some instant during the read.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use crate::copy;
use crate::error::BlockError;
use crate::export;
use crate::layout::{BLOCK_BYTES, FLAG_EXCLUSIVE, FLAG_FREED, FLAG_LOST, FLAG_TORN};
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span};

/// The delay between attempts to reallocate a page while `/dev/shm` is full.
const REFILL_DELAY: Duration = Duration::from_millis(10);
/// The largest block index that fits into a pager's stored range. As the end of a range, it means
/// "unbounded".
const SPAN_MAX: u64 = u32::MAX as u64;

impl Segment {
    /// Yields the token that identifies each remote pager, in order of pager ID. Unused IDs
    /// yield 0.
    pub fn pager_tokens(&self) -> impl Iterator<Item = u64> {
        self.header().pagers.iter().map(|token| token.load(Relaxed))
    }

    /// Stores the token that identifies a remote pager. Call this before granting the pager its
    /// first block, and with 0 after it has returned its last block.
    pub fn set_pager_token(&self, pager: u8, token: u64) {
        self.header().pagers[usize::from(pager)].store(token, Release);
    }

    /// Returns a bitmap of the pagers whose lease has expired. The two halves aren't read
    /// atomically, so the caller must hold the lock under which they are changed.
    pub fn expired_pagers(&self) -> u128 {
        let [low, high] = &self.header().expired_pagers;
        u128::from(low.load(Relaxed)) | (u128::from(high.load(Relaxed)) << 64)
    }

    /// Whether the server has taken a block from this pager since its lease expired.
    pub fn is_lease_broken(&self, pager: u8) -> bool {
        has_bit(&self.header().broken_leases, pager)
    }

    /// Stores whether a pager's lease has expired, and whether the server has since taken a block
    /// from it. `is_lease_broken` is only meaningful if `is_expired` is set.
    pub fn set_pager_state(&self, pager: u8, is_expired: bool, is_lease_broken: bool) {
        set_bit(&self.header().broken_leases, pager, is_lease_broken);
        set_bit(&self.header().expired_pagers, pager, is_expired);
    }

    /// Whether the pager might still map memory that has been freed and zeroed, because it hasn't
    /// confirmed the revocation yet.
    pub fn is_uninformed(&self, pager: u8) -> bool {
        has_bit(&self.header().uninformed_pagers, pager)
    }

    /// Records whether the pager might still map freed memory. Set this before zeroing that memory,
    /// and clear it once the pager has removed the mapping.
    pub fn set_uninformed(&self, pager: u8, is_uninformed: bool) {
        set_bit(&self.header().uninformed_pagers, pager, is_uninformed);
    }

    /// Returns a range of blocks that covers all of a pager's mappings. A restarted server relies
    /// on this until the pager has reconnected and announced its mappings again.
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

    /// Stores a range of blocks that covers all of a pager's mappings. Call this before telling the
    /// pager that a new mapping is allowed. A range that reaches beyond 16 TiB doesn't fit, and is
    /// widened.
    pub fn set_pager_span(&self, pager: u8, blocks: &Range<u64>) {
        let word = blocks.start.min(SPAN_MAX) | (blocks.end.min(SPAN_MAX) << 32);
        self.header().pager_spans[usize::from(pager)].store(word, Release);
    }

    /// Returns the longest lease that any remote pager may be relying on.
    pub fn pager_lease(&self) -> Duration {
        Duration::from_millis(self.header().pager_lease_ms.load(Relaxed))
    }

    /// Stores the longest lease that remote pagers may rely on. Call this before granting such a
    /// lease.
    pub fn set_pager_lease(&self, lease: Duration) {
        self.header()
            .pager_lease_ms
            .store(lease.as_millis() as u64, Release);
    }

    /// Returns a bitmap of the remote pagers that cache the block. It is stored in the two Paxos
    /// ballot words, which an unreplicated segment doesn't otherwise need.
    pub fn holders(&self, block: u64) -> u128 {
        let entry = self.map.peek(block);
        u128::from(entry.promised.load(Relaxed)) | (u128::from(entry.accepted.load(Relaxed)) << 64)
    }

    /// Whether a remote pager has write access to the block, so that our bytes may be stale. The
    /// load is Acquire so that, if the flag is clear, we also see the bytes that the pager
    /// returned.
    #[inline]
    pub fn is_exclusive(&self, block: u64) -> bool {
        self.map.peek(block).flags.load(Acquire) & FLAG_EXCLUSIVE != 0
    }

    /// Updates which remote pagers cache the block, and whether the sole holder has write access.
    /// Each call may add or remove only one pager.
    ///
    /// The stores are ordered so that an exclusive block always has a recorded holder, even if the
    /// server is killed halfway.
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

    /// Returns the last remote pager that had write access to the block. This is only a hint, since
    /// its ID may have been reused.
    pub fn last_pager(&self, block: u64) -> Option<u8> {
        self.map
            .peek(block)
            .last_pager
            .load(Relaxed)
            .checked_sub(1)?
            .try_into()
            .ok()
    }

    /// Whether programs on this machine can currently store to the block through their mappings.
    pub fn is_exported(&self, block: u64) -> bool {
        export::is_exported(self.map.peek(block))
    }

    /// Whether the block is poisoned, either because it is half-written or because its newest
    /// contents were lost.
    pub fn is_torn(&self, block: u64) -> bool {
        self.reject_torn_block(block).is_err()
    }

    /// Whether the block is poisoned because its newest contents may have been lost with a remote
    /// pager.
    pub fn is_lost(&self, block: u64) -> bool {
        self.map.peek(block).flags.load(Relaxed) & FLAG_LOST != 0
    }

    /// Poisons a block whose newest contents may have been lost with a remote pager. Reads fail
    /// until the block is overwritten completely, or its old contents are accepted.
    pub fn lose(&self, block: u64) {
        self.set_lost(block, true);
    }

    /// Makes a lost block readable again, with whatever bytes the segment contains. Returns whether
    /// the block was marked as lost.
    pub fn unpoison(&self, block: u64) -> bool {
        self.is_lost(block) && self.set_lost(block, false)
    }

    /// Accepts the loss of data: makes all lost blocks readable again with their older bytes, and
    /// returns how many there were. We skip blocks that an expired pager still holds exclusively,
    /// since it could yet return them.
    pub fn accept_lost_blocks(&self) -> u64 {
        let mut accepted = 0;
        for block in self.map.reserved_blocks() {
            if !self.is_exclusive(block) && self.unpoison(block) {
                accepted += 1;
            }
        }
        accepted
    }

    /// Sets or clears a block's lost flag, and returns whether the flag changed.
    ///
    /// A snapshot must see the flags as they were at its cut. So we treat this like any other
    /// write, which preserves the block's old state for an active snapshot. The redo record simply
    /// rewrites the block's first byte.
    fn set_lost(&self, block: u64, is_lost: bool) -> bool {
        let slot = RedoSlot::lock(&self.map);
        let guard = self.lock_block(block);
        // If local programs can still write the block, the remote pager never received it (the
        // grant wasn't sent), so nothing can have been lost.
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

    /// Zeroes a span for a new owner. Unlike [`Segment::fill`], this also accepts a span that
    /// covers only part of a torn block. The block stays torn, but the previous owner's bytes can't
    /// reappear if it is later made readable again.
    ///
    /// # Errors
    /// [`BlockError::Mapped`] if an unresponsive program can still store to a block. The blocks
    /// before it have been zeroed.
    pub fn zero(&self, span: Span) -> Result<(), BlockError> {
        let slot = RedoSlot::lock(&self.map);
        let zeros = [0; BLOCK_BYTES];
        for part in span.block_spans() {
            slot.record_fill(&part, 0);
            let Some(mut guard) = self.lock_block_if_reserved(part.block) else {
                continue;
            };
            if guard.is_exported() {
                self.take_back(part.block, &mut guard)?;
            }
            self.change(part.block, &guard, &slot, part.is_whole(), || {
                // SAFETY: the part lies inside its block, which is mapped writably. `zeros` is one
                // block long, and no part is longer than that.
                unsafe {
                    copy::to_shared(
                        zeros.as_ptr(),
                        self.map.block(part.block).add(part.within),
                        part.len_bytes,
                    )
                };
            });
            if part.is_whole() {
                self.store_handle_only(part.block, true);
            }
        }
        Ok(())
    }

    /// Unmaps a block from all local programs, so that their next access faults. The caller must
    /// not serve page faults for this block meanwhile, and must check [`Segment::can_punch_holes`].
    ///
    /// The only way to do this is to punch a hole in the file, which destroys the only copy of the
    /// data. So we log the block in a redo slot first, punch the hole, and write the same bytes
    /// back.
    ///
    /// # Errors
    /// Returns a [`BlockError`] without changing anything.
    pub fn hide(&self, block: u64) -> Result<(), BlockError> {
        let slot = RedoSlot::lock(&self.map);
        let guard = self.lock_whole_block(block)?;
        let mut bytes = [0; BLOCK_BYTES];
        // SAFETY: the block is mapped, and `bytes` is exactly one block long.
        unsafe { copy::from_shared(self.map.block(block), bytes.as_mut_ptr(), BLOCK_BYTES) };
        slot.record(&BlockSpan::whole(block), &bytes);
        let file = &self.file.file;
        let offset = self.map.regions().data_offset + block * BLOCK_BYTES as u64;
        self.change(block, &guard, &slot, true, || {
            // If `/dev/shm` is full, another file can grab the page that we just freed. Keep
            // retrying; the bytes are safe in the redo slot meanwhile.
            while self
                .file
                .punch(offset..offset + BLOCK_BYTES as u64)
                .is_err()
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
    /// Whether a remote pager has write access to the block, and a request could still recall it.
    pub fn is_recallable(&self, block: u64) -> bool {
        let flags = self.map.peek(block).flags.load(Relaxed);
        flags & (FLAG_EXCLUSIVE | FLAG_TORN) == FLAG_EXCLUSIVE
    }

    /// Whether the block's bytes might not be its latest contents, because a remote pager has write
    /// access, the block is poisoned, or the server is in the middle of a write.
    pub fn is_stale(&self, block: u64) -> bool {
        let entry = self.map.peek(block);
        let is_changing = entry.seq.load(Relaxed) % 2 == 1 && !export::is_exported(entry);
        is_changing || entry.flags.load(Relaxed) & (FLAG_EXCLUSIVE | FLAG_TORN) != 0
    }

    /// Whether a remote pager has write access to the block, like [`Segment::is_exclusive`].
    #[inline]
    pub(crate) fn is_exclusive(&self, block: u64) -> bool {
        let flags = self.map.peek(block).flags.load(Relaxed);
        std::sync::atomic::fence(Acquire);
        flags & FLAG_EXCLUSIVE != 0
    }
}
