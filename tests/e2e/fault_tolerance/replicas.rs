//! Replicated memory is linearizable, whichever minority of servers is dead, frozen, disconnected
//! or restarted without memory.

use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Options, Outcome};
use rustix::process::Signal;
use serde_json::json;

use crate::harness::{
    Cluster, Setup, TIMEOUT, has_mutants_or_skip, scaled, seed, wait_at_most, wait_until,
};
use crate::raw::{self, Frame, Peer};
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Kind, Problem, Request, Role, Status, control};

/// Servers that are added to a cluster.
mod added_servers;

/// Recorded operations, and the check that they are linearizable.
mod history;

/// Large writes, several of which are in progress at once.
mod large;

/// Replicas exchange changes rather than whole blocks.
mod changes;

/// Servers that are replaced by others.
mod replaced_servers;

/// Servers of another cluster at the address of a replica.
mod strangers;

/// Requests with retry ids that are made by hand.
mod retry_ids;

/// Allocated memory, which is zeroed once for each owner.
mod allocations;

/// Memory that changes its owner while a server is late.
mod late_servers;

/// Clients of one busy block, without any fault.
mod busy_blocks;

/// Requests for many scattered blocks, without any fault.
mod scattered;

/// Restarts and kills beside a busy block leave no outcome unknown.
mod restarts;

/// Requests wait for slow links between the servers.
mod slow_links;

/// Faults of servers and their network.
mod faults;

use faults::{Fault, run_with_faults};

const BLOCK: u64 = 4096;
const K: &str = "64KiB";
const SERVERS: u32 = 3;

fn setup() -> Setup {
    Setup::new(SERVERS, K).replicated(3)
}

#[test]
fn smoke_reads_and_writes_succeed_with_any_server_down() {
    // A connection to the frozen server is meant to time out.
    let mut cluster = setup()
        .with("[client]\nconnect_timeout = '2s'")
        .start_servers();
    // Until all servers have joined, the death of one leaves no majority.
    cluster.wait_until_serving();
    let client = cluster.client();
    let end = client.size();
    let data: Vec<u8> = (0..end).map(|at| (at / 7) as u8).collect();
    client.write_at(0, &data).expect("three of three");
    for victim in 0..SERVERS {
        cluster.kill_server(victim);
        assert_eq!(
            client.read_vec(0, end).expect("two of three"),
            data,
            "without server {victim}"
        );
        let addr = u64::from(victim) * (end / 3);
        client
            .write_at(addr + 5, b"while it was dead")
            .expect("two of three");
        cluster.start_server(victim);
        cluster.wait_until_serving();
        assert_eq!(
            client.read_vec(addr + 5, 17).expect("three of three"),
            b"while it was dead"
        );
        cluster.freeze_server(victim);
        client
            .write_at(addr + 5, b"while it was cold")
            .expect("two of three");
        assert_eq!(
            client.fetch_add(addr + BLOCK, 0).expect("two of three") & 0xff,
            u64::from(data[(addr + BLOCK) as usize])
        );
        cluster.signal_server(victim, Signal::CONT);
        assert_eq!(
            client.read_vec(addr + 5, 17).expect("three of three"),
            b"while it was cold"
        );
        lose_memory(&mut cluster, victim);
        cluster.wait_until_serving();
        // The cluster began with incarnations 1 to 3, and each loss of memory adds another.
        let listed = cluster.ok(&["member", "ls", "--json"]);
        let listed: serde_json::Value = serde_json::from_slice(&listed).expect("JSON");
        let member = &listed["members"][victim as usize];
        assert_eq!(
            (&member["incarnation"], &member["state"]),
            (&json!(4 + victim), &json!("serving")),
            "{listed}"
        );
        assert_eq!(
            (&member["lost_memory"], &listed["epoch"]),
            (&json!(true), &json!(4 + victim)),
            "{listed}"
        );
        client
            .write_at(addr + 5, &data[addr as usize + 5..][..17])
            .expect("three of three");
    }
    assert_eq!(client.read_vec(0, end).expect("three of three"), data);
}

