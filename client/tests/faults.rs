//! Each test causes a fault, and checks the outcome, the kind of error, and the memory.

use std::net::TcpListener;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mcomp_client::{AtomicOp, BatchOutcome, Cluster, Error, Options, Outcome, Space};
use mcomp_test_support::scratch::ScratchCluster;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Kind, Status, limits};

use crate::fake::{Act, Connect, FakeServer};

#[test]
fn an_atomic_is_executed_once_if_its_reply_is_lost() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    assert_eq!(cluster.fetch_add(0, 1).unwrap(), 0);
    for before in 1..20 {
        fake.once(Act::CloseAfter);
        assert_eq!(
            cluster.fetch_add(0, 1).unwrap(),
            before,
            "the stored reply is returned"
        );
    }
    assert_eq!(cluster.fetch_add(0, 0).unwrap(), 20);
}

#[test]
fn reads_survive_broken_connections() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.write_at(10, b"kept").unwrap();
    let mut closed = 0;
    fake.script(move |_| {
        closed += 1;
        if closed <= 2 {
            Act::CloseBefore
        } else {
            Act::Serve
        }
    });
    assert_eq!(cluster.read_vec(10, 4).unwrap(), b"kept");
}

#[test]
fn a_write_interrupted_by_a_restart_is_unknown_without_a_progress_record() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.write_at(0, b"before").unwrap();
    let state = std::sync::Arc::clone(&fake.state);
    fake.script(move |_| {
        state.incarnation.store(9, Ordering::Relaxed);
        Act::CloseAfter
    });
    let error = cluster.write_at(0, b"after!").unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome(), error.exit_code()),
        ("unknown", Outcome::Unknown, 2)
    );
    assert!(error.to_string().contains("127.0.0.1:"), "{error}");
}

#[test]
fn requests_of_a_stopping_server_go_to_the_next_one() {
    let fake = FakeServer::start(2048);
    let cluster = fake.client();
    for before in 0..20 {
        fake.once(Act::Stop);
        assert_eq!(
            cluster.fetch_add(0, 1).unwrap(),
            before,
            "executed once, before or after the restart"
        );
    }
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        if count % 5 == 3 {
            Act::Stop
        } else {
            Act::Serve
        }
    });
    // Many requests are in flight, with and without a reply.
    let data: Vec<u8> = (0..8u32 << 20).map(|at| (at >> 9) as u8).collect();
    cluster.write_at(0, &data).unwrap();
    assert_eq!(cluster.read_vec(0, data.len() as u64).unwrap(), data);
}

/// The report of a stopping server is about one connection, and not about requests on earlier ones.
#[test]
fn a_stopping_server_reports_only_about_one_connection() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    assert_eq!(cluster.fetch_add(0, 1).unwrap(), 0);
    let mut acts = [Act::CloseAfter, Act::Stop].into_iter();
    fake.script(move |_| acts.next().unwrap_or(Act::Serve));
    let error = cluster.fetch_add(0, 1).unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert_eq!(cluster.fetch_add(0, 0).unwrap(), 2);
}

#[test]
fn an_idle_connection_is_checked_before_sending() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.write_at(0, b"before").unwrap();
    fake.restart();
    // Longer than FRESH_MS, after which the client checks an idle socket. There is no event to wait
    // for.
    let idle_since = Instant::now();
    while idle_since.elapsed() < Duration::from_millis(150) {
        std::thread::yield_now();
    }
    cluster.write_at(0, b"after!").unwrap();
    assert_eq!(fake.state.handshakes.load(Ordering::Relaxed), 2);
}

#[test]
fn no_reply_is_a_timeout_for_reads_and_unknown_for_writes() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.timeout = Duration::from_millis(100);
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::NoReply);
    let read = cluster.read_vec(0, 8).unwrap_err();
    assert_eq!(
        (read.kind(), read.outcome(), read.exit_code()),
        ("timeout", Outcome::Fail, 124)
    );
    let write = cluster.write_at(0, b"x").unwrap_err();
    assert_eq!((write.kind(), write.exit_code()), ("unknown", 2));
    fake.script(|_| Act::Serve);
    assert_eq!(
        cluster.read_vec(0, 1).unwrap(),
        b"x",
        "failed connections are not reused"
    );
    cluster.write_at(0, b"y").unwrap();
    assert_eq!(
        fake.state.settlements.load(Ordering::Relaxed),
        1,
        "only the abandoned write is settled, and only once"
    );
}

