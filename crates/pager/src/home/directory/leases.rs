//! Lease expiry on the server. When a pager sends nothing for a lease period, it *expires*, and its
//! writable blocks are poisoned until it returns them. If it stays away for much longer, we *expel*
//! it, and its dirty data is lost.
//!
//! We measure time by counting the ticks of a timer thread rather than by reading a clock. If the
//! server itself is frozen for a while, that time therefore doesn't count against the pagers.

use std::time::Duration;

use mcomp_coherence::{Blocks, Home, PagerId};
use mcomp_wire::mapping::PagerState;

use super::{Directory, DirectoryState, EXPELLED_TOKEN};

/// The number of timer ticks per lease period.
pub(super) const LEASE_TICKS: u64 = 20;

/// How long a server waits for a pager that has stopped sending messages.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRules {
    /// How long a pager can go without sending a request before its lease expires.
    pub lease: Duration,
    /// How long a pager can go without sending a request before the server expels it and stops
    /// waiting for its dirty blocks.
    pub give_up: Duration,
    /// Whether an expelled pager's writable blocks revert to the contents of their last write-back.
    /// Otherwise they stay poisoned, and reading them fails.
    pub accepts_loss: bool,
}

impl LeaseRules {
    pub(super) fn time_of(&self, ticks: u64) -> Duration {
        (self.lease / LEASE_TICKS as u32).saturating_mul(ticks.try_into().unwrap_or(u32::MAX))
    }
}

impl Directory {
    /// The main loop of the lease timer thread. It expires and expels unresponsive pagers until the
    /// server shuts down.
    pub(crate) fn run_timer(&self) {
        loop {
            self.timers.check();
            let mut state = self.state.lock();
            self.stopping.wait_while_for(
                &mut state,
                |state| !state.is_stopping,
                self.rules.time_of(1),
            );
            if state.is_stopping {
                return;
            }
            // Pagers can't renew their leases while the server is being moved to another machine,
            // so don't count this time against them.
            if self.segment.is_closed_by_move() {
                continue;
            }
            state.ticks += 1;
            if state.ticks == state.excess_ticks + LEASE_TICKS {
                self.segment.set_pager_lease(self.lease());
            }
            if state.ticks > state.excess_ticks && self.count_tick(&mut state) {
                drop(state);
                let _granting = self.granting.write();
                self.change(|state| self.expire_quiet(state));
            } else {
                self.expel_overdue(&mut state);
            }
        }
    }

    /// Advances every pager's tick counters. Returns whether any pager's lease has just run out.
    fn count_tick(&self, DirectoryState { home, pagers, .. }: &mut DirectoryState) -> bool {
        let mut has_ended = false;
        for (id, pager) in pagers {
            let is_live = self.pager_state(*id) == PagerState::Live;
            let owes = pager.waker.is_none()
                || !pager.is_announced
                || home.awaits(*id)
                || pager.has_revoked();
            pager.quiet_ticks += 1;
            if is_live && owes {
                pager.owing_ticks += 1;
            }
            has_ended |= is_live && pager.quiet_ticks > LEASE_TICKS;
        }
        has_ended
    }

    fn expire_quiet(&self, state: &mut DirectoryState) {
        if self.segment.is_closed_by_move() {
            return;
        }
        for (id, pager) in &mut state.pagers {
            if pager.quiet_ticks > LEASE_TICKS && self.pager_state(*id) == PagerState::Live {
                let poisoned_blocks =
                    state
                        .home
                        .expire(*id, pager.blocks(&self.segment), &mut self.blocks());
                pager.find_poisoned_areas(*id, &self.segment);
                // Close the pager's connection. It has to attach again before it can send more
                // requests, and learns from the reply that its lease has expired.
                if let Some(waker) = pager.waker.take() {
                    waker.wake();
                }
                pager.owing_ticks = 0;
                tracing::warn!(
                    machine = &*pager.machine,
                    poisoned_blocks,
                    "a pager's lease has expired"
                );
            }
        }
        self.expel_overdue(state);
    }

