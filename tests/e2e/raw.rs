//! A client of the protocol whose messages are made by hand, so that they may be invalid.
//!
//! It sends any bytes, and receives frames until the server closes the connection. Every wait has a
//! timeout, so a server that neither replies nor closes fails the test. Leaves out sessions and
//! retries.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{CallError, Cancellation, Endpoint, ReceiveBuffer, SocketState, Stream, unix_name};
use mcomp_wire::control::{self, Hello, Welcome, features};
use mcomp_wire::meta::Fence;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Header, Kind, Request, Role, Status, flags, limits};
use rustix::net::sockopt::set_socket_recv_buffer_size;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use uuid::Uuid;

use crate::harness::{Cluster, TIMEOUT};

/// The TCP address of server `id`.
pub(crate) fn tcp(cluster: &Cluster, id: u32) -> Endpoint {
    Endpoint::Tcp(cluster.address(id))
}

/// The Unix socket of server `id`.
pub(crate) fn unix(cluster: &Cluster, id: u32) -> Endpoint {
    Endpoint::Unix(unix_name(&cluster.name, id, &cluster.address(id)))
}

/// Connects to `to` from the local address `ip`.
pub(crate) fn stream_from(ip: Ipv4Addr, to: &str) -> TcpStream {
    let to: SocketAddr = to.parse().expect("an address");
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
    bind(&socket, &SocketAddr::from((ip, 0))).expect("an address of this machine");
    connect(&socket, &to).expect("the far side listens");
    TcpStream::from(socket)
}

/// A handshake that server `id` and its snapshot process accept.
pub(crate) fn hello(cluster: &Cluster, id: u32, role: Role) -> Hello {
    Hello {
        cluster: cluster.name.clone(),
        role,
        server: id,
        k: cluster.config().k(),
        n: cluster.n,
        session: Uuid::nil(),
        features: 0,
        socket_users: None,
    }
}

/// A frame without a body checksum.
pub(crate) fn frame(kind: u8, request_id: u64, restore_epoch: u64, body: &[u8]) -> Vec<u8> {
    let header = Header {
        kind,
        request_id,
        restore_epoch,
        ..Header::default()
    }
    .for_body(body, false);
    [&header.emit(), body].concat()
}

/// The body of a data request.
pub(crate) fn body(request: &Request<'_>) -> Vec<u8> {
    let mut body = Vec::new();
    request.emit(&mut body);
    body
}

/// A frame from the server.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) header: Header,
    pub(crate) body: Vec<u8>,
}

impl Frame {
    pub(crate) fn status(&self) -> Status {
        Status::from_wire(self.header.status)
    }
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Peer {
    stream: Stream,
    input: ReceiveBuffer,
    /// The restore epoch from the handshake, or zero before it.
    epoch: u64,
    /// The features that were agreed in the handshake.
    pub(crate) features: u32,
}

impl Peer {
    /// Sends one byte of TCP urgent data.
    pub(crate) fn send_urgent(&self) {
        rustix::net::send(&self.stream, &[0], rustix::net::SendFlags::OOB).expect("it is open");
    }

    /// Connects without sending anything.
    pub(crate) fn connect(endpoint: &Endpoint) -> Peer {
        Peer::over(Stream::connect(endpoint, TIMEOUT).expect("the far side listens"))
    }

    /// Connects from this local address without sending anything.
    pub(crate) fn connect_from(ip: Ipv4Addr, to: &str) -> Peer {
        Peer::over(stream_from(ip, to).into())
    }

    /// Makes the receive buffer of the kernel small.
    pub(crate) fn shrink_receive_buffer(&self) {
        const BYTES: usize = 16 << 10;
        set_socket_recv_buffer_size(&self.stream, BYTES).expect("a socket has a buffer");
    }

    /// Whether the server has closed the connection.
    pub(crate) fn is_closed(&mut self) -> bool {
        self.stream.socket_state() == SocketState::Closed
    }

