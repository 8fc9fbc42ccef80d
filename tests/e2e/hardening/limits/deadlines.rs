//! Slow peers: one that stalls or trickles is disconnected after its timeout, and counted. One
//! whose link is merely slow is served.

use mcomp_net::Endpoint;
use mcomp_net::auth::Keyring;
use mcomp_test_support::wait::on_slow_link;

use super::*;
use crate::harness::{Network, Rule};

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
        // Some replies may have arrived before the reset, but fewer than requested.
        let replies = std::iter::from_fn(|| peer.next()).count();
        assert!(replies < 64, "{replies} answers of 64");
    });
}

#[test]
fn a_request_can_take_longer_than_the_frame_timeout() {
    let cluster = with_short_timeouts();
    let write = body(&Request::Write {
        addr: 0,
        data: &[1; 64 << 10],
    });
    on_slow_link(|link| {
        let mut peer = open_peer(&cluster);
        let bytes = crate::raw::frame(Kind::Write as u8, 2, peer.epoch(), &write);
        for part in bytes.chunks(256) {
            link.pause();
            peer.send(part);
        }
        assert_eq!(peer.next().expect("a reply").status(), Status::Ok);
    });
}

#[test]
fn a_reply_can_take_longer_than_the_write_timeout() {
    const REPLIES: usize = 32;
    let cluster = with_short_timeouts();
    let read = body(&Request::Read {
        addr: 0,
        len: limits::MAX_PAYLOAD as u64,
    });
    on_slow_link(|link| {
        let mut peer = open_peer(&cluster);
        for id in 0..REPLIES {
            peer.request(Kind::Read as u8, 2 + id as u64, &read);
        }
        // The other replies fill the socket, so the server's write lasts as long as the first.
        while peer.step().is_none() {
            link.pause();
        }
        let others = std::iter::from_fn(|| peer.next()).take(REPLIES - 1);
        assert_eq!(others.count(), REPLIES - 1);
    });
}

/// After a slow reply, the client receives from all servers at once, and no longer in turns.
#[test]
fn a_client_reads_the_right_bytes_from_several_servers_after_a_slow_reply() {
    let cluster = Setup::new(3, "4MiB").start_servers();
    let bytes: Vec<u8> = (0..3_u32 << 20).flat_map(u32::to_le_bytes).collect();
    cluster.client().write_at(0, &bytes).unwrap();
    let network = Network::before(&cluster);
    let client = Client::with_options(network.client_options(&cluster)).unwrap();
    client.read_vec(0, bytes.len() as u64).unwrap();
    network.set_rule_for_replies(Rule::Hold);
    let read = std::thread::scope(|scope| {
        let read = scope.spawn(|| client.read_vec(0, bytes.len() as u64));
        // This delay is the slow link. If the client starts late, it merely reads as usual.
        std::thread::sleep(Duration::from_millis(1500));
        network.heal();
        read.join().unwrap()
    });
    assert!(read.unwrap() == bytes);
}