/// Two replicas with equal contents are a majority. A client that gets equal replies from two
/// replicas needs neither a coordinator nor the third replica.
#[test]
fn a_read_takes_one_round_without_concurrent_writes() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let count_ops = |kind: &str| -> u64 {
        let ops = client
            .admin()
            .statuses()
            .into_iter()
            .flatten()
            .map(|status| status.counters.ops.get(kind).copied());
        ops.map(Option::unwrap_or_default).sum()
    };
    client
        .write_at(BLOCK - 3, b"agreed")
        .expect("three of three");
    for victim in [None, Some(1), Some(0)] {
        if let Some(victim) = victim {
            cluster.kill_server(victim);
        }
        let read = || {
            assert_eq!(
                client.read_vec(BLOCK - 3, 6).expect("a majority"),
                b"agreed"
            )
        };
        // The last write may not have reached all replicas yet, and clients must notice that a
        // server is dead.
        loop {
            let before = count_ops("read");
            read();
            if count_ops("read") == before {
                break;
            }
        }
        let before = (count_ops("read_replica"), count_ops("read"));
        for _ in 0..10 {
            read();
        }
        assert_eq!(
            (count_ops("read_replica"), count_ops("read")),
            (before.0 + 20, before.1),
            "without {victim:?}"
        );
        if let Some(victim) = victim {
            cluster.start_server(victim);
            cluster.wait_until_serving();
        }
    }
}

/// Kills a server, and starts it without its memory.
fn lose_memory(cluster: &mut Cluster, victim: u32) {
    cluster.kill_server(victim);
    std::fs::remove_file(cluster.segment_path(victim)).expect("its memory is there");
    cluster.start_server(victim);
}

/// A new process takes over each server with its segment, which contains replicas of blocks of
/// other servers too.
#[test]
fn restarted_servers_keep_all_replicas() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data: Vec<u8> = (0..client.size()).map(|at| (at / 7) as u8).collect();
    client.write_at(0, &data).expect("three of three");
    for id in 0..SERVERS {
        let message = cluster.restart_server(id);
        assert!(message.contains("taken over"), "{message}");
        cluster.wait_until_serving();
        assert_eq!(
            client.read_vec(0, client.size()).expect("three of three"),
            data
        );
    }
}

/// Requests contain the restore epoch. A server that has lost its memory must learn it from the
/// others.
#[test]
fn a_rebuilt_server_accepts_requests_after_a_restore() {
    let mut cluster = setup().start();
    cluster.wait_until_serving();
    cluster
        .client()
        .write_at(0, b"kept")
        .expect("three of three");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    cluster.ok(&["restore", path.trim()]);
    let before = cluster.client();
    assert_eq!(before.read_vec(0, 4).expect("three of three"), b"kept");
    for victim in 0..SERVERS {
        lose_memory(&mut cluster, victim);
        let since = cluster.client();
        cluster.wait_until_serving();
        cluster.kill_server((victim + 1) % SERVERS);
        for client in [&before, &since] {
            for home in 0..SERVERS {
                let addr = u64::from(home) * (client.size() / 3);
                client
                    .write_at(addr + 8, &[victim as u8; 8])
                    .expect("two of three");
                assert_eq!(
                    client.read_vec(addr + 8, 8).expect("two of three"),
                    [victim as u8; 8]
                );
            }
            assert_eq!(client.read_vec(0, 4).expect("two of three"), b"kept");
        }
        cluster.start_server((victim + 1) % SERVERS);
        cluster.wait_until_serving();
    }
}

