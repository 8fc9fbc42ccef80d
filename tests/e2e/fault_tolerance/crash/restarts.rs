//! Servers that are restarted normally, many times, under adds and writes. No acknowledged
//! operation is lost and no block is torn. Hardly any outcome is unknown, because a stopping server
//! reports that it did not execute the requests without a reply.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mcomp_client::Cluster as Client;
use mcomp_net::auth::Keyring;
use rustix::process::Signal;

use super::{BLOCK, Tally, WriteProgress, add_until_stopped, check_written, client};
use crate::commands::up::Up;
use crate::harness::{Cluster, Setup, StopOnDrop, scaled, wait_until};

const RESTARTS: u64 = 20;
const ADDERS: usize = 4;
const WRITERS: u64 = 3;
/// Address of the counter, after the blocks of the writers.
const COUNTER: u64 = 4 * WRITERS * BLOCK;

/// Writes until stopped, and continues after errors, because there may be no server between two
/// processes.
fn write(
    client: &Client,
    writer: u64,
    progress: &WriteProgress,
    stop: &AtomicBool,
    unknown_writes: &AtomicU64,
) {
    for count in 1u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        progress.tried.store(count, Ordering::Relaxed);
        let bytes = count.to_le_bytes().repeat(4 * BLOCK as usize / 8);
        match client.write_at(writer * 4 * BLOCK, &bytes) {
            Ok(()) => progress.done.store(count, Ordering::Relaxed),
            Err(error) if error.outcome() == mcomp_client::Outcome::Unknown => {
                // The write may have been executed. The next write overwrites the blocks in any
                // case.
                unknown_writes.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => {}
        }
    }
}

/// Reads the writers' blocks all the time, and checks that each contains one count.
fn check_blocks(client: &Client, stop: &AtomicBool) {
    let mut bytes = vec![0; COUNTER as usize];
    while !stop.load(Ordering::Relaxed) {
        if client.read_at(0, &mut bytes).is_ok() {
            let is_whole = |block: &[u8]| block.chunks(8).all(|word| word == &block[..8]);
            assert!(bytes.chunks(BLOCK as usize).all(is_whole), "a torn block");
        }
    }
}

/// Restarts the server under load. Hardly any outcome may be unknown.
fn restart_under_load(cluster: &mut Cluster, restarts: u64, mut restart: impl FnMut(&mut Cluster)) {
    let clients = [client(cluster, true), client(cluster, false)];
    let progress: Vec<WriteProgress> = (0..WRITERS).map(|_| WriteProgress::default()).collect();
    let (tally, stop, unknown_writes) =
        (Tally::default(), AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let _stop = (StopOnDrop(&stop), StopOnDrop(&tally.stop));
        for adder in 0..ADDERS {
            let (client, tally) = (&clients[adder % 2], &tally);
            scope.spawn(move || add_until_stopped(client, COUNTER, tally));
        }
        for (writer, progress) in (0..).zip(&progress) {
            let (client, stop, unknown_writes) =
                (&clients[writer as usize % 2], &stop, &unknown_writes);
            scope.spawn(move || write(client, writer, progress, stop, unknown_writes));
        }
        for client in &clients {
            let stop = &stop;
            scope.spawn(move || check_blocks(client, stop));
        }
        for _ in 0..restarts {
            let done = || tally.ok.load(Ordering::Relaxed);
            let enough = done() + 50;
            wait_until("the adders are at work", || done() >= enough);
            restart(cluster);
        }
    });
    let (ok, unknown) = (
        tally.ok.load(Ordering::Relaxed),
        tally.unknown.load(Ordering::Relaxed),
    );
    let found = cluster
        .client()
        .fetch_add(COUNTER, 0)
        .expect("the counter is whole");
    assert!(
        (ok..=ok + unknown).contains(&found),
        "{ok} done, {unknown} unknown, {found} there"
    );
    for (writer, progress) in (0..).zip(&progress) {
        check_written(cluster, writer, progress);
    }
    let counters = cluster
        .client()
        .admin()
        .status(0)
        .expect("a status")
        .counters;
    assert_eq!(
        (counters.torn_blocks, counters.repaired_blocks),
        (0, 0),
        "no server was killed"
    );
    let unknown = unknown + unknown_writes.load(Ordering::Relaxed);
    let progress: u64 = progress
        .iter()
        .map(|progress| progress.done.load(Ordering::Relaxed))
        .sum();
    eprintln!(
        "{restarts} restarts under {ok} adds and {progress} writes: {unknown} of unknown outcome"
    );
    // If a server only closed its connections, several outcomes would be unknown after each
    // restart. A stopping server replies to all requests, unless the machine gives its threads no
    // time for a second.
    assert!(
        unknown < restarts,
        "{unknown} unknown outcomes after {restarts} restarts"
    );
}

#[test]
fn restarts_under_load_lose_nothing() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let restarts = scaled(RESTARTS).max(10);
    restart_under_load(&mut cluster, restarts, |cluster| {
        drop(cluster.restart_server(0))
    });
}

/// The last replies of a stopping server are encrypted too.
#[test]
fn restarts_with_a_secret_lose_nothing() {
    let mut cluster = Setup::new(1, "64KiB")
        .secret(&Keyring::random().expect("random numbers"))
        .start_servers();
    restart_under_load(&mut cluster, RESTARTS, |cluster| {
        drop(cluster.restart_server(0))
    });
}

#[test]
fn restarts_by_up_lose_nothing() {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    let (up, _) = Up::start(&cluster);
    let restarts = scaled(RESTARTS).max(10);
    restart_under_load(&mut cluster, restarts, |cluster| {
        drop(cluster.ok(&["up", "--restart", "0"]))
    });
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}
