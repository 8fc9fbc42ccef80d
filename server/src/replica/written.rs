//! Determines which replicated blocks are *written*, meaning that they contain data that would be
//! lost if their home server were removed.
//!
//! Freeing an allocation leaves its bytes in place, so nonzero bytes alone prove nothing. Each
//! write therefore records in the block whether the block was allocated at the time, and this flag
//! is replicated and rebuilt along with the bytes. Once a server has no allocations left, a block
//! counts as written if it holds data and lacks the flag.
//!
//! A lagging server can't omit the flag by mistake, because a coordinator can't write to an
//! allocation that it hasn't learned of yet (`block_contents::is_known`).
//!
//! Snapshots use a stricter rule, because they must keep every byte that was written by plain
//! address, even into an allocation (see `crates/shm/src/omitted.rs`).

use std::ops::Range;
use std::sync::atomic::Ordering;

use mcomp_meta::MemoryEffect;
use mcomp_shm::REGISTER_BYTES;
use mcomp_wire::BLOCK_SIZE;

use super::Replicas;
use super::block_contents::{
    FencedOp, GENERATION, HANDLE_ONLY, WriteSource, has_reached, was_allocated,
};

/// A bitmap of the blocks in the segment that are at least partly allocated.
#[derive(Debug)]
pub(super) struct AllocatedBlocks(Vec<u64>);

impl AllocatedBlocks {
    pub(super) fn new(blocks: u64) -> AllocatedBlocks {
        AllocatedBlocks(vec![0; blocks.div_ceil(64) as usize])
    }

    fn set(&mut self, block: u64, is_allocated: bool) {
        let word = &mut self.0[(block / 64) as usize];
        let bit = 1 << (block % 64);
        *word = if is_allocated {
            *word | bit
        } else {
            *word & !bit
        };
    }

    fn contains(&self, block: u64) -> bool {
        (self.0[(block / 64) as usize] >> (block % 64)) & 1 == 1
    }
}

impl Replicas {
    /// Rebuilds the bitmap of allocated blocks from a complete list of allocated address ranges.
    pub(crate) fn set_allocations(&self, ranges: &[Range<u64>]) {
        let mut allocated = AllocatedBlocks::new(self.segment.blocks());
        for range in ranges {
            let blocks = range.start / BLOCK_SIZE..range.end.div_ceil(BLOCK_SIZE);
            for block in self.stored(blocks) {
                allocated.set(block, true);
            }
        }
        *self.allocated.write() = allocated;
    }

    /// Updates the bitmap of allocated blocks if `effect` allocates or frees memory.
    pub(crate) fn update_allocated(&self, effect: &MemoryEffect) {
        let (blocks, is_allocated) = match *effect {
            MemoryEffect::Zero { addr, len } => {
                (addr / BLOCK_SIZE..(addr + len).div_ceil(BLOCK_SIZE), true)
            }
            MemoryEffect::Free { addr, len } => {
                (addr.div_ceil(BLOCK_SIZE)..(addr + len) / BLOCK_SIZE, false)
            }
            _ => return,
        };
        let mut allocated = self.allocated.write();
        for block in self.stored(blocks) {
            allocated.set(block, is_allocated);
        }
    }

    /// Records the allocated address ranges of the snapshot that a restore is about to write.
    pub(crate) fn set_restored_allocations(&self, ranges: &[Range<u64>]) {
        let mut restored = AllocatedBlocks::new(self.segment.blocks());
        for range in ranges {
            for block in self.stored(range.start.div_ceil(BLOCK_SIZE)..range.end / BLOCK_SIZE) {
                restored.set(block, true);
            }
        }
        *self.restored.write() = restored;
    }

    /// Adds to `op` what this server knows about the allocation of the block that it writes.
    pub(super) fn describe_target(&self, block: u64, op: &mut FencedOp) {
        let Some(replica) = self.replica_of(self.id, block) else {
            return;
        };
        let block = self.segment_block(replica, block);
        op.is_allocated = self.allocated.read().contains(block);
        // Only a restore writes data without an ownership check.
        if op.known.is_none() && self.restored.read().contains(block) {
            let log_start = self.log_number(0);
            op.source = WriteSource::RestoredAllocation { log_start };
        }
    }

    /// Returns whether the block at this position in the segment holds nothing but the bytes of a
    /// freed allocation. `known` is a log entry that we have applied, tagged with its log. If the
    /// block got its owner from a later entry or from another log, we can't tell that it is free.
    pub(crate) fn is_garbage(&self, block: u64, known: u64) -> bool {
        let word = |at| self.segment.register_word(block, at);
        // A restore writes the blocks before it installs their allocations.
        !self.segment.is_restoring()
            && !self.allocated.read().contains(block)
            && word(HANDLE_ONLY / 8 * 8).to_le_bytes()[HANDLE_ONLY % 8] == 1
            && has_reached(known, word(GENERATION))
            && !self.may_have_lost_allocations()
    }

    pub(crate) fn set_recovery_epoch(&self, restore_epoch: u64) {
        self.recovery_epoch.store(restore_epoch, Ordering::Relaxed);
    }

    /// Whether the metadata was recovered since the last restore. It can then lack allocations that
    /// nobody has freed.
    fn may_have_lost_allocations(&self) -> bool {
        self.segment.restore_epoch() <= self.recovery_epoch.load(Ordering::Relaxed)
    }

    /// Returns whether our replica of `block` contains data that was written outside of any
    /// allocation. The caller must ensure that no part of the block is currently allocated.
    pub(crate) fn is_written(&self, block: u64) -> bool {
        self.stored(block..block + 1)
            .filter(|block| self.segment.is_written(*block))
            .any(|block| {
                let mut register = [0; REGISTER_BYTES];
                self.segment.read_register_only(block, &mut register);
                !was_allocated(&register)
            })
    }

    /// Yields the segment positions of those cluster-wide `blocks` that this server stores.
    fn stored(&self, blocks: Range<u64>) -> impl Iterator<Item = u64> {
        (0..self.replicas).flat_map(move |replica| {
            let first = self
                .placement
                .home(self.id, replica)
                .map(|home| u64::from(home) * self.part);
            let own = first.map_or(0..0, |first| {
                blocks.start.max(first)..blocks.end.min(first + self.part)
            });
            own.map(move |block| self.segment_block(replica as u8, block))
        })
    }
}
