//! Waiting for a word, writes with a signal, barriers in memory, and `mcomp watch`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{
    AccumulateOp, AtomicOp, Cancellation, Cluster as Client, ElementType, Error, Options, Outcome,
    Pattern, Signal,
};
use mcomp_wire::control::{Until, Wait, encode};
use mcomp_wire::{BatchItems, Kind, Request, Role, Status, emit_item, limits, set_batch_stops};

use crate::harness::{Cluster, Setup, TIMEOUT, lines_of, wait_for_exit, wait_until};
use crate::raw::{Peer, hello, tcp};

const WORD: u64 = 4096;

fn servers(replicas: u32) -> Cluster {
    let cluster = Setup::new(replicas, "64KiB")
        .replicated(replicas)
        .start_servers();
    cluster.wait_until_serving();
    cluster
}

/// A client on another machine.
fn tcp_client(cluster: &Cluster) -> Client {
    let options = Options {
        unix: false,
        segment: false,
        ..Options::from_config(&cluster.config())
    };
    Client::with_options(options).expect("valid options")
}

/// Starts a thread that waits while [`WORD`] is zero, and returns when it has reached a server.
fn waiter(cluster: &Cluster) -> JoinHandle<Result<Option<u64>, Error>> {
    let (waiting, client) = (tcp_client(cluster), tcp_client(cluster));
    let thread = thread::spawn(move || waiting.wait(WORD, 0, 2 * TIMEOUT));
    wait_until("the thread sleeps", || {
        client.notify(WORD).expect("a notification")
    });
    thread
}

/// A handle of a new allocation.
fn allocate(client: &Client, name: &str, size: u64) -> Client {
    let spec = AllocationSpec {
        size,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    };
    client
        .session()
        .and_then(|session| session.allocate(spec))
        .expect("an allocation");
    client.open(name).expect("a handle")
}

/// A call that increments [`WORD`] from the given value.
type Increment = fn(&Client, u64) -> Result<(), Error>;

const INCREMENTS: [Increment; 8] = [
    |client, _| client.fetch_add(WORD, 1).map(drop),
    |client, value| client.swap(WORD, value + 1).map(drop),
    |client, value| client.compare_exchange(WORD, value, value + 1).map(drop),
    |client, value| {
        client
            .compare_exchange_16(WORD, value.into(), u128::from(value) + 1)
            .map(drop)
    },
    |client, value| client.write_at(WORD, &(value + 1).to_le_bytes()),
    |client, _| {
        client.accumulate_strided(
            AccumulateOp::Add,
            ElementType::U64,
            &[WORD],
            &Pattern::new(8, &[])?,
            1u64.to_le_bytes()[..].into(),
        )
    },
    |client, _| {
        client.write_and_signal(
            0,
            b"data",
            Signal {
                counters: client,
                addr: WORD,
            },
        )
    },
    |client, _| {
        let mut batch = client.batch();
        batch.atomic(WORD, AtomicOp::Add, 1);
        batch.run().remove(0).map(drop)
    },
];

