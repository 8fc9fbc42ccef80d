//! A node: eight children of equal size, and a summary of each.
//!
//! The numbers of pages use as many bits as the children need: 16 in a node with small children, 8
//! in a leaf.

use std::ops::{Add, BitOr, Range};

use super::bits;

/// Children of a node.
pub(super) const CHILDREN: u64 = 8;

/// The node number of a subtree whose pages are all free.
pub(super) const FREE: u32 = u32::MAX;

/// The node number of a subtree whose pages are all taken by a run that begins before it.
pub(super) const TAKEN: u32 = u32::MAX - 1;

/// The order of a subtree at this level, which has `2^order` pages. Words are level 0, leaves
/// level 1.
pub(super) fn order_of(level: u32) -> u32 {
    6 + 3 * level
}

/// Pages of a subtree at this level.
pub(super) fn pages_of(level: u32) -> u64 {
    1 << order_of(level)
}

/// The link from a node to a child: a summary of its pages, and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChildSummary {
    /// Free pages at the low end.
    pub(super) prefix: u64,
    /// Free pages at the high end.
    pub(super) suffix: u64,
    /// Pages of the longest free run.
    pub(super) longest: u64,
    /// Set of the orders of its buddies: aligned free blocks that are part of no larger one.
    pub(super) orders: u64,
    /// Number of the node, leaf or word, or [`FREE`] or [`TAKEN`].
    pub(super) number: u32,
}

impl ChildSummary {
    /// The link to a subtree without a node: [`FREE`] or [`TAKEN`].
    pub(super) fn uniform(number: u32, level: u32) -> ChildSummary {
        let pages = if number == FREE { pages_of(level) } else { 0 };
        let orders = u64::from(number == FREE) << order_of(level);
        ChildSummary {
            prefix: pages,
            suffix: pages,
            longest: pages,
            orders,
            number,
        }
    }
}

/// An integer for numbers of pages in a child.
pub(super) trait Width:
    Copy + Into<u64> + Ord + Add<Output = Self> + BitOr<Output = Self>
{
    fn of(value: u64) -> Self;
}

impl Width for u8 {
    fn of(value: u64) -> u8 {
        debug_assert!(value <= u64::from(u8::MAX), "{value} pages in a leaf");
        value as u8
    }
}

impl Width for u16 {
    fn of(value: u64) -> u16 {
        debug_assert!(
            value <= u64::from(u16::MAX),
            "{value} pages in a narrow node"
        );
        value as u16
    }
}

impl Width for u64 {
    fn of(value: u64) -> u64 {
        value
    }
}

/// Summaries of eight children, the lowest first.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChildSummaries<W> {
    prefix: [W; CHILDREN as usize],
    suffix: [W; CHILDREN as usize],
    pub(super) longest: [W; CHILDREN as usize],
    orders: [W; CHILDREN as usize],
}

impl<W: Width> ChildSummaries<W> {
    /// Eight equal summaries.
    pub(super) fn of(link: ChildSummary) -> ChildSummaries<W> {
        ChildSummaries {
            prefix: [W::of(link.prefix); CHILDREN as usize],
            suffix: [W::of(link.suffix); CHILDREN as usize],
            longest: [W::of(link.longest); CHILDREN as usize],
            orders: [W::of(link.orders); CHILDREN as usize],
        }
    }

    /// The link to a child, which has this number.
    pub(super) fn link(&self, child: usize, number: u32) -> ChildSummary {
        ChildSummary {
            prefix: self.prefix[child].into(),
            suffix: self.suffix[child].into(),
            longest: self.longest[child].into(),
            orders: self.orders[child].into(),
            number,
        }
    }

    /// Stores the summary of a child, and returns whether it has changed.
    pub(super) fn update(&mut self, child: usize, link: ChildSummary) -> bool {
        let new = [
            W::of(link.prefix),
            W::of(link.suffix),
            W::of(link.longest),
            W::of(link.orders),
        ];
        let old = [
            &mut self.prefix,
            &mut self.suffix,
            &mut self.longest,
            &mut self.orders,
        ];
        let mut has_changed = false;
        for (old, new) in old.into_iter().zip(new) {
            has_changed |= std::mem::replace(&mut old[child], new) != new;
        }
        has_changed
    }

