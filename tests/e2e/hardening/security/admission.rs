//! Peers without the secret get no data and change nothing, and a key grants only its own role.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{Duration, Instant};

use mcomp_client::Error;
use mcomp_net::{Cancellation, Stream};
use mcomp_wire::Status;
use mcomp_wire::control::{CutPrepare, RestoreBegin};
use uuid::Uuid;

use super::*;
use crate::harness::{as_stranger, is_root_or_skip};
use crate::raw::{Peer, tcp, unix};

#[track_caller]
fn assert_denied(result: Result<(), Error>, advice: &str) {
    let error = result.expect_err("the request is denied");
    assert_eq!(error.kind(), "denied", "{error}");
    assert_eq!(i32::from(error.exit_code()), DENIED);
    assert!(error.to_string().contains(advice), "{error}");
}

/// Stores `keyring` in a file, and returns the options of a client that uses it.
fn options_with(cluster: &Cluster, keyring: &Keyring) -> Options {
    let path = cluster.dir.path().join("other.secret");
    keyring.store(&path, "", true).unwrap();
    Options {
        secret_file: Some(path),
        ..remote_options(cluster)
    }
}

#[test]
fn clients_without_the_secret_are_denied() {
    let cluster = with_secret(1, "64KiB").start_servers();
    let other = Keyring::random().unwrap();
    // This client knows the server's public key, so it's the server that has to say no.
    let server_key = keyring(&cluster).server_keys()[0];
    let client_key = other.of(Role::Client).next().unwrap().to_hex();
    let guessed = Keyring::parse(&format!("client {client_key}\nserver {server_key}")).unwrap();
    for unix in [true, false] {
        let write = |options| client_with(Options { unix, ..options }).write_at(0, b"mine");
        let no_secret = Options {
            secret_file: None,
            ..remote_options(&cluster)
        };
        assert_denied(write(no_secret), "set security.secret_file");
        assert_denied(write(options_with(&cluster, &other)), "another secret");
        assert_denied(write(options_with(&cluster, &guessed)), "accepts no key");
    }
    assert_rejections(&cluster, &[("no_key", 2), ("wrong_key", 4)]);
    assert_untouched(&cluster);
}

