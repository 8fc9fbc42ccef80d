//! A restart is a delay, and a failed call stays failed.
//!
//! `replicas/history.rs` checks the second promise with random histories, and
//! `python/tests/test_outages.py` checks the first one for every public call.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_client::{
    AccumulateOp, AtomicOp, BatchOutcome, Cluster as Client, ElementType, Error, Options, Outcome,
    Pattern, Signal,
};
use mcomp_net::Endpoint;
use mcomp_wire::control::{Abandoned, SnapshotCreate, SnapshotCreated, decode, encode};
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Kind, Request, Role, Status};
use uuid::Uuid;

use crate::harness::{Network, Rule, Setup, TIMEOUT, has_mutants_or_skip, wait_until};
use crate::raw::{self, Peer};

const BLOCK: u64 = 4096;

fn connect(options: Options) -> Client {
    Client::with_options(options).expect("a client")
}

fn word(client: &Client, addr: u64) -> u64 {
    let bytes = client.read_vec(addr, 8).expect("a read");
    u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
}

/// Runs `call` against a single server, which executes it and is killed before any reply arrives.
/// The call must change the word at address 0, which is 1 at first. Before the kill, another client
/// sees that change and stores 100 there. Returns the call's result and the word's final value.
fn with_lost_replies<T: Send>(call: impl FnOnce(&Client) -> T + Send) -> (T, u64) {
    let mut cluster = Setup::new(1, "4MiB").start_servers();
    let network = Network::before(&cluster);
    let client = connect(network.client_options(&cluster));
    let other = cluster.client();
    client.write_at(0, &1u64.to_le_bytes()).expect("a write");
    network.set_rule_for_replies(Rule::Lose);
    let result = std::thread::scope(|scope| {
        let call = scope.spawn(|| call(&client));
        wait_until("the call is executed", || word(&other, 0) != 1);
        other.write_at(0, &100u64.to_le_bytes()).expect("a write");
        cluster.kill_server(0);
        network.set_rule_for_requests(Rule::Refuse);
        cluster.start_server(0);
        network.heal();
        call.join().expect("no panic")
    });
    (result, word(&other, 0))
}

#[test]
fn a_change_whose_reply_died_with_its_server_is_not_repeated() {
    type Call = fn(&Client) -> Result<(), Error>;
    let calls: [(&str, Call); 7] = [
        ("write", |client| client.write_at(0, &[7; 8])),
        ("pipelined write", |client| {
            client.write_at(0, &vec![7; 3 << 20])
        }),
        ("fill", |client| client.fill(0, 3 * BLOCK, 7)),
        ("copy", |client| client.copy(BLOCK, 0, 8)),
        ("scatter", |client| client.scatter(&[0, BLOCK], 8, &[7; 16])),
        ("accumulation", |client| {
            client.accumulate_strided(
                AccumulateOp::Add,
                ElementType::U8,
                &[0],
                &Pattern::new(1, &[])?,
                [7][..].into(),
            )
        }),
        ("signal", |client| {
            let counters = client;
            client.write_and_signal(BLOCK, b"data", Signal { counters, addr: 0 })
        }),
    ];
    for (name, call) in calls {
        let (result, last) = with_lost_replies(call);
        assert!(result.is_ok() && last == 100, "{name}: {result:?}, {last}");
    }
}

#[test]
fn an_atomic_whose_reply_died_with_its_server_returns_its_result() {
    let (added, last) = with_lost_replies(|client| client.fetch_add(0, 5));
    assert_eq!((added.expect("the old value"), last), (1, 100));

    let (exchanged, last) = with_lost_replies(|client| client.compare_exchange(0, 1, 2));
    let exchanged = exchanged.expect("the old value");
    assert_eq!(
        (exchanged.swapped, exchanged.previous, last),
        (true, 1, 100)
    );

    let (exchanged, last) = with_lost_replies(|client| client.compare_exchange_16(0, 1, 2));
    let exchanged = exchanged.expect("the old value");
    assert_eq!(
        (exchanged.swapped, exchanged.previous, last),
        (true, 1, 100)
    );
}