    /// Combines the summaries into that of the node at this level with this number. If all pages
    /// are free or all taken, the result has no node. `whole` has one bit for each child that is
    /// completely free.
    pub(super) fn summary(
        &self,
        whole: u64,
        is_taken: impl FnOnce() -> bool,
        level: u32,
        number: u32,
    ) -> ChildSummary {
        if whole == 0 {
            return if is_taken() {
                ChildSummary::uniform(TAKEN, level)
            } else {
                self.summary_without_whole(number)
            };
        }
        if whole == 0xff {
            return ChildSummary::uniform(FREE, level);
        }
        let order = order_of(level - 1);
        let part = pages_of(level - 1);
        let mut longest = 0;
        let mut carry = 0;
        let mut orders = 0;
        for child in 0..CHILDREN as usize {
            longest = longest
                .max(carry + self.prefix[child].into())
                .max(self.longest[child].into());
            let is_whole = (whole >> child) & 1 == 1;
            if is_whole {
                carry += part;
            } else {
                carry = self.suffix[child].into();
                orders |= self.orders[child].into();
            }
        }
        let low = whole.trailing_ones();
        ChildSummary {
            prefix: u64::from(low) * part + self.prefix[low as usize].into(),
            suffix: carry,
            longest,
            orders: orders | (bits::orders(whole) << order),
            number,
        }
    }

    /// Like [`ChildSummaries::summary`], if no child is completely free. A free run then spans at
    /// most two children, so its length still fits into `W`.
    fn summary_without_whole(&self, number: u32) -> ChildSummary {
        let mut longest = self.longest[0];
        let mut orders = self.orders[0];
        for child in 1..CHILDREN as usize {
            longest = longest
                .max(self.longest[child])
                .max(self.suffix[child - 1] + self.prefix[child]);
            orders = orders | self.orders[child];
        }
        ChildSummary {
            prefix: self.prefix[0].into(),
            suffix: self.suffix[CHILDREN as usize - 1].into(),
            longest: longest.into(),
            orders: orders.into(),
            number,
        }
    }

    /// Finds the lowest run of at least `count` free pages among some children of `size` pages
    /// each. `carry` is the number of free pages directly before them, and on return, at their end.
    pub(super) fn first_run(
        &self,
        count: u64,
        parts: Range<usize>,
        whole: u64,
        size: u64,
        carry: &mut u64,
    ) -> Option<Start> {
        for child in parts {
            if *carry + self.prefix[child].into() >= count {
                return Some(Start::Before(child));
            }
            if self.longest[child].into() >= count {
                return Some(Start::Inside(child));
            }
            *carry = if (whole >> child) & 1 == 1 {
                *carry + size
            } else {
                self.suffix[child].into()
            };
        }
        None
    }

    /// The lowest child with a buddy of this order.
    pub(super) fn first_with_order(&self, order: u32) -> Option<usize> {
        self.orders
            .iter()
            .position(|&orders| (orders.into() >> order) & 1 == 1)
    }
}

/// A node whose children are nodes or leaves, or have no node.
#[derive(Clone, Debug)]
pub(super) struct Node<W> {
    pub(super) numbers: [u32; CHILDREN as usize],
    pub(super) parts: ChildSummaries<W>,
}

impl<W: Width> Node<W> {
    /// A node with eight equal children.
    pub(super) fn of(link: ChildSummary) -> Node<W> {
        Node {
            numbers: [link.number; CHILDREN as usize],
            parts: ChildSummaries::of(link),
        }
    }

    /// Stores the link to a child, and returns whether it has changed.
    pub(super) fn update(&mut self, child: usize, link: ChildSummary) -> bool {
        let old = std::mem::replace(&mut self.numbers[child], link.number);
        self.parts.update(child, link) | (old != link.number)
    }

    /// One bit for each child that is completely free.
    pub(super) fn whole(&self) -> u64 {
        let mut set = 0;
        for child in 0..CHILDREN as usize {
            set |= u64::from(self.numbers[child] == FREE) << child;
        }
        set
    }

    /// Whether all pages are taken by a run that begins before the node.
    pub(super) fn is_taken(&self) -> bool {
        self.numbers == [TAKEN; CHILDREN as usize]
    }
}

/// The start of a free run in a node.
pub(super) enum Start {
    /// In the free pages directly before this child.
    Before(usize),
    /// Inside this child.
    Inside(usize),
}