#[test]
fn smoke_each_change_wakes_its_waiters() {
    // Two clients take turns. After a lost wake, the server lets the waiter sleep for as long as it
    // allows. So we count the waits that took that long: a stall of the machine, whatever its
    // length, adds at most one for each client. A machine that is slow throughout also delays the
    // increments, which a lost wake doesn't, so their time explains further slow waits.
    const TURNS: u64 = 24;
    const SLOW_WAITS_MAX: usize = 9;
    const FULL_SLEEP: Duration = Duration::from_millis(limits::MAX_SLEEP_MS);
    for replicas in [1, 3] {
        let cluster = Setup::new(replicas, "64KiB")
            .replicated(replicas)
            .start_servers();
        cluster.wait_until_serving();
        let clients = [cluster.remote_client(), cluster.client()];
        for (number, increment) in (0..).zip(INCREMENTS) {
            let slow_waits = AtomicUsize::new(0);
            let play = |player: u64| {
                let client = &clients[player as usize];
                let mut incrementing = Duration::ZERO;
                for turn in (number * TURNS + player..(number + 1) * TURNS).step_by(2) {
                    let began = Instant::now();
                    assert_eq!(
                        client.wait_at_least(WORD, turn, TIMEOUT).expect("a wait"),
                        Some(turn)
                    );
                    if began.elapsed() >= FULL_SLEEP {
                        slow_waits.fetch_add(1, SeqCst);
                    }
                    let began = Instant::now();
                    increment(client, turn).expect("an increment");
                    incrementing += began.elapsed();
                }
                incrementing
            };
            let incrementing = thread::scope(|scope| {
                let other = scope.spawn(|| play(1));
                play(0) + other.join().expect("the other player")
            });
            let explained = (10 * incrementing).div_duration_f64(FULL_SLEEP) as usize;
            assert!(
                slow_waits.load(SeqCst) <= SLOW_WAITS_MAX + explained,
                "call {number} does not wake, with {replicas} replicas"
            );
        }
    }
}

#[test]
fn a_signal_follows_its_whole_write() {
    // Each thread sends to the next one in a ring. Slots span blocks, and with three servers some
    // lie beside their counter.
    const SLOT: u64 = 5000;
    for (n, replicas, threads) in [(1, 1, 200), (3, 1, 8), (3, 3, 8)] {
        let k = (WORD + 3 * threads * SLOT)
            .div_ceil(n.into())
            .next_multiple_of(4096);
        let cluster = Setup::new(n, &k.to_string())
            .replicated(replicas)
            .start_servers();
        cluster.wait_until_serving();
        let client = tcp_client(&cluster);
        let barrier = client.barrier(WORD - 8, threads as u32).expect("a barrier");
        let slot = |thread: u64, round: u64| WORD + (round % 3 * threads + thread) * SLOT;
        let run = |own: u64| {
            let next = (own + 1) % threads;
            for round in 1..=4 {
                let (data, signal) = (
                    [round as u8; SLOT as usize],
                    Signal {
                        counters: &client,
                        addr: 8 * next,
                    },
                );
                client
                    .write_and_signal(slot(next, round), &data, signal)
                    .expect("a write");
                assert_eq!(
                    client
                        .wait(8 * own, round - 1, 2 * TIMEOUT)
                        .expect("a wait"),
                    Some(round)
                );
                assert!(client.read_vec(slot(own, round), SLOT).expect("a read") == data);
                barrier.wait(2 * TIMEOUT).expect("all arrive");
            }
        };
        thread::scope(|scope| {
            for own in 0..threads {
                drop(scope.spawn(move || run(own)));
            }
        });
    }
}

#[test]
fn a_failed_write_gives_no_signal() {
    for replicas in [1, 3] {
        let cluster = servers(replicas);
        let client = tcp_client(&cluster);
        let (data, counters) = (
            allocate(&client, "data", 64),
            allocate(&client, "counters", 8),
        );
        let signal = Signal {
            counters: &counters,
            addr: 0,
        };
        let free = |name| {
            client
                .session()
                .and_then(|session| session.free_named(name))
                .expect("a free")
        };
        let fails = |result: Result<(), Error>, kind| {
            assert_eq!(
                result.map_err(|error| (error.kind(), error.outcome())),
                Err((kind, Outcome::Fail))
            );
        };
        let run = |len| mcomp_client::Pattern::new(len, &[]).expect("a pattern");
        fails(
            data.write_strided_and_signal(&[0, 63], &run(2), b"aabb"[..].into(), signal),
            "out_of_range",
        );
        fails(
            data.write_and_signal(0, b"aa", Signal { addr: 8, ..signal }),
            "out_of_range",
        );
        data.write_strided_and_signal(&[4, 2], &run(1), b"ab"[..].into(), signal)
            .expect("a write");
        data.write_and_signal(0, b"", signal)
            .expect("only a signal");
        assert_eq!(data.read_vec(0, 5).expect("a read"), b"\0\0b\0a");
        free("data");
        fails(data.write_and_signal(0, b"aa", signal), "not_found");
        assert_eq!(
            counters
                .wait_at_least(0, 3, Duration::from_millis(1))
                .expect("a wait"),
            None
        );
        assert_eq!(
            counters.wait_at_least(0, 2, TIMEOUT).expect("a wait"),
            Some(2)
        );

        let data = allocate(&client, "data", 64);
        free("counters");
        let error = data
            .write_and_signal(0, b"aa", signal)
            .expect_err("no counter");
        let expected = if replicas == 1 {
            (Outcome::Fail, [0; 2])
        } else {
            (Outcome::Unknown, *b"aa")
        };
        assert_eq!(
            (error.outcome(), data.read_vec(0, 2).expect("a read")),
            (expected.0, expected.1.to_vec())
        );
        fails(counters.wait(0, 7, TIMEOUT).map(drop), "not_found");
    }
}

