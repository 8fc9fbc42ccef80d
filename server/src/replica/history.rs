//! The history of recent operations, which lets a coordinator deduplicate a retry even after the
//! block itself has dropped the result.
//!
//! For every value that we propose or receive, we record a *step*: its ballot, the ballot of the
//! value that it was derived from, and the new results. A search follows these steps back through a
//! value's ancestors; see `mcomp_quorum::Steps`.
//!
//! Each shard fills a page of steps under its own lock. Full pages go into a single server-wide
//! queue, which evicts the oldest. This bounds the total memory while allowing one hot block to use
//! all of it.
//!
//! A history can have *gaps*, for example where the server was down. Another replica that has the
//! missing steps can send us a *shortcut*, which summarizes them for one operation (see
//! `shortcut`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use mcomp_quorum::{Gap, OpId, OpStatus, Proposal, RESULTS, Search, Shortcut, Steps};
use parking_lot::Mutex;

use super::block_contents::BlockOpReply;

/// Maximum number of steps, and of results, in a history page. A full page takes 32 KiB.
pub(super) const PAGE_SIZE: usize = 256;
/// Maximum number of full history pages per server. They take 32 MiB and cover about 250,000
/// operations.
pub(super) const MAX_PAGES: usize = 1024;
/// For a request's first attempt, we search only this many of the shard's full pages. Otherwise, a
/// client whose clock is behind would cause a long search with every request.
pub(super) const RECENT_PAGES: usize = 8;
/// Maximum number of shortcuts per shard, about 350 KiB. At the limit we simply drop them all,
/// since each is needed only briefly.
const MAX_SHORTCUTS: usize = 2048;

pub(super) type Page = Steps<BlockOpReply>;

/// The full history pages of all shards, oldest first. Leaf lock.
pub(super) type FullPages = Mutex<VecDeque<Arc<Page>>>;

/// The history of recent operations on one shard's blocks.
#[derive(Debug, Default)]
pub(super) struct History {
    open: Page,
    /// This shard's full pages, oldest first. The server-wide queue owns them, and might already
    /// have evicted the oldest.
    full: VecDeque<Weak<Page>>,
    all: Arc<FullPages>,
    /// Other replicas' summaries of steps that are missing from our history, by block and gap.
    shortcuts: BTreeMap<(u64, Gap), Shortcut<BlockOpReply>>,
}

impl History {
    pub(super) fn new(all: &Arc<FullPages>) -> History {
        History {
            all: Arc::clone(all),
            ..History::default()
        }
    }

    /// Records a proposed value in the history.
    #[inline]
    pub(super) fn record(
        &mut self,
        block: u64,
        proposal: Proposal<impl ExactSizeIterator<Item = (OpId, BlockOpReply)>>,
    ) {
        self.open.push(block, proposal);
        if self.open.size() + RESULTS > PAGE_SIZE {
            self.close_page();
        }
    }

    /// Stores another replica's shortcut across a gap in our history, unless we already have one
    /// that reaches at least as far back. A shortcut must lead to a lower ballot, which guarantees
    /// that searches terminate.
    pub(super) fn add_shortcut(&mut self, block: u64, gap: Gap, shortcut: Shortcut<BlockOpReply>) {
        let reached = self
            .shortcuts
            .get(&(block, gap))
            .map_or(gap.ballot, |known| known.parent);
        if shortcut.parent >= reached {
            return;
        }
        if self.shortcuts.len() == MAX_SHORTCUTS {
            self.shortcuts.clear();
        }
        self.shortcuts.insert((block, gap), shortcut);
    }

    /// Searches the whole history for an operation, using other replicas' shortcuts to cross any
    /// gaps.
    pub(super) fn search(
        &self,
        block: u64,
        search: &mut Search<BlockOpReply>,
    ) -> OpStatus<BlockOpReply> {
        let mut last_gap = None;
        loop {
            let recalled = self.search_pages(block, search, usize::MAX);
            let gap = search.gap();
            // A forged step could lead us in a circle, so continue only if this gap is older than
            // the previous one.
            let is_earlier = last_gap.is_none_or(|last| gap < last);
            last_gap = Some(gap);
            if recalled != OpStatus::Unknown || !is_earlier {
                return recalled;
            }
            let Some(shortcut) = self.shortcuts.get(&(block, gap)) else {
                return recalled;
            };
            if let Some(recalled) = search.skip(shortcut) {
                return recalled;
            }
        }
    }

    /// Searches the page that is currently being filled, and then at most `pages` full pages,
    /// newest first.
    pub(super) fn search_pages(
        &self,
        block: u64,
        search: &mut Search<BlockOpReply>,
        pages: usize,
    ) -> OpStatus<BlockOpReply> {
        let mut full = self.full.iter().rev().take(pages).map_while(Weak::upgrade);
        let in_open = search.resume(block, &self.open);
        let found = in_open.or_else(|| full.find_map(|page| search.resume(block, &page)));
        found.unwrap_or(OpStatus::Unknown)
    }

    /// Moves the current page to the queue of full pages. If that evicts the oldest page, we reuse
    /// its memory for the next one.
    #[cold]
    pub(super) fn close_page(&mut self) {
        if self.open.size() == 0 {
            return;
        }
        let page = Arc::new(std::mem::take(&mut self.open));
        self.full.push_back(Arc::downgrade(&page));
        let oldest = {
            let mut all = self.all.lock();
            all.push_back(page);
            if all.len() > MAX_PAGES {
                all.pop_front()
            } else {
                None
            }
        };
        self.open = oldest.and_then(Arc::into_inner).unwrap_or_default();
        self.open.clear();
        while self
            .full
            .front()
            .is_some_and(|page| page.strong_count() == 0)
        {
            self.full.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use mcomp_quorum::{Ballot, Origin};

    use super::*;

    #[test]
    fn a_busy_shard_takes_the_pages_of_a_quiet_one() {
        let all = Arc::default();
        let mut shards = [History::new(&all), History::new(&all)];
        for history in &mut shards {
            for _ in 0..2 * MAX_PAGES * PAGE_SIZE {
                let results = [].into_iter();
                history.record(
                    0,
                    Proposal {
                        ballot: Ballot::ZERO,
                        origin: Origin::NONE,
                        expired_up_to: 0,
                        results,
                    },
                );
            }
            assert_eq!(
                (history.full.len(), all.lock().len()),
                (MAX_PAGES, MAX_PAGES)
            );
        }
        assert!(shards[0].full.iter().all(|page| page.strong_count() == 0));
    }
}
