//! The inner nodes of the page tree. Each has eight equally sized children, and a summary of each
//! child's free pages.
//!
//! To keep nodes small, page counts use the narrowest integer that fits a child: 8 bits in a leaf,
//! 16 bits in the lower inner nodes, and 64 bits above.

use std::ops::{Add, BitOr, Range};

use super::bits;

/// The number of children per node.
pub(super) const CHILDREN: u64 = 8;

/// The sentinel node index for a subtree that is entirely free.
pub(super) const FREE: u32 = u32::MAX;

/// The sentinel node index for a subtree whose pages all belong to one allocation that starts
/// before the subtree.
pub(super) const TAKEN: u32 = u32::MAX - 1;

/// Returns log2 of the number of pages in a subtree at `level`. Bitmap words are level 0, and
/// leaves are level 1.
pub(super) fn order_of(level: u32) -> u32 {
    6 + 3 * level
}

/// Returns the number of pages in a subtree at `level`.
pub(super) fn pages_of(level: u32) -> u64 {
    1 << order_of(level)
}

/// What a node stores about one child: a summary of the child's free pages, and where to find the
/// child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChildSummary {
    /// The number of consecutive free pages at the start.
    pub(super) prefix: u64,
    /// The number of consecutive free pages at the end.
    pub(super) suffix: u64,
    /// The length of the longest free range, in pages.
    pub(super) longest: u64,
    /// Bit `k` is set if the child contains an aligned free block of `2^k` pages that is not part
    /// of a larger one.
    pub(super) orders: u64,
    /// The index of the child's node, leaf or bitmap word, or else [`FREE`] or [`TAKEN`].
    pub(super) number: u32,
}

impl ChildSummary {
    /// Returns the summary of a subtree without nodes. `number` must be [`FREE`] or [`TAKEN`].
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

/// An integer type in which a node stores its children's page counts.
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

/// The summaries of eight children, stored as one array per field.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChildSummaries<W> {
    prefix: [W; CHILDREN as usize],
    suffix: [W; CHILDREN as usize],
    pub(super) longest: [W; CHILDREN as usize],
    orders: [W; CHILDREN as usize],
}

impl<W: Width> ChildSummaries<W> {
    /// Creates eight copies of one summary.
    pub(super) fn of(link: ChildSummary) -> ChildSummaries<W> {
        ChildSummaries {
            prefix: [W::of(link.prefix); CHILDREN as usize],
            suffix: [W::of(link.suffix); CHILDREN as usize],
            longest: [W::of(link.longest); CHILDREN as usize],
            orders: [W::of(link.orders); CHILDREN as usize],
        }
    }

    /// Returns the summary of `child`, combined with its node index `number`.
    pub(super) fn link(&self, child: usize, number: u32) -> ChildSummary {
        ChildSummary {
            prefix: self.prefix[child].into(),
            suffix: self.suffix[child].into(),
            longest: self.longest[child].into(),
            orders: self.orders[child].into(),
            number,
        }
    }

    /// Stores the summary of `child`, and returns whether it changed.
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

    /// Combines the children's summaries into the summary of their parent, node `number` at
    /// `level`. `whole` is a mask of the children that are entirely free. If all pages are
    /// uniformly free or taken, the result has [`FREE`] or [`TAKEN`] in place of `number`.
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

    /// The fast path of [`ChildSummaries::summary`] for when no child is entirely free. A free
    /// range then spans at most two children, so its length still fits into `W`.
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

    /// Finds the lowest range of at least `count` free pages among the children `parts`, which have
    /// `size` pages each. `whole` is a mask of the entirely free children.
    ///
    /// On entry, `carry` is the number of free pages just before the first child. On return, it is
    /// the number just before the child that was found, or at the end of the last child if none
    /// was.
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

    /// Returns the first child that contains a maximal aligned free block of `2^order` pages.
    pub(super) fn first_with_order(&self, order: u32) -> Option<usize> {
        self.orders
            .iter()
            .position(|&orders| (orders.into() >> order) & 1 == 1)
    }
}

/// An inner node of the page tree.
#[derive(Clone, Debug)]
pub(super) struct Node<W> {
    pub(super) numbers: [u32; CHILDREN as usize],
    pub(super) parts: ChildSummaries<W>,
}

impl<W: Width> Node<W> {
    /// Creates a node whose eight children all have the summary `link`.
    pub(super) fn of(link: ChildSummary) -> Node<W> {
        Node {
            numbers: [link.number; CHILDREN as usize],
            parts: ChildSummaries::of(link),
        }
    }

    /// Stores the summary and node index of `child`, and returns whether either changed.
    pub(super) fn update(&mut self, child: usize, link: ChildSummary) -> bool {
        let old = std::mem::replace(&mut self.numbers[child], link.number);
        self.parts.update(child, link) | (old != link.number)
    }

    /// Returns a mask of the children that are entirely free.
    pub(super) fn fully_free(&self) -> u64 {
        let mut set = 0;
        for (child, &number) in self.numbers.iter().enumerate() {
            set |= u64::from(number == FREE) << child;
        }
        set
    }

    /// Whether all pages are part of a run that starts before this node.
    pub(super) fn is_taken(&self) -> bool {
        self.numbers == [TAKEN; CHILDREN as usize]
    }
}

/// Where in a node a range of free pages starts.
pub(super) enum Start {
    /// The range starts with the free pages just before this child, or at the child's first page if
    /// there are none.
    Before(usize),
    /// The range of free pages lies entirely inside this child.
    Inside(usize),
}
