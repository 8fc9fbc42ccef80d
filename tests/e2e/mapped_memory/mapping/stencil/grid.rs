//! The stencil itself: its memory, its workers, and the serial run.
//!
//! The memory has two planes. Step `s` computes plane `(s + 1) % 2` from the other one. Each worker
//! has some rows, and a counter of its steps. It begins step `s` when all counters have reached
//! `s`. A repeated step has the same result, so the workers can resume from the memory of any
//! instant.
//!
//! A step mixes bits like a hash, so a wrong value does not fade as it would in a heat equation.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Error, Mapping};

use crate::mapped_memory::mapping::program::until_next_line;
use crate::mapped_memory::mapping::{BLOCK, K, read_word};

pub(super) const NAME: &str = "stencil";
pub(super) const WORKERS: usize = 4;

/// Rows do not end with blocks, so neighbours store to the same block.
const COLUMNS: usize = 300;
const CELLS_OF_WORKER: usize = 6 * COLUMNS;
const CELLS: usize = WORKERS * CELLS_OF_WORKER;
/// The planes are on different servers. Each lies behind a block for each counter.
const PLANES: [u64; 2] = [WORKERS as u64 * BLOCK, K + WORKERS as u64 * BLOCK];
const BYTES: u64 = PLANES[1] + 8 * CELLS as u64;
/// Pause between the attempts of a program, because other tests run too.
const PAUSE: Duration = Duration::from_millis(10);

/// Allocates the memory at address 0, with the cells of step 0.
pub(super) fn create(client: &Client) {
    let spec = AllocationSpec {
        size: BYTES,
        name: Some(NAME.to_owned()),
        ..AllocationSpec::default()
    };
    assert_eq!(
        client
            .session()
            .and_then(|session| session.allocate(spec))
            .expect("memory")
            .addr,
        0
    );
    client.write_at(PLANES[0], &serial_run(0)).expect("a write");
}

/// Number of steps that the first worker has made. The others differ by at most one.
pub(super) fn steps(client: &Client) -> Result<u64, Error> {
    read_word(client, counter_addr(0))
}

/// Expects that no block is lost, and that all workers have the result of this many steps.
pub(super) fn check(client: &Client, steps: u64) {
    let memory = client.read_vec(0, BYTES).expect("no lost block");
    let cells = &memory[PLANES[steps as usize % 2] as usize..];
    let first_wrong = serial_run(steps)
        .iter()
        .zip(cells)
        .position(|(serial, parallel)| serial != parallel);
    assert_eq!(
        first_wrong, None,
        "a byte differs from the serial run of {steps} steps"
    );
}

/// Runs a worker until it has made `last` steps in all, or else until the next line. Returns the
/// number of its steps.
pub(in crate::mapped_memory::mapping) fn work(
    mapping: &Mapping,
    worker: usize,
    last: Option<u64>,
) -> u64 {
    let steps = || counter(mapping, worker).load(SeqCst);
    let attempt = || {
        if (0..WORKERS).all(|other| counter(mapping, other).load(SeqCst) >= steps()) {
            step(mapping, worker, steps());
        }
        std::thread::sleep(PAUSE);
    };
    match last {
        Some(last) => {
            while steps() < last {
                attempt();
            }
        }
        None => drop(until_next_line(attempt)),
    }
    steps()
}

/// Runs another job until it is killed. It stores to a new allocation with this name, and loads
/// from the stencil.
pub(in crate::mapped_memory::mapping) fn disturb(client: &Client, name: &str) {
    let spec = AllocationSpec {
        size: 4 * BLOCK,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    };
    let map = || {
        std::thread::sleep(PAUSE);
        // An attempt that has failed in an outage may have made the allocation.
        let _ = client
            .session()
            .and_then(|session| session.allocate(spec.clone()));
        Some((client.map(name).ok()?, client.map(NAME).ok()?))
    };
    let (own, stencil) = std::iter::repeat_with(map)
        .flatten()
        .next()
        .expect("no end");
    let (own, stencil) = (
        own.view::<u64>().expect("words"),
        stencil.view::<u64>().expect("words"),
    );
    let copy = || {
        let cells = PLANES
            .into_iter()
            .flat_map(|plane| (plane as usize / 8..).take(CELLS).step_by(COLUMNS));
        for cell in cells {
            own.set(cell % own.len(), stencil.get(cell));
        }
        std::thread::sleep(PAUSE);
    };
    copy();
    println!("=> running");
    until_next_line(copy);
}

fn step(mapping: &Mapping, worker: usize, step: u64) {
    let words = mapping.view::<u64>().expect("words");
    let [from, to] = [step, step + 1].map(|step| PLANES[step as usize % 2] as usize / 8);
    for cell in (worker * CELLS_OF_WORKER..).take(CELLS_OF_WORKER) {
        words.set(to + cell, next_value(cell, |cell| words.get(from + cell)));
    }
    counter(mapping, worker).store(step + 1, SeqCst);
}

/// The bytes of a plane after this many steps.
fn serial_run(steps: u64) -> Vec<u8> {
    let mut cells: Vec<u64> = (0..CELLS as u64).collect();
    for _ in 0..steps {
        cells = (0..CELLS)
            .map(|cell| next_value(cell, |cell| cells[cell]))
            .collect();
    }
    cells.into_iter().flat_map(u64::to_le_bytes).collect()
}

/// Combines a cell with its four neighbours on a torus.
fn next_value(cell: usize, load: impl Fn(usize) -> u64) -> u64 {
    let mut value = load(cell);
    for offset in [1, CELLS - 1, COLUMNS, CELLS - COLUMNS] {
        value = value.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
            ^ load((cell + offset) % CELLS);
    }
    value
}

fn counter(mapping: &Mapping, worker: usize) -> &AtomicU64 {
    mapping
        .atomic_u64(counter_addr(worker) as usize)
        .expect("a word")
}

/// The counters alternate between the servers.
fn counter_addr(worker: usize) -> u64 {
    worker as u64 % 2 * K + worker as u64 * BLOCK
}