/// Data that a restore sends to one server also goes to replicas, to which the restore does not
/// connect. When that server dies, none of them may treat the memory as complete, nor may a server
/// that is rebuilt from them.
#[test]
fn an_interrupted_restore_stays_closed_on_all_replicas() {
    let mut cluster = Setup::new(SERVERS, "8MiB").replicated(3).start();
    cluster.wait_until_serving();
    let client = cluster.client();
    let mut saved = vec![0; client.size() as usize];
    fastrand::Rng::with_seed(1).fill(&mut saved);
    client.write_at(0, &saved).expect("three of three");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    client.fill(0, client.size(), 7).expect("three of three");
    let written = |client: &Client| {
        client.admin().statuses()[0]
            .as_ref()
            .map_or(0, |status| status.counters.bytes.written)
    };
    let before = written(&client);
    let restoring = cluster
        .command(&["restore", path.trim()])
        .stderr(Stdio::piped())
        .spawn()
        .expect("a process");
    wait_until("it writes", || written(&client) > before);
    cluster.kill_server(0);
    let restored = restoring.wait_with_output().expect("it ends");
    assert!(
        !restored.status.success(),
        "without the server that it writes to: {restored:?}"
    );
    let is_closed = |id: u32| {
        client.admin().statuses()[id as usize]
            .as_ref()
            .is_ok_and(|status| status.state == mcomp_client::admin::ServerState::Restoring)
    };
    assert!(
        is_closed(1) && is_closed(2),
        "{:?}",
        client.admin().statuses()
    );
    lose_memory(&mut cluster, 2);
    wait_until("new memory is closed like that of the others", || {
        is_closed(2)
    });
    cluster.start_server(0);
    assert!(is_closed(0), "{:?}", client.admin().statuses());
    // One server has just restarted and another is being rebuilt, so the majority may take a
    // moment.
    wait_until("the next restore goes through", || {
        cluster.run(&["restore", path.trim()]).status.success()
    });
    cluster.wait_until_serving();
    assert!(
        cluster
            .client()
            .read_vec(0, client.size())
            .expect("three of three")
            == saved
    );
}

/// Closes a server's memory for a restore, which runs until the returned connection is dropped.
fn begin_restore(cluster: &Cluster, id: u32) -> Peer {
    let hello = raw::hello(cluster, id, Role::Admin);
    let mut restorer = Peer::open(&raw::tcp(cluster, id), &hello);
    let begin = control::encode(&control::RestoreBegin {
        restore: uuid::Uuid::from_u128(1),
    });
    let reply = restorer.call(Kind::RestoreBegin as u8, 2, &begin);
    assert_eq!(reply.status(), Status::Ok);
    restorer
}

#[test]
fn a_replica_that_restarts_empty_during_a_stalled_restore_serves_after_its_abort() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    client.write_at(0, b"kept").expect("three of three");
    let restorers = [0, 1, 2].map(|id| begin_restore(&cluster, id));
    lose_memory(&mut cluster, 2);

    // No event marks a timeout that doesn't fire, so we watch for longer than `RESTORE_TIMEOUT`.
    let stalled_until = Instant::now() + Duration::from_secs(7);
    wait_until("the restore has stalled for long enough", || {
        if let Ok(status) = client.admin().status(2) {
            assert!(!status.problems.iter().any(Problem::is_interrupted_restore));
        }
        Instant::now() >= stalled_until
    });
    drop(restorers);

    cluster.wait_until_serving();
    cluster.kill_server(0);
    assert_eq!(client.read_vec(0, 4).expect("two of three"), b"kept");
}

#[test]
fn timed_the_writes_of_a_restore_are_repeated_if_the_replicas_are_too_slow() {
    let cluster = Setup::new(3, "1MiB")
        .replicated(3)
        .with("[client]\ntimeout = '60s'")
        .start();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data: Vec<u8> = (0..200_000_u32).map(|index| (index % 251) as u8).collect();
    let mut restorer = client.admin().dedicated(0).expect("it runs");
    cluster.freeze_server(1);
    cluster.freeze_server(2);
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            restorer.write(0, &data)?;
            restorer.fill(1 << 19, 100_000, 7)?;
            restorer.finish()
        });
        // The fault is this delay, in which both requests run out of time.
        std::thread::sleep(3 * mcomp_wire::timeouts::OP_TIMEOUT.get());
        cluster.signal_server(1, Signal::CONT);
        cluster.signal_server(2, Signal::CONT);
        writes.join().expect("no panic").expect("they are repeated");
    });
    assert!(client.read_vec(0, 200_000).expect("a read") == data);
    assert!(client.read_vec(1 << 19, 100_000).expect("a read") == [7; 100_000]);
}

