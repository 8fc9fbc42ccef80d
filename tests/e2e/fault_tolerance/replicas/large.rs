//! Large writes, several of which are in progress at once. Clients see the same results as if one
//! followed the other.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use mcomp_client::Outcome;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Kind, Request, Role, Status};
use rustix::process::Signal;

use super::SERVERS;
use crate::harness::{Cluster, Setup, StopOnDrop, scaled, seed};
use crate::raw::{self, Peer};

const BLOCK: usize = super::BLOCK as usize;
/// Bytes of one write.
const LARGE: usize = 300 << 10;

fn cluster() -> Cluster {
    let cluster = Setup::new(SERVERS, "1MiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    cluster
}

fn name(number: u64) -> RetryId {
    RetryId { session: 1, number }
}

#[test]
fn large_writes_are_executed_in_the_order_of_arrival() {
    let cluster = cluster();
    let endpoints = [raw::tcp(&cluster, 0), raw::unix(&cluster, 0)];
    for (round, endpoint) in endpoints.iter().enumerate() {
        let mut peer = Peer::open(endpoint, &raw::hello(&cluster, 0, Role::Client));
        let first = 1 + 100 * round as u64;
        // More writes than the server processes at once. Each starts 100 bytes after the previous
        // one, and one is out of range.
        let ids = first..first + 10;
        for id in ids.clone() {
            let data = vec![id as u8; LARGE];
            let addr = if id == first + 4 {
                1 << 30
            } else {
                (id - first) * 100
            };
            peer.request_named(
                Kind::Write as u8,
                id,
                name(id),
                &raw::body(&Request::Write { addr, data: &data }),
            );
        }
        let len = LARGE as u64;
        peer.request(
            Kind::Read as u8,
            first + 10,
            &raw::body(&Request::Read { addr: 0, len }),
        );
        for id in ids {
            let reply = peer.next().expect("a reply");
            let status = if id == first + 4 {
                Status::OutOfRange
            } else {
                Status::Ok
            };
            assert_eq!((reply.header.request_id, reply.status()), (id, status));
        }
        let last = |at: usize| first as usize + if at / 100 == 4 { 3 } else { (at / 100).min(9) };
        let wanted: Vec<u8> = (0..LARGE).map(|at| last(at) as u8).collect();
        assert!(
            peer.next().expect("a reply").body == wanted,
            "a later read returns the data of all writes"
        );
    }
}

#[test]
fn a_large_write_has_its_reply_before_the_next_is_complete() {
    let cluster = cluster();
    let mut peer = Peer::open(
        &raw::tcp(&cluster, 0),
        &raw::hello(&cluster, 0, Role::Client),
    );
    let data = vec![7; LARGE];
    let body = raw::body(&Request::Write {
        addr: 5,
        data: &data,
    });
    for half in [1, 100, LARGE / 2, LARGE] {
        peer.request_named(Kind::Write as u8, 1, name(half as u64), &body);
        let next = raw::frame(Kind::Write as u8, 2, peer.epoch(), &body);
        peer.send(&next[..half]);
        assert_eq!(
            peer.next()
                .map(|reply| (reply.header.request_id, reply.status())),
            Some((1, Status::Ok))
        );
        peer.send(&next[half..]);
        assert_eq!(
            peer.next()
                .map(|reply| (reply.header.request_id, reply.status())),
            Some((2, Status::Ok))
        );
    }
}

#[test]
fn timed_large_writes_succeed_with_any_server_down() {
    let mut cluster = cluster();
    let client = cluster.client();
    let size = client.size() as usize;
    let write = |round: usize, when: &str| {
        let data: Vec<u8> = (0..size).map(|at| (at / 4096 * 7 + round) as u8).collect();
        client
            .write_at(0, &data)
            .unwrap_or_else(|error| panic!("{when}: {error}"));
        assert!(
            client.read_vec(0, size as u64).expect("two of three") == data,
            "{when}"
        );
    };
    write(0, "with three of three");
    for victim in 0..SERVERS {
        let round = 3 * victim as usize;
        cluster.freeze_server(victim);
        write(
            round + 1,
            &format!("without server {victim}, which is frozen"),
        );
        cluster.signal_server(victim, Signal::CONT);
        write(round + 2, &format!("after server {victim} was frozen"));
        cluster.kill_server(victim);
        write(
            round + 3,
            &format!("without server {victim}, which is dead"),
        );
        cluster.start_server(victim);
        cluster.wait_until_serving();
    }
}

/// Each block has one value, so the test would notice a buffer that is reused too early.
#[test]
fn large_writes_tear_no_block_while_servers_are_killed() {
    let mut cluster = cluster();
    let client = cluster.client();
    let (size, seed, is_done) = (client.size() as usize, seed(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for writer in 0..3 {
            let (client, is_done) = (cluster.client(), &is_done);
            let mut random = fastrand::Rng::with_seed(seed.wrapping_add(writer));
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    let at = random.usize(..size / BLOCK) * BLOCK;
                    let data = vec![random.u8(..); random.usize(1..=300) * BLOCK];
                    let written = client.write_at(at as u64, &data[..data.len().min(size - at)]);
                    // So many blocks may have changed since that the outcome on the dead server is
                    // unknown.
                    let is_known = written
                        .as_ref()
                        .err()
                        .is_none_or(|error| error.outcome() != Outcome::Unknown);
                    if is_known {
                        written.expect("a majority is there");
                    }
                }
            });
        }
        let _stop = StopOnDrop(&is_done);
        for round in 0..scaled(60) {
            let victim = (round / 20 % u64::from(SERVERS)) as u32;
            match round % 20 {
                5 => cluster.kill_server(victim),
                15 => cluster.start_server(victim),
                19 => cluster.wait_until_serving(),
                _ => {}
            }
            let bytes = client
                .read_vec(0, size as u64)
                .expect("a majority is there");
            let mixed = bytes
                .chunks(BLOCK)
                .position(|block| block.iter().any(|byte| *byte != block[0]));
            assert_eq!(mixed, None, "round {round}, seed {seed}");
        }
    });
}