#[test]
fn an_interrupted_batch_fails_only_the_items_whose_results_are_lost() {
    let (results, last) = with_lost_replies(|client| {
        let mut batch = client.batch();
        batch.read(8, 1).read(9, 1).write(8, b"x").read(8, 1);
        batch.atomic(16, AtomicOp::Add, 1).write(0, &[7; 8]);
        batch.run()
    });
    let results: Vec<_> = results
        .into_iter()
        .map(|result| result.map_err(|error| error.outcome()))
        .collect();
    let expected = [
        Err(Outcome::Fail),
        Ok(BatchOutcome::Bytes(vec![0])),
        Ok(BatchOutcome::Done),
        Ok(BatchOutcome::Bytes(b"x".to_vec())),
        Err(Outcome::Unknown),
        Ok(BatchOutcome::Done),
    ];
    assert_eq!((results, last), (expected.to_vec(), 100));
}

/// The server is killed in the middle of the call. While it is dead, we change the first byte through
/// the segment's file, as if another client had been quicker than the resent request.
#[test]
fn an_interrupted_assignment_continues_where_it_stopped() {
    if !has_mutants_or_skip() {
        return;
    }
    type Call = fn(&Client) -> Result<(), Error>;
    let calls: [Call; 3] = [
        |client| client.write_at(0, &[7; 8 * BLOCK as usize]),
        |client| {
            let rows = Pattern::new(8, &[(8, BLOCK), (2, 16)])?;
            client.write_strided(&[0], &rows, [7; 128][..].into())
        },
        |client| {
            let mut batch = client.batch();
            for block in 0..8 {
                batch.fill(block * BLOCK, 8, 7);
            }
            batch
                .run()
                .into_iter()
                .try_for_each(|result| result.map(drop))
        },
    ];
    for call in calls {
        let mut cluster = Setup::new(1, "64KiB").prepare();
        cluster.start_server_with_prefix(&["env", "MCOMP_STRETCH_COPY_US=500000"], 0);
        cluster.wait_until_serving();
        let client = cluster.client();
        let mut options = File::options();
        let segment = options.read(true).write(true).open(cluster.segment_path(0));
        let segment = segment.expect("it is there");
        // The data follows the header and one page of block table: docs/internals/segment.md.
        let data = 2 * BLOCK;
        std::thread::scope(|scope| {
            let call = scope.spawn(|| call(&client));
            let mut byte = [0];
            wait_until("block 1 changes", || {
                segment.read_exact_at(&mut byte, data + BLOCK).is_ok() && byte == [7]
            });
            cluster.kill_server(0);
            segment.write_all_at(&[100], data).expect("a store");
            cluster.start_server(0);
            call.join().expect("no panic").expect("the call continues");
        });
        let bytes = client.read_vec(0, 8 * BLOCK).expect("a read");
        let firsts: Vec<u8> = bytes.into_iter().step_by(BLOCK as usize).collect();
        assert_eq!(firsts, [100, 7, 7, 7, 7, 7, 7, 7]);
    }
}

#[test]
fn only_a_client_that_has_reached_a_server_waits() {
    for (n, replicas) in [(1, 1), (3, 3)] {
        let mut cluster = Setup::new(n, "64KiB").replicated(replicas).start_servers();
        cluster.wait_until_serving();
        let endless = Options {
            timeout: 100 * TIMEOUT,
            ..Options::from_config(&cluster.config())
        };
        let old = connect(endless.clone());
        old.write_at(0, b"x").expect("a write");
        for id in 0..n {
            cluster.kill_server(id);
        }
        std::thread::scope(|scope| {
            let addition = scope.spawn(|| old.fetch_add(8, 1));
            let query = scope.spawn(|| old.allocations());
            let new = connect(endless);
            assert!(matches!(new.read_vec(0, 1), Err(Error::Unavailable(_))));
            assert!(matches!(new.allocations(), Err(Error::Unavailable(_))));
            assert!(old.admin().status(0).is_err());
            cluster.start_all_servers();
            assert_eq!(addition.join().expect("no panic").expect("it waits"), 0);
            query.join().expect("no panic").expect("it waits");
        });
    }
}

#[test]
fn a_repeated_request_for_a_checkpoint_gets_the_first_file() {
    let cluster = Setup::new(1, "64KiB").start();
    let request = encode(&SnapshotCreate::checkpoint(false, 2.try_into().ok()));
    let send = |key| {
        let master = Endpoint::Tcp(cluster.snapshot_address(0));
        let mut peer = Peer::open(&master, &raw::hello(&cluster, 0, Role::Admin));
        let id = SnapshotCreate::FIRST_KEY + key;
        peer.request(Kind::SnapshotCreate as u8, id, &request);
        peer
    };
    let file_of = |mut peer: Peer| loop {
        let frame = peer.next().expect("a reply");
        if !frame.header.has_more() {
            let created: SnapshotCreated = decode(&frame.body).expect("a snapshot");
            break created.path;
        }
    };
    let older = file_of(send(0));
    let [first, concurrent] = [send(1), send(1)].map(file_of);
    assert_eq!([&concurrent, &file_of(send(1))], [&first; 2]);
    assert!(first != older && Path::new(&older).exists());
}

