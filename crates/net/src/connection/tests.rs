//! Frames that a connection sends by itself, received by a listener that plays the server.

use std::io::IoSliceMut;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use mcomp_test_support::stranger::{Grip, try_hold_name};
use mcomp_test_support::wait::{SlowLink, TIMEOUT, on_slow_link};

use super::*;
use crate::auth::Keyring;
use crate::tls::{ClientHello, HandshakeStep, Tls};
use crate::{
    Credentials, Dialer, Listener, PeerAddress, Sockets, Stream, begin_frame, error_frame,
    finish_frame, unix_name,
};

/// Receives one frame.
fn receive(input: &mut ReceiveBuffer, stream: &mut impl Read) -> ReceivedFrame {
    loop {
        match input.take().unwrap() {
            Some(frame) => return frame,
            None => assert_ne!(
                input.fill(stream).unwrap(),
                0,
                "the client closed the connection without a frame"
            ),
        }
    }
}

/// Accepts one client with all features that it requests, and returns the header of its next frame.
fn accept_one(listener: &Listener) -> Header {
    let mut stream = listener.accept().unwrap();
    let mut input = ReceiveBuffer::new(limits::MAX_BODY);
    send_welcome(&mut input, &mut stream);
    receive(&mut input, &mut stream).header
}

/// Receives a HELLO, and grants all features that it requests.
fn send_welcome(input: &mut ReceiveBuffer, stream: &mut Stream) {
    let reply = reply_to_hello(input, stream);
    stream.write_all(&reply).unwrap();
}

/// Receives a HELLO, and returns the WELCOME frame that grants all features that it requests.
fn reply_to_hello(input: &mut ReceiveBuffer, stream: &mut impl Read) -> Vec<u8> {
    let frame = receive(input, stream);
    let Hello {
        server, features, ..
    } = control::decode(input.body(&frame)).unwrap();
    let (block_size, restore_epoch, incarnation, segment) = (4096, 1, 1, uuid::Uuid::nil());
    let (resumed, cluster) = (false, Vec::new());
    let welcome = Welcome {
        server,
        block_size,
        restore_epoch,
        incarnation,
        segment,
        features,
        resumed,
        cluster,
    };
    let mut reply = Vec::new();
    let at = begin_frame(&mut reply);
    reply.extend_from_slice(&control::encode(&welcome));
    let flags = flags::REPLY;
    finish_frame(
        &mut reply,
        at,
        Header {
            flags,
            cut_epoch: 0,
            ..frame.header
        },
        false,
    );
    reply
}

const TIMEOUTS: Timeouts = Timeouts {
    connect: TIMEOUT,
    request: TIMEOUT,
};

fn hello(features: u32) -> Hello {
    Hello {
        n: 1,
        features,
        ..Hello::new("demo", mcomp_wire::Role::Client, 0, 4096)
    }
}

#[test]
fn bye_is_a_valid_request() {
    for features in [0, features::CHECKSUM] {
        let endpoint = Endpoint::Unix(format!("mcomp-net-bye.{features}.{}", std::process::id()));
        let listener = Listener::bind(&endpoint).unwrap();
        let bye = std::thread::scope(|scope| {
            let server = scope.spawn(|| accept_one(&listener));
            Connection::open(
                &endpoint,
                &hello(features),
                TIMEOUTS,
                Credentials::default(),
            )
            .unwrap()
            .close();
            server.join().unwrap()
        });
        assert_eq!(bye.kind, Kind::Bye as u8);
        assert_eq!(
            bye.check_request(features == features::CHECKSUM),
            Ok(()),
            "{bye}"
        );
    }
}