    fn over(stream: Stream) -> Peer {
        stream
            .set_timeout(Some(TIMEOUT))
            .expect("a socket has timeouts");
        Peer {
            stream,
            input: ReceiveBuffer::new(limits::MAX_BODY),
            epoch: 0,
            features: 0,
        }
    }

    /// Connects and does the handshake, which must succeed.
    pub(crate) fn open(endpoint: &Endpoint, hello: &Hello) -> Peer {
        Peer::try_open(endpoint, hello)
            .unwrap_or_else(|reply| panic!("{endpoint} refused: {reply:?}"))
    }

    /// Connects and does the handshake. Fails with the server's reply, if there was one.
    pub(crate) fn try_open(endpoint: &Endpoint, hello: &Hello) -> Result<Peer, Option<Frame>> {
        let mut peer = Peer::connect(endpoint);
        peer.handshake(hello)?;
        Ok(peer)
    }

    /// Does the handshake on a new connection. Fails with the server's reply, if there was one.
    pub(crate) fn handshake(&mut self, hello: &Hello) -> Result<(), Option<Frame>> {
        self.send(&frame(Kind::Hello as u8, 1, 0, &control::encode(hello)));
        match self.next() {
            Some(reply) if reply.status() == Status::Ok => {
                let welcome: Welcome = control::decode(&reply.body).expect("a welcome");
                (self.epoch, self.features) = (welcome.restore_epoch, welcome.features);
                if welcome.features & features::PLAINTEXT != 0 {
                    self.stream.stop_encrypting().expect("nothing is in flight");
                }
                Ok(())
            }
            other => Err(other),
        }
    }

    /// Connects and does the handshake, inside TLS if there is a keyring. Must succeed. The
    /// connection stays encrypted, unless `hello` asks for plaintext and the server agrees.
    pub(crate) fn open_with_keyring(
        endpoint: &Endpoint,
        hello: &Hello,
        keyring: Option<&Keyring>,
    ) -> Peer {
        let mut peer = Peer::connect(endpoint);
        if let Some(keyring) = keyring {
            peer.start_tls(keyring, hello.role)
                .unwrap_or_else(|error| panic!("{endpoint} refused: {error}"));
        }
        peer.handshake(hello)
            .unwrap_or_else(|reply| panic!("{endpoint} refused: {reply:?}"));
        peer
    }

    /// Does the TLS handshake on a new connection, with the key for `role`. If the server rejects
    /// that key, this still succeeds, and the connection ends afterwards.
    pub(crate) fn start_tls(&mut self, keyring: &Keyring, role: Role) -> Result<(), CallError> {
        let tls = Tls::new(keyring, true);
        self.stream
            .connect_tls(&tls, role, TIMEOUT, &Cancellation::default())?;
        Ok(self.stream.set_timeout(Some(TIMEOUT))?)
    }

    /// Whether frames on this connection go through TLS.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.stream.is_encrypted()
    }

