//! Invalid bytes on a socket are answered with an error or a closed connection, and do not affect
//! other clients.
//!
//! Each test attacks a server or a snapshot process while a valid client works. The memory has
//! three parts: a playground that valid requests may change, one block of the valid client, and the
//! rest, which must not change. No request may hang, and no process may die.

mod bodies;
mod control_requests;
mod damaged_frames;
mod random_requests;
mod random_values;
mod snapshotter;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mcomp_client::Cluster as Client;
use mcomp_net::Endpoint;
use mcomp_snapshot::{create, snapshotter_status};
use mcomp_wire::control::{
    self, CutEnd, CutPrepare, CutRelease, CutSwitch, Hello, RestoreAbort, RestoreBegin, RestoreEnd,
    RestorePoison,
};
use mcomp_wire::control::{SnapshotCollect, SnapshotCreate, features};
use mcomp_wire::{AtomicOp, HEADER_LEN, Header, Kind, Ranges, Request, Role, Status, limits};
use uuid::Uuid;

use crate::harness::{Cluster, Setup, StopOnDrop, scaled, seconds, seed, wait_until};
use crate::raw::{Peer, body, frame, hello, tcp, unix};

const K: u64 = 64 << 10;
/// Valid requests change only lower addresses.
const PLAYGROUND: u64 = 16 << 10;
/// The block of the valid client, on server 0.
const GOOD: u64 = K - 4096;
/// The part of server 0 that must not change.
const GUARD: std::ops::Range<u64> = PLAYGROUND..GOOD;

/// Runs `attack` on a cluster of two servers beside a valid client. Checks that the guarded memory
/// and the server processes are the same afterwards.
fn check_unaffected(mut cluster: Cluster, attack: impl FnOnce(&mut Cluster)) {
    let client = cluster.client();
    let noise: Vec<u8> = (0..client.size())
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 7) as u8)
        .collect();
    client.write_at(0, &noise).expect("the memory is filled");
    let guarded = |client: &Client| {
        let image = client
            .read_vec(0, client.size())
            .expect("the memory is read");
        (
            image[GUARD.start as usize..GUARD.end as usize].to_vec(),
            image[K as usize..].to_vec(),
        )
    };
    let before = (guarded(&client), process_ids_and_epochs(&client));
    during_valid_requests(&client, || attack(&mut cluster));
    let after = (guarded(&client), process_ids_and_epochs(&client));
    assert!(
        before == after,
        "guarded memory changed, or a server was started again"
    );
}

/// Values that change when a server restarts or is restored.
fn process_ids_and_epochs(client: &Client) -> Vec<(u32, u64, u64)> {
    let status = client
        .admin()
        .statuses()
        .into_iter()
        .map(|status| status.expect("every server answers"));
    status
        .map(|status| (status.pid, status.incarnation, status.restore_epoch))
        .collect()
}

/// Runs `body` while a client writes and reads its own block without an error.
fn during_valid_requests(client: &Client, body: impl FnOnce()) {
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let stop_at_end = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let block = [rounds.load(Ordering::Relaxed) as u8; 4096];
                client.write_at(GOOD, &block).expect("a good client writes");
                assert!(client.read_vec(GOOD, 4096).expect("a good client reads") == block);
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        wait_until("the good client works", || {
            rounds.load(Ordering::Relaxed) > 0
        });
        body();
        let before = rounds.load(Ordering::Relaxed);
        wait_until("the good client works afterwards", || {
            rounds.load(Ordering::Relaxed) > before + 1
        });
        drop(stop_at_end);
    });
}

fn servers() -> Cluster {
    Setup::new(2, "64KiB").start_servers()
}

/// The header of a frame with `body` bytes, changed by `change`, with a valid checksum.
fn header_with(kind: Kind, body: usize, change: impl FnOnce(&mut [u8; HEADER_LEN])) -> Vec<u8> {
    let mut bytes = Header {
        kind: kind as u8,
        length: body as u32,
        ..Header::default()
    }
    .emit();
    change(&mut bytes);
    fix_header_checksum(&mut bytes);
    bytes.to_vec()
}

