//! TLS changes a connection's keys after 2^24 records. Here, every process does so after a few.
//!
//! A key update makes a socket readable although no frame has arrived, and can leave a frame in the
//! TLS layer although the socket is empty. Code that polls a socket could then block, or take an
//! idle connection for broken. Retries would hide both from the caller, so we check in a packet
//! capture that no connection was closed.

use std::sync::atomic::Ordering::SeqCst;
use std::thread::sleep;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;

use super::capture::{Capture, Flow, in_private_network};
use super::*;
use crate::harness::has_mutants_or_skip;

const LIMIT: &str = "MCOMP_TEST_RECORDS_PER_KEY";
/// An odd limit, so that key updates fall on different parts of a repeated exchange.
const RECORDS_PER_KEY: &str = "5";
const BLOCK: usize = 4096;

fn setup(n: u32, k: &str) -> Setup {
    with_secret(n, k)
        .env(LIMIT, RECORDS_PER_KEY)
        .with("[client]\ntimeout = '30s'\nconnect_timeout = '30s'")
}

/// Runs `work`, and checks that at least `connections` connections have changed their keys many
/// times in both directions, that none of them was closed, and that no server rejected anything.
#[track_caller]
fn check(cluster: &Cluster, capture: &mut Capture, connections: usize, work: impl FnOnce()) {
    let closed = |flows: &[Flow]| {
        let is_lost = |flow: &&Flow| flow.is_closed && flow.key_updates() > 0;
        flows.iter().filter(is_lost).count()
    };
    let rejections_before = rejections(cluster);
    let closed_before = closed(capture.flows());
    work();
    let flows = capture.flows();
    assert_eq!(closed(flows), closed_before, "a connection was closed");
    let updates: Vec<usize> = flows.iter().map(Flow::key_updates).collect();
    let busy_flows = updates.iter().filter(|count| **count >= 10).count();
    assert!(busy_flows >= 2 * connections, "{updates:?}");
    assert_eq!(rejections(cluster), rejections_before);
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::fill(&mut bytes);
    bytes
}

/// Sends pipelines of large writes, small writes and metadata commands. Servers defer their replies
/// to the commands, and with replicas also to the small writes.
fn send_requests(client: &Client, session: &mcomp_client::Session) {
    // The first block is for the allocations.
    let (addr, len) = (BLOCK as u64, client.size() - BLOCK as u64);
    for _ in 0..3 {
        let data = random_bytes(len as usize);
        client.write_at(addr, &data).expect("a large write");
        assert!(client.read_vec(addr, len).expect("a large read") == data);
        let first = client.fetch_add(addr, 0).expect("an addition");
        for step in 0..20 {
            assert_eq!(client.fetch_add(addr, 1).unwrap(), first.wrapping_add(step));
            let spec = AllocationSpec {
                size: 8,
                ..AllocationSpec::default()
            };
            let allocation = session.allocate(spec).expect("an allocation");
            session.free(allocation.addr, None).expect("a free");
        }
    }
}

#[test]
fn pagers_fault_and_are_recalled_across_key_updates() {
    if !has_mutants_or_skip() {
        return;
    }
    const BLOCKS: usize = 64;
    in_private_network(&[(LIMIT, RECORDS_PER_KEY)], || {
        let mut capture = Capture::start();
        let setup = setup(1, "256KiB").with("[mapping]\nlease = '5s'");
        let cluster = setup.start_servers();
        let _pagers = ["a", "b"].map(|machine| start_pager(&cluster, machine, true));
        let clients = ["a", "b"].map(|machine| client_on(&cluster, machine, true));
        let mappings = clients.each_ref().map(|client| {
            let mapping = client.map_range(0, client.size());
            mapping.expect("a mapping")
        });
        check(&cluster, &mut capture, 2, || {
            for round in 0..10 {
                // Each addition recalls the block from the other pager.
                for (turn, mapping) in (0..).zip(&mappings) {
                    for block in 0..BLOCKS {
                        let word = mapping.atomic_u64(block * BLOCK).expect("a word");
                        assert_eq!(word.fetch_add(1, SeqCst), 2 * round + turn);
                    }
                }
                if round % 5 == 0 {
                    // Idle pagers write back their blocks and renew their leases.
                    sleep(Duration::from_secs(2));
                }
            }
            let memory = clients[0].read_vec(0, clients[0].size()).unwrap();
            assert!(memory.chunks(BLOCK).all(|block| block[0] == 20));
        });
    });
}

