//! Clients that read, write, add and swap on a few blocks, and the record of their operations.
//!
//! A linearizability checker verifies each block separately. An operation of unknown outcome may
//! have been executed at any later time, or never. The test fails if the checker does not finish in
//! time.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Error, Outcome};
use porcupine_rs::{CheckResult, Model, Operation};

use super::BLOCK;
use super::faults::{Fault, run_with_faults};
use crate::harness::Cluster;

const CLIENTS: usize = 8;
const BLOCKS: u64 = 6;
/// Number of words at the start of each block that clients use.
const WORDS: usize = 4;

/// The words of a block.
type Words = [u64; WORDS];

/// An operation of a client.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Read,
    Write(Words),
    Patch(usize, u64),
    Add(usize, u64),
    Swap { at: usize, expected: u64, new: u64 },
}

/// An operation and its result: the words that were read, or the previous value. `None` if the
/// outcome is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recorded {
    request: Request,
    result: Option<Words>,
}

/// The block as a single thread would see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequential;

impl Model for Sequential {
    type State = Words;
    type Op = Recorded;
    type Metadata = ();

    fn init() -> Words {
        [0; WORDS]
    }

    fn step(state: &Words, operation: &Recorded) -> (bool, Words) {
        let mut next = *state;
        let mut reply = [0; WORDS];
        match operation.request {
            Request::Read => reply = *state,
            Request::Write(words) => next = words,
            Request::Patch(at, word) => next[at] = word,
            Request::Add(at, delta) => {
                reply[0] = state[at];
                next[at] = state[at].wrapping_add(delta);
            }
            Request::Swap { at, expected, new } => {
                reply[0] = state[at];
                if state[at] == expected {
                    next[at] = new;
                }
            }
        }
        (operation.result.is_none_or(|result| result == reply), next)
    }
}

/// All operations on one block.
#[derive(Debug, Default)]
pub(super) struct History(Vec<Operation<Sequential>>);

impl History {
    /// Checks that the operations are linearizable.
    pub(super) fn check(&self) -> Result<(), String> {
        match porcupine_rs::check_operations_timeout(&self.0, Duration::from_secs(120)) {
            CheckResult::Ok => Ok(()),
            verdict => Err(format!("{} operations are {verdict:?}", self.0.len())),
        }
    }
}

/// Runs clients and faults until `max` operations are done, and returns the history of each block.
pub(super) fn record(cluster: &mut Cluster, max: u64, seed: u64) -> Vec<History> {
    let began = Instant::now();
    let histories: Vec<Mutex<History>> = (0..BLOCKS).map(|_| Mutex::default()).collect();
    let clients: Vec<Client> = (0..CLIENTS).map(|_| cluster.client()).collect();
    let part = clients[0].size() / 3;
    let (done, unknown) = (AtomicU64::new(0), AtomicU64::new(0));
    let work = |client: usize, stop: &AtomicBool| {
        let mut random = fastrand::Rng::with_seed(seed ^ client as u64);
        while !stop.load(Relaxed) {
            let block = random.u64(..BLOCKS);
            let addr = (block % 3) * part + (block / 3) * BLOCK;
            let request = random_request(&mut random, ((client as u64) << 32) | done.load(Relaxed));
            let call_time = began.elapsed().as_nanos() as i64;
            let result = execute(&clients[client], addr, request);
            let now = began.elapsed().as_nanos() as i64;
            done.fetch_add(1, Relaxed);
            let (result, return_time) = match result {
                Ok(result) => (Some(result), now),
                Err(error) if error.outcome() == Outcome::Unknown => (None, i64::MAX),
                Err(_) => continue,
            };
            unknown.fetch_add(result.is_none().into(), Relaxed);
            let client_id = Some(client as u32);
            let op = Recorded { request, result };
            let mut history = histories[block as usize]
                .lock()
                .expect("no thread has panicked");
            history.0.push(Operation {
                client_id,
                call_time,
                return_time,
                op,
                metadata: None,
            });
        }
    };
    let kinds = [
        Fault::Kill,
        Fault::Freeze,
        Fault::Disconnect,
        Fault::Disconnect,
        Fault::LoseMemory,
    ];
    let faults = run_with_faults(
        cluster,
        CLIENTS,
        &work,
        &|| done.load(Relaxed),
        max,
        seed,
        &kinds,
    );
    eprintln!(
        "{} operations, {} of unknown outcome, {faults:?}",
        done.load(Relaxed),
        unknown.load(Relaxed)
    );
    histories
        .into_iter()
        .map(|history| history.into_inner().expect("no thread has panicked"))
        .collect()
}

fn random_request(random: &mut fastrand::Rng, word: u64) -> Request {
    let at = random.usize(..WORDS);
    match random.u8(..10) {
        0..4 => Request::Read,
        4 => Request::Write([word; WORDS]),
        5 | 6 => Request::Patch(at, word),
        7 | 8 => Request::Add(at, random.u64(1..9)),
        _ => Request::Swap {
            at,
            expected: random.u64(..4),
            new: word,
        },
    }
}

fn execute(client: &Client, addr: u64, request: Request) -> Result<Words, Error> {
    let word = |at: usize| addr + 8 * at as u64;
    let found = |previous: u64| [previous, 0, 0, 0];
    match request {
        Request::Read => {
            let mut bytes = [0; 8 * WORDS];
            client.read_at(addr, &mut bytes)?;
            Ok(std::array::from_fn(|at| {
                u64::from_le_bytes(bytes[8 * at..][..8].try_into().expect("eight bytes"))
            }))
        }
        Request::Write(words) => client
            .write_at(addr, &words.map(u64::to_le_bytes).concat())
            .map(|()| [0; WORDS]),
        Request::Patch(at, new) => client
            .write_at(word(at), &new.to_le_bytes())
            .map(|()| [0; WORDS]),
        Request::Add(at, delta) => client.fetch_add(word(at), delta).map(found),
        Request::Swap { at, expected, new } => client
            .compare_exchange(word(at), expected, new)
            .map(|result| found(result.previous)),
    }
}
