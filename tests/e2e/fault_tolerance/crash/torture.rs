//! Servers that are killed many times under every kind of load. A test build makes copies slow, so
//! that most kills hit one. No block is ever half written, neither in replies nor in the segment.
//! Acknowledged writes are present; others are present as a whole or not at all.
//!
//! The same load must detect two known bugs: a server that repeats the write of every redo slot,
//! and writers that leave their redo slots empty.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::{Cluster as Client, Error, Outcome};

use super::{BLOCK, client};
use crate::harness::{Cluster, Setup, StopOnDrop, has_mutants_or_skip, scaled, seed, wait_until};

const SERVERS: u32 = 2;
const K: u64 = 64 << 10;
/// Blocks that several writers fill, on the first server and on the second.
const SHARED: [u64; 4] = [0, 1, 16, 17];
/// The block of the counter, and the blocks that have one writer each.
const COUNTER: u64 = 2;
const OWN_BLOCKS: [u64; 4] = [3, 4, 18, 19];

/// State that all threads share.
#[derive(Default)]
struct Torture {
    stop: AtomicBool,
    /// Acknowledged writes of all writers.
    done: AtomicU64,
    adds: AtomicU64,
    unknown_adds: AtomicU64,
    /// The first inconsistency that was found.
    violation: Mutex<Option<String>>,
}

impl Torture {
    fn report(&self, what: String) {
        self.violation.lock().unwrap().get_or_insert(what);
        self.stop.store(true, Relaxed);
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Relaxed)
    }

    /// Accepts an error that a killed server explains, and reports others.
    fn check_error(&self, error: &Error) {
        if matches!(error, Error::Torn { .. }) {
            self.report(format!("a torn block: {error}"));
        }
    }

    /// Fills shared blocks, each with one value.
    fn fill(&self, client: &Client, mut random: fastrand::Rng) {
        while self.is_running() {
            let block = vec![random.u8(..); BLOCK as usize];
            let at = SHARED[random.usize(..SHARED.len())] * BLOCK;
            match client.write_at(at, &block) {
                Ok(()) => drop(self.done.fetch_add(1, Relaxed)),
                Err(error) => self.check_error(&error),
            }
        }
    }

    /// Reads shared blocks, each of which must contain one value.
    fn check_shared_blocks(&self, client: &Client, mut random: fastrand::Rng) {
        let mut block = vec![0; BLOCK as usize];
        while self.is_running() {
            let at = SHARED[random.usize(..SHARED.len())] * BLOCK;
            match client.read_at(at, &mut block) {
                Ok(()) if block.iter().all(|byte| *byte == block[0]) => {}
                Ok(()) => self.report(format!("the block at {at} has more than one value")),
                Err(error) => self.check_error(&error),
            }
        }
    }

    fn add(&self, client: &Client) {
        while self.is_running() {
            match client.fetch_add(COUNTER * BLOCK, 1) {
                Ok(_) => drop((
                    self.adds.fetch_add(1, Relaxed),
                    self.done.fetch_add(1, Relaxed),
                )),
                Err(error) if error.outcome() == Outcome::Unknown => {
                    self.unknown_adds.fetch_add(1, Relaxed);
                }
                Err(error) => self.check_error(&error),
            }
        }
    }

    /// Changes its own block in all ways, through several connections, and compares it with a
    /// model.
    fn change_own_block(&self, clients: [&Client; 2], number: usize, mut random: fastrand::Rng) {
        let at = OWN_BLOCKS[number] * BLOCK;
        let mut model = vec![0; BLOCK as usize];
        while self.is_running() {
            let mut after = model.clone();
            let change = Change::any(&mut random);
            change.apply(&mut after);
            let outcome = change.send(clients[random.usize(..2)], at);
            self.done.fetch_add(u64::from(outcome.is_ok()), Relaxed);
            let Some(found) = self.read_back(clients[random.usize(..2)], at) else {
                return;
            };
            let allowed: &[&Vec<u8>] = match &outcome {
                Ok(()) => &[&after],
                Err(error) if error.outcome() == Outcome::Fail => &[&model],
                Err(_) => &[&model, &after],
            };
            if !allowed.contains(&&found) {
                return self.report(format!(
                    "{change:?} of the block at {at} returned {outcome:?}, but the block is \
                     different"
                ));
            }
            model = found;
        }
    }

    /// Reads the block as soon as its server replies.
    fn read_back(&self, client: &Client, at: u64) -> Option<Vec<u8>> {
        while self.is_running() {
            match client.read_vec(at, BLOCK) {
                Ok(found) => return Some(found),
                Err(error) => self.check_error(&error),
            }
        }
        None
    }
}

/// Bytes that debug output abbreviates.
struct Bytes(Vec<u8>);

impl std::fmt::Debug for Bytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes from {:?} on", self.0.len(), self.0.first())
    }
}

/// A change of one block.
#[derive(Debug)]
enum Change {
    Write { within: usize, bytes: Bytes },
    Fill { within: usize, len: usize, byte: u8 },
    Copy { from: usize, to: usize, len: usize },
    Swap { within: usize, new: u64 },
}

