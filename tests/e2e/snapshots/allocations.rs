//! Snapshots contain the allocation table, and a restore brings it back.
//!
//! Allocations are the same after a restore, also on other servers. Leases, locks and sessions from
//! before the restore are invalid. `changes.rs` has the changes around the cut.

use std::fs;
use std::path::PathBuf;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Error, Status};
use serde_json::Value;

use crate::harness::{Cluster, Setup, wait_until};

fn json(stdout: &[u8]) -> Value {
    serde_json::from_slice(stdout).expect("--json prints one JSON value")
}

/// Address, size, capacity, name and labels of every allocation: the values that a snapshot keeps.
fn listed(cluster: &Cluster) -> Vec<Value> {
    let allocations = cluster.client().allocations().expect("the allocations");
    let facts = |r: mcomp_client::meta::Allocation| {
        serde_json::json!([r.addr, r.size, r.capacity, r.name, r.labels])
    };
    allocations.into_iter().map(facts).collect()
}

fn snapshot(cluster: &Cluster) -> PathBuf {
    let created = json(&cluster.ok(&["snapshot", "create", "--json"]));
    PathBuf::from(created["path"].as_str().expect("a path"))
}

fn alloc(cluster: &Cluster, args: &[&str]) -> Value {
    json(&cluster.ok(&[&["alloc", "--json"], args].concat()))
}

/// A cluster with some allocations and contents, and the list of its allocations.
fn with_allocations(n: u32, k: &str) -> (Cluster, Vec<Value>) {
    let cluster = Setup::new(n, k).start();
    alloc(
        &cluster,
        &[
            "70000", "--name", "large", "--label", "by=me", "--label", "for=you",
        ],
    );
    alloc(&cluster, &["100", "--name", "small"]);
    alloc(&cluster, &["5000"]);
    cluster.ok(&["write", "large", "contents"]);
    let before = listed(&cluster);
    (cluster, before)
}

#[test]
fn a_restore_brings_back_allocations_but_no_leases() {
    let (cluster, _) = with_allocations(2, "64KiB");
    let lease = alloc(&cluster, &["4096", "--lease", "1h"]);
    let before = listed(&cluster);
    let client = cluster.client();
    let session = client.session().expect("a session");
    let path = snapshot(&cluster);
    let path = path.to_str().expect("a plain path");
    let shown = json(&cluster.ok(&["snapshot", "show", path, "--json"]));
    assert_eq!(shown["allocations"], before.len());

    cluster.ok(&["free", "large"]);
    cluster.ok(&["free", "small"]);
    alloc(&cluster, &["9000", "--name", "later"]);
    let planned = json(&cluster.ok(&["restore", path, "--dry-run", "--json"]));
    assert_eq!(planned["plan"]["allocations"], before.len());
    let newest = cluster
        .client()
        .allocations()
        .expect("the allocations")
        .iter()
        .map(|r| r.generation)
        .max();
    cluster.ok(&["restore", path]);
    assert_eq!(listed(&cluster), before);
    assert_eq!(cluster.ok(&["read", "large", "8"]), b"contents");
    let allocations = cluster.client().allocations().expect("the allocations");
    assert!(
        allocations
            .iter()
            .all(|allocation| allocation.lease.is_none() && Some(allocation.generation) > newest)
    );

    let fence = format!(
        "{}:{}",
        lease["lease"].as_str().expect("an id"),
        lease["fence"]
    );
    let addr = lease["addr"].to_string();
    cluster.exits(75, &["write", "--fence", &fence, &addr, "late"]);
    let freed = json(&cluster.ok(&["gc", "--yes", "--json"]));
    assert_eq!(
        (&freed["allocations"], &freed["bytes"]),
        (&Value::from(1), &lease["size"]),
        "its lease has ended"
    );
    let rejected = session.allocate(AllocationSpec {
        size: 1,
        ..AllocationSpec::default()
    });
    assert!(
        matches!(
            rejected,
            Err(Error::Metadata {
                status: Status::NoSession,
                ..
            })
        ),
        "{rejected:?}"
    );
    alloc(&cluster, &["10", "--name", "new"]);
    cluster.ok(&["free", "large"]);
}

