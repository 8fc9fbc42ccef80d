//! A thousand slow peers and two hundred that never read, at the same time. Each is disconnected
//! after its timeout and counted under its cause, other clients are not affected, and the memory is
//! freed.

use super::*;
use crate::harness::skip;
use crate::raw::unix;

/// Number of slow peers of each kind: half of them send a handshake slowly, the others a request.
const SLOW: usize = 500;
const NON_READING: usize = 200;

/// A header and all but the last byte of its body.
fn unfinished(kind: Kind, epoch: u64, announced: usize) -> Vec<u8> {
    let header = Header {
        kind: kind as u8,
        length: announced as u32,
        restore_epoch: epoch,
        ..Header::default()
    };
    [&header.emit()[..], &vec![0; announced - 1]].concat()
}

/// Sends one more byte to each open peer, repeatedly, until the server has closed all of them.
fn send_slowly(peers: &mut [Peer], bytes: &[u8]) {
    let mut sent = 0;
    wait_until("all slow peers are closed", || {
        let mut open = 0;
        for peer in peers.iter_mut() {
            if peer.is_closed() {
                continue;
            }
            if let Some(byte) = bytes.get(sent) {
                peer.send(&[*byte]);
            }
            open += 1;
        }
        sent += 1;
        // Stay well below the rate that the server accepts from a slow link.
        std::thread::sleep(Duration::from_millis(10));
        open == 0
    });
}

/// Requests more data than all buffers between the peers can hold, and reads nothing.
fn request_without_reading(peer: &mut Peer) {
    let read = body(&Request::Read {
        addr: 0,
        len: 32 << 10,
    });
    for id in 2..130 {
        peer.request(Kind::Read as u8, id, &read);
    }
}

#[test]
fn many_slow_peers_are_closed_without_affecting_others() {
    let max_peers = raise_open_files() / 4;
    if max_peers <= 400 {
        return skip("the limit of open files is below 1,600");
    }
    let share = |count: usize| (count as u64 * max_peers.min(1_300) / 1_300) as usize;
    let (slow, non_reading) = (share(SLOW), share(NON_READING));
    let deadlines = "handshake_timeout = \"2s\"\nframe_timeout = \"2s\"\nwrite_timeout = \"2s\"";
    let cluster = Setup::new(1, "4MiB")
        .with(&format!("[limits]\n{deadlines}"))
        .start_servers();
    during_valid_requests(&cluster, |client| {
        let before = (
            cluster.resident_bytes_of_server(0),
            client.admin().status(0).expect("a status").connections,
        );
        let mut non_reading: Vec<Peer> = (0..non_reading)
            .map(|at| {
                if at % 2 == 0 {
                    open_peer(&cluster)
                } else {
                    admitted_over_unix(&cluster)
                }
            })
            .collect();
        for peer in non_reading.iter_mut() {
            peer.shrink_receive_buffer();
            request_without_reading(peer);
        }
        let mut requests: Vec<Peer> = (0..slow).map(|_| open_peer(&cluster)).collect();
        let mut handshakes: Vec<Peer> = (0..slow)
            .map(|_| Peer::connect(&tcp(&cluster, 0)))
            .collect();
        let max = cluster.resident_bytes_of_server(0);
        let request = unfinished(Kind::Write, requests[0].epoch(), 64 << 10);
        let handshake = unfinished(Kind::Hello, 0, limits::MAX_HELLO);
        std::thread::scope(|scope| {
            scope.spawn(|| send_slowly(&mut requests, &request));
            scope.spawn(|| send_slowly(&mut handshakes, &handshake));
        });
        let expected = [
            ("handshake_timeout", slow),
            ("frame_timeout", slow),
            ("write_timeout", non_reading.len()),
        ];
        wait_until("all are counted, each under its cause", || {
            let status = client.admin().status(0).expect("a status");
            expected
                .iter()
                .all(|&(cause, count)| rejections(&status, cause) == count as u64)
        });
        // The good client has two threads, and may have opened its second connection since.
        wait_until("their connections are closed", || {
            client.admin().status(0).expect("a status").connections <= before.1 + 1
        });
        let after = cluster.resident_bytes_of_server(0);
        eprintln!(
            "resident: {} KiB before, {} with the crowd, {} after",
            before.0 >> 10,
            max >> 10,
            after >> 10
        );
        assert!(
            after < before.0 + (64 << 20),
            "{} bytes before, {after} after",
            before.0
        );
        let status = client.admin().status(0).expect("a status");
        assert_eq!(
            status.counters.rejected.len(),
            expected.len(),
            "{:?}",
            status.counters.rejected
        );
    });
}

/// A peer that connects over the Unix socket.
fn admitted_over_unix(cluster: &Cluster) -> Peer {
    Peer::open(&unix(cluster, 0), &hello(cluster, 0, Role::Client))
}
