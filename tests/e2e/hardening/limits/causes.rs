//! Each cause of a rejection has its own counter in `status --json`, which counts each rejection
//! once.

use std::os::unix::fs::FileExt;

use mcomp_wire::control::{CutEnd, CutPrepare, CutRelease, CutSwitch, RestoreAbort, RestoreBegin};
use mcomp_wire::{AtomicOp, HEADER_LEN};
use uuid::Uuid;

use super::*;
use crate::harness::private_mounts;
use crate::raw::frame;

const K: u64 = 1 << 20;

/// A server that is made to reject requests in many ways.
struct Server {
    cluster: Cluster,
}

impl Server {
    fn open_peer(&self, role: Role) -> Peer {
        Peer::open(&tcp(&self.cluster, 0), &hello(&self.cluster, 0, role))
    }

    /// The status word of the reply to a request of this role.
    fn call(&self, role: Role, kind: Kind, body: &[u8]) -> &'static str {
        self.open_peer(role)
            .call(kind as u8, 2, body)
            .status()
            .word()
    }

    fn data(&self, request: &Request<'_>) -> &'static str {
        self.call(Role::Client, request.kind(), &body(request))
    }

    /// The status word of the last reply before the server closes the connection.
    fn last_reply(&self, bytes: &[u8]) -> &'static str {
        let mut peer = self.open_peer(Role::Client);
        peer.send(bytes);
        let reply = peer.next().expect("a reason");
        assert!(peer.next().is_none(), "closed");
        reply.status().word()
    }

    fn stale_epoch(&self) -> &'static str {
        let mut peer = self.open_peer(Role::Client);
        let read = body(&Request::Read { addr: 0, len: 8 });
        peer.send(&frame(Kind::Read as u8, 2, peer.epoch() + 7, &read));
        peer.next().expect("a reply").status().word()
    }

    fn result_lost(&self) -> &'static str {
        let session = Uuid::from_u128(7);
        let mut peer = Peer::open(
            &tcp(&self.cluster, 0),
            &mcomp_wire::control::Hello {
                session,
                ..hello(&self.cluster, 0, Role::Client)
            },
        );
        let write = body(&Request::Write {
            addr: 0,
            data: b"x",
        });
        assert_eq!(peer.call(Kind::Write as u8, 9, &write).status(), Status::Ok);
        peer.call(Kind::Write as u8, 8, &write).status().word()
    }

    /// Reads a block that is marked as torn.
    fn torn(&self) -> &'static str {
        let path = format!("/dev/shm/mcomp.{}.0", self.cluster.name);
        let segment = fs::File::options()
            .write(true)
            .open(path)
            .expect("the segment");
        let mark = |flags| {
            segment
                .write_all_at(&[flags], 4096 + 3 * 64 + 56)
                .expect("bit 0 of its flags")
        };
        mark(1);
        let word = self.data(&Request::Read {
            addr: 3 * 4096,
            len: 8,
        });
        mark(0);
        word
    }

    fn during_restore(&self, call: impl Fn(&Self) -> &'static str) -> &'static str {
        let mut admin = self.open_peer(Role::Admin);
        let restore = Uuid::from_u128(1);
        let begin = control::encode(&RestoreBegin { restore });
        assert_eq!(
            admin.call(Kind::RestoreBegin as u8, 2, &begin).status(),
            Status::Ok
        );
        let word = call(self);
        let abort = control::encode(&RestoreAbort { restore });
        assert_eq!(
            admin.call(Kind::RestoreAbort as u8, 3, &abort).status(),
            Status::Ok
        );
        word
    }

    fn wrong_cluster(&self) -> &'static str {
        let other = mcomp_wire::control::Hello {
            server: 9,
            ..hello(&self.cluster, 0, Role::Client)
        };
        let rejected = Peer::try_open(&tcp(&self.cluster, 0), &other).expect_err("another cluster");
        rejected.expect("a reason").status().word()
    }
}

