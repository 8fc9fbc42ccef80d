//! A cluster has exactly one leader, soon after the start, after the death of the previous leader
//! and after a freeze. All leaders have the same allocation table. Without a majority no command
//! succeeds.

use std::fs;
use std::time::{Duration, Instant};

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Options};
use rustix::process::Signal;

use super::{allocation_table, json_of, number, rejection};
use crate::harness::{Cluster, Setup, pause_between_polls, seconds, wait_until};

/// Bytes of memory in each server.
const K: u64 = 64 << 10;

/// Time limit for an election. It takes one to two seconds on an idle machine.
const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// How long a leader, or the absence of one, must last: longer than an election.
pub(super) fn min_duration() -> Duration {
    seconds("MCOMP_TEST_LEADER_SECONDS", 2)
}

/// The leader and its term, if all of these servers agree on them and the leader is one of them.
pub(super) fn leader_of(client: &Client, servers: &[u32]) -> Option<(u32, u64)> {
    let mut reports = servers.iter().map(|id| {
        client
            .admin()
            .consensus(*id)
            .ok()
            .map(|report| (report.leader, report.term))
    });
    let first = reports.next()??;
    let leader = first.0.filter(|leader| servers.contains(leader))?;
    reports
        .all(|report| report == Some(first))
        .then_some((leader, first.1))
}

/// Waits until these servers agree on a leader.
pub(super) fn one_leader(client: &Client, servers: &[u32]) -> (u32, u64) {
    let deadline = Instant::now() + LEADER_WITHIN;
    loop {
        if let Some(leader) = leader_of(client, servers) {
            return leader;
        }
        assert!(
            Instant::now() < deadline,
            "servers {servers:?} have no leader within {LEADER_WITHIN:?}"
        );
        pause_between_polls();
    }
}

/// Waits until these servers agree on a leader, and checks that it remains.
pub(super) fn stable_leader(client: &Client, servers: &[u32]) -> (u32, u64) {
    let leader = one_leader(client, servers);
    let begun = Instant::now();
    while begun.elapsed() < min_duration() {
        assert_eq!(
            leader_of(client, servers),
            Some(leader),
            "servers {servers:?}, after {:?}",
            begun.elapsed()
        );
        pause_between_polls();
    }
    leader
}

/// Makes allocations of every kind. The leases outlast the test.
fn fill(cluster: &Cluster) {
    cluster.ok(&["alloc", "100", "--name", "small", "--label", "owner=alice"]);
    cluster.ok(&["alloc", "70000", "--name", "large"]);
    cluster.ok(&[
        "alloc", "5000", "--name", "leased", "--lease", "1h", "--shared",
    ]);
    cluster.ok(&["lease", "64", "1h"]);
    cluster.ok(&["alloc", "9000"]);
    cluster.ok(&["free", "small"]);
    cluster.ok(&["realloc", "large", "80000"]);
    cluster.ok(&["write", "large", "kept"]);
}

/// Reads and writes allocated memory until there is a new leader.
fn use_memory_until_elected(client: &Client, addr: u64, servers: &[u32]) -> (u32, u64) {
    let deadline = Instant::now() + LEADER_WITHIN;
    for turn in 0u64.. {
        client
            .write_at(addr, &turn.to_le_bytes())
            .expect("a living server is written to");
        assert_eq!(
            client
                .read_vec(addr, 8)
                .expect("a living server is read from"),
            turn.to_le_bytes()
        );
        if let Some(leader) = leader_of(client, servers) {
            return leader;
        }
        assert!(
            Instant::now() < deadline,
            "servers {servers:?} have no leader within {LEADER_WITHIN:?}"
        );
    }
    unreachable!("it is looked for until the deadline")
}

fn check_leader_change(n: u32) {
    let mut cluster = Setup::new(n, &K.to_string()).start_servers();
    let client = cluster.client();
    let all: Vec<u32> = (0..n).collect();
    let (first, first_term) = stable_leader(&client, &all);
    fill(&cluster);
    let before = allocation_table(&cluster);
    assert_eq!(before.len(), 4, "{before:?}");

    cluster.kill_server(first);
    let left: Vec<u32> = all.iter().copied().filter(|id| *id != first).collect();
    let on_living = u64::from(left[left.len() - 1]) * K + K / 2;
    let (second, second_term) = use_memory_until_elected(&client, on_living, &left);
    assert!(
        second != first && second_term > first_term,
        "{second} in {second_term}, {first} in {first_term}"
    );
    assert_eq!(
        allocation_table(&cluster),
        before,
        "after the death of leader {first}"
    );
    assert_eq!(stable_leader(&client, &left), (second, second_term));

    cluster.start_server(first);
    wait_until("the restarted server follows the leader", || {
        leader_of(&client, &all) == Some((second, second_term))
    });
    assert_eq!(allocation_table(&cluster), before);

    for id in all.iter() {
        cluster.kill_server(*id);
    }
    for id in all.iter() {
        cluster.start_server(*id);
    }
    one_leader(&client, &all);
    assert_eq!(
        allocation_table(&cluster),
        before,
        "after all servers were killed"
    );
    assert_eq!(cluster.ok(&["read", "large", "4"]), b"kept");
}