#[test]
fn rejections_keep_their_kind_and_their_connection() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.admin().stop_waiting();
    for (status, kind) in [
        (Status::Busy, "busy"),
        (Status::Restoring, "restoring"),
        (Status::MemoryLost, "memory_lost"),
        (Status::Torn, "torn"),
        (Status::Denied, "denied"),
        (Status::ResultLost, "unknown"),
        (Status::Full, "full"),
    ] {
        fake.once(Act::Reject(status));
        assert_eq!(cluster.write_at(0, b"x").unwrap_err().kind(), kind);
    }
    assert_eq!(fake.state.handshakes.load(Ordering::Relaxed), 1);
}

#[test]
fn a_call_waits_for_a_busy_server() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    fake.once(Act::Reject(Status::Busy));
    assert_eq!(cluster.fetch_add(0, 1).unwrap(), 0);
    fake.script(|_| Act::Reject(Status::Busy));
    let error = cluster.fetch_add(0, 1).unwrap_err();
    assert_eq!((error.kind(), error.outcome()), ("busy", Outcome::Fail));
    fake.script(|_| Act::Serve);
    assert_eq!(cluster.fetch_add(0, 0).unwrap(), 1);
}

#[test]
fn a_reply_to_another_request_is_rejected() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    fake.once(Act::WrongId);
    assert_eq!(cluster.read_vec(0, 8).unwrap_err().kind(), "protocol");
    fake.once(Act::WrongId);
    assert_eq!(
        cluster.write_at(0, b"x").unwrap_err().kind(),
        "unknown",
        "it may have been executed"
    );
    assert_eq!(cluster.read_vec(0, 1).unwrap(), b"x");
}

#[test]
fn calls_fail_after_a_restore_until_a_reconnect() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    let other = cluster.clone();
    cluster.write_at(0, b"old").unwrap();
    fake.state.restore_epoch.store(2, Ordering::Relaxed);
    let error = cluster.write_at(0, b"stale").unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome(), error.exit_code()),
        ("stale_epoch", Outcome::Fail, 75)
    );
    assert_eq!(
        other.read_vec(0, 3).unwrap_err().kind(),
        "stale_epoch",
        "clones fail too"
    );
    cluster.reconnect();
    assert_eq!(other.read_vec(0, 3).unwrap(), b"old");
}

#[test]
fn a_new_connection_notices_a_restore() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.write_at(0, b"old").unwrap();
    fake.state.restore_epoch.store(2, Ordering::Relaxed);
    fake.restart();
    assert_eq!(cluster.read_vec(0, 3).unwrap_err().kind(), "stale_epoch");
}

/// Two servers with one block each, and their client.
fn two() -> (FakeServer, FakeServer, Cluster) {
    let (left, right) = (FakeServer::start(1), FakeServer::start(1));
    let addresses = [
        left.options().servers[0].clone(),
        right.options().servers[0].clone(),
    ];
    let mut options = Options::new("fake", Space::new(4096, 2).unwrap(), addresses);
    options.unix = false;
    (left, right, Cluster::with_options(options).unwrap())
}

/// At the next request to `fake`, simulates a restore of both servers and a reconnect of the
/// program.
fn restore_at(fake: &FakeServer, both: [&FakeServer; 2], cluster: &Cluster, act: Act) {
    let (state, cluster) = (
        both.map(|fake| std::sync::Arc::clone(&fake.state)),
        cluster.clone(),
    );
    let mut first = true;
    fake.script(move |_| {
        if !std::mem::take(&mut first) {
            return Act::Serve;
        }
        for state in state.iter() {
            state.restore_epoch.store(2, Ordering::Relaxed);
        }
        cluster.reconnect();
        act
    });
}

#[test]
fn a_copy_does_not_carry_bytes_over_a_reconnect() {
    let (left, right, cluster) = two();
    cluster.write_at(0, b"old").unwrap();
    restore_at(&left, [&left, &right], &cluster, Act::Serve);
    let error = cluster.copy(0, 4096, 3).unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome()),
        ("stale_epoch", Outcome::Fail),
        "{error}"
    );
    assert_eq!(cluster.read_vec(4096, 3).unwrap(), [0; 3]);
    restore_at(&left, [&left, &right], &cluster, Act::Serve);
    let mut found = Vec::new();
    let error = cluster.copy_to(0, 8192, &mut found, |_| {}).unwrap_err();
    assert_eq!(
        error.kind(),
        "stale_epoch",
        "the result would mix old and new memory: {error}"
    );
}

