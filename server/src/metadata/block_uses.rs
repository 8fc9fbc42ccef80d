//! Keeps the flags *allocated* and *freed* of blocks without replicas, so that the bytes of freed
//! allocations do not prevent the removal of their server (`crates/shm/src/written.rs`).

use std::ops::Range;
use std::sync::Arc;

use mcomp_meta::MemoryEffect;
use mcomp_pager::Pager;
use mcomp_shm::{BlockUse, Segment};
use mcomp_wire::BLOCK_SIZE;

/// The flags of a segment. All ranges of bytes are addresses.
pub(super) struct BlockUses {
    segment: Arc<Segment>,
    pager: Arc<Pager>,
}

impl BlockUses {
    /// Returns `None` for server 0, which is never removed.
    pub(super) fn new(segment: &Arc<Segment>, pager: &Arc<Pager>) -> Option<BlockUses> {
        (segment.server() > 0).then(|| BlockUses {
            segment: Arc::clone(segment),
            pager: Arc::clone(pager),
        })
    }

    /// Notes memory that is allocated or freed.
    pub(super) fn follow(&self, effect: &MemoryEffect) {
        match *effect {
            MemoryEffect::Zero { addr, len } => {
                self.allocate(self.own(addr / BLOCK_SIZE..(addr + len).div_ceil(BLOCK_SIZE)))
            }
            MemoryEffect::Free { addr, len } => {
                self.free(self.own(addr.div_ceil(BLOCK_SIZE)..(addr + len) / BLOCK_SIZE))
            }
            _ => {}
        }
    }

    /// Takes all allocated memory. Blocks that were allocated before, and are not among it, have
    /// been freed.
    pub(super) fn set_allocations(&self, ranges: &[Range<u64>]) {
        let blocks = ranges
            .iter()
            .map(|bytes| self.own(bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE)));
        let mut allocated: Vec<Range<u64>> = blocks.filter(|blocks| !blocks.is_empty()).collect();
        allocated.sort_unstable_by_key(|blocks| blocks.start);
        let end = self.segment.blocks();
        let mut next = 0;
        for blocks in allocated.into_iter().chain(std::iter::once(end..end)) {
            self.free(next..blocks.start);
            next = next.max(blocks.end);
            self.allocate(blocks);
        }
    }

    fn allocate(&self, blocks: Range<u64>) {
        for block in blocks {
            self.segment.set_block_use(block, BlockUse::Allocated);
        }
    }

    fn free(&self, blocks: Range<u64>) {
        let mut mapped = None;
        for block in blocks.filter(|block| self.segment.block_use(*block) == BlockUse::Allocated) {
            // A program with such a mapping may store to the block without a change of its flags.
            let mapped = mapped.get_or_insert_with(|| self.pager.mapped_by_address());
            let is_mapped = mapped.iter().any(|blocks| blocks.contains(&block));
            let block_use = if is_mapped {
                BlockUse::Plain
            } else {
                BlockUse::Freed
            };
            self.segment.set_block_use(block, block_use);
        }
    }

    /// Numbers in the segment of these blocks of the address space.
    fn own(&self, blocks: Range<u64>) -> Range<u64> {
        let first = u64::from(self.segment.server()) * self.segment.blocks();
        let within = |block: u64| block.saturating_sub(first).min(self.segment.blocks());
        within(blocks.start)..within(blocks.end)
    }
}
