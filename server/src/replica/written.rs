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

use std::ops::Range;

use mcomp_meta::MemoryEffect;
use mcomp_shm::REGISTER_BYTES;
use mcomp_wire::BLOCK_SIZE;

use super::Replicas;
use super::block_contents::was_allocated;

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

    /// Returns whether `block` is at least partly allocated. Always false for blocks that this
    /// server doesn't store.
    pub(super) fn is_allocated(&self, block: u64) -> bool {
        let replica = self.replica_of(self.id, block);
        replica.is_some_and(|replica| {
            self.allocated
                .read()
                .contains(self.segment_block(replica, block))
        })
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
