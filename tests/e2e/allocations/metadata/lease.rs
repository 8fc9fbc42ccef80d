//! Leases, used through the command line, the shell and the library.
//!
//! These tests do not depend on timing: a lease is either so short that it ends while the test
//! polls, or so long that it outlasts the test until it is shortened by a renewal.

use std::fs;
use std::time::{Duration, Instant};

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Error, Status};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{allocation_table, json_of, number, rejection, text};
use crate::commands::shell::Shell;
use crate::harness::{Cluster, Setup, freeze, scaled, send_signal, wait_until};

/// Bytes of memory in each server.
const K: u64 = 64 << 10;

fn cluster() -> Cluster {
    Setup::new(2, &K.to_string()).start_servers()
}

/// Allocates memory under a lease of one hour, and returns the reply.
fn lease(cluster: &Cluster, size: u64) -> Value {
    json_of(cluster, 0, &["lease", &size.to_string(), "1h"])
}

/// Makes a lease expire.
fn expire(cluster: &Cluster, id: &str) {
    cluster.ok(&["lease", "renew", id, "1ms"]);
    wait_until("the lease has run out", || {
        json_of(cluster, 0, &["stat"])["leases"] == 0
    });
}

#[test]
fn smoke_leased_memory_is_usable_until_the_release() {
    let cluster = Setup::new(1, &(2 * K).to_string()).start_servers();
    let id = String::from_utf8(cluster.ok(&["lease", "64", "1h"])).expect("text");
    let id = id.trim();
    assert_eq!(cluster.ok(&["lease", "get", id]), [0; 64]);
    cluster.ok(&["lease", "set", id, "hello"]);
    assert!(cluster.ok(&["lease", "get", id]).starts_with(b"hello\0"));
    cluster.ok(&["lease", "set", id, &"x".repeat(64)]);
    let message = rejection(
        &cluster,
        64,
        "too_large",
        &["lease", "set", id, &"y".repeat(65)],
    );
    assert!(
        message.contains("65") && message.contains("64"),
        "{message}"
    );
    assert_eq!(
        cluster.ok(&["lease", "get", id]),
        [b'x'; 64],
        "nothing of it was written"
    );

    let listed = json_of(&cluster, 0, &["lease", "ls"]);
    assert_eq!(
        (
            &listed["allocations"][0]["lease"],
            &listed["allocations"][0]["size"]
        ),
        (&json!(id), &json!(64))
    );
    let hour = number(&listed["allocations"][0], "remaining_ms");
    let renewed = json_of(&cluster, 0, &["lease", "renew", id, "2h"]);
    assert_eq!(number(&renewed, "remaining_ms"), 7_200_000);
    assert!(hour <= 3_600_000, "{listed}");

    assert_eq!(
        number(&json_of(&cluster, 0, &["lease", "release", id]), "size"),
        64
    );
    for args in [
        &["get", id][..],
        &["set", id, "z"],
        &["renew", id, "5s"],
        &["release", id],
    ] {
        let message = rejection(&cluster, 75, "no_lease", &[&["lease"], args].concat());
        assert!(message.contains(id), "{message}");
    }
    cluster.ok(&["alloc", &(2 * K).to_string()]);
}

