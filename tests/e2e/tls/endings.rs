//! Timeouts, the last message of a stopping server, and restarts: all work under TLS as without.

use mcomp_net::tls::Tls;
use mcomp_net::{CallError, Connection, Credentials, Timeouts};
use mcomp_wire::{Kind, Request, Role, Status, limits};

use super::*;
use crate::harness::wait_until;
use crate::raw::{body, frame, hello, tcp};

/// A connection under TLS that sends whatever the test needs.
fn open_peer(cluster: &Cluster) -> Connection {
    let config = cluster.config();
    let files = config.tls().expect("it is configured");
    let tls = Tls::load(&files.ca, &files.cert, &files.key).expect("its certificates");
    let credentials = Credentials {
        keyring: None,
        tls: Some(&tls),
        ..Credentials::default()
    };
    let timeouts = Timeouts {
        connect: TIMEOUT,
        request: TIMEOUT,
    };
    Connection::open(
        &tcp(cluster, 0),
        &hello(cluster, 0, Role::Client),
        timeouts,
        credentials,
    )
    .expect("it is let in")
}

#[test]
fn slow_peers_are_disconnected_after_their_timeouts() {
    let lines =
        "[limits]\nhandshake_timeout = \"1s\"\nframe_timeout = \"1s\"\nwrite_timeout = \"1s\"";
    let cluster = with_tls(Setup::new(1, "4MiB").with(lines).with(SECURITY), None);
    // A silent peer, one that stops within a TLS record, one that stops within a frame, and one
    // that reads no reply.
    let silent = TcpStream::connect(cluster.address(0)).expect("a server");
    let mut begun = TcpStream::connect(cluster.address(0)).expect("a server");
    begun.write_all(&[0x16, 3, 1, 2, 0]).expect("it is taken");
    wait_until("both are counted", || {
        rejections(&cluster, "handshake_timeout") == 2
    });
    drop((silent, begun));
    let mut half = open_peer(&cluster);
    half.send_frames(&frame(Kind::Read as u8, 9, 0, &[0; 16])[..20])
        .expect("it is taken");
    wait_until("half a frame is counted", || {
        rejections(&cluster, "frame_timeout") == 1
    });
    let mut non_reading = open_peer(&cluster);
    let read = body(&Request::Read {
        addr: 0,
        len: limits::MAX_PAYLOAD as u64,
    });
    let epoch = non_reading.handshake().welcome.restore_epoch;
    for id in 9..73 {
        non_reading
            .send_frames(&frame(Kind::Read as u8, id, epoch, &read))
            .expect("it is taken");
    }
    wait_until("the peer that reads nothing is counted", || {
        rejections(&cluster, "write_timeout") == 1
    });
    assert_eq!(rejections(&cluster, "bad_tls"), 0);
}

#[test]
fn clients_continue_after_a_restart() {
    let mut cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    let client = Client::with_options(Options {
        timeout: TIMEOUT,
        ..remote_options(&cluster)
    })
    .expect("a client");
    assert_eq!(client.fetch_add(8, 1).expect("an add"), 0);
    let mut idle = open_peer(&cluster);
    assert!(cluster.restart_server(0).contains("taken over"));
    // Without this last message the outcome of an add on the old server would be unknown.
    let Err(CallError::Rejected { status, .. }) = idle.next_reply() else {
        panic!("no last message")
    };
    assert_eq!(status, Status::Stopping);
    assert_eq!(client.fetch_add(8, 1).expect("an add"), 1);
    cluster.stop_server(0);
    cluster.start_server(0);
    assert_eq!(client.fetch_add(8, 1).expect("an add"), 2);
    cluster.kill_server(0);
    cluster.start_server(0);
    assert_eq!(client.read_vec(8, 1).expect("a read"), [3]);
    assert_eq!(rejections(&cluster, "bad_tls"), 0);
}

#[test]
fn requests_to_a_frozen_server_time_out_under_tls() {
    let cluster = with_tls(Setup::new(1, K).with(SECURITY), None);
    let brief = Duration::from_millis(200);
    let impatient = |cluster: &Cluster| {
        Client::with_options(Options {
            timeout: brief,
            connect_timeout: brief,
            ..remote_options(cluster)
        })
        .expect("a client")
    };
    let connected = impatient(&cluster);
    wait_until("the client is connected", || {
        connected.write_at(0, b"x").is_ok()
    });
    cluster.freeze_server(0);
    // An existing connection, and one whose handshake gets no reply.
    for client in [connected, impatient(&cluster)] {
        let error = client.read_vec(0, 1).unwrap_err();
        assert!(
            ["timeout", "unavailable"].contains(&error.kind()),
            "{error}"
        );
    }
}
