//! Servers that are stopped and started again under load.
//!
//! A stopping server reports which requests it did not execute, and the client sends those to the
//! next one. So no call fails, and memory contains exactly the acknowledged changes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::{AtomicOp, Cluster, Options};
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

fn add(cluster: &Cluster, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    while !counters.stop.load(Relaxed) {
        cluster.fetch_add(0, 1).unwrap();
        counters.adds.fetch_add(1, Relaxed);
    }
}

fn add_in_batches(cluster: &Cluster, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    while !counters.stop.load(Relaxed) {
        let mut batch = cluster.batch();
        for _ in 0..10 {
            batch.atomic(0, AtomicOp::Add, 1);
        }
        for result in batch.run() {
            result.unwrap();
            counters.adds.fetch_add(1, Relaxed);
        }
    }
}

fn write(cluster: &Cluster, addr: u64, counters: &Counters) {
    let _stop = StopOnDrop(&counters.stop);
    for count in 0u64.. {
        let bytes = vec![count as u8; LONG];
        cluster.write_at(addr, &bytes).unwrap();
        if counters.stop.load(Relaxed) {
            return;
        }
        let found = cluster.read_vec(addr, LONG as u64).unwrap();
        assert!(found == bytes, "an acknowledged write is missing");
        counters.writes.fetch_add(1, Relaxed);
    }
}

fn client(servers: &TestCluster, unix: bool) -> Cluster {
    let options = Options {
        unix,
        segment: false,
        ..Options::from_config(&servers.config)
    };
    let cluster = Cluster::with_options(options).unwrap();
    // A client that has never reached a server would not wait for it.
    cluster.fetch_add(0, 0).unwrap();
    cluster
}

#[test]
fn no_call_fails_in_a_restart() {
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

/// All keys are replaced at once, so the server would reject those that the client started with.
#[test]
fn a_client_reads_its_secret_again() {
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
    cluster.write_at(0, b"the keys outlast their file").unwrap();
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
