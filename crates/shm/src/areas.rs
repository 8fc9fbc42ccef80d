//! Tells which parts of a segment have memory.
//!
//! An *on-demand* segment is mostly holes, and merely loading from a hole through a mapping
//! allocates a page. So the segment has two bits for each *area* of 1 MiB, which every access and
//! every scan consults first:
//!
//! - **Has a table.** The area's part of the block table is allocated. This bit is never cleared,
//!   because seqlocks and incremental snapshots need the sequence numbers and epochs there.
//! - **Reserved.** The area's data pages are allocated too. Otherwise the area reads as zeros.
//!
//! The modules `reserve` and `release` change the bits. Other segments have no bitmaps, and behave
//! as if all bits were set.

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, fence};

use crate::layout::AREA_BLOCKS;
use crate::map::Map;

/// Selects one of an area's two bits. The value is the position of its bitmap in the segment.
#[derive(Clone, Copy)]
pub(crate) enum AreaBit {
    HasTable = 0,
    Reserved = 1,
}

impl Map {
    #[inline]
    pub(crate) fn has_table(&self, block: u64) -> bool {
        self.is_set(AreaBit::HasTable, block)
    }

    #[inline]
    pub(crate) fn is_reserved(&self, block: u64) -> bool {
        self.is_set(AreaBit::Reserved, block)
    }

    /// Sets both bits of the area that contains `block`.
    pub(crate) fn set_reserved(&self, block: u64) {
        for bit in [AreaBit::HasTable, AreaBit::Reserved] {
            let (word, shift) = self.locate(bit, block / AREA_BLOCKS);
            word.fetch_or(1 << shift, SeqCst);
        }
    }

    pub(crate) fn clear_reserved(&self, block: u64) {
        let (word, shift) = self.locate(AreaBit::Reserved, block / AREA_BLOCKS);
        word.fetch_and(!(1 << shift), SeqCst);
    }

    /// Yields the maximal ranges within `blocks` in whose areas `bit` has this `value`.
    pub(crate) fn ranges_where(
        &self,
        bit: AreaBit,
        value: bool,
        mut blocks: Range<u64>,
    ) -> impl Iterator<Item = Range<u64>> {
        // Whoever reads or ends a cut must find the area of every writer that saw the earlier cut
        // word, as with `seq` in the module `change`.
        fence(SeqCst);
        blocks.end = blocks.end.min(self.regions().blocks());
        std::iter::from_fn(move || {
            let start = self.find(bit, value, blocks.clone())?;
            let next_area = (start + 1).next_multiple_of(AREA_BLOCKS);
            blocks.start = self
                .find(bit, !value, next_area..blocks.end)
                .unwrap_or(blocks.end);
            Some(start..blocks.start)
        })
    }

    /// Yields the blocks of all reserved areas.
    pub(crate) fn reserved_blocks(&self) -> impl Iterator<Item = u64> {
        self.reserved_ranges(0..u64::MAX).flatten()
    }

    pub(crate) fn reserved_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.ranges_where(AreaBit::Reserved, true, blocks)
    }

    pub(crate) fn table_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.ranges_where(AreaBit::HasTable, true, blocks)
    }

    /// Returns the first of `blocks` in whose area `bit` has this `value`.
    fn find(&self, bit: AreaBit, value: bool, mut blocks: Range<u64>) -> Option<u64> {
        if !self.regions().is_on_demand() {
            return blocks.next().filter(|_| value);
        }
        while !blocks.is_empty() {
            let area = blocks.start / AREA_BLOCKS;
            let (word, shift) = self.locate(bit, area);
            let bits = word.load(Relaxed);
            let matches = (if value { bits } else { !bits }) >> shift;
            if matches & 1 == 1 {
                fence(Acquire);
                return Some(blocks.start);
            }
            let skipped = u64::from(matches.trailing_zeros()).min(64 - shift);
            blocks.start = (area + skipped) * AREA_BLOCKS;
        }
        None
    }

    #[inline]
    fn is_set(&self, bit: AreaBit, block: u64) -> bool {
        if !self.regions().is_on_demand() {
            return true;
        }
        let (word, shift) = self.locate(bit, block / AREA_BLOCKS);
        let bits = word.load(Relaxed);
        fence(Acquire);
        (bits >> shift) & 1 == 1
    }

    /// Returns the word that holds an area's bit, and the bit's position in it.
    #[inline]
    fn locate(&self, bit: AreaBit, area: u64) -> (&AtomicU64, u64) {
        let bitmaps = self.bitmaps();
        let first = bit as usize * (bitmaps.len() / 2);
        (&bitmaps[first + (area / 64) as usize], area % 64)
    }
}

/// Returns the total length of some ranges.
pub(crate) fn total(ranges: impl Iterator<Item = Range<u64>>) -> u64 {
    ranges.map(|range| range.end - range.start).sum()
}
