//! Slow peers: each is disconnected after its timeout, and counted.

use mcomp_net::Endpoint;
use mcomp_net::auth::Keyring;

use super::*;

/// Time between two bytes of a slow peer, in which the connection may end.
const BYTE_INTERVAL: Duration = Duration::from_millis(20);

/// Sends bytes slowly until the server closes the connection. Returns false if it accepts all of
/// them.
fn is_closed_while_sending(peer: &mut Peer, bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| {
        peer.send(&[*byte]);
        peer.is_closed_within(BYTE_INTERVAL)
    })
}

#[test]
fn a_slow_handshake_ends_the_connection() {
    let cluster = with_short_timeouts();
    during_valid_requests(&cluster, |client| {
        let hello = control::encode(&hello(&cluster, 0, Role::Client));
        let bytes = crate::raw::frame(Kind::Hello as u8, 1, 0, &hello);
        let mut slow = Peer::connect(&tcp(&cluster, 0));
        let mut silent = Peer::connect(&tcp(&cluster, 0));
        // The last byte of the body is never sent.
        let closed = is_closed_while_sending(&mut slow, &bytes[..bytes.len() - 1]);
        assert!(closed || slow.next().is_none(), "a slow handshake ends");
        assert!(silent.next().is_none(), "a silent connection is closed");
        wait_until("both are counted", || {
            rejections(
                &client.admin().status(0).expect("a status"),
                "handshake_timeout",
            ) == 2
        });
    });
}

/// With a secret, the timeout covers both the TLS handshake and the HELLO that follows it.
#[test]
fn a_slow_authentication_ends_the_connection() {
    let lines = "[limits]\nhandshake_timeout = \"1s\"";
    let keyring = Keyring::random().unwrap();
    let cluster = Setup::new(1, "1MiB").with(lines).secret(&keyring).start();
    let hello = control::encode(&hello(&cluster, 0, Role::Node));
    let hello = crate::raw::frame(Kind::Hello as u8, 1, 0, &hello);
    // A TLS handshake record of 512 bytes, without its last byte.
    let record = [&[22, 3, 1, 2, 0][..], &[0; 511]].concat();
    for endpoint in [tcp(&cluster, 0), Endpoint::Tcp(cluster.snapshot_address(0))] {
        let [mut silent, mut slow] = [(); 2].map(|()| {
            let mut peer = Peer::connect(&endpoint);
            peer.start_tls(&keyring, Role::Node)
                .expect("a TLS handshake");
            peer
        });
        let closed = is_closed_while_sending(&mut slow, &hello[..hello.len() - 1]);
        assert!(
            closed || slow.next().is_none(),
            "{endpoint} waits for a HELLO that trickles"
        );
        assert!(
            silent.next().is_none(),
            "{endpoint} waits for a HELLO that does not come"
        );
        assert!(
            is_closed_while_sending(&mut Peer::connect(&endpoint), &record),
            "{endpoint} waits for a TLS handshake that trickles"
        );
    }
    let client = cluster.client();
    wait_until("all are counted", || {
        rejections(
            &client.admin().status(0).expect("a status"),
            "handshake_timeout",
        ) == 3
    });
}

#[test]
fn a_slow_request_ends_the_connection() {
    let cluster = with_short_timeouts();
    during_valid_requests(&cluster, |client| {
        let write = body(&Request::Write {
            addr: 8192,
            data: &[1; 4096],
        });
        let mut slow = open_peer(&cluster);
        let bytes = crate::raw::frame(Kind::Write as u8, 2, slow.epoch(), &write);
        assert!(
            is_closed_while_sending(&mut slow, &bytes),
            "all bytes were taken"
        );
        // One peer stops in the middle of a header, and one in the middle of a body.
        for stop in [20, 1000] {
            let mut stuck = open_peer(&cluster);
            stuck.send(&bytes[..stop]);
            assert!(
                stuck.next().is_none(),
                "a frame that stops after {stop} bytes"
            );
        }
        wait_until("all are counted", || {
            rejections(
                &client.admin().status(0).expect("a status"),
                "frame_timeout",
            ) == 3
        });
        assert!(
            client
                .read_vec(8192, 4096)
                .expect("the memory is read")
                .iter()
                .all(|&byte| byte == 0)
        );
    });
}

#[test]
fn a_client_that_reads_no_replies_is_disconnected() {
    let cluster = with_short_timeouts();
    during_valid_requests(&cluster, |client| {
        let read = body(&Request::Read {
            addr: 0,
            len: limits::MAX_PAYLOAD as u64,
        });
        let mut peer = open_peer(&cluster);
        for id in 2..66 {
            peer.request(Kind::Read as u8, id, &read);
        }
        wait_until("it is counted", || {
            rejections(
                &client.admin().status(0).expect("a status"),
                "write_timeout",
            ) == 1
        });
        // Replies that were already sent still arrive, but fewer than requested.
        let replies = std::iter::from_fn(|| peer.next()).count();
        assert!(replies < 64, "{replies} answers of 64");
    });
}
