//! Copies a replicated block straight from another server's segment on the same machine, so that
//! its contents don't have to pass through a socket.

use crate::copy;
use crate::layout::{BLOCK_BYTES, REGISTER_BYTES};
use crate::reader::SegmentReader;
use crate::register::store;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Acquire, Relaxed};
use crate::sync::atomic::fence;

/// Refers to a value that another replica has accepted for a block. The Paxos ballot identifies the
/// value uniquely.
#[derive(Clone, Copy, Debug)]
pub struct Accepted {
    /// The block's index in the other replica's segment.
    pub block: u64,
    /// The Paxos ballot under which the value was accepted.
    pub ballot: u64,
    /// The membership epoch of the message that referred to this value.
    pub epoch: u64,
}

impl Segment {
    /// Copies the value `wanted` and its Paxos state from another replica's segment into `block`,
    /// and sets our promised ballot to `promised`. Does nothing and returns `false` if the other
    /// segment no longer holds that value.
    pub fn copy_register_from(
        &self,
        block: u64,
        from: &SegmentReader,
        wanted: Accepted,
        promised: u64,
    ) -> bool {
        let part = BlockSpan::whole(block);
        let slot = RedoSlot::lock(&self.map);
        let mut register = [0; REGISTER_BYTES];
        // SAFETY: the redo slot's page is one block long and page-aligned, and only this thread
        // uses it while we hold the slot's lock.
        if !unsafe { from.copy_accepted(wanted, slot.page_at(&part), &mut register) } {
            return false;
        }
        register[..8].copy_from_slice(&promised.to_le_bytes());
        register[8..16].copy_from_slice(&wanted.ballot.to_le_bytes());
        slot.record_placed_block(&part, &register);
        let guard = self.lock_block(block);
        self.change(block, &guard, &slot, true, || {
            store(&self.map, block, &register);
            // SAFETY: the redo slot's page and the block are mapped, disjoint, page-aligned and one
            // page long, and the block is writable.
            unsafe {
                copy::between_shared(slot.page_at(&part), self.map.block(block), BLOCK_BYTES)
            };
        });
        true
    }
}

impl SegmentReader {
    /// Copies the value `wanted` to `page` and its Paxos state to `register`, without locking.
    /// Returns `false` if this segment no longer holds that value, in which case both buffers may
    /// contain garbage.
    ///
    /// # Safety
    /// `page` must be 8-byte aligned and writable for one block, and no other thread may access it.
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
        // SAFETY: the block and its register are mapped, and have the sizes that we copy. The
        // caller guarantees that `page` is aligned and writable.
        unsafe {
            copy::between_shared(self.map.block(block), page, BLOCK_BYTES);
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            );
        }
        fence(Acquire);
        // When the cluster is resized, this position in the segment can be reused for a different
        // block. The server raises its membership epoch before it does that, so we check the epoch
        // too.
        entry.seq.load(Relaxed) == seq && self.header().replica_epoch.load(Relaxed) == epoch
    }
}
