//! The memory of a home, which outlives its server. A change takes the same stores as in crate
//! `shm`, and the server may be killed after each.

use std::ops::Range;

use mcomp_coherence::{Blocks, Holders, PagerId};
use mcomp_wire::mapping::{Mode, PagerState};

#[derive(Clone, Hash)]
pub(super) struct Segment {
    pub(super) blocks: Vec<Block>,
    /// `None` for a pager whose token is gone.
    pager_states: Vec<Option<PagerState>>,
    /// One bit for each pager that is being expelled.
    pub(super) revoked: u128,
    pub(super) fuse: Fuse,
}

#[derive(Clone, Copy, Default, PartialEq, Hash)]
pub(super) struct Block {
    pub(super) value: u8,
    pub(super) holders: Holders,
    pub(super) is_lost: bool,
}

/// Number of stores until the server is killed, if it is. Later stores have no effect.
#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Fuse(pub(super) Option<u8>);

impl Fuse {
    fn store<T: PartialEq>(&mut self, place: &mut T, value: T) {
        if *place != value && self.0 != Some(0) {
            *place = value;
            self.0 = self.0.map(|left| left - 1);
        }
    }
}

impl Segment {
    pub(super) fn new(blocks: usize, pagers: usize) -> Segment {
        let pager_states = vec![Some(PagerState::Live); pagers];
        Segment {
            blocks: vec![Block::default(); blocks],
            pager_states,
            revoked: 0,
            fuse: Fuse::default(),
        }
    }

    pub(super) fn all(&self) -> Range<u64> {
        0..self.count()
    }

    pub(super) fn pager_state(&self, pager: PagerId) -> Option<PagerState> {
        self.pager_states[usize::from(pager)]
    }

    pub(super) fn known_pagers(&self) -> Vec<PagerId> {
        (0..self.pager_states.len() as PagerId)
            .filter(|pager| self.pager_state(*pager).is_some())
            .collect()
    }

    pub(super) fn expired_pagers(&self) -> Vec<PagerId> {
        (0..self.pager_states.len() as PagerId)
            .filter(|pager| (self.expired() >> pager) & 1 == 1)
            .collect()
    }

    pub(super) fn is_writer(&self, pager: PagerId, block: u64) -> bool {
        self.holders(block).mode(pager) == Mode::Write
    }

    pub(super) fn revoke_token(&mut self, pager: PagerId) {
        let revoked = self.revoked | (1 << pager);
        self.fuse.store(&mut self.revoked, revoked);
    }

    pub(super) fn remove_token(&mut self, pager: PagerId) {
        self.fuse
            .store(&mut self.pager_states[usize::from(pager)], None);
    }
}

impl Blocks for Segment {
    fn count(&self) -> u64 {
        self.blocks.len() as u64
    }

    fn holders(&self, block: u64) -> Holders {
        self.blocks[block as usize].holders
    }

    fn set_holders(
        &mut self,
        block: u64,
        Holders {
            pagers,
            is_exclusive,
        }: Holders,
    ) {
        let holders = &mut self.blocks[block as usize].holders;
        let stays_exclusive = holders.is_exclusive && is_exclusive;
        self.fuse.store(&mut holders.is_exclusive, stays_exclusive);
        self.fuse.store(&mut holders.pagers, pagers);
        self.fuse.store(&mut holders.is_exclusive, is_exclusive);
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        // The redo slot makes this one step.
        let place = &mut self.blocks[block as usize];
        self.fuse.store(
            place,
            Block {
                value: bytes[0],
                is_lost: false,
                ..*place
            },
        );
    }

    fn lose(&mut self, block: u64) {
        self.fuse
            .store(&mut self.blocks[block as usize].is_lost, true);
    }

    fn unpoison(&mut self, block: u64) {
        self.fuse
            .store(&mut self.blocks[block as usize].is_lost, false);
    }

    fn is_lost(&self, block: u64) -> bool {
        self.blocks[block as usize].is_lost
    }

    fn expired(&self) -> u128 {
        let is_expired = |pager_state: &Option<PagerState>| {
            pager_state.is_some_and(|pager_state| pager_state != PagerState::Live)
        };
        self.pager_states.iter().rev().fold(0, |bits, pager_state| {
            (bits << 1) | u128::from(is_expired(pager_state))
        })
    }

    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState) {
        self.fuse.store(
            &mut self.pager_states[usize::from(pager)],
            Some(pager_state),
        );
    }
}