fn fix_header_checksum(bytes: &mut [u8]) {
    let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
    bytes[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
}

/// Headers after which the next frame boundary is unknown, with the status of the reply.
fn broken_headers() -> Vec<(&'static str, Vec<u8>, Status)> {
    let plain = |change: fn(&mut [u8; HEADER_LEN])| header_with(Kind::Status, 0, change);
    let mut bad_crc = plain(|_| {});
    bad_crc[HEADER_LEN - 1] ^= 1;
    vec![
        (
            "a request of another protocol",
            b"GET / HTTP/1.1\r\nHost: example.org\r\nAccept: */*\r\n\r\n".to_vec(),
            Status::Malformed,
        ),
        ("zeros", vec![0; 4096], Status::Malformed),
        ("ones", vec![0xff; 4096], Status::Malformed),
        (
            "a wrong magic",
            plain(|bytes| bytes[0] = b'm'),
            Status::Malformed,
        ),
        ("version 0", plain(|bytes| bytes[4] = 0), Status::Version),
        ("version 2", plain(|bytes| bytes[4] = 2), Status::Version),
        ("a bad header checksum", bad_crc, Status::Checksum),
        (
            "an unknown flag",
            plain(|bytes| bytes[7] = 0x80),
            Status::Malformed,
        ),
        (
            "the flag of an answer",
            plain(|bytes| bytes[6] = 1),
            Status::Malformed,
        ),
        (
            "the flag of an unfinished answer",
            plain(|bytes| bytes[6] = 4),
            Status::Malformed,
        ),
        ("a status", plain(|bytes| bytes[36] = 1), Status::Malformed),
        (
            "a reserved field",
            plain(|bytes| bytes[38] = 1),
            Status::Malformed,
        ),
        (
            "the longest length",
            plain(|bytes| bytes[32..36].fill(0xff)),
            Status::TooLarge,
        ),
        (
            "a length just too long",
            header_with(Kind::Write, limits::MAX_BODY + 1, |_| {}),
            Status::TooLarge,
        ),
    ]
}

#[test]
fn invalid_frames_end_the_connection_with_an_error() {
    check_unaffected(servers(), |cluster| {
        for endpoint in [tcp(cluster, 0), unix(cluster, 0)] {
            for (what, bytes, status) in broken_headers() {
                let open_peer = || Peer::open(&endpoint, &hello(cluster, 0, Role::Client));
                for mut peer in [Peer::connect(&endpoint), open_peer()] {
                    peer.send(&bytes);
                    // The peer does not close the connection; the server must do it.
                    let reply = peer
                        .next()
                        .unwrap_or_else(|| panic!("{what}: closed without a reason"));
                    assert_eq!(
                        (reply.header.kind, reply.status()),
                        (Kind::Error as u8, status),
                        "{what}: {reply:?}"
                    );
                    assert!(
                        !reply.body.is_empty() && std::str::from_utf8(&reply.body).is_ok(),
                        "{what}: {reply:?}"
                    );
                    assert!(peer.next().is_none(), "{what}: closed after the reason");
                }
            }
        }
    });
}

#[test]
fn the_handshake_must_come_first() {
    check_unaffected(servers(), |cluster| {
        let long_hello = Hello {
            cluster: "x".repeat(limits::MAX_HELLO),
            ..hello(cluster, 0, Role::Client)
        };
        let mut cases = vec![
            (
                "a body that is too long",
                header_with(Kind::Hello, limits::MAX_HELLO + 1, |_| {}),
                Status::TooLarge,
            ),
            (
                "a long handshake",
                frame(Kind::Hello as u8, 1, 0, &control::encode(&long_hello)),
                Status::TooLarge,
            ),
            ("an unknown kind", frame(0xee, 1, 0, &[]), Status::Malformed),
        ];
        for &kind in Kind::ALL.iter().filter(|&&kind| kind != Kind::Hello) {
            cases.push((
                kind.word(),
                frame(kind as u8, 1, 0, &[0; 16]),
                Status::Malformed,
            ));
        }
        let good = control::encode(&hello(cluster, 0, Role::Client));
        for len in 0..good.len() {
            cases.push((
                "a handshake cut short",
                frame(Kind::Hello as u8, 1, 0, &good[..len]),
                Status::Malformed,
            ));
        }
        cases.push((
            "trailing",
            frame(Kind::Hello as u8, 1, 0, &[&good[..], &[0]].concat()),
            Status::Malformed,
        ));
        for (what, bytes, status) in cases {
            let mut peer = Peer::connect(&tcp(cluster, 0));
            peer.send(&bytes);
            let reply = peer
                .next()
                .unwrap_or_else(|| panic!("{what}: closed without a reason"));
            assert_eq!(reply.status(), status, "{what}: {reply:?}");
            assert!(peer.next().is_none(), "{what}");
        }
    });
}

#[test]
fn a_handshake_for_another_server_is_rejected() {
    check_unaffected(servers(), |cluster| {
        let good = hello(cluster, 0, Role::Client);
        let wrong: Vec<(&str, Hello)> = vec![
            (
                "elsewhere",
                Hello {
                    cluster: "elsewhere".into(),
                    ..good.clone()
                },
            ),
            (
                "\"\"",
                Hello {
                    cluster: String::new(),
                    ..good.clone()
                },
            ),
            (
                "1",
                Hello {
                    server: 1,
                    ..good.clone()
                },
            ),
            (
                "4294967295",
                Hello {
                    server: u32::MAX,
                    ..good.clone()
                },
            ),
            (
                "131072",
                Hello {
                    k: 2 * K,
                    ..good.clone()
                },
            ),
            (
                "18446744073709551615",
                Hello {
                    k: u64::MAX,
                    ..good.clone()
                },
            ),
        ];
        for (value, hello) in wrong {
            let rejected = Peer::try_open(&tcp(cluster, 0), &hello).expect_err("another mcomp.cfg");
            let reply = rejected.expect("a reason");
            assert_eq!(reply.status(), Status::WrongCluster, "{reply:?}");
            assert!(
                String::from_utf8_lossy(&reply.body).contains(value),
                "{value}: {reply:?}"
            );
        }
        Peer::open(&tcp(cluster, 0), &good);
    });
}
