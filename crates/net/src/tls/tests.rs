//! Tests of TLS streams over socket pairs. Attacks on whole processes are in
//! `tests/e2e/hardening/security`.

use std::io::{ErrorKind, IoSlice, Read, Write};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use mcomp_test_support::wait::TIMEOUT;
use mcomp_wire::{Kind, Status};

use super::*;
use crate::{Cancellation, SocketState, Stream, WriteProgress, error_frame};

fn socket_pair() -> (Stream, Stream) {
    let (near, far) = UnixStream::pair().unwrap();
    let pair = (Stream::from(near), Stream::from(far));
    pair.0.set_timeout(Some(TIMEOUT)).unwrap();
    pair.1.set_timeout(Some(TIMEOUT)).unwrap();
    pair
}

/// Performs a handshake, and returns the client's and the server's stream or error.
fn handshake(
    client: &Keyring,
    role: Role,
    server: &Keyring,
) -> (Result<Stream, CallError>, io::Result<Stream>) {
    let (mut near, mut far) = socket_pair();
    thread::scope(|scope| {
        let accepting = scope.spawn(|| far.accept_tls(&Tls::new(server, true)).map(|()| far));
        let tls = Tls::new(client, true);
        let connected = near.connect_tls(&tls, role, TIMEOUT, &Cancellation::default());
        (connected.map(|()| near), accepting.join().unwrap())
    })
}

/// Returns the client's and the server's end of an encrypted connection.
fn connected() -> (Stream, Stream) {
    let keyring = Keyring::random().unwrap();
    let (client, server) = handshake(&keyring, Role::Client, &keyring);
    (client.unwrap(), server.unwrap())
}

/// Returns the role that the server grants, or `None` if either side fails.
fn granted_role(client: &Keyring, role: Role, server: &Keyring) -> Option<Role> {
    let (client, server) = handshake(client, role, server);
    client.ok()?;
    server.ok()?.peer_role()
}

/// Encrypts `bytes` on `from`, and removes the ciphertext from `to`'s socket before `to` sees it.
fn intercept(from: &mut Stream, to: &Stream, bytes: &[u8]) -> Vec<u8> {
    from.write_all(bytes).unwrap();
    let mut ciphertext = vec![0; bytes.len() + 100];
    let len = to.handle().read(&mut ciphertext).unwrap();
    ciphertext.truncate(len);
    ciphertext
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

#[test]
fn the_key_determines_the_role() {
    let whole = Keyring::random().unwrap();
    for &role in Role::ALL {
        let exported = whole.only(&[role]).unwrap();
        assert_eq!(granted_role(&exported, role, &whole), Some(role));
    }
    let client = whole.only(&[Role::Client]).unwrap();
    assert_eq!(granted_role(&client, Role::Admin, &whole), None);
    let relabelled = Keyring::parse(&client.to_text().replace("client", "admin")).unwrap();
    assert_eq!(granted_role(&relabelled, Role::Admin, &whole), None);
}

#[test]
fn peers_connect_if_and_only_if_they_share_a_key() {
    let old = Keyring::random().unwrap();
    let both = old.rotated().unwrap();
    let new = both.retired();
    for client in [&old, &both, &new] {
        for server in [&old, &both, &new] {
            let exported = client.only(&[Role::Client]).unwrap();
            assert_eq!(
                granted_role(&exported, Role::Client, server).is_some(),
                client.shares_key_with(server, Role::Client),
                "{client:?} to {server:?}"
            );
        }
    }
}

#[test]
fn both_sides_learn_of_a_wrong_secret() {
    let ours = Keyring::random().unwrap();
    let theirs = Keyring::random().unwrap();
    let (client, server) = handshake(&ours, Role::Client, &theirs);
    let Err(CallError::Rejected { status, message }) = client else {
        panic!("{client:?}");
    };
    assert_eq!(status, Status::Denied);
    assert!(message.contains("security.secret_file"), "{message}");
    let failure = TlsFailure::of(&server.unwrap_err());
    assert_eq!(failure, Some(TlsFailure::OwnKeyRejected));
}

#[test]
fn of_plaintext_replies_only_busy_is_believed() {
    let tls = Tls::new(&Keyring::random().unwrap(), false);
    for (sent, reported) in [
        (Status::Busy, Status::Busy),
        (Status::Malformed, Status::Denied),
        (Status::Ok, Status::Denied),
    ] {
        let (mut near, mut far) = socket_pair();
        let mut reply = Vec::new();
        error_frame(&mut reply, Kind::Hello as u8, 0, sent, "no");
        far.write_all(&reply).unwrap();
        let error = near.connect_tls(&tls, Role::Client, TIMEOUT, &Cancellation::default());
        assert!(
            matches!(error, Err(CallError::Rejected { status, .. }) if status == reported),
            "{error:?}"
        );
    }
}

#[test]
fn an_oversized_client_hello_is_not_awaited() {
    let (mut near, mut far) = socket_pair();
    // A full record that starts a ClientHello of 60,000 bytes.
    let mut record = b"\x16\x03\x01\x40\x00\x01\x00\xea\x60".to_vec();
    record.resize(5 + (16 << 10), 0);
    near.write_all(&record).unwrap();
    let tls = Tls::new(&Keyring::random().unwrap(), true);
    let error = far.accept_tls(&tls).unwrap_err();
    assert_eq!(
        TlsFailure::of(&error),
        Some(TlsFailure::Protocol),
        "{error}"
    );
}

#[test]
fn any_number_of_bytes_arrives_in_both_directions() {
    let lengths = [
        1,
        4096,
        16 << 10,
        (16 << 10) + 1,
        BATCH_BYTES + 1,
        3 << 20,
        2,
    ];
    let (mut client, mut server) = connected();
    thread::scope(|scope| {
        scope.spawn(|| {
            for len in lengths {
                let mut bytes = vec![0; len];
                server.read_exact(&mut bytes).unwrap();
                server.write_all(&bytes).unwrap();
                server.shrink();
            }
            server.finish_writing();
        });
        for len in lengths {
            let sent = pattern(len);
            client.write_all(&sent).unwrap();
            let mut echoed = vec![0; len];
            client.read_exact(&mut echoed).unwrap();
            assert!(echoed == sent, "{len} bytes");
        }
    });
    assert_eq!(client.socket_state(), SocketState::Closed);
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
}

#[test]
fn the_state_describes_the_plaintext_and_not_the_socket() {
    let (mut client, mut server) = connected();
    let record = intercept(&mut client, &server, b"ab");
    let (start, rest) = record.split_at(10);
    client.handle().write_all(start).unwrap();
    assert_eq!(server.handle().socket_state(), SocketState::Readable);
    assert!(server.is_spurious_wakeup() && !server.has_buffered());

    client.handle().write_all(rest).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 1);
    assert_eq!(server.handle().socket_state(), SocketState::Empty);
    assert!(server.has_buffered());
    assert_eq!(server.socket_state(), SocketState::Readable);

    assert_eq!(server.read(&mut [0; 9]).unwrap(), 1);
    assert_eq!(server.socket_state(), SocketState::Empty);
}

