//! A pager that may have run beyond a lease, as on a machine that was suspended.
//!
//! Its programs could still load a block that the home had given to a writer. They may have stored
//! what they computed from those stale bytes, also to the blocks of another home. So no home gets a
//! block until that is ruled out.

use std::collections::BTreeMap;

use mcomp_wire::mapping::PagerState;

use crate::mutant::{self, Mutant};

/// The homes that a pager must ask before it continues. Each has a number of the caller's choice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseOverrun {
    /// Each home that has not replied, and whether the pager has stopped there.
    unasked: BTreeMap<u64, bool>,
    is_stale: bool,
}

impl LeaseOverrun {
    /// Begins the doubt. `live` are all homes whose blocks programs may still access.
    pub fn raise(&mut self, live: impl IntoIterator<Item = u64>) {
        if mutant::active() != Mutant::IgnoreOverrun {
            self.unasked
                .extend(live.into_iter().map(|home| (home, false)));
        }
    }

    /// Whether the pager must stop at this home, and close its connection.
    pub fn must_suspend(&self, home: u64) -> bool {
        self.unasked.get(&home) == Some(&false)
    }

    /// Whether the doubt lasts until this home replies.
    pub fn awaits(&self, home: u64) -> bool {
        self.unasked.contains_key(&home)
    }

    /// Notes that the pager has stopped at this home, and has no connection to it.
    pub fn note_suspended(&mut self, home: u64) {
        self.unasked
            .entry(home)
            .and_modify(|has_suspended| *has_suspended = true);
    }

    /// Takes the reply to an attach. `None`: the home has given the pager up, or can no longer be
    /// asked.
    pub fn note_pager_state(&mut self, home: u64, pager_state: Option<PagerState>) {
        let is_whole = matches!(pager_state, Some(PagerState::Live | PagerState::Expired));
        // Before the stop, the home can still take a block that programs load.
        let is_early =
            is_whole && self.must_suspend(home) && mutant::active() != Mutant::AskBeforeSuspend;
        if !is_early && self.unasked.remove(&home).is_some() {
            self.is_stale |= !is_whole || mutant::active() == Mutant::AlwaysStale;
            if mutant::active() == Mutant::AskOneHome {
                self.unasked.retain(|_, has_suspended| !*has_suspended);
            }
        }
    }

    /// Whether the pager may begin an exchange with a home. Ask after the changed blocks were
    /// copied.
    pub fn may_exchange(&self) -> bool {
        self.unasked.is_empty() && !self.is_stale
    }

    /// Whether programs may have loaded stale bytes. They must end, and the pager abandons all
    /// homes. This stays true.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }
}
