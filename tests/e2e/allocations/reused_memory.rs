//! No program and no snapshot gets a byte of another array, while the memory of a nearly full
//! cluster is reused.
//!
//! Eight processes create, check, rewrite, resize, replace and remove arrays. They keep using the
//! handles of arrays that have ended. Each process is paused again and again, usually inside a
//! call. Meanwhile servers are frozen and killed, and snapshots are taken. The bytes of an array
//! follow from its labels, so each read and each name in a snapshot is compared. A stray write is
//! found by the next reader of the array that it has hit.
//!
//! A run takes 6 s, with pauses of up to 1 s. It continues until each event of [`ENOUGH`] has
//! happened. This command runs for 10 minutes, with pauses of up to 15 s:
//! `MCOMP_TEST_SCALE=100 scripts/test reused_memory::`.
//!
//! Leaves out: mappings, restores and lost memory. The seed repeats the choices of each process,
//! but not their order.

/// The bytes of an array.
mod contents;

/// Paused workers, and frozen and killed servers.
mod faults;

/// The comparison of snapshots.
mod snapshots;

/// Events and violations, and their way from a worker to the test.
mod tally;

/// The program that uses arrays.
mod worker;

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use fastrand::Rng;

use self::faults::{ServerFaults, WorkerProcess};
use self::tally::{Event, Tally, Violation};
use crate::harness::{Cluster, Setup, StopOnDrop, has_mutants_or_skip, scaled, seed};

const SERVERS: u32 = 3;
/// Bytes of each server: two frames of the maximum size.
const K: u64 = 2 << 20;
const WORKERS: u64 = 8;
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Additional time in which a loaded machine must reach [`ENOUGH`].
const MAX_OVERTIME: Duration = Duration::from_secs(200);
/// Interval in which faults begin and end.
const TICK: Duration = Duration::from_millis(1);

/// Minimum numbers of events. A run with fewer of them proves too little.
const ENOUGH: [(Event, u64); 14] = [
    (Event::CreatedInOneBlock, 20),
    (Event::CreatedAcrossServers, 3),
    (Event::ClusterFull, 5),
    (Event::Removed, 20),
    (Event::Resized, 5),
    (Event::Read, 100),
    (Event::ReadRejected, 30),
    (Event::Written, 30),
    (Event::WriteRejected, 30),
    (Event::WorkerPaused, 30),
    (Event::ServerFrozen, 1),
    (Event::ServerKilled, 1),
    (Event::SnapshotTaken, 3),
    (Event::SavedArrayCompared, 10),
];

#[test]
fn arrays_keep_their_bytes_without_replicas() {
    worker::run_if_worker();
    assert_eq!(torture(setup()), Ok(()));
}

#[test]
fn arrays_keep_their_bytes_with_three_replicas() {
    assert_eq!(torture(setup().replicated(3)), Ok(()));
}

#[test]
fn servers_that_ignore_generations_are_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    for replicas in [1, 3] {
        let found = torture(
            setup()
                .replicated(replicas)
                .env("MCOMP_MUTANT", "unchecked-generation"),
        );
        assert!(
            matches!(found, Err(Violation::WrongBytes(_))),
            "{replicas} replicas: {found:?}"
        );
    }
}

fn setup() -> Setup {
    Setup::new(SERVERS, &K.to_string()).with("[snapshot]\ntime_limit = \"10s\"")
}

/// Runs workers, faults and snapshots. Returns the first violation.
fn torture(setup: Setup) -> Result<(), Violation> {
    let mut random = Rng::with_seed(seed());
    let mut cluster = setup.start();
    let config = cluster.config();
    let (tally, stop) = (Tally::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| snapshots::take_and_compare(&config, &tally, &stop));
        inject_faults(&mut cluster, &tally, &mut random);
    });
    eprintln!("{tally:?}");
    tally.violation().map_or(Ok(()), Err)
}

/// Starts the workers, and disturbs them and the servers until the run is complete or has found a
/// violation.
fn inject_faults(cluster: &mut Cluster, tally: &Tally, random: &mut Rng) {
    let duration = Duration::from_millis(scaled(6_000));
    let max_pause = (duration / 6).clamp(Duration::from_secs(1), MAX_PAUSE);
    let start = |number| WorkerProcess::start(cluster, number, max_pause, random.fork());
    let mut workers: Vec<WorkerProcess> = (0..WORKERS).map(start).collect();
    let mut servers = ServerFaults::new(max_pause, random.fork());
    let end = Instant::now() + duration;
    let is_complete = || {
        Instant::now() >= end
            && ENOUGH
                .iter()
                .all(|(event, min)| tally.count(*event) >= *min)
    };
    while !is_complete() && tally.violation().is_none() {
        assert!(
            Instant::now() < end + MAX_OVERTIME,
            "too little has happened: {tally:?}"
        );
        for worker in workers.iter_mut() {
            worker.tick(tally);
        }
        servers.tick(cluster, tally);
        std::thread::sleep(TICK);
    }
    servers.end_fault(cluster);
}
