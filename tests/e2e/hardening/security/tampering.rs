//! An attacker on the network edits a genuine client's connection. The connection must fail, the
//! server must execute nothing that was edited, and the client must return no edited reply.

use std::io::{Read, Write};
use std::mem::take;
use std::net::{Shutdown, TcpStream};

use mcomp_wire::control::features;
use mcomp_wire::{Header, flags};

use super::relay::Direction::{self, ToClient, ToServer};
use super::relay::{Record, Relay};
use super::*;
use crate::raw::tcp;

/// A server, and a recording of one undisturbed connection that incremented its counter.
///
/// Every handshake has the same number of records with the same lengths, so the recording tells us
/// where to find a message in the ciphertext of the next connection.
struct Victim {
    cluster: Cluster,
    to_server: Vec<Vec<u8>>,
    to_client: Vec<Vec<u8>>,
}

impl Victim {
    fn start(setup: Setup) -> Victim {
        let mut victim = Victim {
            cluster: setup.start_servers(),
            to_server: Vec::new(),
            to_client: Vec::new(),
        };
        let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
        let save = |record: &mut Record| match record.direction {
            ToServer => to_server.push(record.bytes.clone()),
            ToClient => to_client.push(record.bytes.clone()),
        };
        assert_eq!(victim.send(&[(Kind::Atomic, increment())], save), 1);
        victim.to_server = to_server;
        victim.to_client = to_client;
        assert_eq!(victim.take_counter(), 1);
        victim
    }

    fn recording(&self, direction: Direction) -> &[Vec<u8>] {
        match direction {
            ToServer => &self.to_server,
            ToClient => &self.to_client,
        }
    }

    /// The index of the record with the first request or reply. The record before it contains HELLO
    /// or WELCOME.
    fn first_data(&self, direction: Direction) -> usize {
        self.recording(direction).len() - 1
    }

    /// Lets a client send `requests` on a new connection whose records pass through `edit`. Returns
    /// the number of successful replies that the client receives.
    fn send(&self, requests: &[(Kind, Vec<u8>)], edit: impl FnMut(&mut Record) + Send) -> usize {
        let own = tcp(&self.cluster, 1);
        Relay::new(&own, &tcp(&self.cluster, 0)).run(edit, || {
            let Ok(mut connection) = open(&self.cluster, &own, true) else {
                return 0;
            };
            for (kind, body) in requests {
                // If this fails, the reply will be missing.
                let _ = connection.start(*kind, body);
            }
            let mut replies = 0;
            while replies < requests.len() && connection.next_reply().is_ok() {
                replies += 1;
            }
            replies
        })
    }

    /// Like [`Victim::send`] with one increment, and edits only the record at this position.
    fn attack(&self, position: (Direction, usize), edit: impl Fn(&mut Record) + Sync) -> usize {
        self.send(&[(Kind::Atomic, increment())], |record| {
            if (record.direction, record.index) == position {
                edit(record);
            }
        })
    }

    /// Returns the number of increments that the server has executed since the last call.
    fn take_counter(&self) -> u64 {
        self.cluster.client().swap(0, 0).expect("the counter")
    }
}

#[test]
fn a_flipped_bit_ends_the_connection() {
    let victim = Victim::start(with_secret(1, "64KiB"));
    let mut attacks = 0;
    for direction in [ToServer, ToClient] {
        for (index, original) in victim.recording(direction).iter().enumerate() {
            // We skip the record's header and the length of a handshake message. A larger length
            // only makes the receiver wait until it times out.
            for at in (9..original.len()).rev().step_by(13) {
                let flip = |record: &mut Record| record.bytes[at] ^= 1 << (at % 8);
                let replies = victim.attack((direction, index), flip);
                let is_reply = (direction, index) == (ToClient, victim.first_data(ToClient));
                assert_eq!(
                    (replies, victim.take_counter()),
                    (0, u64::from(is_reply)),
                    "byte {at} of record {index} {direction:?}"
                );
                attacks += 1;
            }
        }
        if direction == ToServer {
            assert_rejections(&victim.cluster, &[("bad_tls", attacks)]);
        }
    }
    assert!(attacks > 80, "{attacks}");
    assert_untouched(&victim.cluster);
}

