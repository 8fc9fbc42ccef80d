//! A leaf: eight words of 64 pages, and a summary of each word.
//!
//! A leaf has three cache lines. A change inside a word touches at most two of them.

use super::bits;
use super::node::{CHILDREN, ChildSummaries, ChildSummary};

/// 64 pages, with two bits each.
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
    /// The free pages.
    pub(super) fn free(self) -> u64 {
        self.open & !self.start
    }

    /// The pages that are free, a slab, or the first of a run.
    pub(super) fn boundaries(self) -> u64 {
        self.open | self.start
    }

    /// The link to this word, which has this number.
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

    /// Marks the pages of `mask` as taken. A run begins at those of `start`.
    pub(super) fn mark_taken(&mut self, mask: u64, start: u64) {
        self.open &= !mask;
        self.start |= start;
    }

    /// Marks the free page of `mask` as a slab.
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

/// 512 pages, the lowest word first.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(super) struct Leaf {
    pub(super) words: [PageWord; CHILDREN as usize],
    pub(super) parts: ChildSummaries<u8>,
}

impl Leaf {
    /// A leaf whose pages are all free, or all taken by a run that begins before it.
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

    /// Stores the summary of a word, and returns whether it has changed.
    pub(super) fn update(&mut self, child: usize, link: ChildSummary) -> bool {
        self.parts.update(child, link)
    }

    /// One bit for each word that is completely free.
    pub(super) fn whole(&self) -> u64 {
        // Bit 6 of a length is set only for 64. The product collects these bits from all bytes.
        let whole = (u64::from_le_bytes(self.parts.longest) >> 6) & 0x0101_0101_0101_0101;
        whole.wrapping_mul(0x0102_0408_1020_4080) >> 56
    }

    /// Whether all pages are taken by a run that begins before the leaf.
    pub(super) fn is_taken(&self) -> bool {
        self.parts.longest == [0; CHILDREN as usize]
            && self.words.iter().all(|word| word.boundaries() == 0)
    }
}
