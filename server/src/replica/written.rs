//! Written blocks: those whose bytes a program may miss if their home server is removed.
//!
//! A free leaves the bytes of an allocation in place. So each write stores in its block whether it
//! was to allocated memory, and that flag is replicated and rebuilt with the bytes. Without
//! allocations, the written blocks are those that have neither the flag nor only zeros.
//!
//! A coordinator that has not applied an allocation cannot write to it
//! (`block_contents::is_known`). So the flag is never missing because a server is late.

use std::ops::Range;

use mcomp_meta::MemoryEffect;
use mcomp_shm::REGISTER_BYTES;
use mcomp_wire::BLOCK_SIZE;

use super::Replicas;
use super::block_contents::was_allocated;

/// One bit for each block of the segment: whether an allocation has a byte of it.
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
    /// Takes the addresses of all allocated memory.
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

    /// Notes memory that is allocated or freed.
    pub(crate) fn follow_allocation(&self, effect: &MemoryEffect) {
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

    /// Whether an allocation has a byte of a block of which this server has a replica.
    pub(super) fn is_allocated(&self, block: u64) -> bool {
        let replica = self.replica_of(self.id, block);
        replica.is_some_and(|replica| {
            self.allocated
                .read()
                .contains(self.segment_block(replica, block))
        })
    }

    /// Whether this server's replica of a block is written. The caller knows that no allocation has
    /// a byte of it.
    pub(crate) fn is_written(&self, block: u64) -> bool {
        self.stored(block..block + 1)
            .filter(|block| self.segment.is_written(*block))
            .any(|block| {
                let mut register = [0; REGISTER_BYTES];
                self.segment.register_alone(block, &mut register);
                !was_allocated(&register)
            })
    }

    /// Numbers in the segment of those of these blocks of which this server has a replica.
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
