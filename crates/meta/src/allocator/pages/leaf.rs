//! The leaves of the page tree. Each holds eight bitmap words of 64 pages, and a summary of each
//! word.
//!
//! A leaf occupies three cache lines, and an update within one word touches at most two of them.

use super::bits;
use super::node::{CHILDREN, ChildSummaries, ChildSummary};

/// The state of 64 pages, as two bitmaps with one bit per page.
///
/// | open | start | state of the page |
/// |---|---|---|
/// | 1 | 0 | free |
/// | 0 | 1 | first page of a run |
/// | 0 | 0 | continuation of a run |
/// | 1 | 1 | slab |
#[derive(Clone, Copy, Debug)]
pub(super) struct PageWord {
    open: u64,
    start: u64,
}

impl PageWord {
    /// Returns a mask of the free pages.
    pub(super) fn free(self) -> u64 {
        self.open & !self.start
    }

    /// Returns a mask of the pages that don't continue a run: free pages, slabs, and the first page
    /// of each run.
    pub(super) fn boundaries(self) -> u64 {
        self.open | self.start
    }

    /// Computes this word's summary for its parent. `number` is the word's index.
    pub(super) fn link(self, number: u32) -> ChildSummary {
        let free = self.free();
        ChildSummary {
            prefix: u64::from(free.trailing_ones()),
            suffix: u64::from(free.leading_ones()),
            longest: bits::longest(free),
            orders: bits::orders(free),
            number,
        }
    }

    /// Marks the pages of `mask` as free.
    pub(super) fn mark_free(&mut self, mask: u64) {
        self.open |= mask;
        self.start &= !mask;
    }

    /// Marks the pages in `mask` as taken, and those in `start` as the first page of a run.
    pub(super) fn mark_taken(&mut self, mask: u64, start: u64) {
        self.open &= !mask;
        self.start |= start;
    }

    /// Turns the free page in `mask` into a slab.
    pub(super) fn mark_slab(&mut self, mask: u64) {
        self.start |= mask;
    }

    /// Whether this page is free.
    pub(super) fn is_free(self, page: u64) -> bool {
        (self.free() >> (page % 64)) & 1 == 1
    }

    /// Whether this page is the first of a run.
    pub(super) fn starts_run(self, page: u64) -> bool {
        let first_pages = self.start & !self.open;
        (first_pages >> (page % 64)) & 1 == 1
    }
}

/// The state of 512 pages, in ascending order.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(super) struct Leaf {
    pub(super) words: [PageWord; CHILDREN as usize],
    pub(super) parts: ChildSummaries<u8>,
}

impl Leaf {
    /// Creates a leaf whose pages are either all free, or all part of a run that starts before the
    /// leaf.
    pub(super) fn uniform(free: bool) -> Leaf {
        let word = PageWord {
            open: if free { u64::MAX } else { 0 },
            start: 0,
        };
        Leaf {
            words: [word; CHILDREN as usize],
            parts: ChildSummaries::of(word.link(0)),
        }
    }

    /// Stores the summary of word `child`, and returns whether it changed.
    pub(super) fn update(&mut self, child: usize, link: ChildSummary) -> bool {
        self.parts.update(child, link)
    }

    /// Returns a mask of the words that are entirely free.
    pub(super) fn fully_free(&self) -> u64 {
        // Each byte holds a length from 0 to 64, so bit 6 is set only for 64. The multiplication
        // gathers that bit from all eight bytes into the top byte.
        let whole = (u64::from_le_bytes(self.parts.longest) >> 6) & 0x0101_0101_0101_0101;
        whole.wrapping_mul(0x0102_0408_1020_4080) >> 56
    }

    /// Whether all pages are part of a run that starts before this leaf.
    pub(super) fn is_taken(&self) -> bool {
        self.parts.longest == [0; CHILDREN as usize]
            && self.words.iter().all(|word| word.boundaries() == 0)
    }
}
