//! No message of a peer, and no damage to a segment, triggers an assertion of the crates `quorum`
//! and `coherence`.
//!
//! Each history mixes valid calls of the own process with random messages. Most of their numbers
//! are small, so that they fit the state and change it. The others are at the end of their range.

use std::ops::Range;
use std::panic::catch_unwind;

use fastrand::Rng;
use mcomp_coherence::{Blocks, Cache, Holders, Home, Need};
use mcomp_quorum::{
    Ballot, Change, Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId,
    Origin, Rebuild, RecentResults, Register, RegisterReply, RegisterRequest, Replica,
    ReplicaGroup, ReplicaReply, ReplicaRequest, Results, handle,
};
use mcomp_wire::mapping::{Fetch, Message, Mode, PagerState, Recall, ToHome, ToPager, Transfer};

use crate::no_bytes::{BlockTable, NoPages};
use crate::seeds;

/// Steps of one history.
const STEPS: u64 = 200;
/// Blocks of a home.
const BLOCKS: u64 = 8;
/// Numbers of the pagers of a home: the lowest ones and the highest one.
const PAGERS: [u8; 3] = [0, 1, 127];

#[test]
fn a_replica_survives_any_messages() {
    survives(replica_history);
}

#[test]
fn a_home_survives_any_messages() {
    survives(home_history);
}

#[test]
fn a_cache_survives_any_messages() {
    survives(cache_history);
}

/// Runs histories, each of which returns how often it has ended an operation, or made or taken a
/// grant.
fn survives(history: fn(&mut Rng) -> usize) {
    let (count, progress) = seeds::each(4_000, |at, first| {
        let seed = first + at;
        let ended = catch_unwind(|| history(&mut Rng::with_seed(seed)));
        ended.map_err(|_| format!("a panic; repeat with MCOMP_TEST_SEED={seed}"))
    });
    assert!(
        progress.iter().sum::<usize>() as u64 >= count,
        "the messages hardly ever fit the state"
    );
}

fn number(rng: &mut Rng) -> u64 {
    match rng.u8(..16) {
        0 => u64::MAX - rng.u64(..3),
        _ => rng.u64(..=BLOCKS),
    }
}

// Replicated blocks.

/// Contents of a block. An operation replaces them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Word(u64);

impl Object for Word {
    type Op = u64;
    type Output = u64;
    type ResultWindow = RecentResults<u64>;
    type Diff = u64;

    fn diff(&self, parent: &Word) -> Option<u64> {
        Some(self.0 ^ parent.0)
    }

    fn patch(&mut self, flipped: &u64) {
        self.0 ^= flipped;
    }

    fn apply(&mut self, new: &u64) -> u64 {
        std::mem::replace(&mut self.0, *new)
    }
}

fn replica_history(rng: &mut Rng) -> usize {
    let replicas = if rng.bool() { 3 } else { 5 };
    let group = ReplicaGroup {
        me: rng.u8(..replicas),
        replicas,
        incarnation: Incarnation(rng.u16(..4)),
    };
    let mut replica = InMemoryReplica::new(Register::new(Word(0)));
    let mut coordinator = Coordinator::new(group, 0);
    let mut rebuild = Rebuild::new(group);
    let mut ended = 0;
    for ticket in 0..STEPS {
        let from = if rng.u8(..16) == 0 {
            rng.u8(..)
        } else {
            rng.u8(..replicas)
        };
        let attempt = if rng.u8(..16) == 0 {
            number(rng)
        } else {
            coordinator.attempt()
        };
        match rng.u8(..64) {
            0..8 => coordinator.write(&mut replica, ticket, op_id(rng), number(rng)),
            8..12 => coordinator.read(&mut replica, ticket),
            12..14 => coordinator.resend(&mut replica),
            14..18 => coordinator.retry(&mut replica),
            18 => _ = coordinator.cancel(rng.u64(..=ticket)),
            19 => coordinator.suspect(group.others().first(rng.u32(..5))),
            20 => coordinator.on_epoch_change(),
            21 => (replica, rebuild) = (InMemoryReplica::lost(register(rng)), Rebuild::new(group)),
            // The segment is damaged.
            22 => replica.fill(ballot(rng), ballot(rng), register(rng)),
            23..26 => _ = handle(&mut replica, request(rng)),
            _ => match reply(rng) {
                state @ ReplicaReply::State(..) => _ = rebuild.on_reply(&mut replica, from, state),
                reply => coordinator.on_reply(&mut replica, from, attempt, reply),
            },
        }
        ended += coordinator
            .take_actions()
            .filter(|action| matches!(action, CoordinatorAction::Done(..)))
            .count();
    }
    ended
}

