//! Valid frames with changed, missing and repeated bytes, and random bytes. Each test prints its
//! seed.

use std::fmt;
use std::time::Instant;

use mcomp_net::auth::Keyring;

use super::bodies::ranges;
use super::control_requests::{control_requests, some_id};
use super::*;
use crate::raw::Frame;

/// Maximum number of frames on one connection. They and their replies fit into the buffers of the
/// sockets.
const MAX_FRAMES: u64 = 32;

/// A valid request for the playground, or a control request that a client may not send.
fn valid_request(random: &mut fastrand::Rng) -> (Kind, Vec<u8>) {
    let len = random.u64(..512);
    let data: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
    let addr = random.u64(..PLAYGROUND - 1024);
    let aligned = addr & !15;
    let list = [(addr, len / 2), (addr / 2, len - len / 2)];
    let request = match random.u32(..12) {
        0 => Request::Read { addr, len },
        1 => Request::Write { addr, data: &data },
        2 => Request::Fill {
            addr,
            len,
            byte: random.u8(..),
        },
        3 => Request::Copy {
            from: addr / 2,
            to: addr,
            len,
            source: None,
        },
        4 => Request::Compare { addr, data: &data },
        5 => Request::Checksum { addr, len },
        6 => {
            let op = AtomicOp::ALL[random.usize(..AtomicOp::ALL.len())];
            Request::Atomic {
                addr: aligned,
                op,
                operand: random.u64(..),
                expected: 0,
            }
        }
        7 => Request::Cas16 {
            addr: aligned,
            expected: 0,
            new: u128::from(random.u64(..)),
        },
        8 => return (Kind::ReadV, ranges(2, &list)),
        9 => return (Kind::WriteV, [ranges(2, &list), data].concat()),
        10 => return (Kind::Batch, valid_batch(random)),
        _ => {
            let all = control_requests();
            let (kind, _, body) = &all[random.usize(..all.len())];
            return (*kind, body.clone());
        }
    };
    (request.kind(), body(&request))
}

fn valid_batch(random: &mut fastrand::Rng) -> Vec<u8> {
    let mut out = Vec::new();
    for _ in 0..random.u32(1..6) {
        let addr = random.u64(..PLAYGROUND - 1024);
        mcomp_wire::emit_item(&Request::Read { addr, len: 16 }, &mut out);
        mcomp_wire::emit_item(
            &Request::Write {
                addr,
                data: &random.u64(..).to_le_bytes(),
            },
            &mut out,
        );
    }
    out
}

/// Damages a frame in one to three ways. Often it repairs the checksums afterwards, so that the
/// server reads further.
fn mutate(random: &mut fastrand::Rng, bytes: &mut Vec<u8>) {
    const EDGE_CASES: [u64; 10] = [0, 1, 8, 4095, K - 8, K, 2 * K, 1 << 32, 1 << 63, u64::MAX];
    for _ in 0..random.u32(1..4) {
        let at = random.usize(..bytes.len().max(1));
        match random.u32(..8) {
            _ if bytes.is_empty() => bytes.push(random.u8(..)),
            0 | 1 => bytes[at] ^= 1 << random.u32(..8),
            2 => bytes[at] = random.u8(..),
            3 => bytes.truncate(at),
            4 => bytes.insert(at, random.u8(..)),
            5 => {
                let end = bytes.len().min(at + random.usize(..64));
                bytes.drain(at..end);
            }
            _ => {
                let word = EDGE_CASES[random.usize(..EDGE_CASES.len())].to_le_bytes();
                let at = at & !7;
                let len = word.len().min(bytes.len() - at);
                bytes[at..at + len].copy_from_slice(&word[..len]);
            }
        }
    }
    if bytes.len() >= HEADER_LEN && random.u32(..4) > 0 {
        if random.bool() {
            let length = (bytes.len() - HEADER_LEN) as u32;
            bytes[32..36].copy_from_slice(&length.to_le_bytes());
        }
        if random.bool() {
            bytes[..5].copy_from_slice(b"MCMP\x01");
        }
        fix_header_checksum(bytes);
    }
}

/// Whether a stream of frames contains a valid request that changes guarded memory.
fn changes_guard_validly(mut stream: &[u8]) -> bool {
    while let Some(head) = stream.first_chunk::<HEADER_LEN>() {
        let Ok(header) = Header::parse(head) else {
            return false;
        };
        let Some((body, rest)) = stream[HEADER_LEN..].split_at_checked(header.length as usize)
        else {
            return false;
        };
        if Request::parse(header.kind, body).is_ok_and(|request| changes_guard(&request)) {
            return true;
        }
        stream = rest;
    }
    false
}

