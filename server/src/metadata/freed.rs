//! Poisoned blocks in freed memory. No program wants their bytes, so the server zeroes them, which
//! clears their marks.
//!
//! A pager may die just before the free, and its blocks get their marks a lease later. So a block
//! that is away at the free is watched until it is back or poisoned.
//!
//! Leaves out all other blocks, because a program may use plain addresses in free memory. A block
//! that it loses there must stay an error. So does a block that is still watched when the server
//! stops, until it has a new owner.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_pager::{Need, Pager};
use mcomp_shm::Segment;
use mcomp_wire::BLOCK_SIZE;

/// Time between two looks at the watched blocks.
const INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of blocks that are zeroed at a time, because log entries wait meanwhile.
const STEP_BLOCKS: usize = 4096;

/// Freed blocks of a segment that have a mark, or may get one. All ranges are offsets in the
/// segment.
pub(super) struct FreedBlocks {
    segment: Arc<Segment>,
    pager: Arc<Pager>,
    /// No owner and no reference has a byte of these blocks.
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

    /// Notes that memory has lost its owner and its last reference.
    pub(super) fn free(&mut self, bytes: Range<u64>) {
        if self.segment.torn_blocks() == 0 && !self.pager.has_pagers() {
            return;
        }
        let whole = bytes.start.div_ceil(BLOCK_SIZE)..bytes.end / BLOCK_SIZE;
        for block in whole.filter(|block| may_be_poisoned(&self.segment, *block)) {
            self.watched.insert(block);
            self.next_look = Instant::now();
        }
    }

    /// Notes that memory has a new owner. Returns `bytes` with the rest of each watched block,
    /// which is zeroed with them.
    pub(super) fn allocate(&mut self, mut bytes: Range<u64>) -> Range<u64> {
        let blocks = bytes.start / BLOCK_SIZE..bytes.end.div_ceil(BLOCK_SIZE);
        for block in self.watched.extract_if(blocks, |_| true) {
            bytes = bytes.start.min(block * BLOCK_SIZE)..bytes.end.max((block + 1) * BLOCK_SIZE);
        }
        bytes
    }

    /// Forgets all blocks, because any of them may have an owner now.
    pub(super) fn clear(&mut self) {
        self.watched.clear();
    }

    /// Time at which [`FreedBlocks::zero_poisoned`] has work.
    pub(super) fn due(&self) -> Option<Instant> {
        (!self.watched.is_empty()).then_some(self.next_look)
    }

    /// Zeroes watched blocks that have a mark, if that is due.
    pub(super) fn zero_poisoned(&mut self) {
        if self.due().is_none_or(|due| Instant::now() < due) {
            return;
        }
        self.next_look = Instant::now() + INTERVAL;
        // A restore waits for this thread before its first write, and its allocation table clears
        // the list.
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
        if !self.end_mappings(&poisoned) {
            return;
        }
        // A pager may have announced its mappings meanwhile.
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

    /// Forgets the blocks that are back, and those that a program uses by plain addresses.
    fn forget_others(&mut self) {
        let used = self.pager.mapped_by_address();
        self.watched.retain(|block| {
            may_be_poisoned(&self.segment, *block) && !used.iter().any(|used| used.contains(block))
        });
    }

    /// A program of an expired pager may return after its reference has expired, and must not load
    /// the zeros. Returns `false` if there are no blocks, and while a pager has not announced its
    /// mappings to this server. The blocks are in their order.
    fn end_mappings(&self, blocks: &[u64]) -> bool {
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
