//! Free pages as a binary buddy system whose blocks are not stored, but derived from a tree over
//! the address space.
//!
//! A leaf has eight words of 64 pages, and a node has eight children. A subtree has no node if all
//! its pages are free, or all are taken by a run that began before it. For each child, a node
//! stores the number of free pages at both ends, the longest free run, and the set of orders of its
//! buddies: the aligned free blocks of `2^order` pages that are part of no larger one.
//!
//! So buddies need not be merged: two free buddies are one block because the set of free pages says
//! so. Each result depends only on the live runs, regardless of the history.
//!
//! A change walks down the tree once, and up again as far as something changes. There are six
//! levels above the leaves for 64 GiB, ten for 64 TiB, and fourteen for 2^60 bytes. The memory use
//! follows the live runs, because nodes exist only where free and taken pages are mixed.

mod bits;
mod leaf;
mod node;
mod nodes;
mod search;

use std::ops::Range;

use self::leaf::PageWord;
use self::node::{CHILDREN, ChildSummary, FREE, TAKEN, order_of, pages_of};
use self::nodes::Nodes;

/// Maximum number of levels above the words, for 2^48 pages.
const MAX_LEVELS: usize = 14;

/// The free pages, and the first pages of runs.
///
/// Invariants:
/// - A subtree that is all free or all taken has no node.
/// - Each link describes its subtree.
/// - Pages after the end of the space are taken, and no run begins there.
#[derive(Clone, Debug)]
pub(super) struct PageTree {
    nodes: Nodes,
    root: ChildSummary,
    levels: u32,
    count: u64,
}

/// A change of contiguous pages: they become free, a run, the continuation of a run, or a slab (one
/// page).
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageChange {
    Free,
    Run,
    Tail,
    Slab,
}

/// The numbers of the nodes above a word, the lowest first, and of the word.
struct NodePath {
    nodes: [u32; MAX_LEVELS],
    word: u32,
}

impl PageTree {
    /// A tree for `count` free pages.
    pub(super) fn new(count: u64) -> PageTree {
        let levels = (1..)
            .find(|&level| count <= pages_of(level))
            .expect("a level for 2^48 pages");
        let root = ChildSummary::uniform(FREE, levels);
        let mut pages = PageTree {
            nodes: Nodes::default(),
            root,
            levels,
            count,
        };
        if count < pages_of(levels) {
            pages.apply(count..pages_of(levels), PageChange::Tail);
        }
        pages
    }

    /// Allocates free pages as one run. Like the following functions, returns how many of the two
    /// adjacent pages are free.
    pub(super) fn take(&mut self, run: Range<u64>) -> u64 {
        self.apply(run, PageChange::Run)
    }

    /// Turns a free page into a slab. A slab is not a run of pages.
    pub(super) fn take_slab(&mut self, page: u64) -> u64 {
        self.apply(page..page + 1, PageChange::Slab)
    }

    /// Adds free pages to the end of the run before them.
    pub(super) fn extend(&mut self, pages: Range<u64>) -> u64 {
        self.apply(pages, PageChange::Tail)
    }

    /// Frees the end of a run.
    pub(super) fn free(&mut self, pages: Range<u64>) -> u64 {
        self.apply(pages, PageChange::Free)
    }

    /// Frees a run; `None` if these pages are not a live run.
    pub(super) fn free_run(&mut self, run: Range<u64>) -> Option<u64> {
        let path = self.path(run.start)?;
        if self.end_of_run_in(self.nodes.word(path.word), run.start) != Some(run.end) {
            return None;
        }
        let is_in_word = run.start / 64 == (run.end - 1) / 64;
        Some(if is_in_word {
            self.apply_in_word(path, run, PageChange::Free)
        } else {
            self.apply(run, PageChange::Free)
        })
    }

    /// Number of nodes.
    #[cfg(test)]
    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    fn apply(&mut self, pages: Range<u64>, change: PageChange) -> u64 {
        debug_assert!(
            pages.start < pages.end && pages.end <= pages_of(self.levels),
            "{pages:?}"
        );
        if pages.start / 64 != (pages.end - 1) / 64 {
            self.root = self.apply_in_subtree(self.root, self.levels, 0, &pages, change);
            let before = pages
                .start
                .checked_sub(1)
                .is_some_and(|page| self.is_free(page));
            return u64::from(before) + u64::from(self.is_free(pages.end));
        }
        let path = self.create_path(pages.start);
        self.apply_in_word(path, pages, change)
    }

    fn apply_in_word(&mut self, path: NodePath, pages: Range<u64>, change: PageChange) -> u64 {
        let free_neighbours = self.free_beside(path.word, &pages);
        apply_to_word(
            self.nodes.word_mut(path.word),
            pages.start % 64,
            pages.end - pages.start,
            change,
        );
        self.update_ancestors(pages.start, path);
        free_neighbours
    }

