//! Control requests with a wrong role, shape or order, and with extreme numbers.

use super::bodies::words;
use super::*;

/// An id that no cut, restore or session has.
pub(super) fn some_id() -> Uuid {
    Uuid::from_bytes([7; 16])
}

/// All control requests, for a cut that is not in progress.
pub(super) fn control_requests() -> Vec<(Kind, Role, Vec<u8>)> {
    let cut = some_id();
    vec![
        (
            Kind::CutDrain,
            Role::Node,
            control::encode(&CutPrepare { cut }),
        ),
        (
            Kind::CutPrepare,
            Role::Node,
            control::encode(&CutPrepare { cut }),
        ),
        (
            Kind::CutPause,
            Role::Node,
            control::encode(&CutPrepare { cut }),
        ),
        (
            Kind::CutProtect,
            Role::Node,
            control::encode(&control::CutProtect {
                cut,
                may_be_last: true,
            }),
        ),
        (
            Kind::CutRenew,
            Role::Node,
            control::encode(&CutPrepare { cut }),
        ),
        (
            Kind::CutSwitch,
            Role::Node,
            control::encode(&CutSwitch { cut, epoch: 9 }),
        ),
        (
            Kind::CutRelease,
            Role::Node,
            control::encode(&CutRelease { cut }),
        ),
        (
            Kind::CutEnd,
            Role::Node,
            control::encode(&CutEnd {
                cut,
                failure: Some("no reason".into()),
            }),
        ),
        (
            Kind::RestoreBegin,
            Role::Admin,
            control::encode(&RestoreBegin { restore: cut }),
        ),
        (
            Kind::RestoreRevoke,
            Role::Admin,
            control::encode(&RestoreBegin { restore: cut }),
        ),
        (
            Kind::RestoreReserve,
            Role::Admin,
            control::encode(&control::RestoreReserve {
                restore: cut,
                ranges: vec![0..8, 4096..8192],
                is_plain: false,
            }),
        ),
        (
            Kind::RestorePoison,
            Role::Admin,
            control::encode(&RestorePoison {
                restore: cut,
                addr: 0,
                len: 4096,
            }),
        ),
        (
            Kind::RestoreEnd,
            Role::Admin,
            control::encode(&RestoreEnd {
                restore: cut,
                restore_epoch: 99,
                is_handle_only: false,
            }),
        ),
        (
            Kind::RestoreAbort,
            Role::Admin,
            control::encode(&RestoreAbort { restore: cut }),
        ),
    ]
}

#[test]
fn control_requests_need_their_role_and_their_shape() {
    check_unaffected(servers(), |cluster| {
        for (kind, needed, whole) in control_requests() {
            for &role in Role::ALL.iter().filter(|&&role| role != needed) {
                let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, role));
                assert_eq!(
                    peer.call(kind as u8, 2, &whole).status(),
                    Status::Denied,
                    "{kind} by {role}"
                );
                assert_eq!(
                    peer.call(Kind::Read as u8, 3, &words(&[0, 8])).status(),
                    Status::Ok,
                    "{kind} by {role}"
                );
            }
            let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, needed));
            let mut wrong: Vec<Vec<u8>> =
                (0..whole.len()).map(|len| whole[..len].to_vec()).collect();
            wrong.push([&whole[..], &[0]].concat());
            wrong.push(vec![0xff; 64]);
            for (id, body) in (2..).zip(wrong) {
                let reply = peer.call(kind as u8, id, &body);
                assert_eq!(
                    reply.status(),
                    Status::Malformed,
                    "{kind} {body:02x?}: {reply:?}"
                );
            }
            let reply = peer.call(kind as u8, 1000, &vec![0; limits::MAX_CONTROL + 1]);
            assert_eq!(reply.status(), Status::TooLarge, "{kind}: {reply:?}");
        }
    });
}

#[test]
fn control_requests_out_of_order_are_rejected() {
    check_unaffected(servers(), |cluster| {
        for (kind, role, body) in control_requests() {
            if matches!(kind, Kind::CutDrain | Kind::CutPrepare | Kind::RestoreBegin) {
                continue;
            }
            let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, role));
            let reply = peer.call(kind as u8, 2, &body);
            let rejected = if role == Role::Node {
                Status::CutAborted
            } else {
                Status::Malformed
            };
            assert_eq!(reply.status(), rejected, "{kind}: {reply:?}");
        }
    });
}

#[test]
fn unsupported_request_kinds_are_rejected() {
    check_unaffected(servers(), |cluster| {
        let unsupported = [
            Kind::Error,
            Kind::Hello,
            Kind::SnapshotCreate,
            Kind::SnapshotCollect,
            Kind::SnapshotStatus,
        ];
        for role in [Role::Client, Role::Node, Role::Admin] {
            let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, role));
            for kind in unsupported
                .into_iter()
                .chain([Kind::SnapshotProgress, Kind::SnapshotChunks])
            {
                let reply = peer.call(kind as u8, 2, &[0; 32]);
                assert_eq!(reply.status(), Status::UnknownKind, "{kind}: {reply:?}");
            }
            peer.request(0xee, 3, &[]);
            let reply = peer.next().expect("a reason");
            assert_eq!(
                (reply.header.kind, reply.status()),
                (0xee, Status::UnknownKind)
            );
            assert!(peer.next().is_none(), "closed after an unknown number");
        }
    });
}

#[test]
fn a_huge_snapshot_epoch_is_rejected() {
    check_unaffected(Setup::new(2, "64KiB").start(), |cluster| {
        let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, Role::Node));
        let cut = some_id();
        let prepare = CutPrepare { cut };
        assert_eq!(
            peer.call(Kind::CutPrepare as u8, 2, &control::encode(&prepare))
                .status(),
            Status::Ok
        );
        for epoch in [u64::MAX, u64::MAX >> 1, 1 << 40] {
            let reply = peer.call(
                Kind::CutSwitch as u8,
                3,
                &control::encode(&CutSwitch { cut, epoch }),
            );
            assert_eq!(reply.status(), Status::CutAborted, "{reply:?}");
        }
        drop(peer);
        create(&cluster.config(), false, &mut |_| {}).expect("the next snapshot works");
    });
}

#[test]
fn a_huge_restore_epoch_is_rejected() {
    let cluster = Setup::new(2, "64KiB").start();
    cluster.client().write_at(0, b"kept").expect("a write");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a plain path");
    let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Admin));
    let restore = some_id();
    let begin = control::encode(&RestoreBegin { restore });
    assert_eq!(
        peer.call(Kind::RestoreBegin as u8, 2, &begin).status(),
        Status::Ok
    );
    for restore_epoch in [u64::MAX, 1 << 40, 0] {
        let end = control::encode(&RestoreEnd {
            restore,
            restore_epoch,
            is_handle_only: false,
        });
        let reply = peer.call(Kind::RestoreEnd as u8, 3, &end);
        assert_eq!(reply.status(), Status::Malformed, "{reply:?}");
    }
    let write = body(&Request::Write {
        addr: 0,
        data: b"half",
    });
    assert_eq!(peer.call(Kind::Write as u8, 4, &write).status(), Status::Ok);
    drop(peer);
    // The memory stays closed until a restore succeeds.
    cluster.exits(75, &["read", "0", "4"]);
    cluster.ok(&["restore", path.trim()]);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
}
