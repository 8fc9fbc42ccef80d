//! TLS causes no errors under load, and doesn't turn off the server's fast paths.

use std::fs;

use mcomp_wire::Status;
use mcomp_wire::replica::RetryId;
use rustix::process::Signal;

use super::*;
use crate::access::quiet::at_once;
use crate::raw::{Peer, tcp};

/// Larger than the smallest write that a server pipelines.
const LARGE: usize = 68 << 10;

/// All threads connect at the same moment, each with its own client.
#[test]
fn two_hundred_threads_get_no_errors() {
    const THREADS: usize = 200;
    const ROUNDS: u8 = 3;
    for (replicas, max_len) in [(1, LARGE), (3, 4096)] {
        let setup = with_secret(3, "5MiB").replicated(replicas);
        let cluster = setup.start_servers();
        cluster.wait_until_serving();
        let rejections_before = rejections_except_delays(&cluster);
        let options = remote_options(&cluster);
        at_once(THREADS, |thread| {
            let client = client_with(options.clone());
            let own = ((thread + 1) * LARGE) as u64;
            for round in 0..ROUNDS {
                for len in [64, max_len] {
                    let data = vec![round ^ thread as u8; len];
                    client.write_at(own, &data).expect("a write");
                    assert!(client.read_vec(own, len as u64).expect("a read") == data);
                }
                client.fetch_add(0, 1).expect("an addition");
            }
        });
        assert_eq!(counter(&cluster), THREADS as u64 * u64::from(ROUNDS));
        assert_eq!(
            rejections_except_delays(&cluster),
            rejections_before,
            "{replicas} replicas"
        );
    }
}

/// Whether server 0 has read everything that was sent to it over TCP.
fn has_read_everything(cluster: &Cluster) -> bool {
    let address = cluster.address(0);
    let port: u16 = address.rsplit(':').next().unwrap().parse().unwrap();
    let address = format!("{:08X}:{port:04X}", cluster.ip.to_bits().to_be());
    let table = fs::read_to_string("/proc/net/tcp").expect("the kernel's socket table");
    // The fifth column contains the lengths of the send and the receive queue.
    let mut sockets = table.lines().filter(|line| line.contains(&address));
    sockets.all(|line| line.split_whitespace().nth(4) == Some("00000000:00000000"))
}

/// Starts three replicas, and returns them with an encrypted connection to server 0.
fn connect_to_replicas() -> (Cluster, Peer) {
    let cluster = with_secret(3, "1MiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let hello = hello(&cluster, 0, Role::Client);
    let peer = Peer::open_with_keyring(&tcp(&cluster, 0), &hello, Some(&keyring(&cluster)));
    assert!(peer.is_encrypted());
    (cluster, peer)
}

fn start_write(peer: &mut Peer, number: u64, len: usize) {
    let data = &vec![number as u8; len];
    let body = raw::body(&Request::Write { addr: 0, data });
    let retry_id = RetryId { session: 1, number };
    peer.request_named(Kind::Write as u8, number, retry_id, &body);
}

/// Continues the frozen servers 1 and 2, and checks that writes 1 and 2 then succeed in order.
fn finish_writes(cluster: &Cluster, peer: &mut Peer) {
    assert!(!peer.has_bytes(), "the server waited for the first write");
    for id in [1, 2] {
        cluster.signal_server(id, Signal::CONT);
    }
    for number in [1, 2] {
        let reply = peer.next().expect("a reply");
        let outcome = (reply.header.request_id, reply.status());
        assert_eq!(outcome, (number, Status::Ok));
    }
    assert_eq!(cluster.client().read_vec(0, 8).unwrap(), [2; 8]);
}

/// While the other replicas are frozen, a write can't finish. The connection's thread reads the
/// next request meanwhile only if it has left the reply to another thread.
#[test]
fn replies_are_deferred() {
    let (cluster, mut peer) = connect_to_replicas();
    for id in [1, 2] {
        cluster.freeze_server(id);
    }
    for number in [1, 2] {
        start_write(&mut peer, number, 8);
        wait_until("the server reads", || has_read_everything(&cluster));
    }
    finish_writes(&cluster, &mut peer);
}

/// A server pipelines a large write only if it has already begun to arrive when the previous one
/// starts, so server 0 is frozen too while we send. The second write is larger than the buffer of
/// the TLS layer, which could otherwise read all of it ahead.
#[test]
fn large_replicated_writes_are_pipelined() {
    let (cluster, mut peer) = connect_to_replicas();
    for id in 0..3 {
        cluster.freeze_server(id);
    }
    start_write(&mut peer, 1, LARGE);
    start_write(&mut peer, 2, 2 * mcomp_net::tls::BATCH_BYTES);
    cluster.signal_server(0, Signal::CONT);
    wait_until("the server reads", || has_read_everything(&cluster));
    finish_writes(&cluster, &mut peer);
}
