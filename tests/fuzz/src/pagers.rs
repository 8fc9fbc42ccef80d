//! Target for the messages between pagers and their home server, with the state machines that take
//! them.

use std::convert::Infallible;
use std::ops::Range;

use mcomp_coherence::{Blocks, Cache, Holders, Home, PagerId, Pages, Violation};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::encode;
use mcomp_wire::mapping::{
    self, Fetch, MappingInfo, MappingSpec, Mode, PagerState, Recall, ToHome, ToPager, Transfer,
    UserfaultLevel,
};

use crate::Seed;

/// Blocks of the home.
const BLOCKS: u64 = 8;
/// Numbers of the pagers.
const FUZZED: PagerId = 0;
const HONEST: PagerId = 1;
/// Block to which the honest pager may store. The fuzzed pager never gets it, because the honest
/// one replies to no recall.
const FOREIGN: u64 = 5;
/// Block to which the fuzzed pager may store at the start.
const OWN: u64 = 2;

/// A body of PAGER_EXCHANGE or PAGER_PUSH. It goes to a home with each state of both pagers, and
/// to a pager before and after it suspends access.
pub fn pager_exchange(data: &[u8]) {
    // A violation closes the connection.
    if let Ok(messages) = mapping::parse(data) {
        for fuzzed in [
            PagerState::Live,
            PagerState::Expired,
            PagerState::LeaseBroken,
        ] {
            for honest in [PagerState::Live, PagerState::Expired] {
                let _ = to_home(&messages, [fuzzed, honest]);
            }
        }
    }
    if let Ok(messages) = mapping::parse(data) {
        for is_stopped in [false, true] {
            let _ = to_pager(&messages, is_stopped);
        }
    }
}

/// The seeds of [`pager_exchange`].
pub fn pager_exchange_seeds() -> Vec<Seed> {
    let spec = MappingSpec {
        bytes: 0..BLOCKS * BLOCK_SIZE,
        fence: None,
        is_allocation: true,
        tag: 300,
    };
    let transfer = |mode| Transfer {
        blocks: OWN..OWN + 1,
        mode,
        has_bytes: true,
    };
    let of_pager = vec![
        ToHome::Map(
            1,
            MappingInfo {
                pid: 300,
                userfault_level: UserfaultLevel::Full,
                spec,
            },
        ),
        ToHome::Fetch(fetch(2..7)),
        ToHome::Return(transfer(Mode::Write)),
        ToHome::Fetch(Fetch {
            needed: None,
            ..fetch(0..2)
        }),
        ToHome::Fetch(fetch(FOREIGN..FOREIGN + 1)),
        ToHome::Announced,
        ToHome::OldestStore(Some(300)),
        ToHome::Rejoin,
        ToHome::Unmap(1),
        ToHome::Detach,
    ];
    let returning = vec![
        ToHome::Return(transfer(Mode::None)),
        ToHome::Rejoin,
        ToHome::Fetch(fetch(2..7)),
        ToHome::Abandon,
    ];
    let of_home = vec![
        ToPager::Mapped(1),
        ToPager::Grant(transfer(Mode::Write)),
        ToPager::Recall(Recall {
            blocks: 0..4,
            keeps: Mode::None,
        }),
        ToPager::Zeros(0..2, Mode::Read),
        ToPager::Skipped(7),
        ToPager::Revoke(1, "it was freed".into()),
    ];
    let with_block = |head: Vec<u8>| [head, vec![7; BLOCK_SIZE as usize]].concat();
    vec![
        ("to_home", with_block(encode(&of_pager))),
        ("returning", with_block(encode(&returning))),
        ("to_pager", with_block(encode(&of_home))),
    ]
}

fn fetch(blocks: Range<u64>) -> Fetch {
    Fetch {
        needed: Some(blocks.start),
        blocks,
        mode: Mode::Write,
        has_copy: false,
        offset: 0,
    }
}

