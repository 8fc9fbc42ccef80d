//! Maintains the per-block *allocated* and *freed* flags in a segment without replicas.
//!
//! A server can be removed only if it holds no data. Freeing an allocation leaves its bytes in
//! place, so we need these flags to tell such leftovers from data that a program wrote by plain
//! address, outside of any allocation (see `crates/shm/src/written.rs`). Snapshots also need to
//! know which blocks are free (see `crates/shm/src/omitted.rs`).

use std::ops::Range;
use std::sync::Arc;

use mcomp_meta::MemoryEffect;
use mcomp_pager::Pager;
use mcomp_shm::{BlockUse, Segment};

/// Updates the block flags of one segment. Byte ranges are cluster addresses, not segment offsets.
pub(super) struct BlockUses {
    segment: Arc<Segment>,
    pager: Arc<Pager>,
}

impl BlockUses {
    pub(super) fn new(segment: &Arc<Segment>, pager: &Arc<Pager>) -> BlockUses {
        BlockUses {
            segment: Arc::clone(segment),
            pager: Arc::clone(pager),
        }
    }

    /// Updates the flags if `effect` allocates or frees memory.
    pub(super) fn apply(&self, effect: &MemoryEffect) {
        match *effect {
            MemoryEffect::Zero { addr, len } => {
                self.allocate(self.segment.blocks_overlapping(addr..addr + len))
            }
            MemoryEffect::Free { addr, len } => {
                self.free(self.segment.blocks_within(addr..addr + len))
            }
            _ => {}
        }
    }

    /// Updates the flags from a complete list of allocated ranges. Previously allocated blocks that
    /// are not in the list become freed.
    pub(super) fn set_allocations(&self, ranges: &[Range<u64>]) {
        let blocks = ranges
            .iter()
            .map(|bytes| self.segment.blocks_overlapping(bytes.clone()));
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

    /// Records that a restore has written these ranges on behalf of their allocations.
    pub(super) fn set_restored(&self, ranges: &[Range<u64>]) {
        for bytes in ranges {
            let whole = self.segment.blocks_within(bytes.clone());
            self.segment.set_handle_only(whole, true);
        }
    }

    fn allocate(&self, blocks: Range<u64>) {
        for block in self.segment.table_ranges(blocks).flatten() {
            self.segment.set_block_use(block, BlockUse::Allocated);
        }
    }

    fn free(&self, blocks: Range<u64>) {
        let mut mapped = None;
        for block in self.segment.table_ranges(blocks).flatten() {
            // On demand, a block might have had no table yet when it was allocated.
            let was_allocated = self.segment.block_use(block) == BlockUse::Allocated
                || (self.segment.is_on_demand() && self.segment.is_handle_only(block));
            if !was_allocated {
                continue;
            }
            // A program that has mapped the block by plain address, rather than through an
            // allocation, can keep storing to it without updating the flags. Such a block might
            // hold live data, so we must not flag it as freed.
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
}