#[test]
fn a_new_client_waits_for_a_busy_server() {
    let cluster = Setup::new(1, "64KiB")
        .with("[limits]\nmax_connections = 1")
        .start_servers();
    let first = cluster.remote_client();
    first.write_at(0, b"x").expect("a write");
    let hasty = Client::for_command(&cluster.config()).expect("a client");
    std::thread::scope(|scope| {
        let second = scope.spawn(|| cluster.remote_client().read_vec(0, 1));
        for _ in 0..20 {
            assert!(matches!(hasty.read_vec(0, 1), Err(Error::Busy(_))));
        }
        drop(first);
        assert_eq!(second.join().expect("no panic").expect("it waits"), b"x");
    });
}

#[test]
fn a_call_to_many_dead_servers_waits_for_one_timeout() {
    const SERVERS: u32 = 8;
    const K: u64 = 64 << 10;
    let timeout = Duration::from_secs(2);
    let mut cluster = Setup::new(SERVERS, "64KiB").start_servers();
    let network = Network::before(&cluster);
    let client = connect(Options {
        timeout,
        ..network.client_options(&cluster)
    });
    let size = u64::from(SERVERS) * K;
    wait_until("all servers serve", || client.fill(0, size, 1).is_ok());
    network.set_rule_for_replies(Rule::Lose);
    let other = cluster.client();
    std::thread::scope(|scope| {
        let write = scope.spawn(|| client.fill(0, size, 2));
        wait_until("the call is executed", || {
            other.read_vec(size - 1, 1).expect("a read") == [2]
        });
        for server in 0..SERVERS {
            cluster.kill_server(server);
        }
        let began = Instant::now();
        network.heal();
        write.join().expect("no panic").expect_err("all are dead");
        assert!(began.elapsed() < 5 * timeout, "{:?}", began.elapsed());
    });

    // Each server's share of this batch has to settle the failed call first.
    let mut batch = client.batch();
    for server in 0..SERVERS {
        batch.write(u64::from(server) * K, b"x");
    }
    let began = Instant::now();
    assert!(batch.run().iter().all(Result::is_err));
    assert!(began.elapsed() < 5 * timeout, "{:?}", began.elapsed());
}

/// One call holds the only connection to server 0 and wants that to server 1. Another holds the
/// latter, and fails over from server 2 to server 0.
#[test]
fn calls_that_fail_over_do_not_deadlock_on_the_pools() {
    const K: u64 = 64 << 10;
    let mut cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let client = connect(Options {
        max_connections: 1,
        timeout: 100 * TIMEOUT,
        ..Options::from_config(&cluster.config())
    });
    client.fill(0, 3 * K, 1).expect("three of three");
    cluster.kill_server(2);
    let reads = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..8)
        .map(|thread| {
            let client = client.clone();
            let reads = Arc::clone(&reads);
            let addr = (1 + thread % 2) * K - 1;
            std::thread::spawn(move || {
                for _ in 0..200 {
                    assert_eq!(client.read_vec(addr, 2).expect("two of three"), [1, 1]);
                    reads.fetch_add(1, Relaxed);
                }
            })
        })
        .collect();
    for count in 1..=8 * 200 {
        wait_until("another read ends", || reads.load(Relaxed) >= count);
    }
    for reader in readers {
        reader.join().expect("no panic");
    }
}

/// The next call is a read of a local server, which would normally not even send a request.
#[test]
fn a_local_read_settles_a_failed_write() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let network = Network::before(&cluster);
    let client = connect(Options {
        timeout: Duration::from_secs(1),
        segment: true,
        ..network.client_options(&cluster)
    });
    wait_until("the client reads the segment", || {
        client.read_vec(0, 1).is_ok() && client.is_local(0).expect("server 0")
    });
    let connections = || {
        cluster
            .client()
            .admin()
            .status(0)
            .expect("a status")
            .connections
    };
    network.set_rule_for_requests(Rule::HoldOpenedBefore(Instant::now()));
    let failed = client.write_at(0, b"x").expect_err("it is held");
    assert_eq!(failed.outcome(), Outcome::Unknown);
    wait_until("a read succeeds", || {
        client.read_vec(0, 1).is_ok_and(|bytes| bytes == [0])
    });
    drop(client);
    network.heal();
    wait_until("the proxy has delivered everything", || connections() == 1);
    assert_eq!(cluster.client().read_vec(0, 1).expect("a read"), [0]);
}

