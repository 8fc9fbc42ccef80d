//! Reads from segments on this machine: when the client uses them, and that they never return bytes
//! that the server would not return.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mcomp_client::{BatchOutcome, Cluster, Kind, Options, Outcome, Role};
use mcomp_shm::SegmentReader;
use mcomp_wire::control::{CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch};
use mcomp_wire::control::{RestoreBegin, RestoreEnd};
use uuid::Uuid;

use crate::real::TestCluster;

const K: u64 = 16 << 10;

/// Number of requests of a kind that server 0 has executed.
fn executed(cluster: &Cluster, kind: &str) -> u64 {
    cluster
        .admin()
        .status(0)
        .unwrap()
        .counters
        .ops
        .get(kind)
        .copied()
        .unwrap_or(0)
}

pub(crate) fn wait_until(what: &str, mut event: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !event() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::yield_now();
    }
}

fn in_role(servers: &TestCluster, role: Role) -> Cluster {
    let mut options = Options::from_config(&servers.config);
    options.role = role;
    Cluster::with_options(options).unwrap()
}

/// Accepts the empty memory of a server, as an operator does.
fn accept_loss(servers: &TestCluster, server: u32) {
    let mut admin = in_role(servers, Role::Admin)
        .admin()
        .dedicated(server)
        .unwrap();
    wait_until("the server knows of its loss", || {
        admin.call::<_, ()>(Kind::AcceptLoss, &()).is_ok()
    });
}

#[test]
fn reads_on_this_machine_send_no_requests() {
    let servers = TestCluster::start(K, 2, "");
    let cluster = servers.client();
    assert!(
        !cluster.is_local(0).unwrap(),
        "no handshake has named the segment yet"
    );
    let bytes: Vec<u8> = (0..2 * K).map(|at| (at / 7) as u8).collect();
    cluster.write_at(0, &bytes).unwrap();
    assert!(cluster.is_local(0).unwrap() && cluster.is_local(1).unwrap());
    assert!(
        !cluster.is_local(2).is_ok_and(|is| is),
        "there is no server 2"
    );
    for (addr, len) in [
        (0, 1),
        (5, 8),
        (4090, 12),
        (K - 3, 6),
        (0, 2 * K),
        (2 * K, 0),
    ] {
        assert!(
            cluster.read_vec(addr, len).unwrap() == bytes[addr as usize..(addr + len) as usize],
            "{addr} {len}"
        );
    }
    let mut rows = [0; 200];
    cluster.gather(&[8, K - 50], 100, &mut rows).unwrap();
    assert!(rows[..100] == bytes[8..108] && rows[100..] == bytes[K as usize - 50..][..100]);
    assert_eq!(
        (executed(&cluster, "read"), executed(&cluster, "readv")),
        (0, 0)
    );
    assert_eq!(
        cluster.read_vec(2 * K - 1, 2).unwrap_err().kind(),
        "out_of_range"
    );
}

#[test]
fn reads_of_a_batch_send_no_requests_before_a_change() {
    let servers = TestCluster::start(K, 2, "");
    let cluster = servers.client();
    let bytes: Vec<u8> = (0..2 * K).map(|at| (at / 7) as u8).collect();
    cluster.write_at(0, &bytes).unwrap();
    let mut buffer = [0; 100];
    let mut batch = cluster.batch();
    batch
        .read(3, 8)
        .read_into(K - 50, &mut buffer)
        .read(0, 2 * K)
        .read(2 * K - 1, 2)
        .read(9, 0);
    let outcomes = batch.run();
    let read = |range: std::ops::Range<usize>| BatchOutcome::Bytes(bytes[range].to_vec());
    assert_eq!(outcomes[0].as_ref().unwrap(), &read(3..11));
    assert!(
        outcomes[1].as_ref().unwrap() == &BatchOutcome::Done
            && buffer == bytes[K as usize - 50..][..100]
    );
    assert!(outcomes[2].as_ref().unwrap() == &read(0..2 * K as usize));
    assert_eq!(outcomes[3].as_ref().unwrap_err().kind(), "out_of_range");
    assert_eq!(outcomes[4].as_ref().unwrap(), &read(0..0));
    assert_eq!(executed(&cluster, "batch"), 0);
    // Each read sees the changes before it, and none after it.
    let mut batch = cluster.batch();
    batch
        .read(0, 3)
        .read(K, 1)
        .write(0, b"new")
        .read(0, 3)
        .fill(0, 3, 7)
        .read(0, 3);
    let outcomes: Vec<_> = batch.run().into_iter().map(Result::unwrap).collect();
    let bytes_of = |item: usize| {
        if let BatchOutcome::Bytes(bytes) = &outcomes[item] {
            &bytes[..]
        } else {
            &[]
        }
    };
    assert_eq!(
        [0, 1, 3, 5].map(bytes_of),
        [&bytes[..3], &bytes[K as usize..][..1], b"new", &[7; 3]]
    );
    assert_eq!(executed(&cluster, "batch"), 1);
}

