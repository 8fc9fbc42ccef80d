//! Servers killed with SIGKILL, servers that restart normally, and connections that break at any
//! byte.
//!
//! A killed server restarts with all acknowledged data and reports that it took over its segment.
//! Clients continue. A counter contains at least the acknowledged adds, and at most those and the
//! ones of unknown outcome.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Error, Options, Outcome};
use rustix::process::Signal;

use crate::harness::{Cluster, Setup, StopOnDrop, scaled, seed, wait_until};

/// Broken connections: every add is executed exactly once.
pub(crate) mod connections;

/// Servers that are killed many times under every kind of load.
mod torture;

/// Servers that are started while another process of theirs runs.
mod second_server;

/// Servers that are restarted normally many times under load.
mod restarts;

/// Segments in /dev/shm: when a server may take one over, and when one may be removed.
pub(crate) mod segments;

const N: u32 = 3;
const K: u64 = 64 << 10;
const BLOCK: u64 = 4096;

/// Three servers with random contents.
fn full_of_noise() -> (Cluster, Vec<u8>) {
    start_with_noise(Setup::new(N, "64KiB"))
}

fn start_with_noise(setup: Setup) -> (Cluster, Vec<u8>) {
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = setup.start_servers();
    let noise: Vec<u8> = (0..u64::from(N) * K).map(|_| random.u8(..)).collect();
    cluster
        .client()
        .write_at(0, &noise)
        .expect("the whole memory is written");
    (cluster, noise)
}

fn whole(client: &Client) -> Vec<u8> {
    client
        .read_vec(0, client.size())
        .expect("the whole memory is read")
}

fn incarnation(cluster: &Cluster, id: u32) -> u64 {
    cluster
        .client()
        .admin()
        .status(id)
        .expect("a status")
        .incarnation
}

/// A client that connects over Unix sockets or TCP, and does not use the segments for writes.
fn client(cluster: &Cluster, unix: bool) -> Client {
    Client::with_options(Options {
        unix,
        ..Options::from_config(&cluster.config())
    })
    .expect("a client")
}

fn segment(cluster: &Cluster, id: u32) -> PathBuf {
    PathBuf::from(format!("/dev/shm/mcomp.{}.{id}", cluster.name))
}

#[test]
fn smoke_a_killed_server_restarts_with_all_its_data() {
    let (mut cluster, noise) = start_with_noise(Setup::new(N, "64KiB"));
    for id in [0, 1, 2, 1] {
        let before = incarnation(&cluster, id);
        cluster.kill_server(id);
        let ready = cluster.start_server_with_prefix(&[], id);
        assert!(ready.contains("taken over"), "{ready}");
        assert!(incarnation(&cluster, id) > before, "the incarnation grows");
        assert!(
            whole(&cluster.client()) == noise,
            "bytes were lost with server {id}"
        );
    }
    for id in 0..N {
        cluster.kill_server(id);
    }
    for id in 0..N {
        cluster.start_server(id);
    }
    assert!(
        whole(&cluster.client()) == noise,
        "bytes were lost with all servers"
    );
    let torn = cluster
        .client()
        .admin()
        .statuses()
        .into_iter()
        .map(|status| status.expect("a status").counters.torn_blocks);
    assert_eq!(torn.sum::<u64>(), 0, "there were no writes");
}

#[test]
fn a_stopped_server_keeps_its_segment() {
    let (mut cluster, noise) = full_of_noise();
    for id in 0..N {
        cluster.stop_server(id);
    }
    assert!(
        (0..N).all(|id| segment(&cluster, id).exists()),
        "SIGTERM leaves the memory"
    );
    for id in 0..N {
        let ready = cluster.start_server_with_prefix(&[], id);
        assert!(ready.contains("taken over"), "{ready}");
    }
    assert!(
        whole(&cluster.client()) == noise,
        "bytes were lost by a clean stop"
    );
}

#[test]
fn an_idle_client_continues_after_a_restart() {
    let (mut cluster, noise) = full_of_noise();
    let clients = [client(&cluster, true), client(&cluster, false)];
    for (round, stop) in (0u64..).zip([Signal::KILL, Signal::TERM, Signal::KILL]) {
        for client in &clients {
            assert!(whole(client) == noise, "both are connected to every server");
        }
        let idle = Instant::now();
        for id in 0..N {
            match stop {
                Signal::KILL => cluster.kill_server(id),
                _ => cluster.stop_server(id),
            }
            cluster.start_server(id);
        }
        // A client trusts a connection that it used a moment ago without checking its socket.
        wait_until("the connections count as idle", || {
            idle.elapsed() > Duration::from_millis(250)
        });
        for (at, client) in (0..).zip(&clients) {
            let addr = K * round + 16 * at;
            client
                .write_at(addr, &noise[addr as usize..][..16])
                .expect("the first write after the restart");
            client
                .fetch_add(addr, 0)
                .expect("the first atomic after the restart");
            assert!(whole(client) == noise, "the first read after the restart");
        }
    }
}

