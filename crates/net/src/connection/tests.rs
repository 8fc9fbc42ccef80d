//! Frames that a connection sends by itself, received by a listener that plays the server.

use mcomp_wire::sentences::SECRET_REQUIRED;

use super::*;
use crate::{Credentials, Listener, Stream, begin_frame, finish_frame};

/// Receives one frame.
fn receive(inbox: &mut ReceiveBuffer, stream: &mut Stream) -> ReceivedFrame {
    loop {
        match inbox.take().unwrap() {
            Some(frame) => return frame,
            None => assert_ne!(inbox.fill(stream).unwrap(), 0, "the client closed the connection without a frame"),
        }
    }
}

/// Accepts one client with all features that it requests, and returns the header of its next frame.
fn accept_one(listener: &Listener) -> Header {
    let mut stream = listener.accept().unwrap();
    let mut inbox = ReceiveBuffer::new(limits::MAX_BODY);
    let frame = receive(&mut inbox, &mut stream);
    let Hello { server, features, .. } = control::decode(inbox.body(&frame)).unwrap();
    let (block_size, restore_epoch, incarnation, segment) = (4096, 1, 1, uuid::Uuid::nil());
    let (resumed, cluster) = (false, Vec::new());
    let welcome = Welcome { server, block_size, restore_epoch, incarnation, segment, features, resumed, cluster };
    let mut answer = Vec::new();
    let at = begin_frame(&mut answer);
    answer.extend_from_slice(&control::encode(&welcome));
    let flags = flags::ANSWER;
    finish_frame(&mut answer, at, Header { flags, cut_epoch: 0, ..frame.header }, false);
    stream.write_all(&answer).unwrap();
    receive(&mut inbox, &mut stream).header
}

const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(5), request: Duration::from_secs(5) };

fn hello(features: u32) -> Hello {
    Hello {
        cluster: "demo".into(),
        role: mcomp_wire::Role::Client,
        server: 0,
        k: 4096,
        n: 1,
        session: uuid::Uuid::nil(),
        features,
        auth: Vec::new(),
    }
}

#[test]
fn bye_is_a_valid_request() {
    for features in [0, features::CHECKSUM] {
        let endpoint = Endpoint::Unix(format!("mcomp-net-bye.{features}.{}", std::process::id()));
        let listener = Listener::bind(&endpoint).unwrap();
        let bye = std::thread::scope(|scope| {
            let server = scope.spawn(|| accept_one(&listener));
            Connection::open(&endpoint, &hello(features), TIMEOUTS, Credentials::default()).unwrap().close();
            server.join().unwrap()
        });
        assert_eq!(bye.kind, Kind::Bye as u8);
        assert_eq!(bye.check_request(features == features::CHECKSUM), Ok(()), "{bye}");
    }
}

/// The message of a connection without a secret whose HELLO is rejected with `status` and `body`.
fn message_of_rejection(status: Status, body: &[u8]) -> String {
    let endpoint = Endpoint::Unix(format!("mcomp-net-rejection.{}.{}", status.word(), std::process::id()));
    let listener = Listener::bind(&endpoint).unwrap();
    let refused = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = listener.accept().unwrap();
            let hello = receive(&mut ReceiveBuffer::new(limits::MAX_HELLO), &mut stream);
            let answer = Header { flags: flags::ANSWER, status: status as u16, ..hello.header };
            stream.write_all(&[&answer.for_body(body, false).emit()[..], body].concat()).unwrap();
        });
        Connection::open(&endpoint, &hello(0), TIMEOUTS, Credentials::default())
    });
    let Err(ConnectError::Refused { message, .. }) = refused else { panic!("{refused:?}") };
    message
}

#[test]
fn only_the_rejection_for_a_missing_secret_is_explained() {
    let explained = message_of_rejection(Status::Denied, &SECRET_REQUIRED.as_bytes()[..20]);
    assert!(explained.starts_with("it requires a secret"), "{explained}");
    let other = "without a secret, the role admin is for user 0";
    assert_eq!(message_of_rejection(Status::Denied, other.as_bytes()), other);
}

#[test]
fn a_long_rejection_is_cut_to_one_sentence() {
    let mut body = vec![b'x'; limits::MAX_BODY];
    body[..4].copy_from_slice(b"\x1b[2J");
    let message = message_of_rejection(Status::Busy, &body);
    assert_eq!(message.chars().count(), limits::MAX_MESSAGE);
    assert!(message.starts_with("\u{fffd}[2Jx"), "{message:?}");
}