#[test]
fn the_option_segment_turns_local_reads_off() {
    let servers = TestCluster::start(K, 1, "segment = false");
    let cluster = servers.client();
    cluster.write_at(0, b"x").unwrap();
    assert_eq!(cluster.read_vec(0, 1).unwrap(), b"x");
    assert!(!cluster.is_local(0).unwrap());
    assert_eq!(executed(&cluster, "read"), 1);
}

#[test]
fn a_stopped_servers_segment_is_detached_and_found_again() {
    let mut servers = TestCluster::start(K, 1, "timeout = \"300ms\"");
    let cluster = servers.client();
    cluster.write_at(0, b"kept").unwrap();
    assert_eq!(cluster.read_vec(0, 4).unwrap(), b"kept");
    assert!(cluster.is_local(0).unwrap());
    servers.stop_one(0);
    wait_until("the client notices", || {
        cluster
            .read_vec(0, 4)
            .is_err_and(|error| error.kind() == "unavailable")
    });
    servers.start_one(0);
    assert_eq!(cluster.read_vec(0, 4).unwrap(), b"kept");
    assert!(cluster.is_local(0).unwrap());
}

#[test]
fn a_replaced_segment_is_never_read_again() {
    let mut servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    cluster.write_at(0, b"old").unwrap();
    assert_eq!(cluster.read_vec(0, 3).unwrap(), b"old");
    servers.stop_one(0);
    mcomp_shm::purge(servers.config.name()).unwrap();
    servers.start_one(0);
    for _ in 0..3 {
        assert_eq!(
            cluster.read_vec(0, 3).unwrap_err().kind(),
            "stale_epoch",
            "the program knows only the old memory"
        );
        assert_eq!(
            cluster.write_at(0, b"late").unwrap_err().kind(),
            "stale_epoch"
        );
    }
    accept_loss(&servers, 0);
    cluster.reconnect();
    assert_eq!(
        cluster.read_vec(0, 3).unwrap(),
        [0; 3],
        "new memory is zeros"
    );
    assert!(cluster.is_local(0).unwrap());
    cluster.write_at(0, b"new").unwrap();
    assert_eq!(cluster.read_vec(0, 3).unwrap(), b"new");
}

#[test]
fn a_restore_stops_local_reads_until_a_reconnect() {
    let servers = TestCluster::start(K, 1, "");
    let cluster = servers.client();
    cluster.write_at(0, b"old").unwrap();
    assert_eq!(cluster.read_vec(0, 3).unwrap(), b"old");
    let mut admin = in_role(&servers, Role::Admin).admin().dedicated(0).unwrap();
    let restore = Uuid::new_v4();
    admin
        .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
        .unwrap();
    admin.write(0, b"half").unwrap();
    admin.finish().unwrap();
    assert_eq!(cluster.read_vec(0, 3).unwrap_err().kind(), "restoring");
    let restore_epoch = admin.welcome().restore_epoch + 1;
    admin
        .call::<_, ()>(
            Kind::RestoreEnd,
            &RestoreEnd {
                restore,
                restore_epoch,
                is_handle_only: false,
            },
        )
        .unwrap();
    for _ in 0..3 {
        assert_eq!(cluster.read_vec(0, 3).unwrap_err().kind(), "stale_epoch");
    }
    cluster.reconnect();
    assert_eq!(cluster.read_vec(0, 4).unwrap(), b"half");
    assert_eq!(cluster.read_vec(0, 4).unwrap(), b"half");
    assert!(cluster.is_local(0).unwrap());
}

/// Restores all servers to the next restore epoch, without writing.
fn restore(servers: &TestCluster, n: u32) {
    let admin = in_role(servers, Role::Admin);
    let mut servers: Vec<_> = (0..n)
        .map(|server| admin.admin().dedicated(server).unwrap())
        .collect();
    let restore_epoch = servers
        .iter()
        .map(|server| server.welcome().restore_epoch)
        .max()
        .unwrap()
        + 1;
    let restore = Uuid::new_v4();
    for server in &mut servers {
        server
            .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
            .unwrap();
    }
    for server in &mut servers {
        server
            .call::<_, ()>(
                Kind::RestoreEnd,
                &RestoreEnd {
                    restore,
                    restore_epoch,
                    is_handle_only: false,
                },
            )
            .unwrap();
    }
}