#[test]
fn changes_on_a_dead_server_fail() {
    let (mut cluster, noise) = full_of_noise();
    let [used, unused] = [false, true].map(|unix| {
        let options = Options {
            unix,
            timeout: Duration::from_secs(1),
            ..Options::from_config(&cluster.config())
        };
        Client::with_options(options).expect("a client")
    });
    wait_until("one client is connected when it happens", || {
        used.read_vec(0, used.size()).is_ok()
    });
    cluster.kill_server(1);
    for (what, client) in [("used", used), ("unused", unused)] {
        for (request, error) in changes(&client, K) {
            let expected = ["unavailable", "unknown", "timeout"];
            assert!(
                expected.contains(&error.kind()),
                "{what} {request}: {error}"
            );
            assert!(
                error.to_string().contains("server 1"),
                "{what} {request}: {error}"
            );
        }
        // The write spans a live server too. The client notices the dead one before it sends
        // anything.
        let error = client
            .write_at(K - 8, &[0xEE; 16])
            .expect_err("half of it leads to a dead server");
        assert_eq!(error.outcome(), Outcome::Fail, "{what}: {error}");
        assert_eq!(
            client.read_vec(0, K).expect("the others serve on"),
            &noise[..K as usize]
        );
    }
    let started = [
        "write 65536 x",
        "read 65536 1",
        "fill 60000 70000 1",
        "add 65536 1",
        "status",
    ];
    for line in started {
        let output = cluster.exits(69, &line.split_whitespace().collect::<Vec<_>>());
        assert!(
            !output.stderr.is_empty() || line == "status",
            "mcomp {line} prints an error"
        );
    }
    cluster.start_server(1);
    assert!(
        whole(&cluster.client()) == noise,
        "a failed request has changed memory"
    );
}

/// The errors of requests that would change the block at `addr`, whose server is dead.
fn changes(client: &Client, addr: u64) -> Vec<(&'static str, Error)> {
    let mut batch = client.batch();
    batch.fill(addr, 8, 0xEE);
    let of_batch = batch.run().remove(0).expect_err("a batch");
    vec![
        ("add", client.fetch_add(addr, 1).expect_err("an add")),
        ("swap", client.swap(addr, 0xEE).expect_err("a swap")),
        (
            "write",
            client.write_at(addr, &[0xEE]).expect_err("a write"),
        ),
        ("fill", client.fill(addr, BLOCK, 0xEE).expect_err("a fill")),
        ("copy", client.copy(addr, addr + 8, 8).expect_err("a copy")),
        (
            "scatter",
            client.scatter(&[addr], 1, &[0xEE]).expect_err("a scatter"),
        ),
        ("batch", of_batch),
    ]
}

#[test]
fn requests_to_a_frozen_server_time_out() {
    let (cluster, noise) = full_of_noise();
    let hasty = |unix| {
        let config = cluster.config();
        let options = Options {
            unix,
            segment: false,
            timeout: Duration::from_secs(1),
            ..Options::from_config(&config)
        };
        Client::with_options(options).expect("a client")
    };
    let clients = [hasty(true), hasty(false)];
    for client in &clients {
        assert_eq!(
            client.fetch_add(K, 0).expect("it is connected"),
            word(&noise[K as usize..])
        );
    }
    let beside = cluster.client();
    beside.fetch_add(K, 0).expect("it is connected");
    cluster.freeze_server(1);
    for client in &clients {
        let error = client
            .fetch_add(K, 1)
            .expect_err("an add that reached a frozen server");
        assert_eq!((error.kind(), error.exit_code()), ("unknown", 2), "{error}");
        let error = client
            .read_vec(K, 8)
            .expect_err("a read of a frozen server");
        assert_eq!(
            (error.kind(), error.outcome()),
            ("timeout", Outcome::Fail),
            "{error}"
        );
        assert!(client.read_vec(0, K).expect("the others serve on") == noise[..K as usize]);
    }
    let found = beside.read_vec(K, 8).expect("its segment is there");
    assert!(
        found == noise[K as usize..][..8],
        "a reader of the segment does not need the server to be awake"
    );
    for line in [
        "read 65536 8 --timeout 300ms",
        "write 65536 x --timeout 300ms",
    ] {
        cluster.exits(124, &line.split_whitespace().collect::<Vec<_>>());
    }
    cluster.signal_server(1, Signal::CONT);
    // Both adds are in the sockets, and the server reads them some time after it wakes up.
    let done = || {
        cluster
            .client()
            .fetch_add(K, 0)
            .expect("it is awake")
            .wrapping_sub(word(&noise[K as usize..]))
    };
    assert!(
        done() <= clients.len() as u64,
        "more adds were executed than requested"
    );
    for client in &clients {
        client.fetch_add(K, 0).expect("the clients go on");
    }
    let rest = cluster
        .client()
        .read_vec(K + 8, K - 8)
        .expect("it is awake");
    assert!(
        rest == noise[K as usize + 8..2 * K as usize],
        "only one word was changed"
    );
}

