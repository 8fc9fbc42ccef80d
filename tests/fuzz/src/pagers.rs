//! Target for the messages between pagers and their home server, with the state machines that take them.

use mcomp_coherence::{Blocks, Cache, Holders, Home, Violation};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::encode;
use mcomp_wire::mapping::{self, Claim, Fetch, Grade, MappingInfo, Mode, Recall, Standing, ToHome, ToPager, Transfer};

use crate::Seed;

/// Blocks of the home.
const BLOCKS: u64 = 8;
/// Block to which an honest pager may store. The fuzzed pager never gets it, because the honest one answers no recall.
const FOREIGN: u64 = 5;

/// A body of PAGER_EXCHANGE or PAGER_PUSH. It goes to a home and to a pager.
pub fn pager_exchange(data: &[u8]) {
    // A violation closes the connection.
    let _ = mapping::parse(data).map(to_home);
    let _ = mapping::parse(data).map(to_pager);
}

/// The seeds of [`pager_exchange`].
pub fn pager_exchange_seeds() -> Vec<Seed> {
    let claim = Claim { bytes: 0..BLOCKS * BLOCK_SIZE, fence: None, is_allocation: true };
    let transfer = |mode| Transfer { blocks: 2..3, mode, has_bytes: true };
    let of_pager = vec![
        ToHome::Map(1, MappingInfo { pid: 300, grade: Grade::Full, claim }),
        ToHome::Fetch(fetch(2..7)),
        ToHome::Give(transfer(Mode::Read)),
        ToHome::Fetch(fetch(FOREIGN..FOREIGN + 1)),
        ToHome::Announced,
        ToHome::OldestStore(Some(300)),
        ToHome::Returned,
        ToHome::Unmap(1),
        ToHome::Detach,
    ];
    let of_home = vec![
        ToPager::Mapped(1),
        ToPager::Grant(transfer(Mode::Write)),
        ToPager::Recall(Recall { blocks: 0..4, keeps: Mode::None }),
        ToPager::Revoke(1, "it was freed".into()),
    ];
    let with_block = |head: Vec<u8>| [head, vec![7; BLOCK_SIZE as usize]].concat();
    vec![("to_home", with_block(encode(&of_pager))), ("to_pager", with_block(encode(&of_home)))]
}

fn fetch(blocks: std::ops::Range<u64>) -> Fetch {
    Fetch { needed: Some(blocks.start), blocks, mode: Mode::Write, has_copy: false, offset: 0 }
}

fn to_home(messages: Vec<(ToHome, &[u8])>) -> Result<(), Violation> {
    let (mut home, mut table) = (Home::default(), HolderTable::default());
    (0..2).for_each(|pager| home.connect(pager));
    home.fetch(1, fetch(FOREIGN..FOREIGN + 1), &table).expect("a valid fetch");
    home.advance(&mut table);
    for (message, bytes) in messages {
        match message {
            ToHome::Fetch(fetch) => home.fetch(0, fetch, &table)?,
            ToHome::Give(give) => Home::give(0, &give, bytes, &mut table)?,
            ToHome::Recalled => home.recalled(0, &mut table)?,
            ToHome::Detach => home.detach(0, 0..BLOCKS, &mut table),
            ToHome::Returned => home.returned(0, 0..BLOCKS, &mut table),
            ToHome::Abandon => _ = home.give_up(0, 0..BLOCKS, &mut table),
            ToHome::Map(..) | ToHome::Unmap(_) | ToHome::Announced | ToHome::OldestStore(_) => {}
        }
        home.advance(&mut table);
        assert_eq!(table.holders(FOREIGN), Holders { pagers: 1 << 1, is_away: true });
    }
    Ok(())
}

fn to_pager(messages: Vec<(ToPager, &[u8])>) -> Result<(), Violation> {
    let mut cache = Cache::default();
    cache.fetch(2, &(2..7), Mode::Write, 0);
    for (message, _) in messages {
        match message {
            ToPager::Grant(grant) => _ = cache.granted(&grant)?,
            ToPager::Lost(block) | ToPager::Skipped(block) => _ = cache.end_fetch(block)?,
            ToPager::Recall(recall) => cache.recall(recall)?,
            ToPager::Mapped(_) | ToPager::Revoke(..) => {}
        }
        assert!(cache.held_blocks() <= 5 && cache.mode(1) == Mode::None, "the pager has more than it has asked for");
    }
    Ok(())
}

#[derive(Default)]
struct HolderTable([Holders; BLOCKS as usize]);

impl Blocks for HolderTable {
    fn count(&self) -> u64 {
        BLOCKS
    }

    fn holders(&self, block: u64) -> Holders {
        self.0[block as usize]
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.0[block as usize] = holders;
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        assert!(block != FOREIGN && bytes.len() as u64 == BLOCK_SIZE, "{} bytes for block {block}", bytes.len());
    }

    fn lose(&mut self, block: u64) {
        assert_ne!(block, FOREIGN, "a message has lost the block of another pager");
    }

    fn unmark(&mut self, _: u64) {}

    fn silent(&self) -> u128 {
        0
    }

    fn set_standing(&mut self, pager: u8, _: Standing) {
        assert_eq!(pager, 0, "a message has changed the standing of another pager");
    }

    fn is_lost(&self, _: u64) -> bool {
        false
    }
}