fn changes_guard(request: &Request<'_>) -> bool {
    // A range beyond the server's memory is rejected, so it changes nothing.
    let reaches_guard = |addr: u64, len: u64| {
        let end = addr.checked_add(len).filter(|&end| end <= K);
        end.is_some_and(|end| end > PLAYGROUND)
    };
    match request {
        Request::Write { addr, data } => reaches_guard(*addr, data.len() as u64),
        Request::Fill { addr, len, .. } | Request::Copy { to: addr, len, .. } => {
            reaches_guard(*addr, *len)
        }
        Request::Atomic { addr, .. } => reaches_guard(*addr, 8),
        Request::Cas16 { addr, .. } => reaches_guard(*addr, 16),
        Request::WriteV(..) | Request::Accumulate(..) | Request::Resumable(_) => request
            .access()
            .writes
            .iter()
            .any(|(addr, len)| reaches_guard(addr, len)),
        Request::Batch(batch) => batch.requests().any(|request| changes_guard(&request)),
        _ => false,
    }
}

/// Whether a server replies to this frame and then reads the next one.
fn has_reply(bytes: &[u8], role: Role) -> bool {
    let Some((head, body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return false;
    };
    let Ok(header) = Header::parse(head) else {
        return false;
    };
    let whole = header.length as usize == body.len() && body.len() <= limits::MAX_BODY;
    let sound = whole && header.check_request(false).is_ok() && header.check_body(body).is_ok();
    let has_reply_kind = |kind| match kind {
        Kind::Bye => false,
        // Messages between servers have no reply. An invalid one ends the connection.
        Kind::Peer | Kind::Replicas => role != Role::Node,
        _ => true,
    };
    sound && Kind::from_wire(header.kind).is_some_and(has_reply_kind)
}

/// Damaged frames for one connection. All except `last` get a reply each. After `last` the frame
/// boundaries are lost, so no frame can follow.
#[derive(Debug, Default)]
struct Volley {
    expect_replies: Vec<Vec<u8>>,
    last: Option<Vec<u8>>,
    /// Whether `last` was sent as the contents of a forged TLS record.
    is_forged: bool,
}

impl Volley {
    /// At most `max` frames for a connection of this role after the handshake.
    fn open_peer(random: &mut fastrand::Rng, role: Role, max: u64) -> Volley {
        let mut volley = Volley::default();
        while volley.frames() < max.min(MAX_FRAMES) && volley.last.is_none() {
            let (kind, body) = valid_request(random);
            let bytes = damaged_frame(random, kind, &body);
            if has_reply(&bytes, role) {
                volley.expect_replies.push(bytes);
            } else if random.u32(..8) == 0 {
                // Most of these frames are left out, so that a connection gets many frames.
                volley.last = Some(bytes);
            }
        }
        volley
    }

    /// A damaged handshake or another first frame. The server reads no other frame after it.
    fn first(random: &mut fastrand::Rng, hello: &Hello) -> Volley {
        let (kind, body) = match random.u32(..4) {
            0 => valid_request(random),
            _ => (Kind::Hello, control::encode(hello)),
        };
        Volley {
            last: Some(damaged_frame(random, kind, &body)),
            ..Volley::default()
        }
    }

    fn frames(&self) -> u64 {
        self.expect_replies.len() as u64 + u64::from(self.last.is_some())
    }

    /// Sends all frames. On an encrypted connection, the last one may be a forged TLS record.
    fn send(&mut self, random: &mut fastrand::Rng, peer: &mut Peer) {
        let mut bytes = self.expect_replies.concat();
        let last = self.last.as_deref().unwrap_or_default();
        self.is_forged = peer.is_encrypted() && !last.is_empty() && random.bool();
        if self.is_forged {
            const APPLICATION_DATA: &[u8] = &[23, 3, 3];
            let length = (last.len() as u16).to_be_bytes();
            peer.send(&bytes);
            peer.inject(&[APPLICATION_DATA, &length, last].concat());
        } else {
            bytes.extend_from_slice(last);
            peer.send(&bytes);
        }
    }
}

/// A damaged frame that is not, by chance, a valid request that changes guarded memory.
fn damaged_frame(random: &mut fastrand::Rng, kind: Kind, body: &[u8]) -> Vec<u8> {
    loop {
        let mut bytes = frame(kind as u8, random.u64(..8), 1, body);
        mutate(random, &mut bytes);
        if !changes_guard_validly(&bytes) {
            return bytes;
        }
    }
}

/// When the damaged frames are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    BeforeHandshake,
    AfterHandshake,
}