/// The error matters to a scratch cluster, which retries after an outage but otherwise deletes its
/// memory.
#[test]
fn an_exit_snapshot_gives_up_only_if_most_replicas_report_an_interrupted_restore() {
    let cluster = setup().start();
    cluster.wait_until_serving();
    let client = cluster.client();
    let interrupt_restore = |id: u32| {
        let mut restorer = begin_restore(&cluster, id);
        let write = raw::body(&Request::Write {
            addr: 0,
            data: b"half",
        });
        // The attempt is enough to make the restore irreversible on this server.
        restorer.call(Kind::Write as u8, 3, &write);
        drop(restorer);
        wait_until("the server reports the interruption", || {
            let problems = client.admin().status(id).expect("it answers").problems;
            problems.iter().any(Problem::is_interrupted_restore)
        });
    };
    let exit = || {
        let occasion = control::Occasion::Finished;
        mcomp_snapshot::create_for_job(
            &cluster.config(),
            occasion,
            None,
            &Default::default(),
            &mut drop,
            &mut drop,
        )
        .expect_err("it is closed")
    };

    interrupt_restore(0);
    assert!(exit().is_outage());
    interrupt_restore(1);
    assert_eq!(exit().kind(), "restoring");
}

/// The server misses more data than can be copied while a cut holds all writers. Other load on the
/// machine may exceed that time too, so the test repeats.
#[test]
fn a_snapshot_succeeds_after_a_server_missed_all_writes() {
    let mut cluster = Setup::new(SERVERS, "32MiB").replicated(3).start();
    cluster.wait_until_serving();
    let client = cluster.client();
    let aborted = || -> u64 {
        let statuses = client.admin().statuses();
        statuses
            .iter()
            .map(|status| {
                status
                    .as_ref()
                    .expect("it answers")
                    .counters
                    .snapshot
                    .aborted
            })
            .sum()
    };
    let data = vec![3; client.size() as usize];
    wait_at_most(4 * TIMEOUT, "it is copied at the first try", || {
        cluster.kill_server(1);
        client.write_at(0, &data).expect("two of three");
        cluster.start_server(1);
        cluster.wait_until_serving();
        let before = aborted();
        cluster.ok(&["snapshot", "create"]);
        aborted() == before
    });
}

#[test]
fn timed_operations_fail_without_a_majority_and_recover() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    client.write_at(0, b"before").expect("three of three");
    cluster.kill_server(1);
    cluster.freeze_server(2);
    for outcome in [
        client.write_at(0, b"lonely"),
        client.read_vec(0, 6).map(drop),
        client.fetch_add(BLOCK, 1).map(drop),
    ] {
        let error = outcome.expect_err("one of three is no majority");
        assert!(
            matches!(error.outcome(), Outcome::Fail | Outcome::Unknown),
            "{error}"
        );
    }
    cluster.exits(69, &["--timeout", "1s", "read", "0", "6"]);
    cluster.signal_server(2, Signal::CONT);
    // Each write of unknown outcome has been executed by now, or never will be.
    let found = client.read_vec(0, 6).expect("two of three");
    assert!(found == b"before" || found == b"lonely", "{found:?}");
    assert!(client.fetch_add(BLOCK, 0).expect("two of three") <= 1);
    cluster.start_server(1);
    cluster.wait_until_serving();
}

/// The thread that learns the result of a write sends the reply. Here no thread ever learns it.
#[test]
fn timed_writes_without_a_majority_report_what_is_known() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    cluster
        .client()
        .write_at(0, b"one")
        .expect("three of three");
    for id in [1, 2] {
        cluster.freeze_server(id);
    }
    let hello = raw::hello(&cluster, 0, Role::Client);
    let write = |addr| raw::body(&Request::Write { addr, data: b"two" });
    // The server has a ballot for the first block. For the second it must ask the others first, so
    // that write certainly has no effect.
    let attempts = [(0, Status::Unknown), (BLOCK, Status::Unavailable)].map(|(addr, status)| {
        let mut peer = Peer::open(&raw::tcp(&cluster, 0), &hello);
        peer.request_named(
            Kind::Write as u8,
            addr,
            RetryId {
                session: 1,
                number: addr + 1,
            },
            &write(addr),
        );
        (peer, addr, status)
    });
    let peers = attempts.map(|(mut peer, addr, status)| {
        let reply = peer.next().expect("a reply");
        assert_eq!(
            (reply.header.request_id, reply.status()),
            (addr, status),
            "{reply:?}"
        );
        peer
    });
    for id in [1, 2] {
        cluster.signal_server(id, Signal::CONT);
    }
    for mut peer in peers {
        wait_until("a majority answers again", || {
            peer.call(Kind::Write as u8, 9, &write(0)).status() == Status::Ok
        });
    }
}

