//! Invalid input for a snapshot process.

use super::damaged_frames::{Target, When};
use super::*;

/// A request to copy an existing segment for a cut that does not exist.
fn collect_of(cluster: &Cluster, level: i32) -> SnapshotCollect {
    let segment = cluster
        .client()
        .admin()
        .dedicated(0)
        .expect("a connection")
        .welcome()
        .segment;
    SnapshotCollect {
        cut: segment,
        epoch: 77,
        segment,
        level,
        ..Default::default()
    }
}

#[test]
fn a_snapshot_process_rejects_invalid_input() {
    let mut random = fastrand::Rng::with_seed(seed());
    check_unaffected(Setup::new(2, "64KiB").start(), |cluster| {
        let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
        let open_peer = |role| Peer::open(&endpoint, &hello(cluster, 0, role));
        for (what, bytes, _) in broken_headers() {
            for mut peer in [Peer::connect(&endpoint), open_peer(Role::Admin)] {
                peer.send(&bytes);
                let replies = peer.finish();
                assert!(
                    replies.iter().all(|reply| reply.status() != Status::Ok),
                    "{what}: {replies:?}"
                );
            }
        }
        for &kind in Kind::ALL.iter().filter(|&&kind| kind != Kind::Hello) {
            let mut peer = Peer::connect(&endpoint);
            peer.request(kind as u8, 1, &[]);
            assert_eq!(
                peer.next().expect("a reason").status(),
                Status::Malformed,
                "{kind} before the handshake"
            );
            assert!(peer.next().is_none());
        }
        let other = Hello {
            cluster: "another".into(),
            ..hello(cluster, 0, Role::Admin)
        };
        let rejected = Peer::try_open(&endpoint, &other)
            .expect_err("another mcomp.cfg")
            .expect("a reason");
        assert_eq!(rejected.status(), Status::WrongCluster);
        check_roles(cluster, &open_peer);
        let count = scaled(600);
        let endpoints = std::slice::from_ref(&endpoint);
        let target = Target {
            endpoints,
            hello: hello(cluster, 0, Role::Client),
            keyring: None,
        };
        for when in [When::BeforeHandshake, When::AfterHandshake] {
            eprintln!("{when:?}: {:?}", target.attack(&mut random, when, count));
        }
        let config = cluster.config();
        assert_eq!(
            snapshotter_status(&config, 0).expect("it answers").pid,
            cluster.snapshotter_pid(0)
        );
        create(&config, false, &mut |_| {}).expect("the next snapshot works");
    });
}

fn check_roles(cluster: &Cluster, open_peer: &dyn Fn(Role) -> Peer) {
    let collect = control::encode(&collect_of(cluster, 1));
    let requests = [
        (Kind::SnapshotCollect, Role::Node, collect),
        (
            Kind::SnapshotCheck,
            Role::Node,
            control::encode(&control::SnapshotCheck::default()),
        ),
        (
            Kind::SnapshotLoad,
            Role::Admin,
            control::encode(&control::SnapshotLoad::default()),
        ),
        (Kind::SnapshotCancel, Role::Admin, Vec::new()),
        (
            Kind::SnapshotCreate,
            Role::Admin,
            control::encode(&SnapshotCreate::Full),
        ),
    ];
    for (kind, needed, whole) in requests {
        for &role in Role::ALL.iter().filter(|&&role| role != needed) {
            assert_eq!(
                open_peer(role).call(kind as u8, 2, &whole).status(),
                Status::Denied,
                "{kind} by {role}"
            );
        }
        let mut peer = open_peer(needed);
        for (id, len) in (2..).zip(0..whole.len()) {
            let reply = peer.call(kind as u8, id, &whole[..len]);
            assert_eq!(
                reply.status(),
                Status::Malformed,
                "{len} bytes of {kind}: {reply:?}"
            );
        }
    }
    // The segment is right, but the cut does not exist; some compression levels are invalid.
    for level in [1, 1000, i32::MIN, i32::MAX] {
        let mut peer = open_peer(Role::Node);
        let reply = peer.call(
            Kind::SnapshotCollect as u8,
            2,
            &control::encode(&collect_of(cluster, level)),
        );
        assert_eq!(reply.status(), Status::CutAborted, "{reply:?}");
    }
    for kind in [
        Kind::Read,
        Kind::Write,
        Kind::CutPrepare,
        Kind::RestoreBegin,
        Kind::Status,
    ] {
        let reply = open_peer(Role::Client).call(kind as u8, 2, &[0; 32]);
        assert_eq!(reply.status(), Status::UnknownKind, "{kind}: {reply:?}");
    }
}