#[test]
fn pooled_connections_survive_key_updates() {
    if !has_mutants_or_skip() {
        return;
    }
    in_private_network(&[(LIMIT, RECORDS_PER_KEY)], || {
        let mut capture = Capture::start();
        let cluster = setup(1, "4MiB").start_servers();
        cluster.allocate_and_free();
        let client = cluster.remote_client();
        let session = client.session_with_ttl(TIMEOUT).expect("a session");
        check(&cluster, &mut capture, 2, || {
            // The pool inspects a connection's socket only if it has been idle for 100 ms. We let
            // that happen at every position relative to a key update.
            for count in 0..12 {
                assert_eq!(client.fetch_add(0, 1).expect("an addition"), count);
                sleep(Duration::from_millis(120));
            }
            send_requests(&client, &session);
        });
    });
}

#[test]
fn replicas_survive_key_updates() {
    if !has_mutants_or_skip() {
        return;
    }
    in_private_network(&[(LIMIT, RECORDS_PER_KEY)], || {
        let mut capture = Capture::start();
        // A breakable network keeps the servers off their Unix sockets.
        let cluster = setup(3, "2MiB").replicated(3).breakable().start_servers();
        cluster.wait_until_serving();
        cluster.allocate_and_free();
        let client = cluster.remote_client();
        let session = client.session_with_ttl(TIMEOUT).expect("a session");
        // The client connects to three servers. The network splits each of the connections between
        // them in two, and there are at least three.
        check(&cluster, &mut capture, 3 + 2 * 3, || {
            send_requests(&client, &session);
        });
    });
}

#[test]
fn a_snapshot_is_taken_and_restored_across_key_updates() {
    if !has_mutants_or_skip() {
        return;
    }
    in_private_network(&[(LIMIT, RECORDS_PER_KEY)], || {
        let mut capture = Capture::start();
        let setup = setup(2, "2MiB").with("[snapshot]\nhold_max = '10s'");
        let mut cluster = setup.start_servers();
        cluster.start_snapshotter_with_prefix(&["env", "MCOMP_CLIENT_UNIX=false"], 0);
        cluster.start_snapshotter(1);
        let data = random_bytes(4 << 20);
        cluster.client().write_at(0, &data).unwrap();
        let file = String::from_utf8(cluster.ok(&["snapshot", "create", "-q"])).unwrap();
        cluster.ok(&["fill", "0", "4MiB", "0"]);
        cluster.ok(&["--remote", "restore", file.trim()]);
        assert!(cluster.client().read_vec(0, 4 << 20).unwrap() == data);
        assert_eq!(rejections(&cluster).get("bad_tls"), None);

        // Each server's memory was sent once by the restore, and that of server 1 also by its
        // snapshot process.
        let flows = capture.flows().iter();
        let busy: Vec<&Flow> = flows.filter(|flow| flow.key_updates() >= 10).collect();
        let is_at = |address: String, port: u16| address.ends_with(&format!(":{port}"));
        for id in 0..2 {
            let is_restore = |flow: &&&Flow| is_at(cluster.address(id), flow.destination_port);
            assert_eq!(busy.iter().filter(is_restore).count(), 1);
        }
        let is_snapshot = |flow: &&&Flow| is_at(cluster.snapshot_address(1), flow.source_port);
        assert_eq!(busy.iter().filter(is_snapshot).count(), 1);
    });
}