fn word(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"))
}

/// Outcomes of many adds.
#[derive(Default)]
struct Tally {
    ok: AtomicU64,
    unknown: AtomicU64,
    stop: AtomicBool,
}

#[test]
fn no_acknowledged_add_is_lost_when_a_server_is_killed() {
    const ADDERS: usize = 6;
    let rounds = scaled(12);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let clients = [client(&cluster, true), client(&cluster, false)];
    let mut unknown = 0;
    for round in 0..rounds {
        let addr = round % (K / BLOCK) * BLOCK;
        cluster
            .client()
            .fill(addr, BLOCK, 0)
            .expect("the counter is zero");
        let tally = Tally::default();
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&tally.stop);
            for adder in 0..ADDERS {
                let (client, tally) = (&clients[adder % 2], &tally);
                scope.spawn(move || add_until_stopped(client, addr, tally));
            }
            let enough = random.u64(20..400);
            wait_until("the adders are at work", || {
                tally.ok.load(Ordering::Relaxed) >= enough
            });
            cluster.kill_server(0);
            cluster.start_server(0);
        });
        let (ok, lost) = (
            tally.ok.load(Ordering::Relaxed),
            tally.unknown.load(Ordering::Relaxed),
        );
        unknown += lost;
        let found = cluster
            .client()
            .fetch_add(addr, 0)
            .expect("the counter is whole");
        assert!(
            (ok..=ok + lost).contains(&found),
            "{ok} done, {lost} unknown, {found} there"
        );
    }
    eprintln!("{rounds} kills, {unknown} adds of unknown outcome");
}

fn add_until_stopped(client: &Client, addr: u64, tally: &Tally) {
    while !tally.stop.load(Ordering::Relaxed) {
        match client.fetch_add(addr, 1) {
            Ok(_) => tally.ok.fetch_add(1, Ordering::Relaxed),
            Err(error) if error.outcome() == Outcome::Unknown => {
                tally.unknown.fetch_add(1, Ordering::Relaxed)
            }
            Err(_) => 0,
        };
    }
}

/// The last write that one writer has tried, and the last one that was acknowledged.
#[derive(Default)]
struct WriteProgress {
    done: AtomicU64,
    tried: AtomicU64,
}

#[test]
fn no_block_is_torn_when_a_server_is_killed_under_writes() {
    const WRITERS: u64 = 4;
    let rounds = scaled(12);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let clients = [client(&cluster, true), client(&cluster, false)];
    for round in 1..=rounds {
        let progress: Vec<WriteProgress> = (0..WRITERS).map(|_| WriteProgress::default()).collect();
        cluster.client().fill(0, K, 0).expect("the memory is zero");
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let stopping = StopOnDrop(&stop);
            for (writer, progress) in (0..).zip(&progress) {
                let (client, stop) = (&clients[writer as usize % 2], &stop);
                scope.spawn(move || write_until_stopped(client, writer, progress, stop));
            }
            let enough = random.u64(1..200);
            let is_enough =
                |progress: &WriteProgress| progress.done.load(Ordering::Relaxed) >= enough;
            wait_until("the writers are at work", || progress.iter().any(is_enough));
            cluster.kill_server(0);
            // A write that was not sent yet is retried, and the next server may execute it.
            drop(stopping);
            cluster.start_server(0);
        });
        for (writer, progress) in (0..).zip(&progress) {
            check_written(&cluster, writer, progress);
        }
        let status = cluster.client().admin().status(0).expect("a status");
        assert_eq!(status.counters.torn_blocks, 0, "round {round}");
    }
}

/// Fills its own four blocks with a growing count, in one write each, until a write fails.
fn write_until_stopped(client: &Client, writer: u64, progress: &WriteProgress, stop: &AtomicBool) {
    for count in 1u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        progress.tried.store(count, Ordering::Relaxed);
        let bytes = count.to_le_bytes().repeat(4 * BLOCK as usize / 8);
        if client.write_at(writer * 4 * BLOCK, &bytes).is_err() {
            return;
        }
        progress.done.store(count, Ordering::Relaxed);
    }
}

/// Each block contains the last acknowledged write or the last tried one, whole.
fn check_written(cluster: &Cluster, writer: u64, progress: &WriteProgress) {
    let (done, tried) = (
        progress.done.load(Ordering::Relaxed),
        progress.tried.load(Ordering::Relaxed),
    );
    let bytes = cluster
        .client()
        .read_vec(4 * writer * BLOCK, 4 * BLOCK)
        .expect("whole blocks");
    for (block, bytes) in bytes.chunks(BLOCK as usize).enumerate() {
        let held = [done, tried]
            .iter()
            .any(|count| bytes.chunks(8).all(|word| word == count.to_le_bytes()));
        let found: Vec<&[u8]> = vec![&bytes[..8], &bytes[bytes.len() - 8..]];
        assert!(
            held,
            "block {block} of writer {writer}: {done} done, {tried} tried, first and last word \
             {found:?}"
        );
    }
}