/// Threads that share a client all give up at once, and then race to settle each other's requests.
fn many_threads_give_up_and_go_on(replicas: u32) {
    const THREADS: u64 = 100;
    let cluster = Setup::new(3, "1MiB").replicated(replicas).start_servers();
    cluster.wait_until_serving();
    let network = Network::before(&cluster);
    let client = connect(Options {
        timeout: Duration::from_secs(2),
        ..network.client_options(&cluster)
    });
    let addresses: Vec<u64> = (0..THREADS).map(|thread| thread * 7 * BLOCK).collect();
    let on_all_threads = |action: &(dyn Fn(u64) + Sync)| {
        std::thread::scope(|scope| {
            for addr in &addresses {
                scope.spawn(|| action(*addr));
            }
        });
    };
    let write = |addr, value: u64| client.write_at(addr, &value.to_le_bytes());
    on_all_threads(&|addr| wait_until("a write succeeds", || write(addr, 1).is_ok()));

    network.set_rule_for_requests(Rule::HoldData);
    on_all_threads(&|addr| assert!(write(addr, 2).is_err()));
    assert!(network.held() >= 3);
    network.set_rule_for_requests(Rule::HoldOpenedBefore(Instant::now()));
    on_all_threads(&|addr| wait_until("a write succeeds", || write(addr, 3).is_ok()));

    drop(client);
    network.heal();
    wait_until("the proxy has delivered everything", || network.held() == 0);
    let reader = cluster.client();
    for addr in addresses {
        assert_eq!(word(&reader, addr), 3, "at {addr}");
    }
}

#[test]
fn failed_writes_of_many_threads_stay_failed() {
    many_threads_give_up_and_go_on(1);
}

#[test]
fn failed_writes_of_many_threads_stay_failed_with_replicas() {
    many_threads_give_up_and_go_on(3);
}

fn settle(peer: &mut Peer, abandoned: &[Abandoned]) -> Status {
    peer.call(Kind::Settle as u8, 2, &encode(&abandoned))
        .status()
}

/// After all servers were killed, no history can tell whether the abandoned write was executed.
#[test]
fn a_change_is_settled_even_if_its_block_has_forgotten_it() {
    let mut cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    for _ in 0..30 {
        client.fetch_add(0, 1).expect("three of three");
    }
    for id in 0..3 {
        cluster.kill_server(id);
    }
    cluster.start_all_servers();
    cluster.wait_until_serving();
    let mut peer = Peer::open(
        &raw::tcp(&cluster, 0),
        &raw::hello(&cluster, 0, Role::Client),
    );
    let retry_id = RetryId {
        session: 7,
        number: 1,
    };
    wait_until("a majority settles it", || {
        settle(&mut peer, &[Abandoned::Change { retry_id, block: 0 }]) == Status::Ok
    });
    let late = Request::Write {
        addr: 0,
        data: &[0; 8],
    };
    let reply = peer.call_named(Kind::Write as u8, retry_id, &raw::body(&late));
    assert_eq!(reply.status(), Status::RetryExpired);
    assert_eq!(client.fetch_add(0, 1).expect("three of three"), 30);
}

#[test]
fn invalid_entries_of_a_settle_request_are_rejected() {
    let cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let mut hello = raw::hello(&cluster, 0, Role::Client);
    hello.session = Uuid::from_u128(1);
    let mut peer = Peer::open(&raw::tcp(&cluster, 0), &hello);
    let change = |number, block| Abandoned::Change {
        retry_id: RetryId { session: 7, number },
        block,
    };
    let rejections = [
        (vec![Abandoned::Session(hello.session)], Status::Invalid),
        (vec![change(1, 0); 257], Status::TooLarge),
        (vec![change(1, u64::MAX)], Status::OutOfRange),
        (vec![change(u64::MAX, 0)], Status::Unavailable),
    ];
    for (abandoned, status) in rejections {
        assert_eq!(settle(&mut peer, &abandoned), status);
    }
    assert_eq!(settle(&mut peer, &[]), Status::Ok);
}