#[test]
fn an_old_failure_does_not_end_a_new_reconnect_epoch() {
    let (left, right, cluster) = two();
    cluster.write_at(0, b"old").unwrap();
    restore_at(
        &left,
        [&left, &right],
        &cluster,
        Act::Reject(Status::StaleEpoch),
    );
    assert_eq!(
        cluster.write_at(0, b"stale").unwrap_err().kind(),
        "stale_epoch"
    );
    assert_eq!(
        cluster.read_vec(0, 3).unwrap(),
        b"old",
        "the program has already reconnected"
    );
}

#[test]
fn a_restore_that_ends_is_noticed_at_a_new_server() {
    let (left, right, cluster) = two();
    cluster.read_vec(4096, 3).unwrap();
    // The restore has ended on the left server, and not yet on the right one.
    left.state.restore_epoch.store(2, Ordering::Relaxed);
    right.script(|_| Act::Reject(Status::Restoring));
    let error = cluster.write_at(0, b"stale").unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome()),
        ("restoring", Outcome::Fail)
    );
    right.script(|_| Act::Serve);
    right.state.restore_epoch.store(2, Ordering::Relaxed);
    assert_eq!(
        cluster.write_at(0, b"stale").unwrap_err().kind(),
        "stale_epoch"
    );
    cluster.reconnect();
    assert_eq!(cluster.read_vec(0, 5).unwrap(), [0; 5]);
}

#[test]
fn a_dead_server_fails_the_call_before_anything_is_sent() {
    let stopped = ScratchCluster::create().unwrap();
    let address = stopped.address(0);
    let alive = FakeServer::start(1);
    let space = Space::new(4096, 2).unwrap();
    let mut options = Options::new(
        "fake",
        space,
        [alive.options().servers[0].clone(), address.clone()],
    );
    options.unix = false;
    options.timeout = Duration::from_millis(500);
    let cluster = Cluster::with_options(options).unwrap();
    let error = cluster.write_at(4090, &[1; 12]).unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome(), error.exit_code()),
        ("unavailable", Outcome::Fail, 69)
    );
    assert!(error.to_string().contains(&address), "{error}");
    assert_eq!(
        cluster.read_vec(4090, 6).unwrap(),
        [0; 6],
        "nothing was sent to the running server"
    );
}

#[test]
fn a_server_without_a_handshake_is_a_timeout() {
    let mute = TcpListener::bind("127.0.0.1:0").unwrap();
    let space = Space::new(4096, 1).unwrap();
    let mut options = Options::new("fake", space, [mute.local_addr().unwrap().to_string()]);
    (options.unix, options.connect_timeout) = (false, Duration::from_millis(50));
    let error = Cluster::with_options(options)
        .unwrap()
        .write_at(0, b"x")
        .unwrap_err();
    assert!(matches!(error, Error::Timeout(_)), "{error}");
    assert_eq!(error.server().unwrap().server, 0);
}

#[test]
fn waiting_for_a_connection_ends_with_the_timeout() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    (options.max_connections, options.timeout) = (1, Duration::from_millis(300));
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::NoReply);
    let kinds: Vec<_> = std::thread::scope(|scope| {
        let calls: Vec<_> = (0..2)
            .map(|_| scope.spawn(|| cluster.read_vec(0, 1).unwrap_err().kind()))
            .collect();
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    });
    assert_eq!(kinds, ["timeout"; 2]);
}

#[test]
fn a_long_write_survives_many_broken_connections() {
    let fake = FakeServer::start(2048);
    let cluster = fake.client();
    // The server stores a session with its first change.
    cluster.write_at(0, &[1]).unwrap();
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        if count % 7 == 3 {
            Act::CloseAfter
        } else {
            Act::Serve
        }
    });
    let data: Vec<u8> = (0..8u32 << 20).map(|at| (at >> 9) as u8).collect();
    cluster.write_at(0, &data).unwrap();
    assert_eq!(cluster.read_vec(0, data.len() as u64).unwrap(), data);
}

#[test]
fn a_partly_failed_write_is_unknown() {
    let fake = FakeServer::start(1024);
    let cluster = fake.client();
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        if count == 2 {
            Act::Reject(Status::Torn)
        } else {
            Act::Serve
        }
    });
    let error = cluster.write_at(0, &[7; 4 << 20]).unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(
        error.to_string().contains("by script"),
        "the error names the failed part: {error}"
    );
}

