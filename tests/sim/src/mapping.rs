//! Mapped memory between machines: the real state machines of crate `coherence`, with blocks of one
//! byte. The code around them follows the uplink and the directory of crate `pager`.
//!
//! [`explore`] visits all orders of events of a small [`Scenario`], and [`walk`] one random order
//! of a large one. They check:
//!
//! - No request reads stale bytes. No program does, unless its pager has run beyond a lease.
//! - No acknowledged or synced store vanishes. No store that was computed from stale bytes reaches
//!   a home.
//! - Each block of a snapshot has the last store, or is poisoned.
//! - No mapping outlives a restore.
//! - At rest, an access waits only for a block of a dead pager.
//! - A block is lost, or programs end, only after a death or after a home has taken something from
//!   their pager.
//!
//! Leaves out: real time, because a lease may end at any moment here; mapping specs, and the first
//! attach of a pager; programs on the server's machine, which pin blocks like requests; and the
//! hold of a cut, which `crates/shm/tests/schedules` covers.

mod checks;
mod events;
mod machine;
mod segment;
mod server;
mod world;

use std::collections::{HashSet, VecDeque};
use std::hash::{Hash, Hasher};

use events::Event;
use world::World;

/// Events after which a random history counts as endless.
const WALK_EVENTS_MAX: usize = 100_000;

type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Size of a cluster, and how often each kind of event may happen.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Scenario {
    /// Servers.
    pub homes: u8,
    /// At most 8.
    pub blocks_per_home: u8,
    /// Machines with programs, at most 8.
    pub pagers: u8,
    /// Fetches for a load or a store.
    pub faults: u8,
    /// Stores of programs.
    pub stores: u8,
    /// Pins of a server. Two of them may exist at a time.
    pub requests: u8,
    /// Evictions, syncs and write-backs.
    pub returns: u8,
    /// Blocks that a pager discards with their changes.
    pub discards: u8,
    /// Broken connections, and servers that are killed between two events.
    pub breaks: u8,
    /// Servers that are killed between two stores to the segment.
    pub crashes: u8,
    /// Timely suspensions of access by a pager, for an outage or after its last program.
    pub suspensions: u8,
    /// Leases that end at a home. A pager that has not suspended access by then has a lease
    /// overrun.
    pub expiries: u8,
    /// Machines that are suspended beyond all leases while their clock stands still.
    pub freezes: u8,
    /// Machines that never return.
    pub deaths: u8,
    /// Pagers that are expelled, accepted losses, and restores.
    pub verdicts: u8,
    /// Cuts of one home.
    pub cuts: u8,
    /// The bug that the checks must find.
    pub mistake: Option<Mistake>,
}

/// A deliberate bug of the code around the state machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mistake {
    /// Programs store to a block after its write-back, without a word to the cache.
    StoreUncounted,
    /// A pager believes its own clock, although a home says that the lease has ended.
    TrustClock,
    /// A new server knows no holders.
    ForgetHolders,
    /// A new server takes a pager with a broken lease for a merely expired one.
    ForgetBrokenLease,
    /// A new server does not compare the poisoned blocks with the states of the pagers.
    TrustPoison,
    /// A pager that is expelled loses its token after its blocks.
    RevokeTokenLast,
    /// A writable block that was read ahead counts as clean at the end of a lease.
    TrustReadAhead,
    /// A pager is expelled at the end of its lease.
    ExpelAtLease,
    /// Any exchange makes an expired pager live.
    ExchangeRevives,
    /// A pager keeps its token after the loss of its stores was accepted.
    AcceptKeepsToken,
    /// An expired pager keeps its token through a restore.
    RestoreKeepsToken,
    /// A cut saves the bytes that the home has.
    CutWithoutRecall,
    /// A cut does not record the poisoned blocks.
    CutWithoutPoison,
}

/// Visits all states that follow each distribution of the blocks, and returns their number. The
/// error has a shortest history that breaks a promise.
pub fn explore(scenario: Scenario) -> Result<usize, String> {
    let (mut histories, mut open, mut seen) =
        (Histories::default(), VecDeque::new(), HashSet::new());
    for start in events::starts(scenario) {
        let (mut world, mut history) = (World::new(scenario), None);
        for event in start {
            history = histories.add(history, event);
            world
                .apply(event)
                .map_err(|error| histories.describe(&*error, history))?;
        }
        open.push_back((world, history));
    }
    while let Some((world, history)) = open.pop_front() {
        for event in world
            .events()
            .map_err(|error| histories.describe(&*error, history))?
        {
            let mut next = world.clone();
            if let Err(error) = next.step(event) {
                let history = histories.add(history, event);
                return Err(histories.describe(&*error, history));
            }
            if seen.insert(Fingerprint::of(&next)) {
                open.push_back((next, histories.add(history, event)));
            }
        }
    }
    Ok(seen.len())
}

/// Runs one random history to its end, and returns the number of its stores.
pub fn walk(scenario: Scenario, seed: u64) -> Result<u64, String> {
    let stores = walk_to_end(scenario, &mut fastrand::Rng::with_seed(seed));
    stores.map_err(|error| format!("{error}; repeat with MCOMP_TEST_SEED={seed}"))
}

fn walk_to_end(scenario: Scenario, random: &mut fastrand::Rng) -> Checked<u64> {
    let mut world = World::new(scenario);
    for _ in 0..WALK_EVENTS_MAX {
        let events = world.events()?;
        let mut ticket = random.u32(..events.iter().map(Event::weight).sum::<u32>().max(1));
        let wins = |event: &Event| {
            ticket
                .checked_sub(event.weight())
                .map(|rest| ticket = rest)
                .is_none()
        };
        match events.into_iter().find(wins) {
            Some(event) => world.step(event)?,
            None => return Ok((scenario.stores - world.left.stores).into()),
        }
    }
    Err("the history has no end".into())
}

/// A tree of events. A history is the place of its last event, or `None` if it is empty.
#[derive(Default)]
struct Histories(Vec<(Option<usize>, Event)>);

impl Histories {
    fn add(&mut self, history: Option<usize>, event: Event) -> Option<usize> {
        self.0.push((history, event));
        Some(self.0.len() - 1)
    }

    fn describe(&self, error: &dyn std::error::Error, history: Option<usize>) -> String {
        let places = std::iter::successors(history, |place| self.0[*place].0);
        let events = places.fold(String::new(), |later, place| {
            format!("\n  {:?}{later}", self.0[place].1)
        });
        format!("{error}, after:{events}")
    }
}

/// Hash of a state. It takes one multiplication for each of the many small fields.
struct Fingerprint(u64);

impl Fingerprint {
    fn of(world: &World) -> u64 {
        let mut fingerprint = Fingerprint(0);
        world.hash(&mut fingerprint);
        fingerprint.finish()
    }
}

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            let product = u128::from(self.0 ^ u64::from_le_bytes(word) ^ 0x243f_6a88_85a3_08d3)
                * 0x9e37_79b9_7f4a_7c15;
            self.0 = product as u64 ^ (product >> 64) as u64;
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