#[test]
fn the_shell_allocates_renews_and_releases_leases() {
    let cluster = cluster();
    let mut shell = Shell::start(&cluster);
    let allocation = shell.ok(json!({"op": "alloc", "size": 64, "lease_ms": 3_600_000}));
    let (addr, id) = (
        number(&allocation, "addr"),
        text(&allocation, "lease").to_owned(),
    );
    let fence = json!({"id": id, "number": number(&allocation, "fence")});
    shell.ok(json!({"op": "write", "addr": addr, "text": "fenced", "fence": fence}));
    let message = shell.rejection(
        "fenced",
        json!({"op": "write", "addr": addr, "text": "bare"}),
    );
    assert!(message.contains(&id), "{message}");
    // All other operations that change memory need the fence too.
    for (change, value) in [
        (
            json!({"op": "fill", "addr": addr + 8, "len": 8, "byte": 1}),
            Value::Null,
        ),
        (
            json!({"op": "copy", "from": addr + 16, "to": addr + 8, "len": 8}),
            Value::Null,
        ),
        (json!({"op": "add", "addr": addr + 8, "delta": 3}), json!(0)),
        (json!({"op": "swap", "addr": addr + 8, "new": 4}), json!(3)),
        (
            json!({"op": "cas", "addr": addr + 8, "old": 4, "new": 5}),
            json!(4),
        ),
    ] {
        shell.rejection("fenced", change.clone());
        let mut shown = change;
        shown["fence"] = fence.clone();
        assert_eq!(shell.ok(shown)["value"], value);
    }
    let renewed = shell.ok(json!({"op": "renew", "lease": id, "lease_ms": 7_200_000}));
    assert!(number(&renewed, "deadline_ms") >= 7_200_000, "{renewed}");
    assert!(
        cluster.ok(&["lease", "get", &id]).starts_with(b"fenced\0"),
        "the id is enough to read"
    );
    shell.rejection("fenced", json!({"op": "free", "addr": addr}));
    shell.ok(json!({"op": "release", "lease": id}));
    // The memory server may learn of the release a little later.
    let late = json!({"op": "write", "addr": addr, "text": "late", "fence": fence});
    wait_until("the server knows that the lease has ended", || {
        shell.call(late.clone())["outcome"] != "ok"
    });
    shell.rejection("fenced", late);
    shell.rejection(
        "no_lease",
        json!({"op": "renew", "lease": id, "lease_ms": 5}),
    );
    shell.ok(json!({"op": "write", "addr": addr, "text": "free"}));
    shell.end();
}

#[test]
fn a_lease_ends_on_time_in_an_idle_cluster() {
    const TTL: Duration = Duration::from_millis(400);
    let cluster = cluster();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let begun = Instant::now();
    let spec = AllocationSpec {
        size: 100,
        lease_ms: Some(TTL.as_millis() as u64),
        ..AllocationSpec::default()
    };
    let allocation = session.allocate(spec).expect("there is room");
    session.close().expect("it lived");
    // Each server reports its own applied index, so these requests cause no messages between
    // servers. The leader has seen the session's end; the lease's end is the next entry.
    let applied = |id| client.admin().consensus(id).expect("a report").applied;
    let done = applied(0).max(applied(1));
    wait_until("the servers have ended the lease", || applied(0) > done);
    let took = begun.elapsed();
    // The servers count whole milliseconds.
    assert!(
        took + Duration::from_millis(1) > TTL,
        "a lease of {TTL:?} ended after {took:?}"
    );
    assert_eq!(client.allocations().expect("the table"), []);
    wait_until("its memory needs no fence", || {
        client.write_at(allocation.addr, b"any client").is_ok()
    });
}

#[test]
fn memory_is_free_again_after_its_leases_expire() {
    let cluster = cluster();
    let whole = lease(&cluster, 2 * K);
    rejection(&cluster, 73, "full", &["lease", "1", "5s"]);
    expire(&cluster, text(&whole, "lease"));
    let client = cluster.client();

    // Allocations of many sizes leave one contiguous range when all of them have expired, in any
    // order.
    let session = client.session().expect("a session");
    let spec = |size| AllocationSpec {
        size,
        lease_ms: Some(3_600_000),
        ..AllocationSpec::default()
    };
    let sizes = [1, 17, 300, 4096, 5000, 9000, 2048, 64];
    let pieces: Vec<_> = sizes
        .iter()
        .cycle()
        .map_while(|size| session.allocate(spec(*size)).ok())
        .collect();
    assert!(pieces.len() > 30, "{} pieces", pieces.len());
    for piece in &pieces {
        session
            .renew(piece.lease.as_ref().expect("it has one").id, 1)
            .expect("it lives");
    }
    wait_until("all have ended", || {
        client.space_report().expect("a report").leases == 0
    });
    let report = client.space_report().expect("a report");
    assert_eq!(
        (report.allocated, report.largest_free),
        (0, 2 * K),
        "{report:?}"
    );
    let whole = session.allocate(spec(2 * K)).expect("it is one piece");
    let found = client.read_vec(whole.addr, whole.size).expect("it is read");
    assert!(found.iter().all(|byte| *byte == 0), "new memory is zero");
}