#[test]
fn a_dialer_prefers_the_unix_socket_while_it_listens() {
    let tcp = Listener::bind(&Endpoint::Tcp("127.0.0.1:0".to_owned())).unwrap();
    let address = PeerAddress::new(tcp.tcp_address().unwrap().to_string());
    let tcp = (Arc::new(tcp), Endpoint::Tcp(address.as_str().to_owned()));
    let name = Endpoint::Unix(unix_name("demo", 0, address.as_str()));
    let unix = (Arc::new(Listener::bind(&name).unwrap()), name);
    let dialer = |sockets| Dialer {
        sockets,
        ..Dialer::new(hello(0), Credentials::default(), TIMEOUTS)
    };
    let check = |sockets, (listener, endpoint): &(Arc<Listener>, Endpoint)| {
        let listener = Arc::clone(listener);
        // The thread is not scoped, because it waits forever if the dialer chooses the other
        // socket.
        let server = std::thread::spawn(move || accept_one(&listener));
        let connection = dialer(sockets).open(&address).unwrap();
        assert_eq!(connection.endpoint(), endpoint);
        connection.close();
        server.join().unwrap();
    };
    check(Sockets::UnixIfLocal, &unix);
    check(Sockets::Tcp, &tcp);
    unix.0.close();
    check(Sockets::UnixIfLocal, &tcp);
    drop(unix);
    let _flooded = try_hold_name(&unix_name("demo", 0, address.as_str()), Grip::Full);
    check(Sockets::UnixIfLocal, &tcp);
}

/// Performs the server's handshake, and sends the encrypted WELCOME and a plaintext STOPPING in a
/// single write, so that they arrive together. `TCP_CORK` would wait for only 200 ms.
fn welcome_and_stop(mut stream: Stream, tls: &Tls) {
    let client_hello = ClientHello::read(&mut stream, None).unwrap().unwrap();
    let mut session = client_hello.answer(tls, &mut stream).unwrap();
    while let HandshakeStep::Pending = session.continue_handshake(stream.as_fd()).unwrap() {}
    let mut hello = [0; 4096];
    let len = session
        .read(stream.as_fd(), &mut [IoSliceMut::new(&mut hello)])
        .unwrap();
    let welcome = reply_to_hello(
        &mut ReceiveBuffer::new(limits::MAX_BODY),
        &mut &hello[..len],
    );

    // The session encrypts only into a socket, so we collect its record from a socket pair.
    let (near, mut far) = UnixStream::pair().unwrap();
    session
        .write(near.as_fd(), &[IoSlice::new(&welcome)])
        .unwrap();
    drop(near);
    let mut reply = Vec::new();
    far.read_to_end(&mut reply).unwrap();
    error_frame(&mut reply, Kind::Error as u8, 0, Status::Stopping, "");
    stream.write_all(&reply).unwrap();
}

#[test]
fn a_dialer_connects_again_if_plaintext_arrives_with_the_last_tls_record() {
    let listener = Listener::bind(&Endpoint::Tcp("127.0.0.1:0".to_owned())).unwrap();
    let address = PeerAddress::new(listener.tcp_address().unwrap().to_string());
    let keyring = Keyring::random().unwrap();
    let server_tls = Tls::new(&keyring, false);
    // The thread is not scoped, because it waits forever if the dialer gives up.
    let server = std::thread::spawn(move || {
        welcome_and_stop(listener.accept().unwrap(), &server_tls);
        let mut stream = listener.accept().unwrap();
        stream.accept_tls(&server_tls).unwrap();
        send_welcome(&mut ReceiveBuffer::new(limits::MAX_BODY), &mut stream);
        stream.stop_encrypting().unwrap();
    });
    let credentials = Credentials {
        tls: Some(&Tls::new(&keyring, false)),
        server_users: &[],
    };
    let dialer = Dialer::new(hello(0), credentials, TIMEOUTS);
    assert!(!dialer.open(&address).unwrap().stream().is_encrypted());
    server.join().unwrap();
}