/// A header with one changed byte, whose checksum is repaired if `repair` is true.
fn header_with(at: usize, value: u8, repair: bool) -> Vec<u8> {
    let mut bytes = Header {
        kind: Kind::Status as u8,
        ..Header::default()
    }
    .emit();
    bytes[at] = value;
    if repair {
        let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
        bytes[HEADER_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
    }
    bytes.to_vec()
}

/// The causes that a reply names. Other tests cover rejections without a reply and the various
/// reasons for `busy`.
#[test]
fn each_rejection_is_counted_once_under_its_status() {
    type Attempt = fn(&Server) -> &'static str;
    let causes: [(&str, Attempt); 15] = [
        ("malformed", |server| {
            server.call(Role::Client, Kind::Read, &[0; 3])
        }),
        ("out_of_range", |server| {
            server.data(&Request::Read {
                addr: K - 4,
                len: 8,
            })
        }),
        ("unaligned", |server| {
            server.data(&Request::Atomic {
                addr: 1,
                op: AtomicOp::ALL[0],
                operand: 1,
                expected: 0,
            })
        }),
        ("too_large", |server| {
            server.data(&Request::Fill {
                addr: 0,
                len: limits::MAX_SPAN + 1,
                byte: 1,
            })
        }),
        ("unknown_kind", |server| {
            server.last_reply(&frame(0xee, 2, 1, &[]))
        }),
        ("stale_epoch", Server::stale_epoch),
        ("result_lost", Server::result_lost),
        ("torn", Server::torn),
        ("restoring", |server| {
            server.during_restore(|server| {
                server.data(&Request::Write {
                    addr: 0,
                    data: b"x",
                })
            })
        }),
        ("busy", |server| {
            let other = control::encode(&RestoreBegin {
                restore: Uuid::from_u128(2),
            });
            server.during_restore(|server| server.call(Role::Admin, Kind::RestoreBegin, &other))
        }),
        ("denied", |server| {
            server.call(
                Role::Client,
                Kind::CutPrepare,
                &control::encode(&CutPrepare { cut: Uuid::nil() }),
            )
        }),
        ("cut_aborted", |server| {
            let switch = CutSwitch {
                cut: Uuid::from_u128(3),
                epoch: 9,
            };
            server.call(Role::Node, Kind::CutSwitch, &control::encode(&switch))
        }),
        ("wrong_cluster", Server::wrong_cluster),
        ("version", |server| {
            server.last_reply(&header_with(4, 2, true))
        }),
        ("checksum", |server| {
            server.last_reply(&header_with(HEADER_LEN - 1, 0xee, false))
        }),
    ];
    let server = Server {
        cluster: Setup::new(1, "1MiB").start_servers(),
    };
    let mut before = counted(&server.cluster);
    for (word, call) in causes {
        assert_eq!(call(&server), word);
        *before.entry(word.to_owned()).or_default() += 1;
        assert_eq!(counted(&server.cluster), before, "after {word}");
    }
    let reply = server.last_reply(b"GET / HTTP/1.1\r\nHost: example.org\r\nAccept: */*\r\n\r\n");
    *before.entry("bad_frame".to_owned()).or_default() += 1;
    assert_eq!(
        (reply, counted(&server.cluster)),
        ("malformed", before),
        "bytes that are no frame"
    );
}

/// The server's own /dev/shm has space for the segment and little more, so the old contents of
/// changed blocks do not fit.
#[test]
fn a_snapshot_without_memory_is_counted() {
    let Some(way) = private_mounts() else { return };
    let mut cluster = Setup::new(1, "1MiB").prepare();
    let script = "mount -t tmpfs -o size=2m tmpfs /dev/shm && exec \"$@\"";
    cluster.start_server_with_prefix(&[&way[..], &["sh", "-c", script, "sh"]].concat(), 0);
    let server = Server { cluster };
    let fill = |byte| {
        server.data(&Request::Fill {
            addr: 0,
            len: K,
            byte,
        })
    };
    assert_eq!(fill(2), Status::Ok.word());
    let (mut master, cut) = (server.open_peer(Role::Node), Uuid::from_u128(1));
    let begin = [
        (Kind::CutPrepare, control::encode(&CutPrepare { cut })),
        (
            Kind::CutSwitch,
            control::encode(&CutSwitch { cut, epoch: 2 }),
        ),
        (Kind::CutRelease, control::encode(&CutRelease { cut })),
    ];
    for (kind, body) in begin {
        assert_eq!(
            master.call(kind as u8, 2, &body).status(),
            Status::Ok,
            "{kind:?}"
        );
    }
    assert_eq!(fill(1), Status::Ok.word(), "the write continues");
    let end = control::encode(&CutEnd { cut, failure: None });
    assert_eq!(
        master.call(Kind::CutEnd as u8, 3, &end).status().word(),
        "full"
    );
    assert_eq!(counted(&server.cluster), [("full".to_owned(), 1)].into());
}

/// The rejections that `mcomp status --json` prints.
fn counted(cluster: &Cluster) -> std::collections::BTreeMap<String, u64> {
    let status: serde_json::Value =
        serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    let rejections = &status["servers"][0]["counters"]["rejected"];
    serde_json::from_value(rejections.clone()).expect("numbers by cause")
}