    /// Number of free pages among the two adjacent ones. The given pages are in one word, which
    /// usually contains the adjacent ones too.
    fn free_beside(&self, word: u32, pages: &Range<u64>) -> u64 {
        let word = self.nodes.word(word);
        let before = match pages.start % 64 {
            0 => pages.start > 0 && self.is_free(pages.start - 1),
            _ => word.is_free(pages.start - 1),
        };
        let behind = if pages.end.is_multiple_of(64) {
            self.is_free(pages.end)
        } else {
            word.is_free(pages.end)
        };
        u64::from(before) + u64::from(behind)
    }

    /// Applies a change inside the subtree of `link`, which begins at page `base`. Returns the new
    /// link.
    fn apply_in_subtree(
        &mut self,
        link: ChildSummary,
        level: u32,
        base: u64,
        pages: &Range<u64>,
        change: PageChange,
    ) -> ChildSummary {
        let end = base + pages_of(level);
        let from = pages.start.max(base);
        let to = pages.end.min(end);
        if level == 0 {
            let change = if from > pages.start && change == PageChange::Run {
                PageChange::Tail
            } else {
                change
            };
            let word = self.nodes.word_mut(link.number);
            apply_to_word(word, from - base, to - from, change);
            return word.link(link.number);
        }
        let covers_subtree = from == base && to == end;
        let starts_run_here = change == PageChange::Run && base == pages.start;
        if covers_subtree && !starts_run_here {
            self.release(link.number, level);
            let uniform = if change == PageChange::Free {
                FREE
            } else {
                TAKEN
            };
            return ChildSummary::uniform(uniform, level);
        }
        let number = self.create_node(link.number, level);
        let part = pages_of(level - 1);
        for child in (from - base) / part..=(to - 1 - base) / part {
            let link = self.nodes.link(number, level, child as usize);
            let link = self.apply_in_subtree(link, level - 1, base + child * part, pages, change);
            self.nodes.set_link(number, level, child as usize, link);
        }
        self.summarize_node(number, level)
    }

    /// The path to the word of a page, if it has one.
    fn path(&self, page: u64) -> Option<NodePath> {
        let mut nodes = [0; MAX_LEVELS];
        let mut number = self.root.number;
        for level in (1..=self.levels).rev() {
            if number >= TAKEN {
                return None;
            }
            nodes[level as usize - 1] = number;
            number = self.nodes.child(number, level, child_of(page, level));
        }
        Some(NodePath {
            nodes,
            word: number,
        })
    }

    /// The path to the word of a page. Creates missing nodes, so the caller must change the word
    /// and then update its ancestors.
    fn create_path(&mut self, page: u64) -> NodePath {
        let mut nodes = [0; MAX_LEVELS];
        let mut number = self.root.number;
        for level in (1..=self.levels).rev() {
            let node = self.create_node(number, level);
            nodes[level as usize - 1] = node;
            number = self.nodes.child(node, level, child_of(page, level));
        }
        NodePath {
            nodes,
            word: number,
        }
    }

    /// Updates the nodes above a changed word, as far up as their contents change.
    fn update_ancestors(&mut self, page: u64, path: NodePath) {
        let mut link = self.nodes.word(path.word).link(path.word);
        for level in 1..=self.levels {
            let node = path.nodes[level as usize - 1];
            let Some(next) = self.nodes.update(node, level, child_of(page, level), link) else {
                return;
            };
            link = next;
            if link.number != node {
                self.nodes.release(node, level);
            }
        }
        self.root = link;
    }

    /// The node with this number, or a new one for a subtree without a node.
    fn create_node(&mut self, number: u32, level: u32) -> u32 {
        if number < TAKEN {
            number
        } else {
            self.nodes.insert(number, level)
        }
    }

    /// The link to a changed node. Removes the node if its pages are now all free or all taken.
    fn summarize_node(&mut self, number: u32, level: u32) -> ChildSummary {
        let link = self.nodes.summary(number, level);
        if link.number != number {
            self.nodes.release(number, level);
        }
        link
    }

    /// Removes the nodes of a subtree that becomes all free or all taken.
    fn release(&mut self, number: u32, level: u32) {
        if number >= TAKEN {
            return;
        }
        if level > 1 {
            for child in 0..CHILDREN as usize {
                self.release(self.nodes.child(number, level, child), level - 1);
            }
        }
        self.nodes.release(number, level);
    }
}

fn apply_to_word(word: &mut PageWord, from: u64, count: u64, change: PageChange) {
    let mask = bits::between(from, from + count);
    match change {
        PageChange::Free => word.mark_free(mask),
        PageChange::Run => word.mark_taken(mask, 1 << from),
        PageChange::Tail => word.mark_taken(mask, 0),
        PageChange::Slab => word.mark_slab(mask),
    }
}

/// Position of the child that contains a page, in a node at this level.
fn child_of(page: u64, level: u32) -> usize {
    (page >> order_of(level - 1)) as usize % CHILDREN as usize
}
