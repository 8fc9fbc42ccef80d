//! Blocks and pages for the tests of mapped memory that need no contents.

use std::convert::Infallible;
use std::ops::Range;

use mcomp_coherence::{Blocks, Holders, PagerId, Pages};
use mcomp_wire::mapping::PagerState;

/// Memory of a home.
pub(crate) struct BlockTable {
    holders: Vec<Holders>,
    is_lost: Vec<bool>,
    last_writers: Vec<Option<PagerId>>,
    expired: u128,
}

impl BlockTable {
    pub(crate) fn new(blocks: u64) -> BlockTable {
        let blocks = blocks as usize;
        BlockTable {
            holders: vec![Holders::default(); blocks],
            is_lost: vec![false; blocks],
            last_writers: vec![None; blocks],
            expired: 0,
        }
    }
}

impl Blocks for BlockTable {
    fn count(&self) -> u64 {
        self.holders.len() as u64
    }

    fn holders(&self, block: u64) -> Holders {
        self.holders[block as usize]
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.holders[block as usize] = holders;
        if holders.is_exclusive {
            self.last_writers[block as usize] = Some(holders.pagers.trailing_zeros() as PagerId);
        }
    }

    fn last_writer(&self, block: u64) -> Option<PagerId> {
        self.last_writers[block as usize]
    }

    fn write(&mut self, block: u64, _: &[u8]) {
        self.unpoison(block);
    }

    fn lose(&mut self, block: u64) {
        self.is_lost[block as usize] = true;
    }

    fn unpoison(&mut self, block: u64) {
        self.is_lost[block as usize] = false;
    }

    fn is_lost(&self, block: u64) -> bool {
        self.is_lost[block as usize]
    }

    fn expired(&self) -> u128 {
        self.expired
    }

    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState) {
        self.expired =
            self.expired & !(1 << pager) | (u128::from(pager_state != PagerState::Live) << pager);
    }
}

/// Pages of a cache without programs. Each block is one zero.
pub(crate) struct NoPages;

impl Pages for NoPages {
    type Error = Infallible;

    fn protect(&mut self, _: &Range<u64>) -> Result<(), Self::Error> {
        Ok(())
    }

    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> Result<(), Infallible> {
        out.extend(blocks.clone().map(|_| 0));
        Ok(())
    }

    fn discard(&mut self, _: &Range<u64>) -> Result<(), Infallible> {
        Ok(())
    }
}