#[test]
fn a_batch_can_stop_at_its_first_failure() {
    let add = Request::Atomic {
        addr: WORD,
        op: AtomicOp::Add,
        operand: 1,
        expected: 0,
    };
    let mut items = Vec::new();
    for request in [
        add,
        Request::Write {
            addr: 1 << 40,
            data: b"outside",
        },
        add,
    ] {
        emit_item(&request, &mut items);
    }
    set_batch_stops(&mut items);
    for (replicas, status, count) in [(1, Status::Ok, 1u64), (3, Status::Malformed, 0)] {
        let cluster = servers(replicas);
        let reply = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client)).call(
            Kind::Batch as u8,
            2,
            &items,
        );
        assert_eq!(reply.status(), status);
        assert!(
            status != Status::Ok || BatchItems::parse_reply(&reply.body).expect("items").len() == 2
        );
        assert_eq!(
            tcp_client(&cluster).read_vec(WORD, 8).expect("a read"),
            count.to_le_bytes()
        );
    }
}

#[test]
fn a_plain_store_without_a_notification_ends_a_wait() {
    let cluster = servers(1);
    let (waiter, mapping) = (
        waiter(&cluster),
        cluster.client().map_range(WORD, 8).expect("a mapping"),
    );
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
        let client = tcp_client(&cluster);
        wait_until("the thread sleeps again", || {
            client.notify(WORD).expect("a notification")
        });
        client.swap(WORD, 7).expect("a change");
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
    assert!(
        matches!(result, Err(Error::StaleEpoch(_) | Error::Restoring(_))),
        "{result:?}"
    );
}

#[test]
fn a_wait_never_returns_a_value_of_restored_memory() {
    let cluster = Setup::new(1, "64KiB").start();
    let client = tcp_client(&cluster);
    client.swap(WORD, 7).expect("a change");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a plain path");
    // The first wait opens its connection after the restore, and the second one has a connection
    // from before.
    for _ in 0..2 {
        cluster.ok(&["restore", path.trim()]);
        let result = client.wait(WORD, 0, TIMEOUT);
        assert!(matches!(result, Err(Error::StaleEpoch(_))), "{result:?}");
        client.reconnect();
        for _ in 0..2 {
            assert_eq!(client.wait(WORD, 0, TIMEOUT).expect("a wait"), Some(7));
        }
    }
}

