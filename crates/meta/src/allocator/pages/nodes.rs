//! Storage for the page tree's nodes. Leaves, 16-bit nodes and 64-bit nodes live in separate
//! arenas, and a node's level determines which. Nearly all nodes are of the first two kinds.

use std::ops::Range;

use super::super::arena::Arena;
use super::leaf::{Leaf, PageWord};
use super::node::{CHILDREN, ChildSummary, FREE, Node, Start, TAKEN, pages_of};

/// The level of the leaves.
const LEAF: u32 = 1;

/// The lowest level that needs 64-bit page counts, because its children have more than 2^15 pages.
const WIDE: u32 = 5;

/// All nodes of the page tree, addressed by level and arena index. A bitmap word's index is its
/// leaf's index times eight, plus its position in the leaf.
#[derive(Clone, Debug, Default)]
pub(super) struct Nodes {
    leaves: Arena<Leaf>,
    narrow: Arena<Node<u16>>,
    wide: Arena<Node<u64>>,
}

/// Evaluates an expression on the node `$number` at `$level`, whichever of the three node types it
/// has.
macro_rules! at {
    ($self:ident, $number:ident, $level:ident, $node:ident => $what:expr) => {
        if $level == LEAF {
            let $node = &$self.leaves[$number];
            $what
        } else if $level < WIDE {
            let $node = &$self.narrow[$number];
            $what
        } else {
            let $node = &$self.wide[$number];
            $what
        }
    };
}

impl Nodes {
    /// Creates a node at `level` whose pages are all `FREE` or all `TAKEN`, as given by `uniform`.
    /// Returns its index.
    pub(super) fn insert(&mut self, uniform: u32, level: u32) -> u32 {
        let link = ChildSummary::uniform(uniform, level - 1);
        match level {
            LEAF => {
                let number = self.leaves.insert(Leaf::uniform(uniform == FREE));
                assert!(
                    number < TAKEN / CHILDREN as u32,
                    "the allocator has {number} leaves, which is the maximum"
                );
                number
            }
            ..WIDE => self.narrow.insert(Node::of(link)),
            _ => self.wide.insert(Node::of(link)),
        }
    }

    /// Removes a node.
    pub(super) fn release(&mut self, number: u32, level: u32) {
        match level {
            LEAF => self.leaves.release(number),
            ..WIDE => self.narrow.release(number),
            _ => self.wide.release(number),
        }
    }

    /// Returns the bitmap word with this index.
    pub(super) fn word(&self, number: u32) -> PageWord {
        self.leaves[number / CHILDREN as u32].words[number as usize % CHILDREN as usize]
    }

    /// Like [`Nodes::word`], but mutable.
    pub(super) fn word_mut(&mut self, number: u32) -> &mut PageWord {
        &mut self.leaves[number / CHILDREN as u32].words[number as usize % CHILDREN as usize]
    }

    /// Returns the index of a node's child.
    pub(super) fn child(&self, number: u32, level: u32, child: usize) -> u32 {
        match level {
            LEAF => number * CHILDREN as u32 + child as u32,
            ..WIDE => self.narrow[number].numbers[child],
            _ => self.wide[number].numbers[child],
        }
    }

    /// Returns the summary of a node's child.
    pub(super) fn link(&self, number: u32, level: u32, child: usize) -> ChildSummary {
        let part = self.child(number, level, child);
        at!(self, number, level, node => node.parts.link(child, part))
    }

    /// Stores the summary of a node's child.
    pub(super) fn set_link(&mut self, number: u32, level: u32, child: usize, link: ChildSummary) {
        match level {
            LEAF => drop(self.leaves[number].update(child, link)),
            ..WIDE => drop(self.narrow[number].update(child, link)),
            _ => drop(self.wide[number].update(child, link)),
        }
    }

    /// Stores the summary of a node's child. Returns the node's own recomputed summary, or `None`
    /// if the child's summary did not change.
    pub(super) fn update(
        &mut self,
        number: u32,
        level: u32,
        child: usize,
        link: ChildSummary,
    ) -> Option<ChildSummary> {
        let has_changed = match level {
            LEAF => self.leaves[number].update(child, link),
            ..WIDE => self.narrow[number].update(child, link),
            _ => self.wide[number].update(child, link),
        };
        has_changed.then(|| self.summary(number, level))
    }

    /// Computes a node's summary. If its pages are uniformly free or taken, the summary has
    /// [`FREE`] or [`TAKEN`] in place of the node's index.
    pub(super) fn summary(&self, number: u32, level: u32) -> ChildSummary {
        at!(self, number, level, node => {
            node.parts.summary(node.fully_free(), || node.is_taken(), level, number)
        })
    }

    /// Returns a mask of the node's children that are entirely free.
    pub(super) fn fully_free(&self, number: u32, level: u32) -> u64 {
        at!(self, number, level, node => node.fully_free())
    }

    /// Calls [`ChildSummaries::first_run`](super::node::ChildSummaries::first_run) on node
    /// `number`, to find `count` contiguous free pages among the children `parts`.
    pub(super) fn first_run(
        &self,
        number: u32,
        level: u32,
        count: u64,
        parts: Range<usize>,
        carry: &mut u64,
    ) -> Option<Start> {
        let size = pages_of(level - 1);
        at!(self, number, level, node => {
            node.parts.first_run(count, parts, node.fully_free(), size, carry)
        })
    }

    /// Returns the first child that contains a maximal aligned free block of `2^order` pages. Such
    /// a block must be smaller than a child.
    pub(super) fn first_with_order(&self, number: u32, level: u32, order: u32) -> Option<usize> {
        at!(self, number, level, node => node.parts.first_with_order(order))
    }

    /// Number of nodes.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.leaves.len() + self.narrow.len() + self.wide.len()
    }
}