fn request(rng: &mut Rng) -> RegisterRequest<Word> {
    match rng.u8(..5) {
        0 => ReplicaRequest::GetBallot,
        1 => ReplicaRequest::Prepare(ballot(rng), ballot(rng)),
        2 => ReplicaRequest::Accept(ballot(rng), register(rng)),
        3 => ReplicaRequest::AcceptChange(ballot(rng), change(rng)),
        _ => ReplicaRequest::GetState,
    }
}

fn change(rng: &mut Rng) -> Change<Word> {
    let value = register(rng);
    Change {
        origin: Origin {
            parent: ballot(rng),
            added: rng.u8(..),
            ..value.origin()
        },
        diff: number(rng),
        results: value.results().clone(),
        expired_up_to: number(rng),
        floor: number(rng),
    }
}

fn reply(rng: &mut Rng) -> RegisterReply<Word> {
    match rng.u8(..10) {
        0 => ReplicaReply::Ballot(ballot(rng)),
        1 => ReplicaReply::Nack(ballot(rng)),
        2..4 => ReplicaReply::Promise(ballot(rng), register(rng)),
        4..6 => ReplicaReply::Accepted,
        6 => ReplicaReply::Promised,
        7 => ReplicaReply::MissingParent,
        _ => ReplicaReply::State(ballot(rng), ballot(rng), register(rng)),
    }
}

fn ballot(rng: &mut Rng) -> Ballot {
    Ballot::from_bits((number(rng) << u16::BITS) | rng.u64(..4))
}

fn op_id(rng: &mut Rng) -> OpId {
    OpId {
        session: number(rng),
        number: number(rng),
    }
}

/// A value whose clock and results do not fit each other.
fn register(rng: &mut Rng) -> Register<Word> {
    let mut results = RecentResults::default();
    for _ in 0..rng.u8(..16) {
        results.keep(op_id(rng), number(rng));
    }
    let origin = Origin {
        parent: Ballot::from_bits(number(rng)),
        added: rng.u8(..),
        expired_parts: mcomp_quorum::Parts(std::array::from_fn(|_| number(rng))),
    };
    Register::from_parts(Word(number(rng)), number(rng), number(rng), results).with_origin(origin)
}

// Mapped blocks.

fn home_history(rng: &mut Rng) -> usize {
    let (mut home, mut table) = (Home::default(), BlockTable::new(BLOCKS));
    for pager in PAGERS {
        home.connect(pager);
    }
    let mut grants = 0;
    for pin in 0..STEPS {
        let pager = PAGERS[rng.usize(..PAGERS.len())];
        // A home must also survive the messages that follow a violation, because the pager may
        // connect again.
        match rng.u8(..40) {
            0 => home.connect(pager),
            1 => home.detach(pager, 0..BLOCKS, &mut table),
            2 => {
                home.expel(pager, 0..BLOCKS, &mut table);
                // A new pager gets the number.
                table.set_pager_state(pager, PagerState::Live);
                home.connect(pager);
            }
            3 => home.pause(rng.u128(..8)),
            4 => home.withhold(rng.bool().then(|| valid_blocks(rng)).into_iter().collect()),
            5 => home.pin(
                pin,
                (0..rng.u8(1..3))
                    .map(|_| (valid_blocks(rng), need(rng)))
                    .collect(),
            ),
            6 => {
                for earlier in 0..rng.u64(..=pin) {
                    home.unpin(earlier, &mut table);
                }
            }
            7 => damage(&mut table, rng),
            8..16 => _ = home.recall_acked(pager, &mut table),
            16..20 => {
                let give = transfer(rng);
                let carried = ToHome::Return(give.clone()).carried_blocks().min(BLOCKS);
                _ = Home::return_blocks(pager, &give, &vec![0; carried as usize], &mut table);
            }
            20 => _ = home.expire(pager, 0..BLOCKS, &mut table),
            21..24 => home.rejoin(pager, 0..BLOCKS, &mut table),
            24 => home.disconnect(pager),
            _ => {
                let blocks = blocks(rng);
                let needed = [None, Some(blocks.start), Some(number(rng))][rng.usize(..3)];
                let fetch = Fetch {
                    blocks,
                    needed,
                    mode: mode(rng),
                    has_copy: rng.bool(),
                    offset: rng.u16(..),
                };
                _ = home.fetch(pager, fetch, &table);
            }
        }
        home.advance(&mut table);
        let messages = home.take_messages(pager, usize::MAX, u64::MAX);
        grants += messages
            .iter()
            .filter(|message| matches!(message, ToPager::Grant(_)))
            .count();
    }
    grants
}