#[test]
fn the_server_checks_the_address_and_limits_the_sleep() {
    let cluster = servers(1);
    let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client));
    for (addr, status) in [
        (4, Status::Unaligned),
        (u64::MAX - 7, Status::OutOfRange),
        (WORD, Status::Ok),
    ] {
        let body = encode(&Wait {
            addr,
            until: Until::Differs(0),
            timeout_ms: u64::MAX,
            generation: None,
            fence: None,
        });
        assert_eq!(peer.call(Kind::Wait as u8, 2, &body).status(), status);
        assert!(
            !cluster.client().notify(WORD).expect("a notification"),
            "no waiter remains"
        );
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
        let client = tcp_client(&cluster);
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
fn arrivals_from_before_a_restore_do_not_count() {
    let cluster = Setup::new(1, "64KiB").start();
    let client = tcp_client(&cluster);
    cluster.ok(&["alloc", "8", "--name", "counter"]);
    let open = || client.open("counter").expect("a handle");
    let addr = open().address_of(0);
    let unallocated = addr ^ WORD;
    // The first pair of parties uses a handle and an address, and the second has no allocation.
    let pairs = || {
        let at = |addr| client.barrier(addr, 2).expect("a barrier");
        [
            (open().barrier(0, 2).expect("a barrier"), at(addr)),
            (at(unallocated), at(unallocated)),
        ]
    };
    // Earlier clients saved a plain count, here of three rounds and one more arrival.
    for addr in [addr, unallocated] {
        client.swap(addr, 7).expect("a change");
    }
    for round in [4, 5] {
        let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a plain path");
        cluster.ok(&["restore", path.trim()]);
        client.reconnect();
        for (first, second) in pairs() {
            let alone = first.wait(Duration::ZERO);
            assert!(matches!(alone, Err(Error::Timeout(_))), "{alone:?}");
            thread::scope(|scope| {
                for party in [&first, &second] {
                    scope.spawn(|| assert_eq!(party.wait(TIMEOUT).expect("both arrive"), round));
                }
            });
        }
        // A party arrives, and is killed.
        for addr in [addr, unallocated] {
            client.fetch_add(addr, 1).expect("an addition");
        }
    }
}

#[test]
fn a_party_that_gives_up_leaves_the_barrier() {
    let cluster = servers(1);
    let client = tcp_client(&cluster);
    let barrier = client.barrier(WORD, 3).expect("a barrier");
    let empty = client.read_vec(WORD, 8).expect("a read");
    let error = barrier.wait(Duration::from_millis(20)).expect_err("alone");
    assert!(
        matches!(error, Error::Timeout(_)) && error.to_string().contains("2 of 3 parties"),
        "{error}"
    );
    assert_eq!(client.read_vec(WORD, 8).expect("a read"), empty);

    let observer = client.clone();
    let cancellation = Cancellation::when(move || observer.notify(WORD).expect("a notification"));
    let cancelled = Client::with_options(Options {
        cancellation,
        ..Options::from_config(&cluster.config())
    });
    let error = cancelled
        .and_then(|client| client.barrier(WORD, 3)?.wait(TIMEOUT))
        .expect_err("cancelled while asleep");
    assert!(matches!(error, Error::Cancelled(Outcome::Fail)), "{error}");
    assert_eq!(client.read_vec(WORD, 8).expect("a read"), empty);
}

#[test]
fn watch_prints_the_words_that_change() {
    let cluster = servers(1);
    let mut command = cluster.command(&["watch", "4096", "64", "--count", "2"]);
    let mut watch = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp runs");
    let lines = lines_of(watch.stdout.take().expect("a pipe"));
    let note = BufReader::new(watch.stderr.take().expect("a pipe"))
        .lines()
        .next()
        .expect("a line")
        .expect("text");
    assert!(note.contains("watching 64 bytes at 4096"), "{note}");
    for (addr, line) in [("4104", "4104: 0 -> 5\n"), ("4096", "4096: 0 -> 5\n")] {
        cluster.ok(&["add", addr, "5"]);
        assert_eq!(lines.recv_timeout(TIMEOUT).expect("a line"), line);
    }
    assert!(wait_for_exit(&mut watch).expect("an end").success());
    cluster.exits(64, &["watch", "4"]);
    cluster.exits(64, &["watch", "0", "0"]);
}