fn to_home(messages: &[(ToHome, &[u8])], pager_states: [PagerState; 2]) -> Result<(), Violation> {
    let (mut home, mut table) = (Home::default(), HolderTable::default());
    for (pager, block) in [(FUZZED, OWN), (HONEST, FOREIGN)] {
        table.set_holders(
            block,
            Holders {
                pagers: 1 << pager,
                is_exclusive: true,
            },
        );
        if pager_states[usize::from(pager)] != PagerState::Live {
            home.expire(pager, 0..BLOCKS, &mut table);
        }
        home.connect(pager);
    }
    table.pager_states = pager_states;
    for (message, bytes) in messages {
        match message {
            ToHome::Fetch(fetch) => home.fetch(FUZZED, fetch.clone(), &table)?,
            ToHome::Return(returned) => Home::return_blocks(FUZZED, returned, bytes, &mut table)?,
            ToHome::RecallAck => home.recall_acked(FUZZED, &mut table)?,
            ToHome::Detach => home.detach(FUZZED, 0..BLOCKS, &mut table),
            ToHome::Rejoin => home.rejoin(FUZZED, 0..BLOCKS, &mut table),
            ToHome::Abandon => _ = home.expel(FUZZED, 0..BLOCKS, &mut table),
            ToHome::Map(..) | ToHome::Unmap(_) | ToHome::Announced | ToHome::OldestStore(_) => {}
        }
        home.advance(&mut table);
        table.assert_harmless(pager_states[usize::from(HONEST)]);
    }
    Ok(())
}

fn to_pager(messages: &[(ToPager, &[u8])], is_stopped: bool) -> Result<(), Violation> {
    let mut cache = Cache::default();
    if is_stopped {
        let Ok(()) = cache.suspend(&mut NoPages);
    }
    cache.fetch(2, &(2..7), Mode::Write, 0);
    // This leaves a fetch of block 7 without a needed block.
    cache.fetch(0, &(0..BLOCKS), Mode::Read, 0);
    for (message, _) in messages {
        match message {
            ToPager::Grant(grant) => _ = cache.granted(grant)?,
            ToPager::Zeros(blocks, mode) => {
                cache.granted(&Transfer {
                    blocks: blocks.clone(),
                    mode: *mode,
                    has_bytes: true,
                })?;
            }
            ToPager::Lost(block) | ToPager::Skipped(block) => _ = cache.end_fetch(*block)?,
            ToPager::Recall(recall) => cache.recall(recall.clone())?,
            ToPager::Mapped(_) | ToPager::Revoke(..) => {}
        }
        let has_more = cache.holds_any(&(0..2), Mode::Write)
            || cache.holds_any(&(BLOCKS..u64::MAX), Mode::Read);
        assert!(!has_more, "the pager has more than it has asked for");
        assert!(
            !is_stopped || cache.held_blocks() == 0 && !cache.has_recalls(),
            "a suspended pager has taken {message:?}"
        );
    }
    Ok(())
}

#[derive(Default)]
struct HolderTable {
    holders: [Holders; BLOCKS as usize],
    is_lost: [bool; BLOCKS as usize],
    pager_states: [PagerState; 2],
}

impl HolderTable {
    /// Asserts that the honest pager has kept its block and its state, and that each block of an
    /// expired writer is poisoned.
    fn assert_harmless(&self, honest: PagerState) {
        assert_eq!(
            self.holders(FOREIGN),
            Holders {
                pagers: 1 << HONEST,
                is_exclusive: true
            }
        );
        assert_eq!(self.pager_states[usize::from(HONEST)], honest);
        assert_eq!(
            self.is_lost(FOREIGN),
            honest != PagerState::Live,
            "the poison of another pager's block"
        );
        for block in 0..BLOCKS {
            let Holders {
                pagers,
                is_exclusive,
            } = self.holders(block);
            assert!(
                !is_exclusive || pagers & self.expired() == 0 || self.is_lost(block),
                "block {block} is not poisoned"
            );
        }
    }
}

impl Blocks for HolderTable {
    fn count(&self) -> u64 {
        BLOCKS
    }

    fn holders(&self, block: u64) -> Holders {
        self.holders[block as usize]
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.holders[block as usize] = holders;
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        assert!(
            block != FOREIGN && bytes.len() as u64 == BLOCK_SIZE,
            "{} bytes for block {block}",
            bytes.len()
        );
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
        self.pager_states.iter().rev().fold(0, |bits, pager_state| {
            (bits << 1) | u128::from(*pager_state != PagerState::Live)
        })
    }

    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState) {
        self.pager_states[usize::from(pager)] = pager_state;
    }
}

/// Pages of a cache without programs.
struct NoPages;

impl Pages for NoPages {
    type Error = Infallible;

    fn protect(&mut self, _: &Range<u64>) -> Result<(), Self::Error> {
        Ok(())
    }

    fn read(&mut self, _: &Range<u64>, _: &mut Vec<u8>) -> Result<(), Infallible> {
        Ok(())
    }

    fn discard(&mut self, _: &Range<u64>) -> Result<(), Infallible> {
        Ok(())
    }
}
