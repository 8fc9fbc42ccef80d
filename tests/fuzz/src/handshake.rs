//! Target for the server's side of a TLS handshake, which every stranger can reach.

use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;

use mcomp_net::Stream;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_wire::MAGIC;

use crate::Seed;

/// More than a server reads in a handshake, but little enough for the buffer of a socket.
const MAX_SENT_BYTES: usize = 16 << 10;
/// The type of a TLS record with handshake messages.
const HANDSHAKE: u8 = 22;

static TLS: LazyLock<Tls> = LazyLock::new(|| {
    let secret = format!("client {}\nnode {}", "1".repeat(64), "2".repeat(64));
    Tls::new(&Keyring::parse(&secret).expect("a secret"), true)
});

/// All bytes that a peer without a key sends. It gets no role, and only a short reply.
pub fn tls_handshake(data: &[u8]) {
    let reply = reply_to(&data[..data.len().min(MAX_SENT_BYTES)]);
    assert!(reply.len() < 2048, "a reply of {} bytes", reply.len());
}

fn reply_to(sent: &[u8]) -> Vec<u8> {
    let (mut stranger, server) = UnixStream::pair().expect("sockets");
    stranger.write_all(sent).expect("room in the socket");
    stranger.shutdown(Shutdown::Write).expect("an open socket");
    let mut server = Stream::from(server);
    assert!(server.accept_tls(&TLS).is_err());
    assert_eq!(server.peer_role(), None);
    drop(server);
    let mut reply = Vec::new();
    if let Err(error) = stranger.read_to_end(&mut reply) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    reply
}

/// The seeds of [`tls_handshake`].
pub fn tls_handshake_seeds() -> Vec<Seed> {
    let record = |kind: u8, body: &[u8]| [&[kind, 3, 3][..], &with_length(body)].concat();
    let message = client_hello(&[&b"\0\x1d\0\x20"[..], &[9; 32]].concat());
    let hello = record(HANDSHAKE, &message);
    assert_eq!(
        reply_to(&hello)[0],
        HANDSHAKE,
        "the server rejects the seed"
    );
    let fragments = message.chunks(50).flat_map(|part| record(HANDSHAKE, part));
    let without_share = record(HANDSHAKE, &client_hello(&[]));
    vec![
        ("fragmented", fragments.collect()),
        ("retried", [without_share, hello.clone()].concat()),
        (
            "forged_record",
            [hello.clone(), record(23, &[7; 40])].concat(),
        ),
        ("client_hello", hello),
        ("plaintext", MAGIC.to_vec()),
    ]
}

/// Encodes a ClientHello (RFC 8446, 4.1.2). One from rustls would differ each time.
fn client_hello(key_shares: &[u8]) -> Vec<u8> {
    let extensions: [&[u8]; 6] = [
        b"\0\x2b\0\x03\x02\x03\x04",       // TLS 1.3
        b"\0\x0a\0\x04\0\x02\0\x1d",       // X25519
        b"\0\x0d\0\x04\0\x02\x08\x07",     // Ed25519
        b"\0\x2f\0\x06\0\x04\0\x02\x30\0", // the name of an accepted key
        b"\0\x33",
        &with_length(&with_length(key_shares)),
    ];
    let body: [&[u8]; 4] = [
        b"\x03\x03",
        &[7; 32],
        b"\0\0\x02\x13\x01\x01\0", // no session ID, AES-128-GCM, no compression
        &with_length(&extensions.concat()),
    ];
    [&[1, 0][..], &with_length(&body.concat())].concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}