/// The endpoints to attack, and the handshake to use.
#[derive(Clone)]
pub(super) struct Target<'a> {
    pub(super) endpoints: &'a [Endpoint],
    pub(super) hello: Hello,
    pub(super) keyring: Option<&'a Keyring>,
}

impl Target<'_> {
    /// Sends `count` damaged frames, and expects a reply to each or a closed connection.
    pub(super) fn attack(&self, random: &mut fastrand::Rng, when: When, count: u64) -> Tally {
        let mut tally = Tally::default();
        while tally.frames < count {
            let endpoint = &self.endpoints[random.usize(..self.endpoints.len())];
            let (mut peer, mut volley) = match when {
                When::BeforeHandshake => {
                    let mut peer = Peer::connect(endpoint);
                    // With a secret, half of the first frames come from a peer that has a key.
                    if let Some(keyring) = self.keyring
                        && random.bool()
                    {
                        peer.start_tls(keyring, self.hello.role)
                            .expect("a TLS handshake");
                    }
                    (peer, Volley::first(random, &self.hello))
                }
                When::AfterHandshake => {
                    let peer = Peer::open_with_keyring(endpoint, &self.hello, self.keyring);
                    (
                        peer,
                        Volley::open_peer(random, self.hello.role, count - tally.frames),
                    )
                }
            };
            volley.send(random, &mut peer);
            tally.add(&volley, &peer.finish());
        }
        tally
    }
}

/// Results of damaged frames.
#[derive(Debug, Default)]
pub(super) struct Tally {
    frames: u64,
    connections: u64,
    accepted: usize,
    rejected: usize,
    closed: usize,
}

impl Tally {
    fn add(&mut self, volley: &Volley, replies: &[Frame]) {
        let accepted = replies
            .iter()
            .filter(|reply| reply.status() == Status::Ok)
            .count();
        self.frames += volley.frames();
        self.connections += 1;
        self.accepted += accepted;
        self.rejected += replies.len() - accepted;
        self.closed += usize::from((replies.len() as u64) < volley.frames());
        let bug = replies
            .iter()
            .find(|reply| reply.status() == Status::Internal);
        assert!(
            bug.is_none(),
            "frame {} shows a bug: {bug:?} to {volley:02x?}",
            self.frames
        );
        let due = volley.expect_replies.len();
        let is_complete = if volley.is_forged {
            // The record gets no reply, and the alert about it can overtake earlier replies.
            replies.len() <= due
        } else {
            replies.len() == due || (volley.last.is_some() && replies.len() > due)
        };
        assert!(
            is_complete,
            "{} answers, {due} due to {volley:02x?}",
            replies.len()
        );
    }

    fn sum(mut self, other: &Tally) -> Tally {
        self.frames += other.frames;
        self.connections += other.connections;
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        self.closed += other.closed;
        self
    }

    fn is_two_sided(&self, when: When) -> bool {
        // Few damaged handshakes are accepted.
        (self.accepted > 0 || when == When::BeforeHandshake) && self.rejected > 0 && self.closed > 0
    }
}

