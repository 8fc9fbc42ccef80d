//! Steps of the last operations on all blocks, by which a coordinator recognizes a repeated
//! operation.
//!
//! Each shard fills a page of steps under its own lock. Full pages belong to one queue for the
//! whole server, which drops the oldest. So the memory is bounded, and one busy block can use all
//! of it. `mcomp_quorum::Steps` has the rules.
//!
//! A history has gaps, for example from the time of a restart. Shortcuts of other replicas lead
//! across them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use mcomp_quorum::{Gap, OpId, Proposal, RESULTS, Recalled, Search, Shortcut, Steps};
use parking_lot::Mutex;

use super::block_contents::BlockOpReply;

/// Maximum number of steps and of results in a page. It then has 26 KiB.
pub(super) const PAGE_SIZE: usize = 256;
/// Number of full pages of a server: 26 MiB, for about 250,000 operations.
pub(super) const MAX_PAGES: usize = 1024;
/// Full pages of a shard that are searched for the first attempt of a request. A client with a slow
/// clock would otherwise cause a long search with each request.
pub(super) const RECENT_PAGES: usize = 8;
/// Maximum number of shortcuts of a shard: about 256 KiB. All are dropped at once, because each is
/// needed only for a moment.
const MAX_SHORTCUTS: usize = 2048;

pub(super) type Page = Steps<BlockOpReply>;

/// Full pages of all shards, the oldest first. The lock is taken last.
pub(super) type FullPages = Mutex<VecDeque<Arc<Page>>>;

/// Steps of the blocks of one shard.
#[derive(Debug, Default)]
pub(super) struct History {
    open: Page,
    /// Full pages of this shard, the oldest first. The first ones may have been dropped.
    full: VecDeque<Weak<Page>>,
    all: Arc<FullPages>,
    /// Shortcuts of other replicas, by block and gap.
    shortcuts: BTreeMap<(u64, Gap), Shortcut<BlockOpReply>>,
}

impl History {
    pub(super) fn new(all: &Arc<FullPages>) -> History {
        History {
            all: Arc::clone(all),
            ..History::default()
        }
    }

    /// Records the step of a proposal.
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

    /// Keeps the shortcut of another replica, unless it leads less far than a known one. It must
    /// lead to a lower ballot, so that each search ends.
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

    /// Searches all pages, and takes the shortcuts across their gaps.
    pub(super) fn search(
        &self,
        block: u64,
        search: &mut Search<BlockOpReply>,
    ) -> Recalled<BlockOpReply> {
        let mut last_gap = None;
        loop {
            let recalled = self.search_pages(block, search, usize::MAX);
            let gap = search.gap();
            // A forged step may lead back to a gap.
            let is_earlier = last_gap.is_none_or(|last| gap < last);
            last_gap = Some(gap);
            if recalled != Recalled::Unknown || !is_earlier {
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

    /// Searches the open page, and at most `pages` full ones.
    pub(super) fn search_pages(
        &self,
        block: u64,
        search: &mut Search<BlockOpReply>,
        pages: usize,
    ) -> Recalled<BlockOpReply> {
        let mut full = self.full.iter().rev().take(pages).map_while(Weak::upgrade);
        let in_open = search.resume(block, &self.open);
        let found = in_open.or_else(|| full.find_map(|page| search.resume(block, &page)));
        found.unwrap_or(Recalled::Unknown)
    }

    /// Adds the open page to the full ones. The next page reuses the memory of the one that is
    /// dropped.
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