/// The socket may be full when the write is done. The thread that learns its result must not block.
#[test]
fn a_client_that_reads_late_gets_all_replies() {
    let cluster = Setup::new(SERVERS, "512KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let mut peer = Peer::open(
        &raw::unix(&cluster, 0),
        &raw::hello(&cluster, 0, Role::Client),
    );
    // How full the socket is at the end depends on the length.
    for (id, len) in (1..).zip((160 << 10..400 << 10).step_by(16 << 10)) {
        let new = [id as u8; 8];
        peer.request(
            Kind::Read as u8,
            2 * id,
            &raw::body(&Request::Read { addr: BLOCK, len }),
        );
        let (name, write) = (
            RetryId {
                session: 1,
                number: id,
            },
            Request::Write {
                addr: 0,
                data: &new,
            },
        );
        peer.request_named(Kind::Write as u8, 2 * id + 1, name, &raw::body(&write));
        let mut replies = Vec::new();
        // Checks often between two steps, because the write must complete before the peer reads
        // much of the first reply.
        let is_done = |_| client.read_vec(0, 8).expect("three of three") == new;
        while !(0..10).any(is_done) {
            replies.extend(peer.step());
        }
        replies.extend(std::iter::from_fn(|| peer.next()).take(2 - replies.len()));
        let found = |reply: &Frame| (reply.header.request_id, reply.status(), reply.body.len());
        let found: Vec<_> = replies.iter().map(found).collect();
        assert_eq!(
            found,
            [
                (2 * id, Status::Ok, len as usize),
                (2 * id + 1, Status::Ok, 0)
            ],
            "{len} bytes"
        );
    }
}

#[test]
fn a_majority_without_memory_rejects_reads() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    cluster
        .client()
        .write_at(0, b"gone")
        .expect("three of three");
    lose_memory(&mut cluster, 0);
    // The others rebuild this server. Two lost servers at once would be too many.
    cluster.wait_until_serving();
    for victim in [1, 2] {
        cluster.kill_server(victim);
        std::fs::remove_file(cluster.segment_path(victim)).expect("its memory is there");
    }
    cluster.start_server(1);
    cluster.start_server(2);
    let read = cluster.run(&["--timeout", "1s", "read", "0", "4"]);
    assert_ne!(
        read.status.code(),
        Some(0),
        "two of three lost it: {read:?}"
    );
}

/// A reboot does this to all servers of a machine. A server cannot distinguish it from others that
/// start late.
#[test]
fn after_the_loss_of_all_replicas_errors_explain_recovery() {
    let mut cluster = setup().start();
    cluster.wait_until_serving();
    cluster
        .client()
        .write_at(0, b"kept")
        .expect("three of three");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    for id in 0..SERVERS {
        cluster.kill_server(id);
        std::fs::remove_file(cluster.segment_path(id)).expect("its memory is there");
    }
    for id in 0..SERVERS {
        cluster.start_server(id);
    }
    let is_lost = |status: &Result<mcomp_client::admin::ServerStatus, _>| {
        status
            .as_ref()
            .is_ok_and(|status| status.state == mcomp_client::admin::ServerState::MemoryLost)
    };
    wait_until("all know that their memory is lost", || {
        cluster.client().admin().statuses().iter().all(is_lost)
    });
    let cases = [
        (69, vec!["read", "0", "4"]),
        (1, vec!["doctor"]),
        (69, vec!["status"]),
    ];
    for (code, args) in cases {
        let message = cluster.exits(code, &[&["--timeout", "1s"], &args[..]].concat());
        let message =
            String::from_utf8_lossy(&[message.stdout, message.stderr].concat()).into_owned();
        let remedy = if args[0] == "read" {
            "`mcomp health --config /"
        } else {
            "`mcomp restore latest --config /"
        };
        assert!(message.contains(remedy), "{args:?}: {message}");
    }
    cluster.ok(&["restore", path.trim()]);
    assert_eq!(
        cluster.client().read_vec(0, 4).expect("three of three"),
        b"kept"
    );
}

#[test]
fn timed_operations_are_linearizable_under_random_faults() {
    let max = scaled(10_000);
    let seed = seed();
    let mut cluster = setup().breakable().start_servers();
    cluster.wait_until_serving();
    let histories = history::record(&mut cluster, max, seed);
    for (block, history) in histories.iter().enumerate() {
        history
            .check()
            .unwrap_or_else(|error| panic!("block {block}, seed {seed}: {error}"));
    }
}