#[test]
fn no_item_of_a_rejected_frame_succeeds() {
    let fake = FakeServer::start(256);
    let cluster = fake.client();
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        if count == 2 {
            Act::Reject(Status::Torn)
        } else {
            Act::Serve
        }
    });
    // So long that each frame holds five of them.
    let data = vec![5; 200 << 10];
    let mut batch = cluster.batch();
    for _ in 0..18 {
        batch.write(0, data.as_slice());
    }
    let results = batch.run();
    let per_frame = (1 << 20) / (200 << 10);
    assert!(
        results[..per_frame].iter().all(Result::is_ok),
        "the first frame succeeded"
    );
    assert_eq!(results[per_frame].as_ref().unwrap_err().kind(), "torn");
    let in_second = &results[per_frame..2 * per_frame];
    assert!(in_second.iter().all(|result| {
        result
            .as_ref()
            .is_err_and(|error| error.outcome() == Outcome::Fail)
    }));
}

#[test]
fn an_item_with_a_malformed_reply_is_unknown() {
    let fake = FakeServer::start(512);
    let cluster = fake.client();
    let mut acts = [Act::Reject(Status::Torn), Act::Truncate].into_iter();
    fake.script(move |_| acts.next().unwrap_or(Act::Serve));
    // So long that each frame holds five of them.
    let data = vec![5; 200 << 10];
    let per_frame = (1 << 20) / data.len();
    let mut batch = cluster.batch();
    for _ in 0..2 * per_frame {
        batch.write(0, data.as_slice());
    }
    let results = batch.run();
    let outcomes = results[per_frame..]
        .iter()
        .map(|result| result.as_ref().unwrap_err().outcome());
    assert!(
        outcomes.eq([Outcome::Unknown; 5]),
        "the second frame was executed: {:?}",
        results[per_frame]
    );
}

#[test]
fn a_batch_is_executed_once_if_its_reply_is_lost() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    fake.once(Act::Serve);
    cluster.fetch_add(8, 1).unwrap();
    fake.once(Act::CloseAfter);
    let mut batch = cluster.batch();
    batch.atomic(0, AtomicOp::Add, 1).read(0, 8);
    let outcomes: Vec<_> = batch.run().into_iter().map(Result::unwrap).collect();
    assert_eq!(
        outcomes,
        [
            BatchOutcome::Previous(0),
            BatchOutcome::Bytes(1u64.to_le_bytes().to_vec())
        ]
    );
}

#[test]
fn a_partly_executed_item_is_unknown() {
    let (left, right) = (FakeServer::start(1), FakeServer::start(1));
    let space = Space::new(4096, 2).unwrap();
    let addresses = [
        left.options().servers[0].clone(),
        right.options().servers[0].clone(),
    ];
    let mut options = Options::new("fake", space, addresses);
    options.unix = false;
    let cluster = Cluster::with_options(options).unwrap();
    right.once(Act::Reject(Status::Torn));
    let mut batch = cluster.batch();
    batch
        .write(4090, b"both of them".as_slice())
        .write(0, b"left".as_slice());
    let results = batch.run();
    assert_eq!(results[0].as_ref().unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(results[1].as_ref().unwrap(), &BatchOutcome::Done);
}

#[test]
fn a_call_ends_if_the_server_always_closes_connections() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.timeout = Duration::from_millis(300);
    let cluster = Cluster::with_options(options).unwrap();
    fake.script(|_| Act::CloseBefore);
    let read = cluster.read_vec(0, 8).unwrap_err();
    assert_eq!(
        (read.kind(), read.outcome()),
        ("unavailable", Outcome::Fail)
    );
    cluster.write_at(0, b"x").unwrap_err();
}

#[test]
fn a_call_from_before_a_restore_ends_with_a_reconnect() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    cluster.write_at(0, b"old").unwrap();
    let (state, other) = (std::sync::Arc::clone(&fake.state), cluster.clone());
    let mut first = true;
    fake.script(move |_| {
        if !std::mem::take(&mut first) {
            return Act::Serve;
        }
        // During the write: a restore, a reconnect, and a broken connection.
        state.restore_epoch.store(2, Ordering::Relaxed);
        other.reconnect();
        Act::CloseBefore
    });
    let error = cluster.write_at(0, b"stale").unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    cluster.reconnect();
    assert_eq!(
        cluster.read_vec(0, 5).unwrap(),
        b"old\0\0",
        "the write belongs to the memory before the restore"
    );
}

