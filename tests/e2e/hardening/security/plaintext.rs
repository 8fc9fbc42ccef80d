//! A connection stops encrypting only if both sides agree and no relay can take it over. The tests
//! in `tampering` forge the frames of that agreement.

use std::fs;

use mcomp_test_support::stranger::as_stranger;
use mcomp_wire::Status;
use mcomp_wire::control::features::{CORRECTIONS, PLAINTEXT, STAGING};
use rustix::process::Signal;

use super::relay::Relay;
use super::*;
use crate::harness::is_root_or_skip;
use crate::raw::{Peer, tcp, unix};

/// Checks that a connection works, and returns whether it is encrypted.
fn is_encrypted(connection: Result<Connection, ConnectError>) -> bool {
    let mut connection = connection.expect("a connection");
    connection.call_raw(Kind::Status, &[]).expect("a status");
    connection.stream().is_encrypted()
}

#[test]
fn tcp_is_encrypted_unless_both_sides_opt_out() {
    for server in [true, false] {
        let setup = with_secret(1, "64KiB").with(&format!("encrypt = {server}"));
        let cluster = setup.start();
        let snapshotter = Endpoint::Tcp(cluster.snapshot_address(0));
        for client in [true, false] {
            let open = |endpoint| open(&cluster, endpoint, client);
            let (tcp, unix) = (tcp(&cluster, 0), unix(&cluster, 0));
            assert_eq!(is_encrypted(open(&tcp)), server || client);
            assert!(!is_encrypted(open(&unix)));
            let connection = open(&snapshotter).expect("a connection");
            assert_eq!(connection.stream().is_encrypted(), server || client);
        }
        assert_rejections(&cluster, &[]);
    }
}

#[test]
fn plaintext_connections_keep_their_fast_paths() {
    let setup = with_secret(1, "4MiB").with("encrypt = false");
    let cluster = setup.start_servers();
    let hello = Hello {
        features: STAGING | CORRECTIONS,
        ..hello(&cluster, 0, Role::Client)
    };
    for (endpoint, encrypt, granted) in [
        (unix(&cluster, 0), true, PLAINTEXT | CORRECTIONS | STAGING),
        (tcp(&cluster, 0), false, PLAINTEXT | CORRECTIONS),
        (tcp(&cluster, 0), true, 0),
    ] {
        let tls = Tls::new(&keyring(&cluster), encrypt);
        let credentials = Credentials {
            tls: Some(&tls),
            ..Credentials::default()
        };
        let connection = Connection::open(&endpoint, &hello, TIMEOUTS, credentials).unwrap();
        assert_eq!(connection.handshake().welcome.features, granted);

        let client = client_with(Options {
            unix: connection.stream().is_unix(),
            encrypt,
            ..remote_options(&cluster)
        });
        let data = vec![granted as u8; 4 << 20];
        client.write_at(0, &data).expect("a large write");
        assert!(client.read_vec(0, 4 << 20).expect("a large read") == data);
    }
}

/// A client on a Unix socket always asks for plaintext, and this server would even grant it over
/// TCP. The relay must not get a connection that it could take over.
#[test]
fn a_relay_on_a_unix_socket_gets_no_plaintext() {
    let setup = with_secret(1, "64KiB").with("encrypt = false");
    let cluster = setup.start_servers();
    let name = Endpoint::Unix(format!("{}.relay", cluster.name));
    let (tcp, unix) = (tcp(&cluster, 0), unix(&cluster, 0));
    let client = || is_encrypted(open(&cluster, &name, true));
    assert!(Relay::new(&name, &tcp).run(|_| {}, client));
    if is_root_or_skip("only root can act as another user") {
        for server in [&tcp, &unix] {
            let relay = as_stranger(|| Relay::new(&name, server));
            assert!(relay.run(|_| {}, client), "{server}");
        }
    }
}

/// The server has read such bytes through TLS, but would read the rest of their frame from the bare
/// socket. It could then store ciphertext as the data of a write.
#[test]
fn bytes_after_a_hello_that_asks_for_plaintext_end_the_connection() {
    let cluster = with_secret(1, "64KiB").with("encrypt = false").start();
    let hello = hello_frame(&Hello {
        features: PLAINTEXT,
        ..hello(&cluster, 0, Role::Client)
    });
    let request = increment_frame(&cluster);
    let snapshotter = Endpoint::Tcp(cluster.snapshot_address(0));
    for endpoint in [tcp(&cluster, 0), snapshotter] {
        for early in [&request[..1], &request, &request.repeat(200)] {
            let mut peer = Peer::connect(&endpoint);
            peer.start_tls(&keyring(&cluster), Role::Client).unwrap();
            peer.send(&[&hello, early].concat());
            let statuses: Vec<_> = peer.finish().iter().map(raw::Frame::status).collect();
            assert_untouched(&cluster);
            assert_eq!(statuses, [Status::Malformed], "{endpoint}");
        }
    }
    assert_rejections(&cluster, &[("malformed", 3)]);
}

#[test]
fn a_reload_that_turns_encryption_on_ends_plaintext_connections() {
    let setup = with_secret(1, "64KiB").with("encrypt = false");
    let cluster = setup.start_servers();
    let mut plaintext = open(&cluster, &tcp(&cluster, 0), false).unwrap();
    assert!(!plaintext.stream().is_encrypted());
    let text = fs::read_to_string(cluster.config_path()).unwrap();
    fs::write(cluster.config_path(), text.replace("encrypt = false", "")).unwrap();
    cluster.signal_server(0, Signal::HUP);
    wait_until("the server has reloaded", || {
        let log = cluster.log("server", 0);
        log.contains("applied: security.encrypt")
    });
    assert!(plaintext.call_raw(Kind::Status, &[]).is_err());
    assert!(is_encrypted(open(&cluster, &tcp(&cluster, 0), false)));
}

#[test]
fn a_program_that_encrypts_does_not_use_a_plaintext_pager() {
    let setup = with_secret(1, "64KiB").with("encrypt = false");
    let cluster = setup.start_servers();
    let map = |encrypt| client_on(&cluster, "shared", encrypt).map_range(0, 4096);
    let _plaintext_pager = start_pager(&cluster, "shared", false);
    drop(map(false).expect("the pager is found"));
    let error = map(true).map(drop).expect_err("it needs another pager");
    assert!(error.to_string().contains("/no/pager"), "{error}");
    let _encrypting_pager = start_pager(&cluster, "shared", true);
    drop(map(true).expect("the second pager is found"));
}