#[test]
fn allocations_are_restored_on_other_servers_if_they_fit() {
    let (mut cluster, before) = with_allocations(3, "64KiB");
    // This allocation contains only zeros, and is in the snapshot nevertheless.
    let end = alloc(&cluster, &["90000", "--name", "empty"]);
    let path = snapshot(&cluster);
    let path = path.to_str().expect("a plain path");
    let all = listed(&cluster);
    assert!(before.iter().all(|allocation| all.contains(allocation)));
    assert!(end["addr"].as_u64().expect("an address") + 90_000 > 128 << 10);

    cluster.reset(Setup::new(2, "64KiB"));
    cluster.start_all_servers();
    cluster.allocate_and_free();
    cluster.ok(&["fill", "0", "100", "7"]);
    alloc(&cluster, &["10", "--name", "untouched"]);
    let here = listed(&cluster);
    for dry_run in [&["--dry-run"][..], &[]] {
        let output = cluster.exits(73, &[&["restore", path], dry_run].concat());
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("allocation"),
            "{output:?}"
        );
    }
    assert_eq!(
        (
            listed(&cluster),
            cluster.client().read_vec(99, 1).expect("a byte")
        ),
        (here, vec![7])
    );

    cluster.reset(Setup::new(1, "1MiB"));
    cluster.start_server(0);
    cluster.ok(&["restore", path]);
    assert_eq!(listed(&cluster), all);
    assert_eq!(cluster.ok(&["read", "large", "8"]), b"contents");
}

/// Fences may also protect resources outside of the cluster. They must keep growing after the log
/// that issued them is gone.
#[test]
fn fences_keep_growing_after_a_purge_and_a_restore() {
    let (mut cluster, _) = with_allocations(1, "1MiB");
    let fence = |cluster: &Cluster| {
        json(&cluster.ok(&["lease", "64", "1h", "--json"]))["fence"]
            .as_u64()
            .expect("a fence")
    };
    let path = snapshot(&cluster);
    let highest = (0..10).map(|_| fence(&cluster)).max().expect("ten");
    cluster.stop_server(0);
    cluster.ok(&["purge"]);
    cluster.start_server(0);
    let in_new_log = fence(&cluster);
    assert!(in_new_log > highest, "{in_new_log} after {highest}");
    cluster.ok(&["restore", path.to_str().expect("a plain path")]);
    let first = fence(&cluster);
    assert!(first > in_new_log, "{first} after {in_new_log}");
    let path = snapshot(&cluster);
    cluster.ok(&["restore", path.to_str().expect("a plain path")]);
    assert!(
        (first + 1..first + 100).contains(&fence(&cluster)),
        "that memory is its own"
    );
}

#[test]
fn lock_fails_if_the_lock_was_lost_meanwhile() {
    let (cluster, _) = with_allocations(1, "1MiB");
    let path = snapshot(&cluster);
    let [runs, ends] = ["runs", "ends"].map(|name| cluster.dir.path().join(name));
    let script = format!(
        "touch {}; until [ -e {} ]; do sleep 0.01; done",
        runs.display(),
        ends.display()
    );
    let mut locked = cluster
        .command(&["lock", "door", "--", "sh", "-c", &script])
        .spawn()
        .expect("mcomp runs");
    wait_until("the command runs", || runs.exists());
    cluster.ok(&["restore", path.to_str().expect("a plain path")]);
    cluster.ok(&["lock", "door", "--", "true"]);
    fs::write(ends, "").expect("a scratch file is written");
    assert_eq!(locked.wait().expect("it ends").code(), Some(75));
}

/// Two of three servers have lost their logs, so there is no majority. A snapshot must still save
/// the memory, before it fails.
#[test]
fn timed_a_snapshot_works_without_a_metadata_majority() {
    let (mut cluster, allocated) = with_allocations(3, "64KiB");
    let whole = snapshot(&cluster);
    // All are killed at once, because a living leader would send its log to the others.
    for id in 0..3 {
        cluster.kill_server(id);
    }
    for id in 1..3 {
        fs::remove_file(cluster.config().metadata_file(id)).expect("the log of a server");
    }
    for id in 0..3 {
        cluster.start_server(id);
    }
    let error = String::from_utf8(cluster.exits(65, &["snapshot", "create"]).stderr).expect("text");
    assert!(error.contains("contains no names"), "{error}");
    let path = error.split(' ').find(|word| word.ends_with(".mcs"));
    let shown = json(&cluster.ok(&["snapshot", "show", path.expect("a path"), "--json"]));
    assert_eq!(
        (&shown["allocations"], &shown["state"]),
        (&Value::Null, &Value::from("complete"))
    );
    assert!(
        cluster
            .log("snapshotter", 0)
            .contains("without the allocations")
    );

    let before = cluster
        .client()
        .read_vec(0, 1 << 10)
        .expect("the memory is read");
    let whole = whole.to_str().expect("a plain path");
    let message = String::from_utf8(cluster.exits(69, &["restore", whole]).stderr).expect("text");
    assert_eq!(
        cluster.client().read_vec(0, 1 << 10).expect("it is open"),
        before
    );

    // The solution that the error names.
    assert!(
        message.contains("`mcomp purge` on each machine"),
        "{message}"
    );
    for id in 0..3 {
        cluster.stop_server(id);
    }
    cluster.ok(&["purge"]);
    cluster.start_all_servers();
    cluster.ok(&["restore", whole]);
    assert_eq!(listed(&cluster), allocated);
    assert_eq!(
        cluster.client().read_vec(0, 1 << 10).expect("it is read"),
        before
    );
}
