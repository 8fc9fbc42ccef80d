//! Waiting for a word, barriers in memory, and `mcomp watch`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use mcomp_client::{Cancellation, Cluster as Client, Error, Options, Outcome};
use mcomp_wire::control::{Wait, encode};
use mcomp_wire::{Kind, Role, Status};

use crate::harness::{Cluster, Setup, TIMEOUT, lines_of, wait_for_exit, wait_until};
use crate::raw::{Peer, hello, tcp};

const WORD: u64 = 4096;

fn servers(replicas: u32) -> Cluster {
    let cluster = Setup::new(replicas, "64KiB").replicated(replicas).start_servers();
    cluster.wait_until_serving();
    cluster
}

/// A client on another machine that outlasts a loaded machine.
fn patient_client(cluster: &Cluster) -> Client {
    let options = Options { timeout: TIMEOUT, unix: false, segment: false, ..Options::from_config(&cluster.config()) };
    Client::with_options(options).expect("valid options")
}

/// Starts a thread that waits while [`WORD`] is zero, and returns when it has reached a server.
fn waiter(cluster: &Cluster) -> JoinHandle<Result<Option<u64>, Error>> {
    let (waiting, client) = (patient_client(cluster), patient_client(cluster));
    let thread = thread::spawn(move || waiting.wait(WORD, 0, 2 * TIMEOUT));
    wait_until("the thread sleeps", || client.notify(WORD).expect("a notification"));
    thread
}

#[test]
fn notifications_are_never_lost() {
    // Each lost notification costs a second.
    const TURNS: u64 = 200;
    for replicas in [1, 3] {
        let (cluster, began) = (servers(replicas), Instant::now());
        thread::scope(|scope| {
            for player in 0..2 {
                let client = patient_client(&cluster);
                scope.spawn(move || {
                    for turn in (player..TURNS).step_by(2) {
                        assert_eq!(client.wait(WORD, turn.wrapping_sub(1), TIMEOUT).expect("a wait"), Some(turn));
                        client.fetch_add(WORD, 1).expect("an addition");
                        client.notify(WORD).expect("a notification");
                        assert!(began.elapsed() < 2 * TIMEOUT, "only {turn} turns");
                    }
                });
            }
        });
    }
}

#[test]
fn a_plain_store_without_a_notification_ends_a_wait() {
    let cluster = servers(1);
    let (waiter, mapping) = (waiter(&cluster), cluster.client().map_range(WORD, 8).expect("a mapping"));
    assert!(!cluster.client().notify(WORD + 8).expect("a notification"));
    mapping.atomic_u64(0).expect("a word").store(7, SeqCst);
    assert_eq!(waiter.join().expect("no panic").expect("a wait"), Some(7));
}

#[test]
fn a_wait_outlasts_its_server() {
    for replicas in [1, 3] {
        let mut cluster = servers(replicas);
        let waiter = waiter(&cluster);
        cluster.kill_server(0);
        if replicas == 1 {
            cluster.start_server(0);
            cluster.wait_until_serving();
        }
        let client = patient_client(&cluster);
        wait_until("the thread sleeps again", || client.notify(WORD).expect("a notification"));
        client.swap(WORD, 7).and_then(|_| client.notify(WORD)).expect("a change");
        assert_eq!(waiter.join().expect("no panic").expect("a wait"), Some(7));
    }
}

#[test]
fn a_restore_ends_a_wait() {
    let cluster = Setup::new(1, "64KiB").start();
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a plain path");
    let waiter = waiter(&cluster);
    cluster.ok(&["restore", path.trim()]);
    let result = waiter.join().expect("no panic");
    assert!(matches!(result, Err(Error::StaleEpoch(_) | Error::Restoring(_))), "{result:?}");
}

#[test]
fn the_server_checks_the_address_and_limits_the_sleep() {
    let cluster = servers(1);
    let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client));
    for (addr, status) in [(4, Status::Unaligned), (u64::MAX - 7, Status::OutOfRange), (WORD, Status::Ok)] {
        let body = encode(&Wait { addr, seen: 0, timeout_ms: u64::MAX, generation: None });
        assert_eq!(peer.call(Kind::Wait as u8, 2, &body).status(), status);
        assert!(!cluster.client().notify(WORD).expect("a notification"), "no waiter remains");
    }
    for kind in [Kind::Wait, Kind::Notify] {
        assert_eq!(peer.call(kind as u8, 2, &[]).status(), Status::Malformed);
    }
}

#[test]
fn no_party_passes_a_barrier_early() {
    // 200 waiting threads are more than the connections of the pool.
    for (replicas, parties) in [(1, 8), (1, 200), (3, 16)] {
        let cluster = servers(replicas);
        let client = patient_client(&cluster);
        let barrier = client.barrier(WORD, parties).expect("a barrier");
        thread::scope(|scope| {
            for _ in 0..parties {
                scope.spawn(|| {
                    for round in 1..=5 {
                        let steps = client.fetch_add(0, 1).expect("an addition");
                        assert_eq!(steps / u64::from(parties), round - 1);
                        assert_eq!(barrier.wait(2 * TIMEOUT).expect("all arrive"), round);
                    }
                });
            }
        });
    }
}

#[test]
fn a_party_that_gives_up_leaves_the_barrier() {
    let cluster = servers(1);
    let client = patient_client(&cluster);
    let error = client.barrier(WORD, 3).and_then(|barrier| barrier.wait(Duration::from_millis(20))).expect_err("alone");
    assert!(matches!(error, Error::Timeout(_)) && error.to_string().contains("2 of 3 parties"), "{error}");
    assert_eq!(client.read_vec(WORD, 8).expect("a read"), [0; 8]);

    let observer = client.clone();
    let cancellation = Cancellation::when(move || observer.notify(WORD).expect("a notification"));
    let cancelled = Client::with_options(Options { cancellation, ..Options::from_config(&cluster.config()) });
    let error =
        cancelled.and_then(|client| client.barrier(WORD, 3)?.wait(TIMEOUT)).expect_err("cancelled while asleep");
    assert!(matches!(error, Error::Cancelled(Outcome::Fail)), "{error}");
    assert_eq!(client.read_vec(WORD, 8).expect("a read"), [0; 8]);
}

#[test]
fn watch_prints_the_words_that_change() {
    let cluster = servers(1);
    let mut command = cluster.command(&["watch", "4096", "64", "--count", "2"]);
    let mut watch = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("mcomp runs");
    let lines = lines_of(watch.stdout.take().expect("a pipe"));
    let note = BufReader::new(watch.stderr.take().expect("a pipe")).lines().next().expect("a line").expect("text");
    assert!(note.contains("watching 64 bytes at 4096"), "{note}");
    for (addr, line) in [("4104", "4104: 0 -> 5\n"), ("4096", "4096: 0 -> 5\n")] {
        cluster.ok(&["add", addr, "5"]);
        assert_eq!(lines.recv_timeout(TIMEOUT).expect("a line"), line);
    }
    assert!(wait_for_exit(&mut watch).expect("an end").success());
    cluster.exits(64, &["watch", "4"]);
    cluster.exits(64, &["watch", "0", "0"]);
}