#[test]
fn a_replayed_connection_is_rejected_by_both_sides() {
    let victim = Victim::start(with_secret(1, "64KiB"));
    let mut socket = TcpStream::connect(victim.cluster.address(0)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(&victim.to_server.concat()).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    socket.read_to_end(&mut Vec::new()).unwrap();
    assert_rejections(&victim.cluster, &[("bad_tls", 1)]);

    let replay = |record: &mut Record| {
        record.bytes = victim.to_client.concat();
        record.is_last = true;
    };
    assert_eq!(victim.attack((ToClient, 0), replay), 0);
    assert_untouched(&victim.cluster);
}

#[test]
fn replayed_reordered_and_reflected_records_are_rejected() {
    let victim = Victim::start(with_secret(1, "64KiB"));
    let first = victim.first_data(ToServer);
    let two = [(Kind::Atomic, increment()), (Kind::Atomic, increment())];

    // The request from another connection.
    victim.attack((ToServer, first), |record| {
        record.bytes = victim.to_server[first].clone();
    });
    assert_eq!(victim.take_counter(), 0);

    // The same request twice. Only the original is executed.
    victim.attack((ToServer, first), |record| {
        record.bytes = record.bytes.repeat(2);
    });
    assert_eq!(victim.take_counter(), 1);

    // The second request without the first.
    victim.send(&two, |record| {
        if (record.direction, record.index) == (ToServer, first) {
            record.bytes.clear();
        }
    });
    assert_eq!(victim.take_counter(), 0);

    // The second request before the first.
    let mut held = Vec::new();
    victim.send(&two, |record| {
        if (record.direction, record.index) == (ToServer, first) {
            held = take(&mut record.bytes);
        } else if record.direction == ToServer {
            record.bytes.append(&mut held);
        }
    });
    assert_eq!(victim.take_counter(), 0);

    // The client's own request in place of the reply, and the server's WELCOME as a request.
    for (direction, executed) in [(ToClient, 1), (ToServer, 0)] {
        let mut previous = Vec::new();
        let replies = victim.send(&two[..1], |record| {
            if record.direction != direction {
                previous = record.bytes.clone();
            } else if record.index == victim.first_data(direction) {
                record.bytes = take(&mut previous);
            }
        });
        assert_eq!((replies, victim.take_counter()), (0, executed));
        if direction == ToClient {
            // The client's alert has made the server count this attack too.
            assert_rejections(&victim.cluster, &[("bad_tls", 5)]);
        }
    }
    assert_rejections(&victim.cluster, &[("bad_tls", 6)]);
    assert_untouched(&victim.cluster);
}

/// We don't require `close_notify`, so it's the frame's length that must reveal a truncation. The
/// write and the read's reply each span three records.
#[test]
fn a_truncated_frame_has_no_effect() {
    const LEN: usize = 40_000;
    let victim = Victim::start(with_secret(1, "64KiB"));
    let write = Request::Write {
        addr: 0,
        data: &[7; LEN],
    };
    let read = Request::Read {
        addr: 0,
        len: LEN as u64,
    };
    for (direction, kind, request) in [(ToServer, Kind::Write, write), (ToClient, Kind::Read, read)]
    {
        let requests = [(kind, raw::body(&request))];
        for index in 0..victim.first_data(direction) + 3 {
            // Cut the stream before this record, and just before the record's last byte.
            for is_mid_record in [false, true] {
                let replies = victim.send(&requests, |record| {
                    if (record.direction, record.index) == (direction, index) {
                        record.bytes.pop();
                        if !is_mid_record {
                            record.bytes.clear();
                        }
                        record.is_last = true;
                    }
                });
                assert_eq!(replies, 0, "record {index} {direction:?}");
            }
        }
        assert_untouched(&victim.cluster);
        if direction == ToClient {
            assert_eq!(victim.send(&requests, |_| {}), 1);
        }
    }
}

/// The server would agree to plaintext, but the client hasn't asked for it. The attacker replaces
/// one record after the other with the plaintext frames that such a connection would carry.
#[test]
fn plaintext_frames_in_place_of_records_are_rejected() {
    let victim = Victim::start(with_secret(1, "64KiB").with("encrypt = false"));
    let cluster = &victim.cluster;
    let hello = Hello {
        features: features::PLAINTEXT,
        ..hello(cluster, 0, Role::Client)
    };
    let requests = [hello_frame(&hello), increment_frame(cluster)].concat();
    let plaintext = open(cluster, &tcp(cluster, 0), false).unwrap();
    let welcome = &plaintext.handshake().welcome;
    assert_eq!(welcome.features, features::PLAINTEXT);
    let reply = |kind: Kind, request_id, body: &[u8]| {
        let header = Header {
            flags: flags::REPLY,
            ..plaintext.header(kind, request_id)
        };
        [&header.for_body(body, false).emit(), body].concat()
    };
    let welcome = reply(Kind::Hello, 1, &control::encode(welcome));
    let replies = [welcome, reply(Kind::Atomic, 2, &[0; 16])].concat();

    for (direction, forged) in [(ToServer, requests), (ToClient, replies)] {
        for index in 0..=victim.first_data(direction) {
            let replies = victim.attack((direction, index), |record| {
                record.bytes = forged.clone();
                record.is_last = true;
            });
            let is_reply = (direction, index) == (ToClient, victim.first_data(ToClient));
            assert_eq!(
                (replies, victim.take_counter()),
                (0, u64::from(is_reply)),
                "record {index} {direction:?}"
            );
        }
        if direction == ToServer {
            let bad_tls = victim.first_data(ToServer) as u64;
            assert_rejections(cluster, &[("no_key", 1), ("bad_tls", bad_tls)]);
        }
    }
}