impl Change {
    fn any(random: &mut fastrand::Rng) -> Change {
        let within = random.usize(..4096);
        let len = random.usize(1..=4096 - within);
        match random.u8(..8) {
            0..3 => Change::Write {
                within: 0,
                bytes: Bytes(vec![random.u8(..); 4096]),
            },
            3..5 => Change::Write {
                within,
                bytes: Bytes((0..len).map(|_| random.u8(..)).collect()),
            },
            5 => Change::Fill {
                within,
                len,
                byte: random.u8(..),
            },
            6 => Change::Copy {
                from: within,
                to: random.usize(..=4096 - len),
                len,
            },
            _ => Change::Swap {
                within: within / 8 * 8,
                new: random.u64(..),
            },
        }
    }

    fn apply(&self, block: &mut [u8]) {
        match self {
            Change::Write { within, bytes } => {
                block[*within..][..bytes.0.len()].copy_from_slice(&bytes.0)
            }
            Change::Fill { within, len, byte } => block[*within..][..*len].fill(*byte),
            Change::Copy { from, to, len } => block.copy_within(*from..from + len, *to),
            Change::Swap { within, new } => {
                block[*within..][..8].copy_from_slice(&new.to_le_bytes())
            }
        }
    }

    fn send(&self, client: &Client, at: u64) -> Result<(), Error> {
        match self {
            Change::Write { within, bytes } => client.write_at(at + *within as u64, &bytes.0),
            Change::Fill { within, len, byte } => {
                client.fill(at + *within as u64, *len as u64, *byte)
            }
            Change::Copy { from, to, len } => {
                client.copy(at + *from as u64, at + *to as u64, *len as u64)
            }
            Change::Swap { within, new } => client.swap(at + *within as u64, *new).map(drop),
        }
    }
}

/// Result of a run.
struct TortureResult {
    violation: Option<String>,
    repaired: u64,
    kills: u64,
    done: u64,
}

/// Kills servers under load until `kills` is reached or an inconsistency is found.
fn torture(mut cluster: Cluster, kills: u64) -> TortureResult {
    let mut random = fastrand::Rng::with_seed(seed());
    let (unix, tcp) = (client(&cluster, true), client(&cluster, false));
    let torture = Torture::default();
    let mut result = TortureResult {
        violation: None,
        repaired: 0,
        kills: 0,
        done: 0,
    };
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&torture.stop);
        let (torture, unix, tcp) = (&torture, &unix, &tcp);
        for (number, client) in [unix, tcp, tcp].into_iter().enumerate() {
            let (fork, other) = (random.fork(), random.fork());
            scope.spawn(move || torture.fill(client, fork));
            scope.spawn(move || {
                if number < 2 {
                    torture.check_shared_blocks(client, other)
                } else {
                    torture.add(client)
                }
            });
        }
        for number in 0..OWN_BLOCKS.len() {
            let fork = random.fork();
            scope.spawn(move || torture.change_own_block([unix, tcp], number, fork));
        }
        while result.kills < kills && torture.is_running() {
            let enough = torture.done.load(Relaxed) + random.u64(5..60);
            wait_until("writers are at work", || {
                torture.done.load(Relaxed) >= enough || !torture.is_running()
            });
            let victim = random.u32(..SERVERS);
            cluster.kill_server(victim);
            cluster.start_server(victim);
            let counters = cluster
                .client()
                .admin()
                .status(victim)
                .expect("a status")
                .counters;
            result.repaired += counters.repaired_blocks;
            result.kills += 1;
        }
    });
    result.done = torture.done.load(Relaxed);
    result.violation = torture
        .violation
        .lock()
        .unwrap()
        .take()
        .or_else(|| check_counter(&cluster, &torture));
    result
}

/// Checks that the counter contains the acknowledged adds, and at most those of unknown outcome in
/// addition.
fn check_counter(cluster: &Cluster, torture: &Torture) -> Option<String> {
    let found = cluster
        .client()
        .fetch_add(COUNTER * BLOCK, 0)
        .expect("the counter is whole");
    let (sure, unknown) = (
        torture.adds.load(Relaxed),
        torture.unknown_adds.load(Relaxed),
    );
    let is_right = (sure..=sure + unknown).contains(&found);
    (!is_right)
        .then(|| format!("{sure} adds done and {unknown} unknown, and the counter says {found}"))
}

/// Servers that copy slowly, so that kills hit them within a copy.
fn setup() -> Setup {
    Setup::new(SERVERS, &format!("{K}")).env("MCOMP_STRETCH_COPY_US", "300")
}

#[test]
fn killed_servers_lose_no_write_and_tear_no_block() {
    if !has_mutants_or_skip() {
        return;
    }
    let result = torture(setup().start_servers(), scaled(50).max(10));
    let TortureResult {
        violation,
        repaired,
        kills,
        done,
    } = result;
    eprintln!("{kills} kills under {done} writes: {repaired} blocks repaired");
    assert_eq!(violation, None, "after {kills} kills");
    assert!(
        repaired > 0,
        "no server was killed in the middle of a write, which proves nothing"
    );
}

fn check_detection(mutant: &str) {
    let result = torture(setup().env("MCOMP_MUTANT", mutant).start_servers(), 500);
    let found = result
        .violation
        .unwrap_or_else(|| panic!("{mutant} went unnoticed in {} kills", result.kills));
    eprintln!("{mutant}, after {} kills: {found}", result.kills);
}

#[test]
fn repeating_old_writes_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    check_detection("redo-even");
}

#[test]
fn missing_redo_records_are_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    check_detection("no-record");
}
