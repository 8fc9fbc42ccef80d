//! Tracks free pages in a radix tree over the address space, from which the blocks of a binary
//! buddy system are derived on demand.
//!
//! A leaf holds eight bitmap *words* of 64 pages each, and an inner node has eight children. A
//! subtree needs no node if all its pages are free, or if all belong to a run that starts before
//! it. For each child, a node stores a summary: the number of free pages at either end, the longest
//! free range, and the orders of its *buddies*. A buddy of order `k` is an aligned free block of
//! `2^k` pages that is not part of a larger one.
//!
//! We never have to merge buddies explicitly, because they follow from the set of free pages. That
//! also makes every result independent of the order of past operations.
//!
//! An update walks down the tree once, and back up as far as the summaries change. There are six
//! levels, including the leaves, for 64 GiB, ten for 64 TiB, and fourteen for 2^60 bytes. The
//! number of nodes is proportional to the number of live runs, because uniform subtrees have none.

mod bits;
mod leaf;
mod node;
mod nodes;
mod search;

use std::ops::Range;

use self::leaf::PageWord;
use self::node::{CHILDREN, ChildSummary, FREE, TAKEN, order_of, pages_of};
use self::nodes::Nodes;

/// The maximum number of tree levels above the bitmap words, which is enough for 2^48 pages.
const MAX_LEVELS: usize = 14;

/// Records which pages are free, and at which pages allocated runs start.
///
/// Invariants:
/// - A subtree has no node if it is entirely free, or entirely covered by a run that starts before
///   it.
/// - Every child summary is up to date.
/// - Pages beyond the end of the address space count as taken, and no run starts there.
#[derive(Clone, Debug)]
pub(super) struct PageTree {
    nodes: Nodes,
    root: ChildSummary,
    levels: u32,
    count: u64,
}

/// The new state for a range of pages: free, a new run, the continuation of the preceding run, or
/// (for a single page) a slab.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageChange {
    Free,
    Run,
    Tail,
    Slab,
}

/// The path from the root to one bitmap word: the arena indices of the nodes, leaf first, and the
/// index of the word.
struct NodePath {
    nodes: [u32; MAX_LEVELS],
    word: u32,
}

impl PageTree {
    /// Creates a tree of `count` pages, all free.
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

    /// Allocates a range of free pages as one run. Like the other updates below, returns how many
    /// of the range's two adjacent pages are free.
    pub(super) fn take(&mut self, run: Range<u64>) -> u64 {
        self.apply(run, PageChange::Run)
    }

    /// Turns a free page into a slab. The page is then neither free nor part of a run.
    pub(super) fn take_slab(&mut self, page: u64) -> u64 {
        self.apply(page..page + 1, PageChange::Slab)
    }

    /// Appends free pages to the run that ends just before them.
    pub(super) fn extend(&mut self, pages: Range<u64>) -> u64 {
        self.apply(pages, PageChange::Tail)
    }

    /// Frees the last pages of a run that shrinks, or a slab's page. Returns how many of the two
    /// adjacent pages are free.
    pub(super) fn free(&mut self, pages: Range<u64>) -> u64 {
        self.apply(pages, PageChange::Free)
    }

    /// Frees a whole run. Returns `None` if `run` is not exactly an allocated run.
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

    /// Counts how many of the two pages adjacent to `pages` are free. The range must lie within
    /// `word`, which usually contains both neighbours too and so saves a tree lookup.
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

    /// Applies a change to the part of `pages` that lies in one subtree. The subtree starts at page
    /// `base` and has the summary `link`. Returns its new summary.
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

    /// Returns the path to the bitmap word that contains `page`, or `None` if the page is in a
    /// subtree without nodes.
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

    /// Returns the path to the bitmap word that contains `page`, creating any missing nodes. The
    /// caller must then change the word and call `update_ancestors`, which links the new nodes into
    /// the tree.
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

    /// Updates the summaries above a changed bitmap word, stopping at the first one that stays the
    /// same.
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

    /// Returns `number` if it refers to a node. If it is `FREE` or `TAKEN`, creates a node with
    /// that uniform state.
    fn create_node(&mut self, number: u32, level: u32) -> u32 {
        if number < TAKEN {
            number
        } else {
            self.nodes.insert(number, level)
        }
    }

    /// Computes the summary of a changed node, and removes the node if its pages are now uniformly
    /// free or taken.
    fn summarize_node(&mut self, number: u32, level: u32) -> ChildSummary {
        let link = self.nodes.summary(number, level);
        if link.number != number {
            self.nodes.release(number, level);
        }
        link
    }

    /// Removes all nodes of a subtree that is about to become uniformly free or taken.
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

/// Returns which child of a node at `level` contains `page`.
fn child_of(page: u64, level: u32) -> usize {
    (page >> order_of(level - 1)) as usize % CHILDREN as usize
}
