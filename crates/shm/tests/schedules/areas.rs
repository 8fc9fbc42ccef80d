//! Replacement for `src/areas.rs` and `src/reserve.rs`: all blocks form one area, which always has
//! a table.

use std::ops::Range;
use std::sync::OnceLock;

use crate::error::NoMemory;
use crate::layout::{BLOCK_BYTES, BlockEntry, FLAG_HANDLE_ONLY};
use crate::map::Map;
use crate::segment::Segment;
use crate::semaphore::{self, SemaphoreGuard};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU32, AtomicU64, fence};

#[derive(Default)]
pub(crate) struct AreaLock(OnceLock<AtomicU32>);

impl AreaLock {
    pub(crate) fn lock(&self) -> SemaphoreGuard<'_> {
        semaphore::lock(self.0.get().expect("an on-demand segment"))
    }
}

impl Map {
    pub(crate) fn has_table(&self, _block: u64) -> bool {
        true
    }

    /// Mistakes apply to the line of the protocol that calls this.
    #[track_caller]
    pub(crate) fn is_reserved(&self, _block: u64) -> bool {
        let Some(bit) = self.reserved.get() else {
            return true;
        };
        bit.load(Acquire) == 1
    }

    pub(crate) fn clear_reserved(&self, _block: u64) {
        self.set_reserved(false);
    }

    fn set_reserved(&self, is_reserved: bool) {
        let bit = self.reserved.get().expect("an on-demand segment");
        bit.swap(is_reserved.into(), SeqCst);
    }

    pub(crate) fn peek(&self, block: u64) -> &BlockEntry {
        self.entry(block)
    }

    pub(crate) fn reserved_blocks(&self) -> Range<u64> {
        0..self.regions().blocks()
    }

    pub(crate) fn table_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        std::iter::once(blocks.start..blocks.end.min(self.regions().blocks()))
    }
}

impl Segment {
    /// Turns the segment into an on-demand one whose area is reserved.
    pub(crate) fn make_on_demand(&self) {
        self.map
            .reserved
            .get_or_init(|| AtomicU64::shared("reserved", 0, 0));
        self.areas
            .0
            .get_or_init(|| AtomicU32::shared("area_sem", 0, 0));
        self.reserve_for_write(0..1).expect("the model has memory");
    }

    pub(crate) fn reserve_for_write(&self, blocks: Range<u64>) -> Result<(), NoMemory> {
        let _areas = self.areas.lock();
        if !self.map.is_reserved(blocks.start) {
            for block in 0..self.blocks() {
                self.map
                    .entry(block)
                    .flags
                    .fetch_or(FLAG_HANDLE_ONLY, Relaxed);
            }
            self.map.set_reserved(true);
        }
        Ok(())
    }

    pub(crate) fn can_punch_holes(&self) -> bool {
        true
    }

    /// A system call is at least a fence. A reader can see the hole appear between two words.
    pub(crate) fn punch_blocks(&self, blocks: Range<u64>) {
        fence(SeqCst);
        for block in blocks {
            for within in (0..BLOCK_BYTES).step_by(8) {
                self.map.word(block, within).store(0, Relaxed);
            }
        }
    }

    /// Models have no pagers.
    pub(crate) fn holders(&self, _block: u64) -> u128 {
        0
    }
}