/// Attacks over several connections at once, each with its own random numbers.
fn attack_in_parallel(
    random: &mut fastrand::Rng,
    targets: &[Target<'_>],
    when: When,
    count: u64,
) -> Tally {
    std::thread::scope(|scope| {
        let attack = |target| {
            let mut random = fastrand::Rng::with_seed(random.u64(..));
            scope.spawn(move || {
                // These threads stand for other machines, so they leave the cores to the server and
                // the valid client.
                mcomp_shm::lower_priority();
                Target::attack(target, &mut random, when, count / targets.len() as u64)
            })
        };
        let attackers: Vec<_> = targets.iter().map(attack).collect();
        attackers
            .into_iter()
            .fold(Tally::default(), |sum, attacker| {
                sum.sum(
                    &attacker
                        .join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                )
            })
    })
}

/// Maximum growth of a server's resident memory.
const MAX_GROWTH: u64 = 64 << 20;

/// Long timeouts, because the attacking threads have a low priority and may wait for a core.
fn with_long_timeouts() -> Setup {
    let limits = "[limits]\nhandshake_timeout = \"2min\"\nframe_timeout = \"2min\"\nwrite_timeout = \"2min\"";
    Setup::new(2, "64KiB").with(limits)
}

#[test]
fn damaged_frames_do_not_affect_others() {
    attack_cluster(with_long_timeouts().start_servers(), None);
}

#[test]
fn damaged_authenticated_frames_do_not_affect_others() {
    let keyring = Keyring::random().expect("random numbers");
    attack_cluster(
        with_long_timeouts().secret(&keyring).start_servers(),
        Some(&keyring),
    );
}

fn attack_cluster(cluster: Cluster, keyring: Option<&Keyring>) {
    let mut random = fastrand::Rng::with_seed(seed());
    let count = scaled(1_200).max(600);
    check_unaffected(cluster, |cluster| {
        let endpoints = [tcp(cluster, 0), unix(cluster, 0)];
        let client = hello(cluster, 0, Role::Client);
        // A client that reconnects with the same session id and reuses request ids.
        let returning = Hello {
            session: some_id(),
            ..client.clone()
        };
        // A peer that may request cuts.
        let node = Hello {
            role: Role::Node,
            ..client.clone()
        };
        let targets = [client, returning, node].map(|hello| Target {
            endpoints: &endpoints,
            hello,
            keyring,
        });
        let alone = Latency::of(cluster, || false, 10_000);
        let before = cluster.resident_bytes_of_server(0);
        let done = AtomicBool::new(false);
        let beside = std::thread::scope(|scope| {
            let stop_at_end = StopOnDrop(&done);
            let beside =
                scope.spawn(|| Latency::of(cluster, || done.load(Ordering::Relaxed), u64::MAX));
            for (when, share) in [
                (When::BeforeHandshake, count / 4),
                (When::AfterHandshake, count - count / 4),
            ] {
                let tally = attack_in_parallel(&mut random, &targets, when, share);
                eprintln!("{when:?}: {tally:?}");
                assert!(
                    tally.is_two_sided(when),
                    "all frames had the same result: {tally:?}"
                );
            }
            drop(stop_at_end);
            beside
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        let after = cluster.resident_bytes_of_server(0);
        eprintln!(
            "reads of 4 KiB over TCP: {alone} alone, {beside} beside; resident: {before} bytes, \
             then {after}"
        );
        assert!(
            after < before + MAX_GROWTH,
            "{before} bytes before, {after} after"
        );
    });
}

/// Latencies of a valid client that reads single blocks.
struct Latency(hdrhistogram::Histogram<u64>);

impl Latency {
    /// Reads until `done` returns true or `max` reads are done. Each read must succeed.
    fn of(cluster: &Cluster, done: impl Fn() -> bool, max: u64) -> Latency {
        let client = cluster.remote_client();
        let mut times_ns = hdrhistogram::Histogram::new(3).expect("three digits");
        while times_ns.len() < max && !done() {
            let began = Instant::now();
            client
                .read_vec(GUARD.start, 4096)
                .expect("a good client reads");
            times_ns
                .record(began.elapsed().as_nanos() as u64)
                .expect("less than centuries");
        }
        Latency(times_ns)
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let us = |quantile| self.0.value_at_quantile(quantile) / 1000;
        write!(
            f,
            "p50 {} us, p99 {} us of {}",
            us(0.5),
            us(0.99),
            self.0.len()
        )
    }
}

#[test]
fn random_bytes_do_not_affect_others() {
    let mut random = fastrand::Rng::with_seed(seed());
    check_unaffected(Setup::new(2, "64KiB").start(), |cluster| {
        let snapshotter = Endpoint::Tcp(cluster.snapshot_address(0));
        for endpoint in [tcp(cluster, 0), unix(cluster, 0), snapshotter] {
            for open_peer in [false, true] {
                for _ in 0..100 {
                    let bytes: Vec<u8> =
                        (0..random.usize(1..8192)).map(|_| random.u8(..)).collect();
                    let hello = hello(cluster, 0, Role::Client);
                    let mut peer = if open_peer {
                        Peer::open(&endpoint, &hello)
                    } else {
                        Peer::connect(&endpoint)
                    };
                    peer.send(&bytes);
                    let replies = peer.finish();
                    assert!(
                        replies.iter().all(|reply| reply.status() != Status::Ok),
                        "{replies:?}"
                    );
                }
            }
        }
    });
}
