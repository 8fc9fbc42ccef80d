//! Strangers who start handshakes and never finish them get a limited number of threads, and keep
//! nobody else out. The handshake timeout is so long that it can't help.

use std::net::Ipv4Addr;

use mcomp_net::Endpoint;
use mcomp_test_support::stranger::as_stranger;

use super::*;
use crate::harness::{is_root_or_skip, skip};
use crate::raw::{frame, unix};

/// The most threads that unfinished handshakes can have. One origin can have half of them.
const SLOTS: usize = 256;

/// The idle threads that a server keeps, and the thread of the test's own connection.
const OTHER_THREADS: usize = 8 + 1;

/// Starts a server, and opens a connection on which the test can ask for its status.
fn start() -> Option<(Cluster, Peer)> {
    if raise_open_files() < 4096 {
        skip("the limit of open files is below 4,096");
        return None;
    }
    let lines = "[limits]\nhandshake_timeout = \"1h\"\nmax_connections = 2000";
    let cluster = Setup::new(1, "1MiB").with(lines).start_servers();
    let observer = open_peer(&cluster);
    Some((cluster, observer))
}

/// Opens `count` connections, and sends only the first byte of a handshake on each.
fn stall(count: usize, connect: impl Fn() -> Peer) -> Vec<Peer> {
    let mut peers = Vec::new();
    for _ in 0..count {
        let mut peer = connect();
        peer.send(&mcomp_wire::MAGIC[..1]);
        peers.push(peer);
    }
    peers
}

fn connect_from(cluster: &Cluster, host: u8) -> Peer {
    Peer::connect_from(Ipv4Addr::new(127, 0, 0, host), &cluster.address(0))
}

fn connection_threads(cluster: &Cluster) -> usize {
    let tasks = fs::read_dir(format!("/proc/{}/task", cluster.server_pid(0))).expect("a process");
    tasks
        .flatten()
        .filter_map(|task| fs::read_to_string(task.path().join("comm")).ok())
        .filter(|name| name == "conn\n")
        .count()
}

/// Waits until the server has accepted `connections`, and has started `threads` for them but no
/// more.
fn wait_for_threads(cluster: &Cluster, observer: &mut Peer, connections: usize, threads: usize) {
    wait_until("the server has accepted the flood", || {
        status_over(observer).connections as usize > connections
    });
    wait_until("the flood has its share of threads", || {
        (threads + 1..=threads + OTHER_THREADS).contains(&connection_threads(cluster))
    });
}

/// Starts more handshakes at once than there are slots, and checks that all of them succeed.
fn admit_workers(cluster: &Cluster, endpoint: &Endpoint) {
    let hello = control::encode(&hello(cluster, 0, Role::Client));
    let hello = frame(Kind::Hello as u8, 1, 0, &hello);
    let mut workers = stall(SLOTS + 1, || Peer::connect(endpoint));
    for worker in &mut workers {
        worker.send(&hello[1..]);
    }
    for worker in &mut workers {
        assert_eq!(worker.next().expect("a reply").status(), Status::Ok);
    }
}

#[test]
fn stalled_handshakes_have_few_threads_and_keep_nobody_out() {
    let Some((cluster, mut observer)) = start() else {
        return;
    };
    let mut flood = stall(300, || connect_from(&cluster, 66));
    wait_for_threads(&cluster, &mut observer, flood.len(), SLOTS / 2);

    // A connection that waits for a thread can't fill its socket's buffer.
    let mut greedy = connect_from(&cluster, 66);
    greedy.send(&[0; 8192]);
    assert_eq!(greedy.next().expect("a reply").status(), Status::Busy);
    // An urgent mark would hide how much follows it.
    for ordinary_bytes in [0, 1] {
        let mut urgent = connect_from(&cluster, 66);
        urgent.send(&mcomp_wire::MAGIC[..ordinary_bytes]);
        urgent.send_urgent();
        assert_eq!(urgent.next().expect("a reply").status(), Status::Busy);
    }

    // Each further address gets half of the remaining slots, until none is left.
    for (host, count) in (67..).zip([70, 40, 20, 10, 10, 10, 10, 10]) {
        flood.extend(stall(count, || connect_from(&cluster, host)));
    }
    wait_for_threads(&cluster, &mut observer, flood.len(), SLOTS);
    admit_workers(&cluster, &tcp(&cluster, 0));
    admit_workers(&cluster, &unix(&cluster, 0));

    drop(flood);
    wait_until("the server has closed the flood's connections", || {
        status_over(&mut observer).connections == 1
    });
}

#[test]
fn a_local_user_has_one_share_of_threads_on_all_sockets() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let Some((cluster, mut observer)) = start() else {
        return;
    };
    let endpoints = [tcp(&cluster, 0), unix(&cluster, 0)];
    let _flood = as_stranger(|| {
        endpoints
            .each_ref()
            .map(|endpoint| stall(200, || Peer::connect(endpoint)))
    });
    wait_for_threads(&cluster, &mut observer, 400, SLOTS / 2);
    for endpoint in &endpoints {
        admit_workers(&cluster, endpoint);
    }
}