#[test]
fn a_copy_whose_reader_fails_midway_is_unknown() {
    struct FailingReader(usize);
    impl std::io::Read for FailingReader {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            let count = buffer.len().min(self.0);
            buffer[..count].fill(7);
            self.0 -= count;
            if count == 0 {
                Err(std::io::Error::other("torn"))
            } else {
                Ok(count)
            }
        }
    }
    let fake = FakeServer::start(2048);
    let cluster = fake.client();
    let error = cluster
        .copy_from(FailingReader(5 << 20), 0, 8 << 20, |_| {})
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert!(error.to_string().contains("torn"), "{error}");
    let error = cluster
        .copy_from(FailingReader(100), 0, 8 << 20, |_| {})
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome()),
        ("io", Outcome::Fail),
        "{error}"
    );
}

/// The first of two frames is rejected, and another replica gets it.
#[test]
fn a_repeated_frame_does_not_overwrite_a_later_one() {
    let fake = FakeServer::start(1);
    let options = Options::new(
        "fake",
        Space::new(4096, 3).unwrap(),
        vec![fake.state.address.clone(); 3],
    );
    let cluster = Cluster::with_options(Options {
        replicas: 3,
        unix: false,
        ..options
    })
    .unwrap();
    let mut data = vec![1; limits::MAX_RANGES];
    data.push(2);
    fake.once(Act::Reject(Status::Unavailable));
    cluster.scatter(&vec![0; data.len()], 1, &data).unwrap();
    let reader = fake.client();
    assert_eq!(reader.read_vec(0, 1).unwrap(), [2]);
}

/// Under the first id of the batch, the replicas would take the items for new ones, and execute
/// them again.
#[test]
fn items_in_doubt_keep_the_last_retry_id_of_their_batch() {
    let fakes = [1; 3].map(FakeServer::start);
    for fake in &fakes {
        let mut acts = [
            Act::Reject(Status::RetryExpired),
            Act::RejectItems(Status::Unknown),
        ]
        .into_iter();
        fake.script(move |header| match Kind::from_wire(header.kind) {
            Some(Kind::Batch) => acts.next().unwrap_or(Act::Serve),
            Some(Kind::Atomic) => Act::Serve,
            _ => Act::Reject(Status::Unavailable),
        });
    }
    let space = Space::new(fakes[0].state.k, 3).unwrap();
    let options = Options::new(
        "fake",
        space,
        fakes.each_ref().map(|fake| fake.state.address.clone()),
    );
    let cluster = Cluster::with_options(Options {
        replicas: 3,
        unix: false,
        ..options
    })
    .unwrap();
    let mut batch = cluster.batch();
    batch.atomic(0, AtomicOp::Add, 1);
    batch.atomic(8, AtomicOp::Add, 1);
    assert!(batch.run().iter().all(Result::is_ok));

    // On a loaded machine, the client may pass over a slow replica.
    let ids: Vec<RetryId> = fakes
        .iter()
        .flat_map(|fake| fake.state.retry_ids.lock().clone())
        .collect();
    let second_item = ids.iter().max_by_key(|id| id.number).unwrap();
    let of_batch = RetryId {
        number: second_item.number - 1,
        ..*second_item
    };
    assert!(
        ids.iter().filter(|id| **id == of_batch).count() >= 2,
        "the batch and its first item: {ids:?}"
    );
}

/// The home server was not slow in the first round, so it gets only the short timeout in the
/// second.
#[test]
fn a_silent_replica_is_left_soon_after_all_were_unavailable() {
    let fakes = [1; 3].map(FakeServer::start);
    for (fake, later) in fakes.iter().zip([Act::NoReply, Act::Serve, Act::Serve]) {
        let mut is_first = true;
        fake.script(move |header| match Kind::from_wire(header.kind) {
            Some(Kind::Atomic) if !std::mem::take(&mut is_first) => later,
            _ => Act::Reject(Status::Unavailable),
        });
    }
    let space = Space::new(fakes[0].state.k, 3).unwrap();
    let options = Options::new(
        "fake",
        space,
        fakes.each_ref().map(|fake| fake.state.address.clone()),
    );
    let timeout = Duration::from_secs(2);
    let cluster = Cluster::with_options(Options {
        replicas: 3,
        unix: false,
        timeout,
        ..options
    })
    .unwrap();
    cluster.fetch_add(0, 1).unwrap();
}

#[test]
fn an_endless_timeout_is_rejected() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.timeout = Duration::MAX;
    options.connect_timeout = Duration::MAX;
    assert!(Cluster::with_options(options).is_err_and(|error| error.kind() == "config"));
}
