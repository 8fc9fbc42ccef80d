//! Test support: a peer that performs the handshake and then runs a function.

use std::io::Write;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use mcomp_net::{
    Connection, Credentials, Endpoint, Listener, ReceiveBuffer, Stream, Timeouts, begin_frame,
    finish_frame,
};
use mcomp_test_support::wait::TIMEOUT;
use mcomp_wire::control::{self, Hello, Welcome};
use mcomp_wire::{Header, Role, flags, limits};
use uuid::Uuid;

/// A server or snapshot process that serves one connection. It keeps the connection open until it
/// is dropped.
pub(crate) struct TestPeer {
    endpoint: Endpoint,
    leave: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The peer's end of the connection.
pub(crate) struct PeerEnd {
    stream: Stream,
    input: ReceiveBuffer,
}

impl TestPeer {
    /// Calls `serve` with the first request after the handshake. A test that gives up at a time
    /// limit may close the connection before it sends one, and then `serve` isn't called.
    pub(crate) fn start(serve: impl FnOnce(&mut PeerEnd, Header) + Send + 'static) -> TestPeer {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let endpoint = Endpoint::Unix(format!(
            "mcomp-snapshot-far.{}.{number}",
            std::process::id()
        ));
        let listener = Listener::bind(&endpoint).expect("a unique name");
        let (leave, left) = channel::<()>();
        let thread = std::thread::spawn(move || {
            let stream = listener.accept().expect("the test connects");
            let mut peer = PeerEnd {
                stream,
                input: ReceiveBuffer::new(limits::MAX_BODY),
            };
            let hello = peer.receive().expect("the test sends HELLO");
            peer.reply(hello, &control::encode(&welcome()));
            if let Some(request) = peer.receive() {
                serve(&mut peer, request);
            }
            // The connection stays open until the peer is dropped.
            let _ = left.recv();
        });
        TestPeer {
            endpoint,
            leave: Some(leave),
            thread: Some(thread),
        }
    }

    pub(crate) fn connect(&mut self) -> Connection {
        let cluster = "demo".to_owned();
        let session = Uuid::nil();
        let hello = Hello {
            cluster,
            role: Role::Node,
            server: 0,
            k: 4096,
            n: 1,
            session,
            features: 0,
            socket_users: None,
        };
        let timeouts = Timeouts {
            connect: TIMEOUT,
            request: TIMEOUT,
        };
        Connection::open(&self.endpoint, &hello, timeouts, Credentials::default())
            .expect("the peer listens")
    }
}

impl Drop for TestPeer {
    fn drop(&mut self) {
        drop(self.leave.take());
        let ended = self.thread.take().map(JoinHandle::join);
        assert!(
            std::thread::panicking() || !matches!(ended, Some(Err(_))),
            "the peer panicked"
        );
    }
}

impl PeerEnd {
    /// Sends one frame of a reply. `header` has its kind, and its flags except REPLY.
    pub(crate) fn reply(&mut self, header: Header, body: &[u8]) {
        let mut out = Vec::new();
        let at = begin_frame(&mut out);
        out.extend_from_slice(body);
        let Header {
            kind, request_id, ..
        } = header;
        let flags = (header.flags & flags::MORE) | flags::REPLY;
        finish_frame(
            &mut out,
            at,
            Header {
                kind,
                request_id,
                flags,
                ..Header::default()
            },
            true,
        );
        self.stream.write_all(&out).expect("the test reads");
    }

    /// Returns the header of the next frame, or `None` if the test has closed the connection.
    fn receive(&mut self) -> Option<Header> {
        loop {
            if let Some(frame) = self.input.take().expect("a frame") {
                return Some(frame.header);
            }
            if self.input.fill(&mut self.stream).expect("bytes") == 0 {
                return None;
            }
        }
    }
}

fn welcome() -> Welcome {
    Welcome {
        server: 0,
        block_size: 4096,
        restore_epoch: 1,
        incarnation: 1,
        segment: Uuid::nil(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    }
}