/// Changes one word of the segment. It may then name pagers that do not exist.
fn damage(table: &mut BlockTable, rng: &mut Rng) {
    let block = rng.u64(..BLOCKS);
    match rng.u8(..4) {
        0 => table.set_holders(
            block,
            Holders {
                pagers: rng.u128(..8) | (rng.u128(..2) << 127),
                is_exclusive: rng.bool(),
            },
        ),
        1 => table.set_pager_state([0, 1, 2, 127][rng.usize(..4)], pager_state(rng)),
        2 => table.lose(block),
        _ => table.unpoison(block),
    }
}

fn cache_history(rng: &mut Rng) -> usize {
    let mut cache = Cache::default();
    let mut grants = 0;
    for _ in 0..STEPS {
        match rng.u8(..40) {
            0 => _ = cache.disconnect(),
            1 => _ = cache.write_back(&mut valid_blocks(rng), &mut NoPages),
            2 => _ = cache.return_blocks(&mut valid_blocks(rng), mode(rng), &mut NoPages),
            3..6 => _ = cache.reply_to_recalls(|_| true, &mut NoPages),
            6..8 => cache.confirm(),
            8..14 => {
                let (needed, mode) = (rng.u64(..BLOCKS), mode(rng));
                let blocks = if rng.bool() {
                    cache.read_ahead(needed, mode)
                } else {
                    rng.u64(..=needed)..BLOCKS
                };
                cache.fetch(needed, &blocks, mode, 0);
            }
            14 => _ = cache.end_fetch(number(rng)),
            15..18 => {
                _ = cache.recall(Recall {
                    blocks: blocks(rng),
                    keeps: mode(rng),
                })
            }
            18..24 => _ = cache.granted(&transfer(rng)),
            24 => {
                cache.disconnect();
                let Ok(()) = cache.suspend(&mut NoPages);
            }
            25..29 => cache.return_saved(if rng.bool() {
                ToHome::Rejoin
            } else {
                ToHome::Detach
            }),
            29 => {
                if let Some(block) =
                    valid_blocks(rng).find(|block| cache.mode(*block) == Mode::Write)
                {
                    cache.allow_stores(block, &(0..BLOCKS));
                }
            }
            _ => {
                // A grant that fits the last fetch, whatever has happened to its blocks since.
                if let Some(ToHome::Fetch(fetch)) = cache.exchange().0.last().cloned() {
                    let grant = Transfer {
                        blocks: fetch.blocks,
                        mode: fetch.mode,
                        has_bytes: !fetch.has_copy,
                    };
                    grants += usize::from(cache.granted(&grant).is_ok());
                }
            }
        }
    }
    grants
}

fn pager_state(rng: &mut Rng) -> PagerState {
    [
        PagerState::Live,
        PagerState::Expired,
        PagerState::LeaseBroken,
    ][rng.usize(..3)]
}

fn need(rng: &mut Rng) -> Need {
    [Need::Read, Need::Write, Need::Overwrite, Need::Save][rng.usize(..4)]
}

fn transfer(rng: &mut Rng) -> Transfer {
    Transfer {
        blocks: blocks(rng),
        mode: mode(rng),
        has_bytes: rng.bool(),
    }
}

/// Blocks of a message. They may be empty, reversed, or outside of the memory.
fn blocks(rng: &mut Rng) -> Range<u64> {
    number(rng)..number(rng)
}

fn valid_blocks(rng: &mut Rng) -> Range<u64> {
    let first = rng.u64(..BLOCKS);
    first..rng.u64(first + 1..=BLOCKS)
}

fn mode(rng: &mut Rng) -> Mode {
    [Mode::None, Mode::Read, Mode::Write][rng.usize(..3)]
}
