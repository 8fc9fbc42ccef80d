//! Read-only searches in the page tree.

use std::ops::Range;

use super::leaf::PageWord;
use super::node::{CHILDREN, ChildSummary, FREE, Start, TAKEN, order_of, pages_of};
use super::{PageTree, bits, child_of};

/// A subtree, described by its summary, its level and its first page.
#[derive(Clone, Copy)]
struct Subtree {
    link: ChildSummary,
    level: u32,
    base: u64,
}

impl Subtree {
    fn end(&self) -> u64 {
        self.base + pages_of(self.level)
    }
}

/// The kind of page that [`PageTree::next`] looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchGoal {
    /// Any page that is not free.
    Taken,
    /// A page that does not continue a run: a free page, a slab, or the first page of a run.
    Boundary,
}

impl PageTree {
    /// Returns the length of the longest free range, in pages.
    pub(in super::super) fn longest(&self) -> u64 {
        self.root.longest
    }

    /// Returns the bitmap word that contains `page`, or `None` if the page is in a subtree without
    /// nodes.
    fn word(&self, page: u64) -> Option<PageWord> {
        let mut number = self.root.number;
        for level in (1..=self.levels).rev() {
            if number >= TAKEN {
                return None;
            }
            number = self.nodes.child(number, level, child_of(page, level));
        }
        Some(self.nodes.word(number))
    }

    /// Whether this page is free.
    pub(in super::super) fn is_free(&self, page: u64) -> bool {
        if page >= self.count {
            return false;
        }
        let mut number = self.root.number;
        for level in (1..=self.levels).rev() {
            if number >= TAKEN {
                return number == FREE;
            }
            number = self.nodes.child(number, level, child_of(page, level));
        }
        self.nodes.word(number).is_free(page)
    }

    /// Returns the exclusive end of the allocated run that starts at `page`, or `None` if no run
    /// starts there.
    pub(in super::super) fn end_of_run(&self, page: u64) -> Option<u64> {
        self.end_of_run_in(self.word(page)?, page)
    }

    /// Like [`PageTree::end_of_run`], for a caller that already has the page's bitmap word.
    pub(super) fn end_of_run_in(&self, word: PageWord, page: u64) -> Option<u64> {
        if !word.starts_run(page) {
            return None;
        }
        let later = word.boundaries() >> (page % 64) >> 1;
        if later != 0 {
            return Some(page + 1 + u64::from(later.trailing_zeros()));
        }
        Some(
            self.next(self.root_part(), page + 1, SearchGoal::Boundary)
                .unwrap_or(self.count),
        )
    }

    /// Returns the first page at or after `page` that is not free, or the end of the address space.
    pub(in super::super) fn end_of_free(&self, page: u64) -> u64 {
        self.next(self.root_part(), page, SearchGoal::Taken)
            .unwrap_or(self.count)
    }

    /// Returns the first page in the subtree `part`, at or after `from`, that matches `goal`.
    fn next(&self, part: Subtree, from: u64, goal: SearchGoal) -> Option<u64> {
        if from >= part.end() {
            return None;
        }
        let first = part.base.max(from);
        match part.link.number {
            FREE => (goal == SearchGoal::Boundary).then_some(first),
            TAKEN => (goal == SearchGoal::Taken).then_some(first),
            number if part.level == 0 => {
                let word = self.nodes.word(number);
                let found = if goal == SearchGoal::Taken {
                    !word.free()
                } else {
                    word.boundaries()
                };
                let found = found >> (first - part.base);
                (found != 0).then(|| first + u64::from(found.trailing_zeros()))
            }
            _ => self
                .parts(part, first..part.end())
                .find_map(|child| self.next(child, from, goal)),
        }
    }

    /// Finds the smallest free buddy block with at least `count` pages, and returns its first page.
    /// Ties go to the lowest address.
    pub(in super::super) fn best_buddy(&self, count: u64) -> Option<u64> {
        let min = count.next_power_of_two().ilog2();
        let fitting = self.root.orders >> min << min;
        (fitting != 0).then(|| self.first_buddy(fitting.trailing_zeros()))
    }

    /// Returns the first page of the lowest free buddy block of exactly `2^order` pages. Such a
    /// block must exist.
    fn first_buddy(&self, order: u32) -> u64 {
        let mut number = self.root.number;
        let mut base = 0;
        for level in (1..=self.levels).rev() {
            let below = order_of(level - 1);
            if number == FREE {
                return base;
            }
            if order >= below {
                let whole = self.nodes.fully_free(number, level);
                return base
                    + (bits::first_group(whole, order - below).expect("the node has this order")
                        << below);
            }
            let child = self
                .nodes
                .first_with_order(number, level, order)
                .expect("a child has this order");
            number = self.nodes.child(number, level, child);
            base += child as u64 * pages_of(level - 1);
        }
        base + bits::first_group(self.nodes.word(number).free(), order)
            .expect("the word has this order")
    }

    /// Returns the first page of the lowest range of at least `count` free pages.
    pub(in super::super) fn first_run(&self, count: u64) -> Option<u64> {
        (self.root.longest >= count).then(|| self.run_inside(self.root_part(), count))
    }

    /// Like [`PageTree::first_run`], but considers only the pages `within`.
    pub(in super::super) fn first_run_in(&self, count: u64, within: &Range<u64>) -> Option<u64> {
        self.run_in(self.root_part(), count, within, &mut 0)
    }

