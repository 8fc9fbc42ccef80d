//! Servers that are stopped and started again under load.
//!
//! A stopping server reports which requests it did not execute, and the client sends those to the
//! next one. So no outcome is unknown, and memory contains exactly the acknowledged changes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::{AtomicOp, Cluster, Error, Options, Outcome};
use mcomp_net::auth::Keyring;
use mcomp_test_support::stop::StopOnDrop;

use crate::real::TestCluster;

const K: u64 = 8 << 20;
/// Bytes of a write that needs several requests.
const LONG: usize = 3 << 20;
const ROUNDS: u64 = 20;

/// Numbers of acknowledged operations.
#[derive(Default)]
struct Counters {
    adds: AtomicU64,
    writes: AtomicU64,
    stop: AtomicBool,
}

/// Checks that an error has a known outcome: while no server runs, calls may fail.
fn known<T>(result: Result<T, Error>) -> Option<T> {
    result
        .map_err(|error| assert_eq!(error.outcome(), Outcome::Fail, "{error}"))
        .ok()
}

fn add(cluster: &Cluster, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    while !counters.stop.load(Relaxed) {
        if known(cluster.fetch_add(0, 1)).is_some() {
            counters.adds.fetch_add(1, Relaxed);
        }
    }
}

fn add_in_batches(cluster: &Cluster, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    while !counters.stop.load(Relaxed) {
        let mut batch = cluster.batch();
        for _ in 0..10 {
            batch.atomic(0, AtomicOp::Add, 1);
        }
        let done = batch.run().into_iter().filter_map(known).count();
        counters.adds.fetch_add(done as u64, Relaxed);
    }
}

fn write(cluster: &Cluster, addr: u64, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    for count in 0u64.. {
        let bytes = vec![count as u8; LONG];
        let written = known(cluster.write_at(addr, &bytes));
        if counters.stop.load(Relaxed) {
            return;
        }
        if let (Some(()), Some(found)) = (written, known(cluster.read_vec(addr, LONG as u64))) {
            assert!(found == bytes, "an acknowledged write is missing");
            counters.writes.fetch_add(1, Relaxed);
        }
    }
}

fn client(servers: &TestCluster, unix: bool) -> Cluster {
    // Enough for a restart on a loaded machine.
    let timeout = std::time::Duration::from_secs(30);
    let options = Options {
        unix,
        timeout,
        segment: false,
        ..Options::from_config(&servers.config)
    };
    Cluster::with_options(options).unwrap()
}

#[test]
fn a_restart_leaves_no_outcome_unknown() {
    let mut servers = TestCluster::start(K, 1, "");
    let clients = [client(&servers, true), client(&servers, false)];
    let counters = Counters::default();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&counters.stop);
        for (at, cluster) in (0..).zip(&clients) {
            let counters = &counters;
            for _ in 0..2 {
                scope.spawn(move || add(cluster, counters));
            }
            scope.spawn(move || add_in_batches(cluster, counters));
            scope.spawn(move || write(cluster, K - (at + 1) * LONG as u64, counters));
        }
        for round in 1..=ROUNDS {
            let is_enough = || {
                counters.adds.load(Relaxed) >= 100 * round && counters.writes.load(Relaxed) >= round
            };
            while !is_enough() && !counters.stop.load(Relaxed) {
                std::thread::yield_now();
            }
            servers.stop_one(0);
            servers.start_one(0);
            if counters.stop.load(Relaxed) {
                break;
            }
        }
    });
    let found = client(&servers, false).fetch_add(0, 0).unwrap();
    assert_eq!(
        found,
        counters.adds.load(Relaxed),
        "memory has exactly the acknowledged changes"
    );
}

/// All keys are replaced at once, so the server rejects those that the client has read.
#[test]
fn a_rejected_client_reads_its_secret_again() {
    let path = std::env::temp_dir().join(format!("mcomp-client-secret-{}", std::process::id()));
    let replace_keys = || Keyring::random().unwrap().store(&path, "", true).unwrap();
    replace_keys();
    let mut servers = TestCluster::start(4096, 1, &format!("[security]\nsecret_file = {path:?}"));
    let cluster = servers.client();
    cluster.write_at(0, b"old").unwrap();
    servers.stop_one(0);
    replace_keys();
    servers.start_one(0);
    cluster.write_at(0, b"new").unwrap();
    std::fs::remove_file(&path).unwrap();
    cluster
        .write_at(0, b"the file is only read after a rejection")
        .unwrap();
}

#[test]
fn a_client_with_another_number_of_replicas_is_told() {
    let servers = TestCluster::start(4096, 3, "");
    let options = Options {
        replicas: 3,
        ..Options::from_config(&servers.config)
    };
    let error = Cluster::with_options(options)
        .unwrap()
        .write_at(0, b"x")
        .unwrap_err();
    assert_eq!(error.kind(), "wrong_cluster", "{error}");
    assert!(
        error
            .to_string()
            .contains("the number of replicas is 1 here and 3 in"),
        "{error}"
    );
}
