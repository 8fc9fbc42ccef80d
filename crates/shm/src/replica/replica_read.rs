//! Copies of replicated blocks between the segments of two servers on the same machine.

use crate::copy;
use crate::layout::{BLOCK_BYTES, REGISTER_BYTES};
use crate::reader::SegmentReader;
use crate::register::store;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Acquire, Relaxed};
use crate::sync::atomic::fence;

/// A value of a block in another segment. No two values of a block have the same ballot.
#[derive(Clone, Copy, Debug)]
pub struct Accepted {
    /// Index of the block in that segment.
    pub block: u64,
    /// Ballot under which the value was accepted.
    pub ballot: u64,
    /// Membership epoch of the message that named the value.
    pub epoch: u64,
}

impl Segment {
    /// Replaces a block and its register by a value of another segment, and promises the ballot
    /// `promised`. Returns `false`, without effect, if the other segment no longer has that value.
    pub fn take_register(
        &self,
        block: u64,
        from: &SegmentReader,
        wanted: Accepted,
        promised: u64,
    ) -> bool {
        let part = BlockSpan {
            block,
            within: 0,
            len_bytes: BLOCK_BYTES,
            skip_bytes: 0,
        };
        let slot = RedoSlot::lock(&self.map);
        let mut register = [0; REGISTER_BYTES];
        // SAFETY: the slot's page is one block long, page-aligned, and used by this thread only
        // while the slot is locked.
        if !unsafe { from.copy_accepted(wanted, slot.page_at(&part), &mut register) } {
            return false;
        }
        register[..8].copy_from_slice(&promised.to_le_bytes());
        register[8..16].copy_from_slice(&wanted.ballot.to_le_bytes());
        slot.record_placed_block(&part, &register);
        let guard = self.lock_block(block);
        self.change(block, &guard, &slot, true, || {
            store(&self.map, block, &register);
            // SAFETY: both are mapped, disjoint, page-aligned and one page long, and the block is
            // writable.
            unsafe {
                copy::between_shared(slot.page_at(&part), self.map.block(block), BLOCK_BYTES)
            };
        });
        true
    }
}

impl SegmentReader {
    /// Copies a block and its register. Returns `false` if the segment no longer has that value;
    /// the targets may have changed then.
    ///
    /// # Safety
    /// `page` is writable for a block and aligned to 8 bytes, and no other thread uses it.
    unsafe fn copy_accepted(
        &self,
        wanted: Accepted,
        page: *mut u8,
        register: &mut [u8; REGISTER_BYTES],
    ) -> bool {
        let Accepted {
            block,
            ballot,
            epoch,
        } = wanted;
        let entry = self.map.entry(block);
        let seq = entry.seq.load(Relaxed);
        fence(Acquire);
        if seq % 2 == 1 || entry.accepted.load(Relaxed) != ballot {
            return false;
        }
        // SAFETY: the block and its register are mapped and have these sizes. `page` is the
        // caller's promise.
        unsafe {
            copy::between_shared(self.map.block(block), page, BLOCK_BYTES);
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            );
        }
        fence(Acquire);
        // A segment gets the next membership epoch before its space gets blocks of another home
        // server.
        entry.seq.load(Relaxed) == seq && self.header().replica_epoch.load(Relaxed) == epoch
    }
}