    /// Searches one subtree for [`PageTree::first_run_in`]. On entry, `carry` is the number of free
    /// pages just before the subtree. If nothing is found, it becomes the number at the subtree's
    /// end.
    fn run_in(
        &self,
        part: Subtree,
        count: u64,
        within: &Range<u64>,
        carry: &mut u64,
    ) -> Option<u64> {
        let from = within.start.max(part.base);
        let to = within.end.min(part.end());
        let link = part.link;
        let number = part.link.number;
        if from > part.base && to == part.end() && link.longest < count {
            *carry = link.suffix.min(to - from);
            return None;
        }
        if number == FREE || number == TAKEN {
            let start = from - *carry;
            *carry = if number == FREE {
                *carry + (to - from)
            } else {
                0
            };
            return (*carry >= count).then_some(start);
        }
        if part.level == 0 {
            return self.run_in_word(number, count, from..to, carry);
        }
        // The children `first..last` lie entirely within the search range, so their summaries
        // suffice. The child on either side might overlap the range partly, and needs a recursive
        // search.
        let size = pages_of(part.level - 1);
        let low = (from - part.base) / size;
        let first = (from - part.base).div_ceil(size);
        let last = (to - part.base) / size;
        if low < first {
            let found = self.run_in(self.part_of(part, low as usize), count, within, carry);
            if found.is_some() {
                return found;
            }
        }
        if first < last {
            match self.nodes.first_run(
                number,
                part.level,
                count,
                first as usize..last as usize,
                carry,
            ) {
                Some(Start::Before(child)) => {
                    return Some(part.base + child as u64 * size - *carry);
                }
                Some(Start::Inside(child)) => {
                    return Some(self.run_inside(self.part_of(part, child), count));
                }
                None => {}
            }
        }
        let has_more = first <= last && part.base + last * size < to;
        if !has_more {
            return None;
        }
        self.run_in(self.part_of(part, last as usize), count, within, carry)
    }

    /// The base case of [`PageTree::run_in`], which searches `pages` within a single bitmap word.
    fn run_in_word(
        &self,
        number: u32,
        count: u64,
        pages: Range<u64>,
        carry: &mut u64,
    ) -> Option<u64> {
        // Extract the free bits of `pages`, shifted so that the first page is bit 0.
        let from = pages.start % 64;
        let width = pages.end - pages.start;
        let low = (self.nodes.word(number).free() & bits::between(from, from + width)) >> from;
        let prefix = u64::from(low.trailing_ones());
        if *carry + prefix >= count {
            return Some(pages.start - *carry);
        }
        *carry = if prefix == width {
            *carry + width
        } else {
            u64::from((low << (64 - width)).leading_ones())
        };
        bits::first_run(low, count).map(|at| pages.start + at)
    }

    /// Returns the first page of the lowest range of `count` free pages in a subtree that is known
    /// to contain one.
    fn run_inside(&self, part: Subtree, count: u64) -> u64 {
        let mut number = part.link.number;
        let mut base = part.base;
        for level in (1..=part.level).rev() {
            // An entirely free subtree has no node to descend into, and the range starts at its
            // first page.
            if number == FREE {
                return base;
            }
            let size = pages_of(level - 1);
            let mut carry = 0;
            match self
                .nodes
                .first_run(number, level, count, 0..CHILDREN as usize, &mut carry)
            {
                Some(Start::Before(child)) => return base + child as u64 * size - carry,
                Some(Start::Inside(child)) => {
                    number = self.nodes.child(number, level, child);
                    base += child as u64 * size;
                }
                None => unreachable!("the node has no run of {count} free pages"),
            }
        }
        base + bits::first_run(self.nodes.word(number).free(), count)
            .expect("the word has such a run")
    }

    /// Returns the length of the longest free range among the pages `within`.
    pub(in super::super) fn longest_in(&self, within: &Range<u64>) -> u64 {
        let mut longest = 0;
        let mut carry = 0;
        self.measure(self.root_part(), within, &mut longest, &mut carry);
        longest
    }

    fn measure(&self, part: Subtree, within: &Range<u64>, longest: &mut u64, carry: &mut u64) {
        let from = within.start.max(part.base);
        let to = within.end.min(part.end());
        let link = part.link;
        let inside = from == part.base && to == part.end();
        let (prefix, suffix, inner) = match link.number {
            FREE => (to - from, to - from, 0),
            TAKEN => (0, 0, 0),
            _ if inside => (link.prefix, link.suffix, link.longest),
            number if part.level == 0 => {
                let mask = bits::between(from - part.base, to - part.base);
                let low = (self.nodes.word(number).free() & mask) >> (from - part.base);
                let high = low << (64 - (to - from));
                (
                    u64::from(low.trailing_ones()),
                    u64::from(high.leading_ones()),
                    bits::longest(low),
                )
            }
            _ => {
                for child in self.parts(part, from..to) {
                    self.measure(child, within, longest, carry);
                }
                return;
            }
        };
        *longest = (*longest).max(inner).max(*carry + prefix);
        *carry = if prefix == to - from {
            *carry + prefix
        } else {
            suffix
        };
    }

    fn root_part(&self) -> Subtree {
        Subtree {
            link: self.root,
            level: self.levels,
            base: 0,
        }
    }

    fn part_of(&self, part: Subtree, child: usize) -> Subtree {
        let level = part.level - 1;
        let link = self.nodes.link(part.link.number, part.level, child);
        Subtree {
            link,
            level,
            base: part.base + child as u64 * pages_of(level),
        }
    }

    /// Returns the children of `part` that overlap `pages`. The range must lie inside `part`.
    fn parts(&self, part: Subtree, pages: Range<u64>) -> impl Iterator<Item = Subtree> + '_ {
        let size = pages_of(part.level - 1);
        let children = (pages.start - part.base) / size
            ..((pages.end - part.base).div_ceil(size)).min(CHILDREN);
        children.map(move |child| self.part_of(part, child as usize))
    }
}