#[test]
fn a_new_holder_gets_zeroed_memory() {
    let cluster = cluster();
    let client = cluster.client();
    let before = lease(&cluster, 2 * K);
    let secret = vec![0xA5; 2 * K as usize];
    let path = cluster.dir.path().join("secret");
    fs::write(&path, &secret).expect("a scratch file is written");
    cluster.ok(&[
        "lease",
        "set",
        text(&before, "lease"),
        "--file",
        path.to_str().expect("text"),
    ]);
    assert!(client.read_vec(0, 2 * K).expect("it is read") == secret);
    expire(&cluster, text(&before, "lease"));
    let after = lease(&cluster, 2 * K);
    assert_eq!(after["addr"], before["addr"]);
    assert!(number(&after, "fence") > number(&before, "fence"));
    assert!(
        client
            .read_vec(0, 2 * K)
            .expect("it is read")
            .iter()
            .all(|byte| *byte == 0)
    );
}

#[test]
fn a_holder_frozen_past_its_deadline_cannot_write() {
    let cluster = cluster();
    let client = cluster.client();
    let mut holder = Shell::start(&cluster);
    let allocation = holder.ok(json!({"op": "alloc", "size": 2 * K, "lease_ms": 3_600_000}));
    let id = text(&allocation, "lease").to_owned();
    let fence = json!({"id": id, "number": number(&allocation, "fence")});
    holder.ok(json!({"op": "write", "addr": K - 3, "text": "before", "fence": fence}));
    holder.ok(json!({"op": "renew", "lease": id, "lease_ms": 300}));
    freeze(holder.pid());
    // The write reaches the shell while it is frozen, as if it stopped in the middle of its work.
    let write = json!({"op": "write", "addr": K - 3, "text": "too late", "fence": fence, "id": 1});
    holder.send(format!("{write}\n").as_bytes());

    wait_until("the lease has run out", || {
        client.allocations().expect("the table").is_empty()
    });
    let next = lease(&cluster, 2 * K);
    assert_eq!(next["addr"], allocation["addr"]);
    cluster.ok(&["lease", "set", text(&next, "lease"), &"n".repeat(100)]);
    let show = format!("{}:{}", text(&next, "lease"), number(&next, "fence"));
    cluster.ok(&["write", &(K - 3).to_string(), "after!", "--fence", &show]);

    send_signal(holder.pid(), Signal::CONT);
    let reply = holder.reply();
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("fail"), &json!("fenced")),
        "{reply}"
    );
    holder.rejection(
        "fenced",
        json!({"op": "write", "addr": 0, "text": "late", "fence": fence}),
    );
    holder.rejection("fenced", json!({"op": "write", "addr": 0, "text": "late"}));
    holder.rejection("no_lease", json!({"op": "release", "lease": id}));
    holder.end();
    let old = format!("{id}:{}", number(&allocation, "fence"));
    rejection(
        &cluster,
        75,
        "fenced",
        &["write", "0", "late", "--fence", &old],
    );
    assert_eq!(cluster.ok(&["read", &(K - 3).to_string(), "6"]), b"after!");
    assert_eq!(
        cluster.ok(&["lease", "get", text(&next, "lease")])[..100],
        [b'n'; 100]
    );
}

#[test]
fn only_shared_leases_accept_writes_without_a_fence() {
    let cluster = cluster();
    let own = json_of(
        &cluster,
        0,
        &["alloc", "4096", "--lease", "1h", "--name", "own"],
    );
    json_of(
        &cluster,
        0,
        &[
            "alloc", "4096", "--lease", "1h", "--shared", "--name", "shared",
        ],
    );
    cluster.ok(&["alloc", "4096", "--name", "free"]);
    let at = number(&own, "addr");
    for args in [
        &["write", "own", "x"][..],
        &["fill", "own+4095", "1", "7"],
        &["copy", "free", "own", "1"],
        &["add", "own", "1"],
        &["swap", "own", "1"],
        &["cas", "own", "0", "1"],
    ] {
        let message = rejection(&cluster, 75, "fenced", args);
        assert!(
            message.contains(text(&own, "lease")) && message.contains(&at.to_string()),
            "{message}"
        );
    }
    rejection(&cluster, 75, "fenced", &["free", "own"]);
    assert_eq!(
        cluster.ok(&["read", "own", "4096"]),
        [0; 4096],
        "reads are free, and nothing was written"
    );
    cluster.ok(&["write", "shared", "x"]);
    cluster.ok(&["write", "free", "x"]);
    let fence = format!("{}:{}", text(&own, "lease"), number(&own, "fence"));
    cluster.ok(&["write", "own", "x", "--fence", &fence]);
    let lease = text(&own, "lease");
    rejection(
        &cluster,
        75,
        "fenced",
        &[
            "write",
            "own",
            "y",
            "--fence",
            &format!("{lease}:{}", number(&own, "fence") - 1),
        ],
    );
    assert_eq!(cluster.ok(&["read", "own", "1"]), b"x");
}