/// Checks the histories of clients that give up on requests which a proxy delivers late.
fn check_late_requests(setup: Setup, seed: u64) -> Result<(), String> {
    let cluster = setup.start_servers();
    cluster.wait_until_serving();
    let histories = history::record_late_requests(&cluster, scaled(5).max(5), seed);
    histories.iter().try_for_each(history::History::check)
}

#[test]
fn an_abandoned_call_takes_effect_before_the_next_one_or_never() {
    if !has_mutants_or_skip() {
        return;
    }
    let seed = seed();
    for replicas in [1, 3] {
        let setup = || Setup::new(SERVERS, K).replicated(replicas);
        check_late_requests(setup(), seed)
            .unwrap_or_else(|error| panic!("{replicas} replicas, seed {seed}: {error}"));
        let mutant = || setup().env("MCOMP_MUTANT", "ignored-settle");
        let is_detected = (0..5).any(|run| check_late_requests(mutant(), seed + run).is_err());
        assert!(is_detected, "{replicas} replicas, seed {seed}");
    }
}

/// A frozen server does not know yet that the lock has another holder. In its socket is a write of
/// the earlier holder.
#[test]
fn timed_a_late_write_under_a_lost_lock_has_no_effect() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    // The timeout is too short for a request to a second replica.
    let mut impatient = Options::from_config(&cluster.config());
    impatient.timeout = Duration::from_millis(300);
    let impatient = Client::with_options(impatient).expect("a client");
    for home in 0..SERVERS {
        let addr = u64::from(home) * (client.size() / 3);
        let session = client.session().expect("a session");
        let lock = session.lock("late", TIMEOUT).expect("it is free");
        let late = impatient.fenced(lock.fence());
        wait_until("the first holder writes", || {
            late.write_at(addr, b"first holder").is_ok()
        });
        cluster.freeze_server(home);
        let error = late
            .write_at(addr, b"too late....")
            .expect_err("its home does not answer");
        assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
        lock.unlock().expect("two of three");
        let next = client.session().expect("two of three");
        let lock = next.lock("late", TIMEOUT).expect("it is free again");
        let holder = client.fenced(lock.fence());
        holder
            .write_at(addr, b"next holder.")
            .expect("two of three");
        cluster.signal_server(home, Signal::CONT);
        for _ in 0..100 {
            assert_eq!(
                holder.read_vec(addr, 12).expect("three of three"),
                b"next holder."
            );
        }
        lock.unlock().expect("three of three");
    }
}

/// The count is between the acknowledged adds and those plus the ones of unknown outcome. No two
/// adds return the same previous value.
#[test]
fn every_add_is_executed_once_while_servers_are_killed() {
    let max = scaled(3_000).max(400);
    let seed = seed();
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let clients: Vec<Client> = (0..4).map(|_| cluster.client()).collect();
    let (ok, unknown) = (AtomicU64::new(0), AtomicU64::new(0));
    let previous_values = Mutex::new(Vec::new());
    let done = AtomicU64::new(0);
    let work = |adder: usize, stop: &AtomicBool| {
        let mut own = Vec::new();
        while !stop.load(Relaxed) {
            match clients[adder % clients.len()].fetch_add(8, 1) {
                Ok(before) => own.push(before),
                Err(error) if error.outcome() == Outcome::Unknown => {
                    unknown.fetch_add(1, Relaxed);
                }
                Err(_) => {}
            }
            done.fetch_add(1, Relaxed);
        }
        ok.fetch_add(own.len() as u64, Relaxed);
        previous_values
            .lock()
            .expect("no thread has panicked")
            .extend(own);
    };
    let faults = run_with_faults(
        &mut cluster,
        32,
        &work,
        &|| done.load(Relaxed),
        max,
        seed,
        &[Fault::Kill],
    );
    let client = cluster.client();
    let found = client.fetch_add(8, 0).expect("all is well again");
    let (ok, unknown) = (ok.load(Relaxed), unknown.load(Relaxed));
    eprintln!("{ok} adds, {unknown} of unknown outcome, {faults:?}");
    assert!(
        (ok..=ok + unknown).contains(&found),
        "{ok} done, {unknown} unknown, {found} there"
    );
    let mut previous_values = previous_values
        .into_inner()
        .expect("no thread has panicked");
    previous_values.sort_unstable();
    let twice = previous_values.windows(2).find(|pair| pair[0] == pair[1]);
    assert_eq!(twice, None, "two adds returned the same value");
    assert!(faults.kills > 0);
}

