//! Encrypted connections time out, report invalid frames and survive restarts like any other.

use std::time::Duration;

use mcomp_net::CallError;
use mcomp_wire::{Status, limits};

use super::*;
use crate::raw::{Peer, tcp};

/// The header of a TLS handshake record whose 512 bytes never arrive.
const UNFINISHED_RECORD: &[u8] = &[22, 3, 1, 2, 0];

#[test]
fn slow_peers_are_disconnected_after_their_timeouts() {
    let limits = "[limits]\nhandshake_timeout = '2s'\nframe_timeout = '1s'\nwrite_timeout = '1s'";
    let cluster = with_secret(1, "4MiB").with(limits).start_servers();
    let endpoint = tcp(&cluster, 0);

    let _silent = Peer::connect(&endpoint);
    let mut mid_record = Peer::connect(&endpoint);
    mid_record.send(UNFINISHED_RECORD);
    let mut no_hello = Peer::connect(&endpoint);
    no_hello
        .start_tls(&keyring(&cluster), Role::Client)
        .unwrap();

    let mut mid_frame = open(&cluster, &endpoint, true).unwrap();
    let frame = increment_frame(&cluster);
    mid_frame.send_frames(&frame[..20]).unwrap();

    let mut not_reading = open(&cluster, &endpoint, true).unwrap();
    let len = limits::MAX_PAYLOAD as u64;
    let read = raw::body(&Request::Read { addr: 0, len });
    for _ in 0..64 {
        not_reading.start(Kind::Read, &read).unwrap();
    }

    let expected = [
        ("handshake_timeout", 3),
        ("frame_timeout", 1),
        ("write_timeout", 1),
    ];
    assert_rejections(&cluster, &expected);
}

#[test]
fn an_invalid_frame_gets_an_error_and_ends_the_connection() {
    let cluster = with_secret(1, "64KiB").start_servers();
    let hello = hello(&cluster, 0, Role::Client);
    let mut peer = Peer::open_with_keyring(&tcp(&cluster, 0), &hello, Some(&keyring(&cluster)));
    peer.send(&[0; 200]);
    assert_eq!(peer.next().expect("an error").status(), Status::Malformed);
    assert!(peer.next().is_none());
    assert_rejections(&cluster, &[("bad_frame", 1)]);
}

#[test]
fn clients_continue_after_a_restart() {
    let setup = with_secret(1, "64KiB").with("[limits]\nhandshake_timeout = '1h'");
    let mut cluster = setup.start_servers();
    let client = client_with(Options {
        timeout: TIMEOUT,
        ..remote_options(&cluster)
    });
    assert_eq!(client.fetch_add(0, 1).unwrap(), 0);
    // An unfinished handshake must not keep the server from stopping.
    let mut mid_handshake = Peer::connect(&tcp(&cluster, 0));
    mid_handshake.send(UNFINISHED_RECORD);
    let mut idle = open(&cluster, &tcp(&cluster, 0), true).unwrap();

    cluster.restart_server(0);
    // Without this last frame, a client couldn't tell whether its request had been executed.
    let Err(CallError::Rejected { status, .. }) = idle.next_reply() else {
        panic!("the server has not announced its stop");
    };
    assert_eq!(status, Status::Stopping);
    assert_eq!(client.fetch_add(0, 1).unwrap(), 1);

    cluster.kill_server(0);
    cluster.start_server(0);
    assert_eq!(client.read_vec(0, 1).unwrap(), [2]);
    assert_rejections(&cluster, &[]);
}

#[test]
fn requests_and_handshakes_time_out_if_the_server_is_frozen() {
    let cluster = with_secret(1, "64KiB").start_servers();
    let impatient = || {
        client_with(Options {
            timeout: Duration::from_millis(200),
            ..remote_options(&cluster)
        })
    };
    let connected = impatient();
    wait_until("the client has connected", || {
        connected.write_at(0, b"x").is_ok()
    });
    cluster.freeze_server(0);
    for client in [connected, impatient()] {
        let error = client.read_vec(0, 1).unwrap_err();
        let kind = error.kind();
        assert!(kind == "timeout" || kind == "unavailable", "{error}");
    }
}
