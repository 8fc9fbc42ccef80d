//! Limits on connections, times and buffers, against peers that are too many, too slow or too
//! greedy.
//!
//! Each test also has a valid client or earlier connections, which must not be affected. The tests
//! check replies, closed connections and counters, but no durations.

mod buffers;
mod causes;
mod connections;
mod crowd;
mod deadlines;
mod exhaustion;
mod handshakes;
mod snapshotter;

use std::fs;
use std::time::Duration;

use mcomp_client::Cluster as Client;
use mcomp_wire::control::{self, ServerStatus};
use mcomp_wire::{Header, Kind, Request, Role, Status, limits};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

use crate::harness::{Cluster, Setup, wait_until};
use crate::raw::{Peer, body, hello, tcp};

/// Raises the limit of open files of this process and its future children to the maximum.
fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        },
    )
    .expect("up to the maximum");
    limit.maximum.unwrap_or(u64::MAX)
}

fn open_peer(cluster: &Cluster) -> Peer {
    Peer::open(&tcp(cluster, 0), &hello(cluster, 0, Role::Client))
}

/// Writes a number and reads it back on a connection that must work.
fn check_works(peer: &mut Peer, addr: u64, number: u64) {
    let data = number.to_le_bytes();
    assert_eq!(
        peer.call(
            Kind::Write as u8,
            2 * number,
            &body(&Request::Write { addr, data: &data })
        )
        .status(),
        Status::Ok
    );
    let reply = peer.call(
        Kind::Read as u8,
        2 * number + 1,
        &body(&Request::Read { addr, len: 8 }),
    );
    assert_eq!((reply.status(), reply.body), (Status::Ok, data.to_vec()));
}

/// The status of the server, requested on an existing connection.
fn status_over(peer: &mut Peer) -> ServerStatus {
    let reply = peer.call(Kind::Status as u8, 0, &[]);
    control::decode(&reply.body).expect("a status")
}

/// How often the server has rejected something for this cause.
fn rejections(status: &ServerStatus, cause: &str) -> u64 {
    status.counters.rejected.get(cause).copied().unwrap_or(0)
}

/// A server with short timeouts.
fn with_short_timeouts() -> Cluster {
    let lines =
        "[limits]\nhandshake_timeout = \"1s\"\nframe_timeout = \"1s\"\nwrite_timeout = \"1s\"";
    Setup::new(1, "4MiB").with(lines).start_servers()
}

/// Runs `body` while a valid client works without an error. An idle connection must still work
/// afterwards.
pub(crate) fn during_valid_requests(cluster: &Cluster, body: impl FnOnce(&Client) + Send) {
    let client = cluster.client();
    let mut idle = open_peer(cluster);
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| body(&client));
        for round in 0u64.. {
            let data = [round as u8; 4096];
            client.write_at(4096, &data).expect("a good client writes");
            assert!(client.read_vec(4096, 4096).expect("a good client reads") == data);
            if slow.is_finished() {
                break;
            }
        }
        slow.join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    // It was idle for longer than any timeout.
    check_works(&mut idle, 0, 7);
}