/// Eight clients write to their own 16 bytes of one block, and none overwrites another's.
#[test]
fn writes_to_parts_of_a_block_do_not_conflict() {
    let max = scaled(2_000);
    let seed = seed();
    let mut cluster = setup().breakable().start_servers();
    cluster.wait_until_serving();
    let clients: Vec<Client> = (0..8).map(|_| cluster.client()).collect();
    // Written before any fault, because a first write of unknown outcome might leave the field
    // unset.
    let field = |count: u64| [count, !count].map(u64::to_le_bytes).concat();
    clients[0]
        .write_at(2 * BLOCK, &field(0).repeat(8))
        .expect("all are there");
    let done = AtomicU64::new(0);
    let work = |writer: usize, stop: &AtomicBool| {
        let addr = 2 * BLOCK + writer as u64 * 16;
        let client = &clients[writer];
        let mut last = 0_u64;
        for count in 1.. {
            if stop.load(Relaxed) {
                break;
            }
            match client.write_at(addr, &field(count)) {
                Ok(()) => last = count,
                Err(error) if error.outcome() == Outcome::Unknown => {}
                Err(_) => continue,
            }
            if let Ok(found) = client.read_vec(addr, 16) {
                let word = |at: usize| {
                    u64::from_le_bytes(found[at..at + 8].try_into().expect("eight bytes"))
                };
                assert_eq!(
                    word(0),
                    !word(8),
                    "half of a write after {last}, seed {seed}"
                );
                assert!(
                    (last..=count).contains(&word(0)),
                    "{} where {last}..={count} was written, seed {seed}",
                    word(0)
                );
            }
            done.fetch_add(1, Relaxed);
        }
    };
    let all = [
        Fault::Kill,
        Fault::Freeze,
        Fault::Disconnect,
        Fault::LoseMemory,
    ];
    let faults = run_with_faults(
        &mut cluster,
        8,
        &work,
        &|| done.load(Relaxed),
        max,
        seed,
        &all,
    );
    eprintln!("{faults:?}");
}

/// Servers are killed at random, often within a copy. After a restart each accepted value is
/// complete, with its ballot.
#[test]
fn a_replica_killed_in_a_copy_has_no_torn_block() {
    if !has_mutants_or_skip() {
        return;
    }
    let max = scaled(400).max(100);
    let seed = seed();
    let mut cluster = setup().env("MCOMP_STRETCH_COPY_US", "300").start_servers();
    cluster.wait_until_serving();
    let clients: Vec<Client> = (0..4).map(|_| cluster.client()).collect();
    let done = AtomicU64::new(0);
    let work = |writer: usize, stop: &AtomicBool| {
        let client = &clients[writer];
        for count in 0..=u8::MAX {
            if stop.load(Relaxed) {
                break;
            }
            let addr = (u64::from(count) % 3) * BLOCK;
            let _ = client.write_at(addr, &[count; BLOCK as usize]);
            if let Ok(found) = client.read_vec(addr, BLOCK) {
                assert!(
                    found.iter().all(|byte| *byte == found[0]),
                    "a mixed block, seed {seed}"
                );
            }
            done.fetch_add(1, Relaxed);
        }
        while !stop.load(Relaxed) {
            let _ = client.write_at(0, &[writer as u8; BLOCK as usize]);
            done.fetch_add(1, Relaxed);
        }
    };
    let faults = run_with_faults(
        &mut cluster,
        4,
        &work,
        &|| done.load(Relaxed),
        max,
        seed,
        &[Fault::Kill],
    );
    let repaired: u64 = cluster
        .client()
        .admin()
        .statuses()
        .into_iter()
        .flatten()
        .map(|status| status.counters.repaired_blocks)
        .sum();
    eprintln!("{faults:?}, {repaired} blocks finished by the last servers");
    assert!(faults.kills > 0);
}
