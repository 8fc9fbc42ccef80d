//! Recovery from a lease overrun: the pager's programs may have kept running after its lease
//! expired, for example because the whole machine was suspended.
//!
//! Those programs could have read a cached block that its home server had already reassigned to
//! another writer. They could then have stored results computed from the stale bytes, even into
//! blocks of a different home. So the pager sends no block to any home until it has ruled this out.

use std::collections::BTreeMap;

use mcomp_wire::mapping::PagerState;

use crate::mutant;

/// Tracks the home servers that a pager must check with after overrunning its lease. The caller
/// chooses the IDs that identify the homes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseOverrun {
    /// The homes that haven't replied yet. The value says whether the pager has already suspended
    /// its programs' access to that home's blocks.
    unasked: BTreeMap<u64, bool>,
    is_stale: bool,
}

impl LeaseOverrun {
    /// Records that a lease was overrun. `live` lists every home whose blocks the programs can
    /// still access.
    pub fn raise(&mut self, live: impl IntoIterator<Item = u64>) {
        mutant!(IgnoreOverrun, return);
        for home in live {
            self.unasked.insert(home, false);
        }
    }

    /// Whether the pager still has to suspend its programs' access to this home's blocks and close
    /// the connection to it.
    pub fn must_suspend(&self, home: u64) -> bool {
        self.unasked.get(&home) == Some(&false)
    }

    /// Whether we are still waiting for this home to tell us if it broke our lease.
    pub fn awaits(&self, home: u64) -> bool {
        self.unasked.contains_key(&home)
    }

    /// Records that the pager has suspended access to this home's blocks and disconnected from it.
    pub fn note_suspended(&mut self, home: u64) {
        if let Some(has_suspended) = self.unasked.get_mut(&home) {
            *has_suspended = true;
        }
    }

    /// Handles the pager state that a home reported when we reconnected. `None` means that the home
    /// has expelled the pager or can no longer be asked.
    pub fn note_pager_state(&mut self, home: u64, pager_state: Option<PagerState>) {
        let lease_unbroken = matches!(pager_state, Some(PagerState::Live | PagerState::Expired));

        // Until we suspend access, the home can still reassign a block that programs are reading,
        // so a reassuring reply proves nothing yet.
        let too_early = lease_unbroken && self.must_suspend(home);
        mutant!(AskBeforeSuspend, too_early = false);
        if too_early || !self.awaits(home) {
            return;
        }

        self.unasked.remove(&home);
        if !lease_unbroken {
            self.is_stale = true;
        }
        mutant!(AlwaysStale, self.is_stale = true);
        mutant!(
            AskOneHome,
            self.unasked.retain(|_, has_suspended| !*has_suspended)
        );
    }

    /// Whether the pager is allowed to send a batch of messages to a home. Call this after copying
    /// the dirty blocks into the batch, so that an overrun during the copy is noticed too.
    pub fn may_exchange(&self) -> bool {
        self.unasked.is_empty() && !self.is_stale
    }

    /// Whether programs might have read stale bytes. If so, they must be terminated and the pager
    /// must abandon its dirty blocks at all homes. Once true, this stays true.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }
}
