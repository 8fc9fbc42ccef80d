//! The limits of a snapshot process: silent peers are disconnected, and no address can use all
//! connections.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use mcomp_net::Endpoint;
use mcomp_net::auth::Keyring;
use mcomp_snapshot::{create, snapshotter_status};
use mcomp_wire::control::Hello;

use super::*;

fn address_of(cluster: &Cluster) -> Ipv4Addr {
    cluster
        .snapshot_address(0)
        .split(':')
        .next()
        .expect("an address")
        .parse()
        .expect("of IPv4")
}

/// Waits until the process has counted exactly these rejections. It counts them when the peer has
/// disconnected.
fn wait_for_counts(cluster: &Cluster, expected: &[(&str, u64)]) {
    let expected: BTreeMap<String, u64> = expected
        .iter()
        .map(|&(cause, count)| (cause.to_owned(), count))
        .collect();
    wait_until("each is counted once, under its cause", || {
        let rejections = snapshotter_status(&cluster.config(), 0)
            .expect("a status")
            .rejected;
        assert!(
            rejections.keys().all(|cause| expected.contains_key(cause)),
            "{rejections:?}"
        );
        rejections == expected
    });
}

#[test]
fn a_snapshot_process_counts_rejections_by_cause() {
    let cluster = Setup::new(1, "1MiB").start();
    let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
    wait_for_counts(&cluster, &[]);
    let client = hello(&cluster, 0, Role::Client);
    let mut peer = Peer::open(&endpoint, &client);
    assert_eq!(
        peer.call(Kind::Read as u8, 2, &[]).status(),
        Status::UnknownKind
    );
    assert_eq!(
        peer.call(Kind::SnapshotCollect as u8, 3, &[]).status(),
        Status::Denied
    );
    peer.send(&[0x5a; 64]);
    assert_eq!(peer.next().expect("a reason").status(), Status::Malformed);
    let mut peer_without_handshake = Peer::connect(&endpoint);
    assert_eq!(
        peer_without_handshake
            .call(Kind::SnapshotStatus as u8, 1, &[])
            .status(),
        Status::Malformed
    );
    let elsewhere = Hello {
        cluster: "another".into(),
        ..client
    };
    let rejected = Peer::try_open(&endpoint, &elsewhere)
        .expect_err("another cluster")
        .expect("a reason");
    assert_eq!(rejected.status(), Status::WrongCluster);
    let all = [
        ("unknown_kind", 1),
        ("denied", 1),
        ("bad_frame", 1),
        ("malformed", 1),
        ("wrong_cluster", 1),
    ];
    wait_for_counts(&cluster, &all);
    let status: serde_json::Value =
        serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    assert_eq!(
        status["snapshotters"][0]["rejected"]["bad_frame"], 1,
        "{status}"
    );
}

#[test]
fn a_snapshot_process_counts_failed_authentication() {
    let cluster = Setup::new(1, "1MiB")
        .secret(&Keyring::random().expect("random numbers"))
        .start();
    let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
    let open = hello(&cluster, 0, Role::Client);
    let rejected = Peer::try_open(&endpoint, &open)
        .expect_err("no key")
        .expect("a reason");
    assert_eq!(rejected.status(), Status::Denied);
    let right = cluster.secret_path();
    let aside = right.with_extension("aside");
    std::fs::rename(&right, &aside).expect("the secret is moved aside");
    Keyring::random()
        .expect("random numbers")
        .store(&right, "", false)
        .expect("another secret");
    let denied = snapshotter_status(&cluster.config(), 0).expect_err("another secret");
    assert_eq!(denied.kind(), "denied", "{denied}");
    std::fs::rename(&aside, &right).expect("the secret is back");
    wait_for_counts(&cluster, &[("no_key", 1), ("wrong_key", 1)]);
}

#[test]
fn silent_peers_of_a_snapshot_process_are_closed() {
    let lines = "[limits]\nhandshake_timeout = \"1s\"\nframe_timeout = \"1s\"";
    let cluster = Setup::new(1, "1MiB").with(lines).start();
    let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
    let open_peer = |role| Peer::open(&endpoint, &hello(&cluster, 0, role));
    // A connection of the master, which may wait for its cut.
    let mut node = open_peer(Role::Node);
    let mut silent: Vec<Peer> = [Role::Client, Role::Admin].map(open_peer).into();
    silent.push(Peer::connect(&endpoint));
    let mut mid_frame = open_peer(Role::Node);
    mid_frame.send(b"M");
    silent.push(mid_frame);
    let mut idle = open_peer(Role::Client);
    assert_eq!(
        idle.call(Kind::SnapshotStatus as u8, 2, &[]).status(),
        Status::Ok
    );
    silent.push(idle);
    for peer in &mut silent {
        assert!(peer.next().is_none(), "closed without a reply");
    }
    assert_eq!(
        node.call(Kind::SnapshotStatus as u8, 2, &[]).status(),
        Status::Ok,
        "it may be silent for longer"
    );
    wait_for_counts(
        &cluster,
        &[
            ("request_timeout", 3),
            ("handshake_timeout", 1),
            ("frame_timeout", 1),
        ],
    );
    create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
}

#[test]
fn one_address_can_use_half_of_the_connections() {
    let cluster = Setup::new(1, "1MiB").start();
    let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
    let handshake = hello(&cluster, 0, Role::Node);
    let held: Vec<Peer> = (0..32).map(|_| Peer::open(&endpoint, &handshake)).collect();
    let rejected = Peer::try_open(&endpoint, &handshake)
        .expect_err("more than its share")
        .expect("a reason");
    let message = String::from_utf8_lossy(&rejected.body);
    assert!(
        rejected.status() == Status::Busy && message.contains("address 127.0.0.1 has 32"),
        "{message}"
    );
    let mut other = Peer::connect_from(address_of(&cluster), &cluster.snapshot_address(0));
    other.handshake(&handshake).expect("another address");
    assert_eq!(
        other.call(Kind::SnapshotStatus as u8, 2, &[]).status(),
        Status::Ok
    );
    drop(held);
    wait_until(
        "a closed connection makes room for a status request",
        || snapshotter_status(&cluster.config(), 0).is_ok(),
    );
    let rejections = snapshotter_status(&cluster.config(), 0)
        .expect("a status")
        .rejected;
    assert!(
        rejections["max_connections_per_address"] >= 1,
        "{rejections:?}"
    );
    wait_until("a closed connection makes room for another", || {
        Peer::try_open(&endpoint, &handshake).is_ok()
    });
    create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
}
