//! Tests the threat model in SECURITY.md with real processes and sockets: who is admitted, what an
//! attacker on the network can see or change, and that TLS causes no errors of its own.
//!
//! An attack that fails proves little unless it could have succeeded. Most tests therefore have a
//! control, such as the same traffic without encryption or a process that skips a check.

/// Peers are admitted only with a valid key, and only in that key's role.
mod admission;
/// A packet capture in a private network.
mod capture;
/// Timeouts, invalid frames and restarts on encrypted connections.
mod endings;
/// Peers that use another TLS configuration to claim a key that they don't have.
mod impostors;
/// Connections change their keys in the middle of all kinds of traffic.
mod key_updates;
/// Many threads, and the server's fast paths, over TLS.
mod load;
/// Which connections stop encrypting after the handshake, and attempts to force that.
mod plaintext;
/// A man in the middle who can edit TLS records.
mod relay;
/// Impostors who hold the keys from before a rotation.
mod retired_keys;
/// What an eavesdropper sees.
mod secrecy;
/// Modified, replayed, reordered and truncated streams.
mod tampering;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use mcomp_client::{Cluster as Client, Options};
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{ConnectError, Connection, Credentials, Endpoint, Timeouts};
use mcomp_test_support::stranger::STRANGER;
use mcomp_wire::control::{self, Hello};
use mcomp_wire::{AtomicOp, Kind, Request, Role};

use crate::harness::{Cluster, Process, Setup, TIMEOUT, lines_of, wait_until};
use crate::raw::{self, hello};

/// The exit code for "permission denied".
const DENIED: i32 = 77;
const TIMEOUTS: Timeouts = Timeouts {
    connect: TIMEOUT,
    request: TIMEOUT,
};

/// A cluster with a new secret. Lines that are added next go into the section `[security]`.
fn with_secret(n: u32, k: &str) -> Setup {
    let keyring = Keyring::random().expect("random numbers");
    Setup::new(n, k).without_disk().secret(&keyring)
}

fn keyring(cluster: &Cluster) -> Keyring {
    Keyring::load(&cluster.secret_path()).expect("the cluster has a secret")
}

/// Options for a client that uses only TCP, as if it were on another machine.
fn remote_options(cluster: &Cluster) -> Options {
    Options {
        unix: false,
        segment: false,
        ..Options::from_config(&cluster.config())
    }
}

fn client_with(options: Options) -> Client {
    Client::with_options(options).expect("valid options")
}

/// Opens a client's connection to server 0. Unlike the client library, it never retries.
///
/// `encrypt` is the client's `security.encrypt`. The client trusts a Unix socket that the stranger
/// listens on, so that the stranger's relays get as far as the handshake.
fn open(cluster: &Cluster, endpoint: &Endpoint, encrypt: bool) -> Result<Connection, ConnectError> {
    let tls = Tls::new(&keyring(cluster), encrypt);
    let credentials = Credentials {
        tls: Some(&tls),
        server_users: &[STRANGER],
    };
    let hello = hello(cluster, 0, Role::Client);
    Connection::open(endpoint, &hello, TIMEOUTS, credentials)
}

fn hello_frame(hello: &Hello) -> Vec<u8> {
    raw::frame(Kind::Hello as u8, 1, 0, &control::encode(hello))
}

/// The body of an ATOMIC request that increments the word at address 0.
fn increment() -> Vec<u8> {
    raw::body(&Request::Atomic {
        addr: 0,
        op: AtomicOp::Add,
        operand: 1,
        expected: 0,
    })
}

/// A frame with an [`increment`] that server 0 would execute.
fn increment_frame(cluster: &Cluster) -> Vec<u8> {
    let status = cluster.client().admin().status(0).expect("a status");
    raw::frame(Kind::Atomic as u8, 2, status.restore_epoch, &increment())
}

/// The word at address 0.
fn counter(cluster: &Cluster) -> u64 {
    cluster.client().fetch_add(0, 0).expect("the counter")
}

#[track_caller]
fn assert_untouched(cluster: &Cluster) {
    let client = cluster.client();
    let memory = client.read_vec(0, client.size()).expect("a read");
    assert_eq!(memory.iter().position(|byte| *byte != 0), None);
}

/// The rejections that all servers together have counted, by cause.
fn rejections(cluster: &Cluster) -> BTreeMap<String, u64> {
    let mut total = BTreeMap::new();
    for status in cluster.client().admin().statuses() {
        for (cause, count) in status.expect("a status").counters.rejected {
            *total.entry(cause).or_default() += count;
        }
    }
    total
}

/// Like [`rejections`], but ignores the rejections that occur when a replica is slow or killed.
pub(super) fn rejections_except_delays(cluster: &Cluster) -> BTreeMap<String, u64> {
    let mut total = rejections(cluster);
    // The client retries after these replies.
    for cause in ["unavailable", "unknown", "retry_expired"] {
        total.remove(cause);
    }
    total
}

/// Checks that the servers count exactly these rejections. We have to wait for that, because a
/// server counts a failed handshake only after the peer has seen the error.
#[track_caller]
fn assert_rejections(cluster: &Cluster, expected: &[(&str, u64)]) {
    let total: u64 = expected.iter().map(|(_, count)| count).sum();
    wait_until(&format!("the servers have counted {expected:?}"), || {
        rejections(cluster).values().sum::<u64>() >= total
    });
    let expected = expected.iter().map(|&(cause, count)| (cause.into(), count));
    assert_eq!(rejections(cluster), expected.collect());
}

/// Starts the pager of a machine with this name. It connects over TCP.
fn start_pager(cluster: &Cluster, machine: &str, encrypt: bool) -> Process {
    start_pager_with(cluster.command(&["pager"]), machine, encrypt)
}

/// Like [`start_pager`], but with a prepared `mcomp pager` command.
fn start_pager_with(mut command: Command, machine: &str, encrypt: bool) -> Process {
    command
        .env("MCOMP_PAGER", machine)
        .env("MCOMP_CLIENT_UNIX", "false")
        .env("MCOMP_SECURITY_ENCRYPT", encrypt.to_string())
        .stdout(Stdio::piped());
    let mut pager = Process(command.spawn().expect("mcomp starts"));
    lines_of(pager.0.stdout.take().expect("a pipe"))
        .recv_timeout(TIMEOUT)
        .expect("the pager is ready");
    pager
}

/// A client that maps memory through a pager from [`start_pager`], and can't start one itself.
fn client_on(cluster: &Cluster, machine: &str, encrypt: bool) -> Client {
    client_with(Options {
        encrypt,
        pager: Some(machine.to_owned()),
        pager_program: "/no/pager".into(),
        timeout: TIMEOUT,
        ..remote_options(cluster)
    })
}

/// Returns the length of the TLS record that `bytes` starts with, including its 5-byte header. The
/// header consists of a content type, a version and the length of the rest (RFC 8446, 5.1).
fn record_len(bytes: &[u8]) -> Option<usize> {
    let [20..=23, 3, _, high, low, ..] = *bytes else {
        return None;
    };
    Some(5 + usize::from(u16::from_be_bytes([high, low])))
}