#[test]
fn a_restore_is_noticed_at_a_newly_connected_server() {
    for segment in ["segment = true", "segment = false"] {
        let servers = TestCluster::start(K, 3, segment);
        let cluster = servers.client();
        cluster.read_vec(K, 8).unwrap();
        restore(&servers, 3);
        let error = cluster.write_at(0, b"from before").unwrap_err();
        assert_eq!(
            (error.kind(), error.outcome()),
            ("stale_epoch", Outcome::Fail),
            "{segment}"
        );
        assert_eq!(
            cluster.read_vec(2 * K, 8).unwrap_err().kind(),
            "stale_epoch",
            "{segment}"
        );
        cluster.reconnect();
        assert_eq!(cluster.read_vec(0, 11).unwrap(), [0; 11], "{segment}");
    }
}

#[test]
fn a_server_with_new_memory_does_not_affect_others() {
    let mut servers = TestCluster::start(K, 2, "");
    restore(&servers, 2);
    servers.stop_one(1);
    std::fs::remove_file(format!("/dev/shm/mcomp.{}.1", servers.config.name())).unwrap();
    servers.start_one(1);
    accept_loss(&servers, 1);
    for order in [[0, 1], [1, 0]] {
        let cluster = servers.client();
        for server in order {
            cluster.write_at(server * K, b"x").unwrap();
        }
        assert_eq!(cluster.read_vec(K - 1, 2).unwrap(), b"\0x", "{order:?}");
    }
}

#[test]
fn no_local_read_returns_later_writes_during_a_cut() {
    let servers = TestCluster::start(K, 1, "[snapshot]\nhold_max = \"10s\"");
    let (reader, writer) = (servers.client(), servers.client());
    writer.write_at(0, b"before").unwrap();
    assert_eq!(reader.read_vec(0, 6).unwrap(), b"before");
    assert_eq!(reader.read_vec(0, 6).unwrap(), b"before");
    assert!(reader.is_local(0).unwrap());
    let reads = executed(&reader, "read");

    let mut master = in_role(&servers, Role::Node).admin().dedicated(0).unwrap();
    let cut = Uuid::new_v4();
    let prepared: CutPrepared = master.call(Kind::CutPrepare, &CutPrepare { cut }).unwrap();
    let epoch = prepared.restore_epoch + 1;
    master
        .call::<_, ()>(Kind::CutSwitch, &CutSwitch { cut, epoch })
        .unwrap();

    let has_read = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write_at(0, b"after!").unwrap());
        let raw = SegmentReader::open(servers.config.name(), 0).unwrap();
        let mut bytes = [0; 6];
        wait_until("the write is in memory", || {
            raw.read_into(raw.span(0, 6).unwrap(), &mut bytes).is_ok() && &bytes == b"after!"
        });
        let read = scope.spawn(|| {
            let found = reader.read_vec(0, 6).unwrap();
            has_read.store(true, Ordering::SeqCst);
            found
        });
        let status = servers.client();
        wait_until("the read is at the server", || {
            has_read.load(Ordering::SeqCst) || executed(&status, "read") > reads
        });
        assert!(
            !has_read.load(Ordering::SeqCst),
            "a read returned while the cut held replies"
        );
        let released: CutReleased = master.call(Kind::CutRelease, &CutRelease { cut }).unwrap();
        assert!(released.held_us > 0);
        assert_eq!(read.join().unwrap(), b"after!");
    });
    master
        .call::<_, u64>(Kind::CutEnd, &CutEnd { cut, failure: None })
        .unwrap();
    assert_eq!(reader.read_vec(0, 6).unwrap(), b"after!");
    assert!(
        reader.is_local(0).unwrap(),
        "the segment stays attached after a cut"
    );
}

#[test]
fn the_first_call_to_a_dead_server_fails_as_unavailable() {
    let mut servers = TestCluster::start(K, 1, "");
    servers.client().write_at(0, b"x").unwrap();
    servers.stop_one(0);
    let error = servers.client().read_vec(0, 1).unwrap_err();
    assert_eq!(
        (error.kind(), error.outcome()),
        ("unavailable", Outcome::Fail)
    );
}