    fn expel_overdue(&self, state: &mut DirectoryState) {
        for id in self.expired_pagers(state) {
            if self.rules.time_of(state.pagers[&id].quiet_ticks) > self.rules.give_up {
                self.expel(
                    state,
                    id,
                    "it has been unresponsive for longer than mapping.give_up",
                    self.rules.accepts_loss,
                );
            }
        }
    }

    /// Completes any lease expiry or expulsion that was interrupted when the previous server
    /// process was killed.
    pub(super) fn recover(&self, state: &mut DirectoryState) {
        for (id, pager) in &mut state.pagers {
            Home::recover(*id, pager.blocks(&self.segment), &mut self.blocks());
            pager.find_poisoned_areas(*id, &self.segment);
        }
        while let Some((&id, _)) = state
            .pagers
            .iter()
            .find(|(_, pager)| pager.token == EXPELLED_TOKEN)
        {
            self.expel(
                state,
                id,
                "the previous server had begun to expel it",
                self.rules.accepts_loss,
            );
        }
    }

    pub(crate) fn expel_expired(&self, reason: &str) {
        let mut state = self.state.lock();
        for id in self.expired_pagers(&state) {
            self.expel(&mut state, id, reason, self.rules.accepts_loss);
        }
    }

    /// Expels the expired pagers that hold writable blocks, and makes those blocks readable again
    /// with the contents of their last write-back. Returns the number of such blocks.
    pub(crate) fn accept_loss(&self) -> u64 {
        let mut state = self.state.lock();
        if self.segment.is_closed_by_move() {
            return 0;
        }
        let mut writers = self.expired_pagers(&state);
        writers.retain(|id| {
            state.pagers[id]
                .writable(*id, &self.segment)
                .next()
                .is_some()
        });
        let mut blocks = 0;
        for id in writers {
            blocks += self.expel(&mut state, id, "the loss of its stores was accepted", true);
        }
        blocks
    }

    /// Permanently removes a pager that can no longer be granted blocks. Returns the number of
    /// blocks that it held for writing. With `accepts_loss`, those revert to their last write-back;
    /// otherwise they stay poisoned.
    pub(super) fn expel(
        &self,
        state: &mut DirectoryState,
        id: PagerId,
        reason: &str,
        accepts_loss: bool,
    ) -> u64 {
        let pager = state.pagers.remove(&id).expect("a known pager");
        // Invalidate the pager's token first. If we are killed midway, the pager must not be able
        // to reconnect after it has lost some of its blocks.
        self.segment.set_pager_token(id, EXPELLED_TOKEN);
        let accepted: Vec<u64> = if accepts_loss {
            pager.writable(id, &self.segment).collect()
        } else {
            Vec::new()
        };
        let blocks = state
            .home
            .expel(id, pager.blocks(&self.segment), &mut self.blocks());
        self.segment.set_pager_token(id, 0);
        self.blocks().set_pager_state(id, PagerState::Live);
        for block in accepted {
            self.segment.unpoison(block);
        }
        if let Some(waker) = &pager.waker {
            waker.wake();
        }
        let machine = &*pager.machine;
        if accepts_loss {
            tracing::warn!(
                machine,
                reason,
                blocks,
                "expelled a pager, and reverted its writable blocks to their last write-back"
            );
        } else {
            tracing::warn!(machine, reason, lost_blocks = blocks, "expelled a pager");
        }
        self.advance(state, None);
        blocks
    }

    pub(super) fn expired_pagers(&self, state: &DirectoryState) -> Vec<PagerId> {
        state
            .pagers
            .keys()
            .copied()
            .filter(|id| self.pager_state(*id) != PagerState::Live)
            .collect()
    }

    /// Reads the state of a pager's lease from the segment. The caller must hold the directory
    /// lock.
    pub(super) fn pager_state(&self, id: PagerId) -> PagerState {
        let is_expired = (self.segment.expired_pagers() >> id) & 1 == 1;
        if !is_expired {
            PagerState::Live
        } else if self.segment.is_lease_broken(id) {
            PagerState::LeaseBroken
        } else {
            PagerState::Expired
        }
    }
}