#[test]
fn connections_leave_no_descriptor_behind() {
    let cluster = cluster();
    let idle = cluster.client().session().expect("a session");
    let descriptors = |id| {
        fs::read_dir(format!("/proc/{}/fd", cluster.server_pid(id)))
            .expect("it lives")
            .count()
    };
    let one = |number: u64| {
        let client = if number.is_multiple_of(2) {
            cluster.client()
        } else {
            cluster.remote_client()
        };
        assert_eq!(
            client.allocation_at(number % (2 * K)).expect("a reply"),
            None
        );
        client
            .write_at(number % (2 * K - 8), b"passing")
            .expect("it is written");
        if number.is_multiple_of(16) {
            client
                .session()
                .and_then(|session| session.close())
                .expect("a session begins and ends");
        }
    };
    one(0);
    one(1);
    wait_until("the first clients have disconnected", || {
        json_of(&cluster, 0, &["stat"])["sessions"] == 1
    });
    let before = [descriptors(0), descriptors(1)];
    for seed in 0..scaled(1000) {
        one(seed);
    }
    wait_until("there are as many descriptors as before", || {
        // The client that asks the servers has connections too, and opens and closes them.
        descriptors(0) <= before[0] && descriptors(1) <= before[1]
    });
    assert!(!idle.is_lost(), "an idle session stays alive");
    assert!(matches!(
        idle.release(uuid::Uuid::nil()),
        Err(Error::Metadata {
            status: Status::NoLease,
            ..
        })
    ));
    assert_eq!(allocation_table(&cluster), [] as [Value; 0]);
}

/// Each restart may change the leader. The lease ends neither earlier nor much later.
#[test]
fn a_lease_ends_in_time_while_servers_restart() {
    const LEASE: Duration = Duration::from_secs(4);
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let lease_ms = Some(LEASE.as_millis() as u64);
    let before = Instant::now();
    let leased = session
        .allocate(AllocationSpec {
            size: 1,
            lease_ms,
            ..AllocationSpec::default()
        })
        .expect("a lease");
    let after = Instant::now();
    session.close().expect("it lived");
    for id in 0..3 {
        drop(cluster.restart_server(id));
    }
    let restarted = after.elapsed();
    let lease = leased.lease.expect("it was asked for").id;
    wait_until("the lease has ended", || {
        matches!(client.allocation_leased(lease), Ok(None))
    });
    assert!(
        before.elapsed() >= LEASE,
        "it ended after {:?}",
        before.elapsed()
    );
    let latest = LEASE.max(restarted) + Duration::from_secs(3);
    assert!(
        after.elapsed() < latest,
        "it ended after {:?}, and the servers were ready after {restarted:?}",
        after.elapsed()
    );
}

#[test]
fn a_transfer_to_an_ended_session_leaves_the_own_session_alive() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = cluster.client();
    let (session, other) = (super::session_of(&client), super::session_of(&client));
    let spec = AllocationSpec {
        size: 8,
        lease_ms: Some(60_000),
        ..AllocationSpec::default()
    };
    let (lease, ended) = (
        session
            .allocate(spec)
            .expect("room")
            .lease
            .expect("a lease"),
        other.id(),
    );
    other.close().expect("it is open");
    session
        .transfer(lease.id, ended)
        .expect_err("there is no such session");
    assert!(!session.is_lost());
    session.close().expect("it is open");
    assert_eq!(client.admin().sessions().expect("a list"), []);
}
