//! The time of a home: a pager without an exchange becomes expired after its lease, and is given up
//! much later.
//!
//! Times are counted in ticks of a thread, so a server that was suspended harms no pager.

use std::time::Duration;

use mcomp_coherence::{Blocks, Home, PagerId};
use mcomp_wire::mapping::PagerState;

use super::{Directory, DirectoryState, EXPELLED_TOKEN};

/// Ticks of the timer in one lease.
pub(super) const LEASE_TICKS: u64 = 20;

/// How long a server waits for a pager that has stopped sending messages.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRules {
    /// Time after which such a pager is expired.
    pub lease: Duration,
    /// Time after which it is given up.
    pub give_up: Duration,
    /// Whether its writable blocks then have the bytes of the last write-back. Otherwise they are
    /// lost.
    pub accepts_loss: bool,
}

impl LeaseRules {
    pub(super) fn time_of(&self, ticks: u64) -> Duration {
        (self.lease / LEASE_TICKS as u32).saturating_mul(ticks.try_into().unwrap_or(u32::MAX))
    }
}

impl Directory {
    /// Main function of the thread that counts ticks.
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
            // No pager can renew its lease now.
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

    /// Returns whether the lease of a pager has ended.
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
                // Its connection ends, so it learns its standing before its next exchange.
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

    /// Completes what the last server was doing to its pagers, because it may have been killed.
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

    /// Gives up the expired pagers that have writable blocks, and serves the last bytes of these.
    /// Returns their number.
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

    /// Removes a pager that gets no grants any more. Returns the number of its writable blocks.
    pub(super) fn expel(
        &self,
        state: &mut DirectoryState,
        id: PagerId,
        reason: &str,
        accepts_loss: bool,
    ) -> u64 {
        let pager = state.pagers.remove(&id).expect("a known pager");
        // If the server is killed now, the pager must not return to a part of its blocks.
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

    /// The caller has the lock.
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
