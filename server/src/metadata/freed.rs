//! Cleans up poisoned blocks in freed memory.
//!
//! A block is *poisoned* (unreadable) when the pager that was caching it for writing on another
//! machine stops responding, since its latest contents might be lost. Once the block's allocation
//! is freed, nobody wants those contents, so we zero the block, which clears the poison.
//!
//! The pager might die just before the free, in which case its blocks are poisoned only when its
//! lease expires. So we watch each block that a pager holds exclusively at the time of the free,
//! until it is either returned or poisoned.
//!
//! We leave all other blocks alone. Programs can use unallocated memory by plain address, and if
//! they lose data there, reading it must keep failing. The watch list is not persistent, so a block
//! that is still on it at shutdown stays poisoned until it gets a new owner.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_pager::{Need, Pager};
use mcomp_shm::Segment;
use mcomp_wire::BLOCK_SIZE;

/// How often we check the watched blocks.
const INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of blocks that we zero in one go, since log entries have to wait meanwhile.
const STEP_BLOCKS: usize = 4096;

/// Tracks the freed blocks that are poisoned or might become poisoned. Byte ranges are offsets in
/// the segment.
pub(super) struct FreedBlocks {
    segment: Arc<Segment>,
    pager: Arc<Pager>,
    /// The blocks that we are watching. No part of them is allocated or referenced by a mapping.
    watched: BTreeSet<u64>,
    next_look: Instant,
}

impl FreedBlocks {
    pub(super) fn new(segment: Arc<Segment>, pager: Arc<Pager>) -> FreedBlocks {
        FreedBlocks {
            segment,
            pager,
            watched: BTreeSet::new(),
            next_look: Instant::now(),
        }
    }

    /// Handles a range that has been freed and is no longer mapped. We start watching each of its
    /// blocks that is poisoned (unreadable), or that would be if the pager caching it failed, so
    /// that we can clear the poison later.
    pub(super) fn free(&mut self, bytes: Range<u64>) {
        if self.segment.torn_blocks() == 0 && !self.pager.has_pagers() {
            return;
        }
        let whole = bytes.start.div_ceil(BLOCK_SIZE)..bytes.end / BLOCK_SIZE;
        let reserved = self.segment.reserved_ranges(whole).flatten();
        for block in reserved.filter(|block| may_be_poisoned(&self.segment, *block)) {
            self.watched.insert(block);
            self.next_look = Instant::now();
        }
    }

    /// Stops watching the blocks of a range that has a new owner. Returns `bytes` extended to cover
    /// any partly included watched block, because only zeroing a whole block clears its poison.
    pub(super) fn allocate(&mut self, mut bytes: Range<u64>) -> Range<u64> {
        let blocks = bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE);
        for block in self.watched.extract_if(blocks, |_| true) {
            bytes = bytes.start.min(block * BLOCK_SIZE)..bytes.end.max((block + 1) * BLOCK_SIZE);
        }
        bytes
    }

    /// Stops watching all blocks. Used when we no longer know which of them are still free.
    pub(super) fn clear(&mut self) {
        self.watched.clear();
    }

    /// Returns when [`FreedBlocks::zero_poisoned`] should next run.
    pub(super) fn due(&self) -> Option<Instant> {
        (!self.watched.is_empty()).then_some(self.next_look)
    }

    /// Zeroes the watched blocks that are poisoned by now. Does nothing if the next check isn't due
    /// yet.
    pub(super) fn zero_poisoned(&mut self) {
        if self.due().is_none_or(|due| Instant::now() < due) {
            return;
        }
        self.next_look = Instant::now() + INTERVAL;
        // Don't zero blocks that a restore is writing. This check can't race, because a restore
        // waits for this thread before its first write. Installing the restored allocations then
        // clears the watch list.
        if self.segment.is_restoring() {
            return;
        }
        self.forget_others();
        let poisoned = self
            .watched
            .iter()
            .copied()
            .filter(|block| self.segment.is_torn(*block));
        let mut poisoned: Vec<u64> = poisoned.take(STEP_BLOCKS).collect();
        if !self.revoke_mappings(&poisoned) {
            return;
        }
        // Check again, because a pager might have announced its mappings in the meantime.
        self.forget_others();
        poisoned.retain(|block| self.watched.contains(block));
        for range in poisoned.chunk_by(|block, next| block + 1 == *next) {
            if let Err(error) = self.zero(range[0]..range[0] + range.len() as u64) {
                tracing::warn!(%error, "poisoned blocks in freed memory cannot be zeroed yet");
                return;
            }
        }
        if poisoned.len() == STEP_BLOCKS && !self.watched.contains(&poisoned[0]) {
            self.next_look = Instant::now();
        }
    }

    /// Stops watching the blocks that their pager has returned, and those that a program has mapped
    /// by plain address rather than through an allocation.
    fn forget_others(&mut self) {
        let used = self.pager.mapped_by_address();
        self.watched.retain(|block| {
            may_be_poisoned(&self.segment, *block) && !used.iter().any(|used| used.contains(block))
        });
    }

    /// Revokes the mappings of freed allocations that cover any of `blocks`, which must be sorted.
    /// Otherwise, a program whose pager's lease has expired could resume later and read our zeros
    /// as if they were its data.
    ///
    /// Returns `false` if `blocks` is empty, or if a pager has yet to tell this server what it
    /// maps.
    fn revoke_mappings(&self, blocks: &[u64]) -> bool {
        let Some(first) = blocks.first() else {
            return false;
        };
        let last = blocks[blocks.len() - 1];
        let has_one = |mapped: Range<u64>| {
            blocks
                .get(blocks.partition_point(|block| *block < mapped.start))
                .is_some_and(|block| *block < mapped.end)
        };
        self.pager
            .revoke_lazily("it was freed", &(*first..last + 1), |spec| {
                spec.is_allocation && has_one(spec.blocks())
            })
    }

    fn zero(&mut self, blocks: Range<u64>) -> Result<(), Box<dyn std::error::Error>> {
        let bytes = blocks.start * BLOCK_SIZE..blocks.end * BLOCK_SIZE;
        let _pin = self.pager.pin(vec![(blocks.clone(), Need::Overwrite)])?;
        let span = self.segment.span(bytes.start, bytes.end - bytes.start);
        self.segment.zero(span.expect("blocks of the segment"))?;
        for block in blocks {
            self.watched.remove(&block);
        }
        Ok(())
    }
}

/// Whether a block is poisoned, or will be if its pager's lease expires. The flags must be read in
/// this order, because expelling a pager poisons the block before it clears the exclusive flag.
fn may_be_poisoned(segment: &Segment, block: u64) -> bool {
    segment.is_exclusive(block) || segment.is_torn(block)
}