#[test]
fn five_servers_replace_a_killed_leader() {
    check_leader_change(5);
}

#[test]
fn four_servers_replace_a_killed_leader() {
    check_leader_change(4);
}

/// A majority of a new cluster can commit before the last server has heard of the others. That
/// server must be able to vote when the first leader dies.
#[test]
fn a_new_cluster_survives_the_death_of_its_first_leader() {
    for _ in 0..3 {
        let mut cluster = Setup::new(3, "64MiB").start_servers();
        let client = cluster.client();
        let mut leader = None;
        wait_until("there is a leader", || {
            leader = (0..3).find_map(|id| client.admin().consensus(id).ok()?.leader);
            leader.is_some()
        });
        cluster.kill_server(leader.expect("it was waited for"));
        cluster.ok(&["alloc", "100"]);
    }
}

#[test]
fn timed_commands_succeed_with_a_majority_and_fail_without() {
    let cluster = Setup::new(5, &K.to_string()).without_disk().start_servers();
    let client = cluster.client();
    let all: Vec<u32> = (0..5).collect();
    let (leader, _) = one_leader(&client, &all);
    // The leader, the server that clients ask first, and one more.
    let mut frozen = vec![leader, if leader == 0 { 1 } else { 0 }];
    frozen.extend(all.iter().copied().find(|id| !frozen.contains(id)));
    let awake: Vec<u32> = all
        .iter()
        .copied()
        .filter(|id| !frozen.contains(id))
        .collect();
    // All memory is allocated except that of one server that stays awake, so that new memory does
    // not depend on a frozen server.
    for _ in &all {
        cluster.ok(&["alloc", &K.to_string()]);
    }
    cluster.ok(&["free", &(u64::from(awake[1]) * K).to_string()]);
    let mut options = Options::from_config(&cluster.config());
    options.timeout = Duration::from_secs(1);
    let session = super::session_of(&Client::with_options(options).expect("a client"));

    for id in frozen[..2].iter() {
        cluster.freeze_server(*id);
    }
    let three: Vec<u32> = all
        .iter()
        .copied()
        .filter(|id| !frozen[..2].contains(id))
        .collect();
    let (second, _) = one_leader(&client, &three);
    assert!(
        !frozen[..2].contains(&second),
        "{second} is frozen, as is {leader}"
    );
    let allocation = json_of(
        &cluster,
        0,
        &["alloc", "100", "--name", "among-three", "--timeout", "2s"],
    );
    assert_eq!(number(&allocation, "addr"), u64::from(awake[1]) * K);
    let before = allocation_table(&cluster);
    assert_eq!(before.len(), 5, "{before:?}");

    cluster.freeze_server(frozen[2]);
    for args in [&["alloc", "10"][..], &["free", "among-three"], &["ls"]] {
        let output = cluster.run(&[args, &["--timeout", "500ms"]].concat());
        assert!(
            matches!(output.status.code(), Some(2 | 69 | 124)),
            "mcomp {args:?} without a majority: {output:?}"
        );
    }
    let error = session.allocate(AllocationSpec {
        size: 10,
        name: Some("doubtful".into()),
        ..AllocationSpec::default()
    });
    let error = error.expect_err("there is no majority");
    assert_eq!(error.kind(), "unknown", "{error}");

    for id in frozen.iter() {
        cluster.signal_server(*id, Signal::CONT);
    }
    one_leader(&client, &all);
    let mut after = allocation_table(&cluster);
    // The command with the unknown outcome may have been executed, at most once.
    after.retain(|allocation| allocation["name"] != "doubtful");
    assert_eq!(after, before);
    cluster.ok(&["free", "among-three"]);
    rejection(&cluster, 1, "not_found", &["free", "among-three"]);
}

#[test]
fn commands_fail_quickly_without_any_server() {
    let mut cluster = Setup::new(2, "64KiB").start_servers();
    cluster.stop_server(0);
    cluster.stop_server(1);
    for args in [["ls"].as_slice(), &["alloc", "1"]] {
        cluster.exits(69, &[&["--timeout", "1h"], args].concat());
    }
}

/// A server that continued with an old copy would have forgotten its votes.
#[test]
fn an_old_copy_of_the_log_is_not_continued() {
    let mut cluster = Setup::new(1, &K.to_string()).start_servers();
    let log = cluster
        .metadata_dir()
        .join(format!("{}.0.redb", cluster.name));
    let (old, new) = (log.with_extension("old"), log.with_extension("new"));
    cluster.ok(&["alloc", "100", "--name", "before"]);
    cluster.stop_server(0);
    fs::copy(&log, &old).expect("the log is there");
    cluster.start_server(0);
    cluster.ok(&["alloc", "100", "--name", "since"]);
    cluster.stop_server(0);
    fs::rename(&log, &new)
        .and_then(|()| fs::rename(&old, &log))
        .expect("it takes its place");
    cluster.start_server(0);
    let rejection = cluster.exits(69, &["alloc", "100"]);
    assert!(
        String::from_utf8_lossy(&rejection.stderr).contains("member recover"),
        "{rejection:?}"
    );
    cluster.stop_server(0);
    fs::rename(&new, &log).expect("it was put aside");
    cluster.start_server(0);
    cluster.ok(&["stat", "since"]);
}
