//! Gives memory to the areas of an on-demand segment (see the module `areas`).
//!
//! At the limit of a cgroup or of the machine, an allocation doesn't fail: the kernel kills a
//! process instead. Other programs can take memory at any time, too. So we allocate in small steps,
//! and check before each one that all the rest still fits.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;

use crate::areas::{AreaBit, total};
use crate::background::on_all_cores;
use crate::error::{NoMemory, ShmError};
use crate::file::preflight::{self, Margin};
use crate::layout::{AREA_BLOCKS, BLOCK_BYTES, ENTRY_BYTES};
use crate::map::page_bytes;
use crate::segment::Segment;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The most blocks that we reserve after one look at the free memory (16 MiB).
const MAX_STEP_BLOCKS: u64 = 16 * AREA_BLOCKS;

/// A step takes at most this fraction of the free memory, because other servers on the machine can
/// be taking their steps at the same time.
const STEP_DIVISOR: u64 = 32;

impl Segment {
    /// Whether the segment takes memory only for the areas that are [reserved](Segment::reserve).
    #[inline]
    pub fn is_on_demand(&self) -> bool {
        self.map.regions().is_on_demand()
    }

    /// Yields the ranges within `blocks` that have memory. All other blocks read as zeros.
    pub fn reserved_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.map.reserved_ranges(blocks)
    }

    /// Yields the ranges within `blocks` that have ever had memory. Other blocks have no flags.
    pub fn table_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.map.table_ranges(blocks)
    }

    /// Whether all of these blocks have memory.
    #[inline]
    pub fn is_reserved(&self, blocks: Range<u64>) -> bool {
        !self.is_on_demand() || self.unreserved_ranges(blocks).next().is_none()
    }

    /// Returns the size of those `blocks` that have memory.
    pub fn reserved_bytes(&self, blocks: Range<u64>) -> u64 {
        total(self.reserved_ranges(blocks)) * BLOCK
    }

    /// Allocates the memory of all areas that overlap these ranges of blocks, so that no write to
    /// them can fail. We stop early, without an error, if `is_cancelled` returns true.
    ///
    /// # Errors
    /// [`NoMemory`] if less than `margin` would stay free. We have then reserved nothing, unless
    /// another program has taken memory meanwhile.
    pub fn reserve(
        &self,
        ranges: &[Range<u64>],
        margin: Margin,
        is_cancelled: impl Fn() -> bool + Sync,
    ) -> Result<(), NoMemory> {
        let missing = self.missing_areas(ranges);
        let steps = total(missing.iter().cloned()) / MAX_STEP_BLOCKS;
        let missing = Mutex::new(missing);
        on_all_cores(steps, || {
            while !is_cancelled() {
                let Some(step) = self.reserve_step(&mut missing.lock(), margin)? else {
                    break;
                };
                // The kernel zeroes the pages only now, which takes most of the time. If this
                // fails, they fault in on their first use.
                let data = self.data_of(step);
                let _ = self.map.populate(data.start, data.end - data.start);
            }
            Ok(())
        })
    }

    /// Reserves the memory for a write that nobody has reserved it for.
    #[cold]
    pub(crate) fn reserve_for_write(&self, blocks: Range<u64>) -> Result<(), NoMemory> {
        let margin = Margin::for_size((blocks.end - blocks.start) * BLOCK);
        self.reserve(&[blocks], margin, || false)
    }

    /// Returns the blocks of the areas that overlap `ranges` and aren't reserved, each once.
    fn missing_areas(&self, ranges: &[Range<u64>]) -> VecDeque<Range<u64>> {
        let mut sorted = Vec::from_iter(ranges.iter().filter(|blocks| !blocks.is_empty()));
        sorted.sort_unstable_by_key(|blocks| blocks.start);
        let mut missing = VecDeque::new();
        let mut end = 0;
        for blocks in sorted {
            let start = end.max(blocks.start - blocks.start % AREA_BLOCKS);
            end = end.max(blocks.end.next_multiple_of(AREA_BLOCKS));
            missing.extend(self.unreserved_ranges(start..end));
        }
        missing
    }

    /// Reserves the first few areas of `missing`, and removes and returns their blocks.
    fn reserve_step(
        &self,
        missing: &mut VecDeque<Range<u64>>,
        margin: Margin,
    ) -> Result<Option<Range<u64>>, NoMemory> {
        let needed_bytes = total(missing.iter().cloned()) * BLOCK;
        let Some(first) = missing.front_mut() else {
            return Ok(None);
        };
        let _areas = self.areas.lock();
        let mut step_blocks = MAX_STEP_BLOCKS;
        if let Some(capacity) = preflight::tightest_capacity(margin) {
            if capacity.room_for_data(margin) < needed_bytes {
                return Err(NoMemory { needed_bytes });
            }
            step_blocks = (capacity.free_bytes / STEP_DIVISOR / BLOCK).clamp(1, step_blocks);
        }
        let step_end = first.start + step_blocks.next_multiple_of(AREA_BLOCKS);
        let step = first.start..first.end.min(step_end);
        // Another call might have reserved some of these areas since we made the list.
        for blocks in self.unreserved_ranges(step.clone()) {
            self.allocate_areas(blocks)
                .map_err(|_| NoMemory { needed_bytes })?;
        }
        first.start = step.end;
        if first.is_empty() {
            missing.pop_front();
        }
        Ok(Some(step))
    }

    fn allocate_areas(&self, blocks: Range<u64>) -> Result<(), ShmError> {
        let entry_at = |block| self.map.regions().table_offset + block * ENTRY_BYTES as u64;
        // A program with a stale mapping could have stored to the holes.
        self.punch_blocks(blocks.clone());
        self.file
            .allocate(entry_at(blocks.start)..entry_at(blocks.end))?;
        self.file.allocate(self.data_of(blocks.clone()))?;
        for block in blocks.clone() {
            self.store_handle_only(block, true);
        }
        for block in blocks.step_by(AREA_BLOCKS as usize) {
            self.map.set_reserved(block);
        }
        Ok(())
    }

    /// Frees the pages that a server has left behind when it was killed in the middle of a
    /// reservation or a release.
    pub(crate) fn punch_unreserved(&self) {
        for blocks in self.unreserved_ranges(0..u64::MAX) {
            self.punch_blocks(blocks);
        }
    }

    /// Frees the data pages of blocks that aren't reserved. This fails only on a system that can't
    /// punch holes. There we never release an area, so these blocks have never held data.
    pub(crate) fn punch_blocks(&self, blocks: Range<u64>) {
        // A large page can straddle two areas, and only a hole that covers all of it frees it.
        let overlap = page_bytes() / BLOCK - 1;
        let widened = blocks.start.saturating_sub(overlap)..blocks.end + overlap;
        for hole in self.unreserved_ranges(widened) {
            let _ = self.file.punch(self.data_of(hole));
        }
    }

    fn unreserved_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.map.ranges_where(AreaBit::Reserved, false, blocks)
    }

    /// Returns where the data of these blocks lies in the file.
    fn data_of(&self, blocks: Range<u64>) -> Range<u64> {
        let offset = self.map.regions().data_offset;
        offset + blocks.start * BLOCK..offset + blocks.end * BLOCK
    }
}