    /// The restore epoch from the handshake.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Sends bytes. The server may have closed the connection already.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        if let Err(error) = self.stream.write_all(bytes) {
            assert!(
                is_closed(error.kind()),
                "the far side takes no bytes and does not close: {error}"
            );
        }
    }

    /// Sends bytes on the bare socket, as an attacker on the network would insert them.
    pub(crate) fn inject(&mut self, bytes: &[u8]) {
        Peer::over(self.stream.handle()).send(bytes);
    }

    /// Sends a request.
    pub(crate) fn request(&mut self, kind: u8, request_id: u64, body: &[u8]) {
        self.send(&frame(kind, request_id, self.epoch, body));
    }

    /// Sends a request with a retry id.
    pub(crate) fn request_named(&mut self, kind: u8, request_id: u64, name: RetryId, body: &[u8]) {
        let (flags, body) = (flags::RETRY_ID, [&name.emit(), body].concat());
        let header = Header {
            kind,
            flags,
            request_id,
            restore_epoch: self.epoch,
            ..Header::default()
        };
        self.send(&[&header.for_body(&body, false).emit(), &body[..]].concat());
    }

    /// Sends a request with a retry id, and waits for the reply.
    pub(crate) fn call_named(&mut self, kind: u8, name: RetryId, body: &[u8]) -> Frame {
        self.request_named(kind, name.number, name, body);
        self.next().expect("a reply")
    }

    /// Sends a request with a fencing token, and waits for the reply.
    pub(crate) fn call_fenced(&mut self, kind: u8, fence: Fence, body: &[u8]) -> Frame {
        self.call_with_flags(kind, flags::FENCED, &[&fence.emit(), body].concat())
    }

    /// Sends a request whose body begins with the fields of `flags`, and waits for the reply.
    pub(crate) fn call_with_flags(&mut self, kind: u8, flags: u16, body: &[u8]) -> Frame {
        let header = Header {
            kind,
            flags,
            restore_epoch: self.epoch,
            ..Header::default()
        };
        self.send(&[&header.for_body(body, false).emit(), body].concat());
        self.next().expect("a reply")
    }

    /// Sends a request, and waits for the reply.
    pub(crate) fn call(&mut self, kind: u8, request_id: u64, body: &[u8]) -> Frame {
        self.request(kind, request_id, body);
        let reply = self.next().expect("a reply");
        assert_eq!(
            (reply.header.kind, reply.header.request_id),
            (kind, request_id),
            "{reply:?}"
        );
        reply
    }

    /// The next frame, or `None` if the server has closed the connection.
    pub(crate) fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.take_frame() {
                return Some(frame);
            }
            match self.input.fill(&mut self.stream) {
                Ok(0) => return None,
                Ok(_) => {}
                Err(error) if is_closed(error.kind()) => return None,
                Err(error) => panic!("the far side neither answers nor closes: {error}"),
            }
        }
    }

    /// The next frame, if it has arrived completely. Otherwise reads at most 4 KiB more and returns
    /// `None`.
    pub(crate) fn step(&mut self) -> Option<Frame> {
        let frame = self.take_frame();
        if frame.is_none() {
            self.input.set_max_read_size(4 << 10);
            assert!(
                self.input.fill(&mut self.stream).expect("more comes") > 0,
                "the far side has closed"
            );
        }
        frame
    }

    fn take_frame(&mut self) -> Option<Frame> {
        let received = self
            .input
            .take()
            .expect("whatever the far side sends is a frame")?;
        assert_ne!(
            received.header.flags & flags::REPLY,
            0,
            "a request where an answer was due"
        );
        // The rejection of a request with this kind echoes it.
        if received.kind() == Some(Kind::Keepalive) && received.header.status == Status::Ok as u16 {
            return self.take_frame();
        }
        Some(Frame {
            header: received.header,
            body: self.input.body(&received).to_vec(),
        })
    }

    /// Ends the sending direction, and returns all frames until the server closes the connection.
    pub(crate) fn finish(mut self) -> Vec<Frame> {
        self.stream.finish_writing();
        std::iter::from_fn(|| self.next()).collect()
    }

    /// Whether there are received bytes that were not returned yet.
    pub(crate) fn has_bytes(&mut self) -> bool {
        self.input.is_mid_frame() || self.stream.socket_state() != SocketState::Empty
    }

    /// Waits for any byte, and returns whether the server has closed the connection.
    pub(crate) fn is_closed_within(&mut self, timeout: std::time::Duration) -> bool {
        self.stream
            .set_timeout(Some(timeout))
            .expect("a socket has timeouts");
        match self.stream.read(&mut [0; 4096]) {
            Ok(count) => count == 0,
            Err(error) => is_closed(error.kind()),
        }
    }
}

/// Whether an error means that the connection has ended. TLS reports an alert as `InvalidData`.
fn is_closed(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::NotConnected
            | ErrorKind::InvalidData
    )
}