/// The message of a connection without a secret whose HELLO is rejected with `status` and `body`.
fn message_of_rejection(status: Status, body: &[u8]) -> String {
    let endpoint = Endpoint::Unix(format!(
        "mcomp-net-rejection.{}.{}",
        status.word(),
        std::process::id()
    ));
    let listener = Listener::bind(&endpoint).unwrap();
    let rejected = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = listener.accept().unwrap();
            let hello = receive(&mut ReceiveBuffer::new(limits::MAX_HELLO), &mut stream);
            let reply = Header {
                flags: flags::REPLY,
                status: status as u16,
                ..hello.header
            };
            stream
                .write_all(&[&reply.for_body(body, false).emit()[..], body].concat())
                .unwrap();
        });
        Connection::open(&endpoint, &hello(0), TIMEOUTS, Credentials::default())
    });
    let Err(ConnectError::Rejected { message, .. }) = rejected else {
        panic!("{rejected:?}")
    };
    message
}

#[test]
fn a_long_rejection_is_cut_to_one_sentence() {
    let mut body = vec![b'x'; limits::MAX_BODY];
    body[..4].copy_from_slice(b"\x1b[2J");
    let message = message_of_rejection(Status::Busy, &body);
    assert_eq!(message.chars().count(), limits::MAX_MESSAGE);
    assert!(message.starts_with("\u{fffd}[2Jx"), "{message:?}");
}

/// Returns a connection over TCP with a request timeout of a second, and the server's end of it.
fn connected_over_tcp() -> (Connection, Stream) {
    let listener = Listener::bind(&Endpoint::Tcp("127.0.0.1:0".to_owned())).unwrap();
    let endpoint = Endpoint::Tcp(listener.tcp_address().unwrap().to_string());
    let timeouts = Timeouts {
        request: Duration::from_secs(1),
        ..TIMEOUTS
    };
    std::thread::scope(|scope| {
        let server = scope.spawn(|| {
            let mut stream = listener.accept().unwrap();
            send_welcome(&mut ReceiveBuffer::new(limits::MAX_BODY), &mut stream);
            stream
        });
        let connection = Connection::open(&endpoint, &hello(0), timeouts, Credentials::default());
        (connection.unwrap(), server.join().unwrap())
    })
}

/// Returns a reply with a body of 64 KiB.
fn large_reply() -> Vec<u8> {
    let body = [7; 64 << 10];
    let header = Header {
        kind: Kind::Read as u8,
        flags: flags::REPLY,
        ..Header::default()
    };
    [&header.for_body(&body, false).emit()[..], &body].concat()
}

/// Receives a large reply that arrives in parts of this size, and returns the length of its body.
fn receive_in_parts(link: &mut SlowLink, part_bytes: usize) -> Result<usize, CallError> {
    let (mut connection, mut server) = connected_over_tcp();
    std::thread::scope(|scope| {
        let client = scope.spawn(move || connection.next_reply().map(|(_, body)| body.len()));
        for part in large_reply().chunks(part_bytes) {
            link.pause();
            if server.write_all(part).is_err() {
                break;
            }
        }
        client.join().unwrap()
    })
}

#[test]
fn a_reply_can_take_longer_than_the_timeout() {
    on_slow_link(|link| assert_eq!(receive_in_parts(link, 384).unwrap(), 64 << 10));
}

#[test]
fn a_reply_that_trickles_times_out() {
    on_slow_link(|link| {
        let received = receive_in_parts(link, 1);
        assert!(
            matches!(received, Err(CallError::TimedOut(_))),
            "{received:?}"
        );
    });
}

#[test]
fn an_incomplete_frame_does_not_hold_up_other_connections() {
    let (mut slow, mut slow_server) = connected_over_tcp();
    let (mut fast, mut fast_server) = connected_over_tcp();
    let reply = large_reply();
    slow_server.write_all(&reply[..1000]).unwrap();
    let mut await_any = |timeout| Connection::await_any_frame(&mut [&mut slow, &mut fast], timeout);
    assert!(!await_any(Duration::from_millis(10)));
    std::thread::scope(|scope| {
        scope.spawn(|| fast_server.write_all(&reply).unwrap());
        assert!(await_any(TIMEOUT));
    });
    assert!(!slow.has_frame());
    assert_eq!(
        fast.next_reply().unwrap().1,
        &reply[reply.len() - (64 << 10)..]
    );
}