#[test]
fn a_sender_writes_while_the_stream_is_blocked_reading() {
    let (mut client, mut server) = connected();
    let sender = server.sender();
    thread::scope(|scope| {
        scope.spawn(move || {
            for _ in 0..1000 {
                server.read_exact(&mut [0]).unwrap();
            }
        });
        for round in 0..1000u32 {
            let sent = round.to_le_bytes();
            let progress = sender.write_now(&mut [IoSlice::new(&sent)]).unwrap();
            assert_eq!(progress, WriteProgress::Done);
            let mut received = [0; 4];
            client.read_exact(&mut received).unwrap();
            assert_eq!(received, sent);
            client.write_all(b"x").unwrap();
        }
    });
}

#[test]
fn a_blocked_write_can_be_finished_later() {
    let (mut client, mut server) = connected();
    let sent = pattern(8 << 20);
    let progress = client.write_now(&mut [IoSlice::new(&sent)]).unwrap();
    let WriteProgress::Blocked { taken: taken @ 1.. } = progress else {
        panic!("{progress:?}");
    };
    client.set_timeout(Some(Duration::from_millis(1))).unwrap();
    assert_eq!(client.flush().unwrap_err().kind(), ErrorKind::WouldBlock);
    client.set_timeout(Some(TIMEOUT)).unwrap();
    let mut received = vec![0; sent.len()];
    thread::scope(|scope| {
        scope.spawn(|| server.read_exact(&mut received).unwrap());
        client.write_all(&sent[taken..]).unwrap();
    });
    assert!(received == sent);
}

#[test]
fn bytes_before_a_modified_record_arrive_and_nothing_after_it() {
    let (mut client, mut server) = connected();
    let first = intercept(&mut client, &server, b"first");
    let mut second = intercept(&mut client, &server, b"second");
    let third = intercept(&mut client, &server, b"third");
    second[7] ^= 1;
    let records = [first, second, third].concat();
    client.handle().write_all(&records).unwrap();
    let mut received = Vec::new();
    let error = server.read_to_end(&mut received).unwrap_err();
    assert_eq!(received, b"first");
    assert_eq!(TlsFailure::of(&error), Some(TlsFailure::Protocol));
    assert!(server.read(&mut [0]).is_err());
}

#[test]
fn trickling_a_record_does_not_extend_the_timeout() {
    let (mut client, mut server) = connected();
    let record = intercept(&mut client, &server, &[0; 16_000]);
    server.set_timeout(Some(Duration::from_millis(50))).unwrap();
    // The whole record takes so long that the read can't succeed, however late it starts.
    let pause = TIMEOUT / record.len() as u32;
    thread::scope(|scope| {
        scope.spawn(|| {
            for byte in record {
                if client.handle().write_all(&[byte]).is_err() {
                    return;
                }
                thread::sleep(pause);
            }
        });
        let result = server.read(&mut [0]);
        server.shutdown();
        assert!(crate::cancel::is_timeout(&result.unwrap_err()));
    });
}

#[test]
fn encryption_stops_only_if_no_received_bytes_are_left() {
    let (mut client, mut server) = connected();
    client.write_all(b"ab").unwrap();
    server.read_exact(&mut [0]).unwrap();
    assert!(server.stop_encrypting().is_err());
    server.read_exact(&mut [0]).unwrap();
    server.stop_encrypting().unwrap();

    // The server's first plaintext arrives in the same `recv` as its last record.
    let (mut client, mut server) = connected();
    server.write_all(b"a").unwrap();
    server.stop_encrypting().unwrap();
    server.write_all(b"MCMP and so on").unwrap();
    client.read_exact(&mut [0]).unwrap();
    let error = client.stop_encrypting().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
}