/// The user has to fix the secret rather than start a server, and the exit code must say so.
#[test]
fn commands_with_a_wrong_secret_are_denied() {
    let cluster = with_secret(1, "64KiB").start();
    cluster.ok(&["status"]);
    let wrong = Keyring::random().unwrap();
    wrong.store(&cluster.secret_path(), "", true).unwrap();
    let output = cluster.exits(DENIED, &["status", "--json"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(status["servers"][0]["kind"], "denied", "{status}");
    cluster.exits(DENIED, &["read", "0", "1"]);
    cluster.exits(DENIED, &["snapshot", "create"]);
}

#[test]
fn a_client_with_a_secret_rejects_a_server_without_one() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = client_with(options_with(&cluster, &Keyring::random().unwrap()));
    assert_denied(client.write_at(0, b"rejected"), "it has no secret");
    assert_rejections(&cluster, &[("bad_frame", 1)]);
    assert_untouched(&cluster);
}

#[test]
fn a_client_key_grants_no_other_role() {
    let cluster = with_secret(1, "64KiB").start();
    let exported = keyring(&cluster).only(&[Role::Client]).unwrap();
    let snapshotter = Endpoint::Tcp(cluster.snapshot_address(0));
    let increment = increment_frame(&cluster);
    for role in [Role::Node, Role::Admin] {
        let options = options_with(&cluster, &exported);
        let client = client_with(Options { role, ..options });
        assert_denied(client.write_at(0, b"x"), "no key for the role");

        for endpoint in [tcp(&cluster, 0), unix(&cluster, 0), snapshotter.clone()] {
            let mut peer = Peer::connect(&endpoint);
            peer.start_tls(&exported, Role::Client).unwrap();
            peer.send(&hello_frame(&hello(&cluster, 0, role)));
            peer.send(&increment);
            let statuses: Vec<_> = peer.finish().iter().map(raw::Frame::status).collect();
            assert_eq!(statuses, [Status::Denied], "{role} at {endpoint}");
        }
    }

    let hello = hello(&cluster, 0, Role::Client);
    let mut peer = Peer::open_with_keyring(&tcp(&cluster, 0), &hello, Some(&exported));
    let id = Uuid::new_v4();
    let cut = control::encode(&CutPrepare { cut: id });
    let restore = control::encode(&RestoreBegin { restore: id });
    for (kind, body) in [
        (Kind::CutDrain, &cut),
        (Kind::CutPrepare, &cut),
        (Kind::RestoreBegin, &restore),
    ] {
        let reply = peer.call(kind as u8, 2, body);
        assert_eq!(reply.status(), Status::Denied, "{kind}");
    }
    assert_rejections(&cluster, &[("wrong_key", 4), ("denied", 3)]);
    assert_untouched(&cluster);
}

/// The HELLO names another client's session, which the server would take away from that client if
/// it processed the HELLO.
#[test]
fn peers_that_skip_tls_are_denied_and_disturb_no_session() {
    let cluster = with_secret(1, "64KiB").start();
    let hello = Hello {
        session: Uuid::new_v4(),
        ..hello(&cluster, 0, Role::Client)
    };
    let mut owner = Peer::open_with_keyring(&tcp(&cluster, 0), &hello, Some(&keyring(&cluster)));
    let snapshotter = Endpoint::Tcp(cluster.snapshot_address(0));
    for endpoint in [tcp(&cluster, 0), unix(&cluster, 0), snapshotter] {
        for bytes in [hello_frame(&hello), increment_frame(&cluster)] {
            let mut peer = Peer::connect(&endpoint);
            peer.send(&bytes);
            let statuses: Vec<_> = peer.finish().iter().map(raw::Frame::status).collect();
            assert_eq!(statuses, [Status::Denied], "{endpoint}");
        }
        let mut browser = Peer::connect(&endpoint);
        browser.send(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        wait_until("the connection ends", || browser.is_closed_within(TIMEOUT));
    }
    assert_rejections(&cluster, &[("no_key", 4), ("bad_tls", 2)]);
    let reply = owner.call(Kind::Atomic as u8, 2, &increment());
    assert_eq!(reply.status(), Status::Ok);
    assert_eq!(counter(&cluster), 1);
}

#[test]
fn processes_reject_a_secret_that_others_can_read() {
    let cluster = with_secret(1, "64KiB").prepare();
    fs::set_permissions(cluster.secret_path(), Permissions::from_mode(0o644)).unwrap();
    for command in ["server", "snapshotter"] {
        let output = cluster.exits(78, &[command, "--id", "0"]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains("0644"), "{message}");
    }
    let error = Client::connect(&cluster.config()).map(drop).unwrap_err();
    assert!(matches!(error, Error::Options(_)), "{error}");
}

/// Only the server's own user can open its segment, so other users must send a request for every
/// read.
#[test]
fn another_user_of_the_machine_reads_through_the_socket() {
    let cluster = with_secret(1, "64KiB").start_servers();
    cluster.client().write_at(0, b"for all").unwrap();
    let segment = cluster.segment_path(0).metadata().unwrap();
    assert_eq!(segment.mode() & 0o7777, 0o600);
    let requests = || {
        let ops = cluster.client().admin().status(0).unwrap().counters.ops;
        ops.get("read").copied().unwrap_or(0)
    };
    // One process reads ten times, because its first read always needs a request.
    let requests_of = |is_stranger: bool| {
        let before = requests();
        let mut command = cluster.command(&["shell"]);
        if is_stranger {
            let key = cluster.give_client_key_to(54321);
            command.env("MCOMP_SECURITY_SECRET_FILE", key);
            command = as_stranger(command);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.spawn().expect("mcomp runs");
        let lines = "{\"op\":\"read\",\"addr\":0,\"len\":7}\n".repeat(10);
        let mut stdin = shell.stdin.take().expect("a pipe");
        stdin.write_all(lines.as_bytes()).expect("the shell reads");
        drop(stdin);
        let output = String::from_utf8(shell.wait_with_output().unwrap().stdout).unwrap();
        assert_eq!(output.matches("Zm9yIGFsbA==").count(), 10, "{output}");
        requests() - before
    };
    assert!(requests_of(false) < 10);
    if is_root_or_skip("only root can run a command as another user") {
        for path in [cluster.dir.path(), cluster.config_path()] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        assert_eq!(requests_of(true), 10);
    }
}

/// Records the ClientHello of a stranger, which can be replayed any number of times.
fn client_hello() -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    // The handshake then fails as soon as it has sent its first message.
    socket.shutdown(Shutdown::Read).unwrap();
    let tls = Tls::new(&Keyring::random().unwrap(), true);
    Stream::from(socket)
        .connect_tls(&tls, Role::Client, TIMEOUT, &Cancellation::default())
        .unwrap_err();
    let mut hello = Vec::new();
    let (mut far, _) = listener.accept().unwrap();
    far.read_to_end(&mut hello).unwrap();
    assert_eq!(record_len(&hello), Some(hello.len()));
    hello
}

fn connect_and_send(endpoint: &Endpoint, bytes: &[u8]) -> Stream {
    let mut stream = Stream::connect(endpoint, TIMEOUT).unwrap();
    stream.set_timeout(Some(TIMEOUT)).unwrap();
    // The server might already have closed the connection.
    let _ = stream.write_all(bytes);
    stream
}

/// Whether the reply starts with a TLS handshake record, and thus with the server's key share.
fn gets_key_exchange(stream: &mut Stream) -> bool {
    let mut content_type = [0];
    stream.read_exact(&mut content_type).is_ok() && content_type == [22]
}

#[test]
fn failing_handshakes_are_throttled_for_their_origin_only() {
    let setup = with_secret(1, "64KiB").with("[limits]\nhandshake_timeout = \"1h\"");
    let cluster = setup.start_servers();
    let established = client_with(remote_options(&cluster));
    established.write_at(0, b"before").unwrap();
    let endpoint = tcp(&cluster, 0);
    let hello = client_hello();
    // These connections are admitted before the flood, but ask for their key exchanges after it.
    // They leave some of their origin's 128 handshake threads to the flood.
    let mut early: Vec<Stream> = (0..100)
        .map(|_| connect_and_send(&endpoint, &hello[..1]))
        .collect();
    let mut last_attempt = Instant::now();
    wait_until("the server rejects handshakes as busy", || {
        let mut flood: Vec<Stream> = (0..200)
            .map(|_| connect_and_send(&endpoint, &hello))
            .collect();
        last_attempt = Instant::now();
        flood.push(connect_and_send(&endpoint, &hello));
        // Closing each connection frees its thread for the next one.
        let mut is_answered = true;
        for mut stream in flood {
            is_answered = gets_key_exchange(&mut stream);
        }
        !is_answered
    });
    for stream in &mut early {
        stream.write_all(&hello[1..]).unwrap();
    }
    let answered = early.iter_mut().map(gets_key_exchange).filter(|gets| *gets);
    let answered = answered.count() as u32;
    assert!(
        answered * Duration::from_millis(10) <= last_attempt.elapsed() + Duration::from_millis(10),
        "{answered} key exchanges exceed the rate of 100 per second"
    );
    assert!(rejections(&cluster)["failed_handshakes"] > 0);
    established.write_at(0, b"during").unwrap();
    open(&cluster, &unix(&cluster, 0), true).expect("a Unix socket is another origin");
}

/// Other users of the stranger's machine share its address, and must still get in.
#[test]
fn connections_without_a_key_exchange_are_not_throttled() {
    let cluster = with_secret(1, "64KiB").start();
    let hello = client_hello();
    let cheap: [&[u8]; 4] = [
        &hello[..1],
        &hello[..hello.len() - 1],
        b"MCMP",
        b"GET / HTTP/1.1\r\n\r\n",
    ];
    for endpoint in [tcp(&cluster, 0), Endpoint::Tcp(cluster.snapshot_address(0))] {
        // This is about twice the number of handshakes that an address is allowed to fail.
        for _ in 0..500 {
            for mut stream in cheap.map(|bytes| connect_and_send(&endpoint, bytes)) {
                // Wait for the peer to close, so that we stay below its limit on open connections.
                stream.finish_writing();
                let _ = stream.read_to_end(&mut Vec::new());
            }
        }
        open(&cluster, &endpoint, true).expect("a client at the same address");
    }
    assert_eq!(rejections(&cluster).get("failed_handshakes"), None);
    let snapshotter = mcomp_snapshot::snapshotter_status(&cluster.config(), 0).unwrap();
    assert_eq!(snapshotter.rejected.get("failed_handshakes"), None);
}
