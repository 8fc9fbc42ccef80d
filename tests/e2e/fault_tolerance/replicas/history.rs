//! Clients that read, write, add and swap on a few blocks, and the record of their operations.
//!
//! A linearizability checker verifies each block separately. An operation of unknown outcome must
//! take effect before its client's next successful operation on the block, or never. The test fails
//! if the checker does not finish in time.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Error, Options, Outcome};
use porcupine_rs::{CheckResult, Model, Operation};

use super::BLOCK;
use super::faults::{Fault, run_with_faults};
use crate::harness::{Cluster, Network, Rule};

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
    client: usize,
    /// When the operation began, in nanoseconds.
    began: i64,
    request: Request,
    result: Option<Words>,
}

/// The block as a single thread would see it. The state also says when each client began its latest
/// successful operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequential;

type State = (Words, [i64; CLIENTS]);

impl Model for Sequential {
    type State = State;
    type Op = Recorded;
    type Metadata = ();

    fn init() -> State {
        ([0; WORDS], [0; CLIENTS])
    }

    fn step((state, succeeded): &State, operation: &Recorded) -> (bool, State) {
        let mut succeeded = *succeeded;
        if operation.result.is_some() {
            succeeded[operation.client] = operation.began;
        } else if succeeded[operation.client] > operation.began {
            // The client has gone on, so this place in the order stands for "never".
            return (true, (*state, succeeded));
        }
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
        let is_valid = operation.result.is_none_or(|result| result == reply);
        (is_valid, (next, succeeded))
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

/// Records the operations of all clients.
struct Recorder {
    began: Instant,
    histories: Vec<Mutex<History>>,
    done: AtomicU64,
    unknown: AtomicU64,
}

impl Recorder {
    fn new() -> Recorder {
        Recorder {
            began: Instant::now(),
            histories: (0..BLOCKS).map(|_| Mutex::default()).collect(),
            done: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
        }
    }

    /// Executes and records a random operation of client number `id`.
    fn run(&self, id: usize, client: &Client, block: u64, random: &mut fastrand::Rng) {
        let part = (client.size() / 3).next_multiple_of(BLOCK);
        let addr = (block % 3) * part + (block / 3) * BLOCK;
        let request = random_request(random, ((id as u64) << 32) | self.done.load(Relaxed));
        let call_time = self.began.elapsed().as_nanos() as i64;
        let result = execute(client, addr, request);
        let now = self.began.elapsed().as_nanos() as i64;
        self.done.fetch_add(1, Relaxed);
        let (result, return_time) = match result {
            Ok(result) => (Some(result), now),
            Err(error) if error.outcome() == Outcome::Unknown => (None, i64::MAX),
            Err(_) => return,
        };
        self.unknown.fetch_add(result.is_none().into(), Relaxed);
        let mut history = self.histories[block as usize]
            .lock()
            .expect("no thread has panicked");
        if result.is_some() {
            // The client's abandoned operations end with this one. The model would ignore them
            // afterwards anyway, but this keeps the checker's search short.
            let own = history.0.iter_mut().rev().filter(|op| op.op.client == id);
            for abandoned in own.take_while(|op| op.op.result.is_none()) {
                abandoned.return_time = now;
            }
        }
        history.0.push(Operation {
            client_id: Some(id as u32),
            call_time,
            return_time,
            op: Recorded {
                client: id,
                began: call_time,
                request,
                result,
            },
            metadata: None,
        });
    }

    fn into_histories(self) -> Vec<History> {
        eprintln!(
            "{:?} operations, {:?} of unknown outcome",
            self.done, self.unknown
        );
        self.histories
            .into_iter()
            .map(|history| history.into_inner().expect("no thread has panicked"))
            .collect()
    }
}

/// Runs clients that repeatedly give up on a request, because a proxy holds it. Each client goes on
/// to use the same block, and only then does its proxy deliver the request.
pub(super) fn record_late_requests(cluster: &Cluster, rounds: u64, seed: u64) -> Vec<History> {
    let recorder = Recorder::new();
    let work = |id: usize, network: Network, client: Client| {
        let mut random = fastrand::Rng::with_seed(seed ^ id as u64);
        for _ in 0..rounds {
            let block = random.u64(..BLOCKS);
            for _ in 0..10 {
                recorder.run(id, &client, block, &mut random);
            }
            network.set_rule_for_requests(Rule::HoldOpenedBefore(Instant::now()));
            for _ in 0..5 {
                recorder.run(id, &client, block, &mut random);
            }
            network.heal();
            for _ in 0..20 {
                recorder.run(id, &client, block, &mut random);
            }
        }
    };
    std::thread::scope(|scope| {
        for id in 0..CLIENTS {
            let network = Network::before(cluster);
            let options = Options {
                // This is too short for a request to a second replica.
                timeout: Duration::from_millis(300),
                segment: id % 2 == 0,
                ..network.client_options(cluster)
            };
            let client = Client::with_options(options).expect("a client");
            scope.spawn(move || work(id, network, client));
        }
    });
    assert!(recorder.unknown.load(Relaxed) > 0, "no client gave up");
    recorder.into_histories()
}

/// Runs clients and faults until `max` operations are done, and returns the history of each block.
pub(super) fn record(cluster: &mut Cluster, max: u64, seed: u64) -> Vec<History> {
    let recorder = Recorder::new();
    let clients: Vec<Client> = (0..CLIENTS).map(|_| cluster.client()).collect();
    let work = |id: usize, stop: &AtomicBool| {
        let mut random = fastrand::Rng::with_seed(seed ^ id as u64);
        while !stop.load(Relaxed) {
            let block = random.u64(..BLOCKS);
            recorder.run(id, &clients[id], block, &mut random);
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
        &|| recorder.done.load(Relaxed),
        max,
        seed,
        &kinds,
    );
    eprintln!("{faults:?}");
    recorder.into_histories()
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
