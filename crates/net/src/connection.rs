//! Client side of a connection: the handshake, a deadline for every wait, and requests one after
//! another or pipelined.
//!
//! The client library, the snapshot processes and the command line use it.
//!
//! Leaves out: reconnecting and retries. Only the caller knows whether they are safe.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use mcomp_wire::control::{self, Challenge, Hello, Welcome, features};
use mcomp_wire::error_texts::is_secret_required;
use mcomp_wire::{Corrections, FrameError, Header, Kind, Status, flags, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::auth::{ClientProof, Keyring, MAC_LEN};
use crate::call_error::{CallError, closed, denied};
use crate::cancel::{is_cancelled, is_timeout};
use crate::frame::{FillResult, FrameEncoder, ReceiveBuffer, ReceivedFrame};
use crate::peer::check_server_user;
use crate::socket_users::SocketUsers;
use crate::{BusyPollSocket, Cancellation, Cancelled, Credentials, Endpoint, Stream, tls};

/// Timeouts of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Connecting, with the handshake.
    pub connect: Duration,
    /// Each reply.
    pub request: Duration,
}

/// Result of the handshake.
#[derive(Clone, Debug)]
pub struct HandshakeInfo {
    /// Reply to HELLO.
    pub welcome: Welcome,
    /// Whether bodies have a checksum.
    pub checksum: bool,
}

/// Reason why a connection cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No process replies there, or not in time.
    #[error("{endpoint} does not respond: {source}")]
    Unreachable {
        /// The endpoint.
        endpoint: Endpoint,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The server rejected the connection.
    #[error("{endpoint} refused: {message}")]
    Rejected {
        /// The endpoint.
        endpoint: Endpoint,
        /// Reason as a status.
        status: Status,
        /// Reason as a sentence.
        message: String,
    },
    /// The process there does not speak this protocol.
    #[error("{endpoint} is not an mcomp server of this version: {message}")]
    Protocol {
        /// The endpoint.
        endpoint: Endpoint,
        /// Error in its reply.
        message: String,
    },
    /// The program has cancelled the call.
    #[error(transparent)]
    Cancelled(Cancelled),
}

impl ConnectError {
    /// Whether the operating system reported that no process listens at the endpoint.
    pub fn has_no_listener(&self) -> bool {
        let ConnectError::Unreachable { source, .. } = self else {
            return false;
        };
        matches!(
            source.kind(),
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound
        )
    }
}

/// A connection after its handshake. After any error except [`CallError::Rejected`], it must be
/// closed.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    endpoint: Endpoint,
    input: ReceiveBuffer,
    out: Vec<u8>,
    encoder: FrameEncoder,
    handshake: HandshakeInfo,
    timeouts: Timeouts,
    spin: Duration,
    next_id: u64,
    cancellation: Cancellation,
}

impl Connection {
    /// Connects to one endpoint, and performs the handshake. `hello.features` are the features that
    /// this side wants. A [`Dialer`](crate::Dialer) also chooses the endpoint.
    ///
    /// With a keyring, both sides must prove a key of the role, and a server without a secret is
    /// rejected. With certificates, this side sends nothing over TCP to a peer without an accepted
    /// one.
    pub fn open(
        endpoint: &Endpoint,
        hello: &Hello,
        timeouts: Timeouts,
        credentials: Credentials<'_>,
    ) -> Result<Connection, ConnectError> {
        let failed = |error| handshake_error(endpoint, error, timeouts);
        let stream =
            Stream::connect(endpoint, timeouts.connect).map_err(|error| failed(error.into()))?;
        Connection::over(
            stream,
            endpoint,
            hello,
            timeouts,
            credentials,
            &Cancellation::default(),
        )
        .map_err(failed)
    }

    /// Performs the handshake on a socket that is connected to `endpoint`.
    pub(crate) fn over(
        stream: Stream,
        endpoint: &Endpoint,
        hello: &Hello,
        timeouts: Timeouts,
        credentials: Credentials<'_>,
        cancellation: &Cancellation,
    ) -> Result<Connection, CallError> {
        check_server_user(&stream, credentials)?;
        let mut connection = Connection {
            stream: stream.secure(credentials.tls, endpoint, timeouts.connect, cancellation)?,
            endpoint: endpoint.clone(),
            input: ReceiveBuffer::new(limits::MAX_BODY),
            out: Vec::new(),
            encoder: FrameEncoder::default(),
            handshake: HandshakeInfo {
                welcome: Welcome::default(),
                checksum: false,
            },
            timeouts,
            spin: Duration::ZERO,
            next_id: 0,
            cancellation: cancellation.clone(),
        };
        connection.set_request_timeout(timeouts.connect)?;
        let mut welcome = connection.shake_hands(hello, credentials.keyring)?;
        // Features that this side has not requested are not in use.
        welcome.features &= hello.features;
        connection.encoder.checksum = welcome.features & features::CHECKSUM != 0;
        connection.handshake = HandshakeInfo {
            checksum: connection.encoder.checksum,
            welcome,
        };
        connection.set_request_timeout(timeouts.request)?;
        Ok(connection)
    }

    fn shake_hands(
        &mut self,
        hello: &Hello,
        keyring: Option<&Keyring>,
    ) -> Result<Welcome, CallError> {
        match keyring {
            // A server that requires a proof cuts its sentence to the bytes that it has received.
            // So this side explains the rejection.
            None => self.call(Kind::Hello, hello).map_err(|error| match error {
                CallError::Rejected {
                    status: Status::Denied,
                    ref message,
                } if is_secret_required(message) => denied(
                    "it requires a secret, and this side has none: set security.secret_file to \
                     the cluster's secret",
                ),
                error => error,
            }),
            Some(keyring) => match SocketUsers::of_connected(&self.stream) {
                Some(users) => self.prove_with_users(hello, keyring, users),
                None => self.prove(hello.clone(), keyring, &[]),
            },
        }
    }

    /// Handshake with authentication over a Unix socket. Later frames have no MAC if the server
    /// sees the same users.
    fn prove_with_users(
        &mut self,
        hello: &Hello,
        keyring: &Keyring,
        users: SocketUsers,
    ) -> Result<Welcome, CallError> {
        let hello = Hello {
            features: hello.features | features::NO_MAC,
            ..hello.clone()
        };
        let welcome = self.prove(hello, keyring, &users.emit())?;
        if welcome.features & features::NO_MAC != 0 {
            self.encoder.signer = None;
            self.input.omit_macs();
        } else if !users.is_listener_trusted() {
            // A relay could read the frames. The error is that of a missing listener, so the caller
            // tries TCP.
            let message = "the process that listens there may be a relay: the server sees other \
                           users on its socket";
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, message).into());
        }
        Ok(welcome)
    }

    /// Handshake with authentication.
    fn prove(
        &mut self,
        mut hello: Hello,
        keyring: &Keyring,
        nonce_prefix: &[u8],
    ) -> Result<Welcome, CallError> {
        let mut prover = ClientProof::with_prefix(keyring, &mut hello, nonce_prefix)?;
        let body = control::encode(&hello);
        let id = self.start(Kind::Hello, &body)?;
        prover.sent(&self.header(Kind::Hello, id).for_body(&body, false), &body);
        let (header, reply) = self.next_reply()?;
        if header.kind != Kind::Challenge as u8 {
            return Err(denied(
                "it has no secret, and this side has one: set security.secret_file there too, or \
                 check the address",
            ));
        }
        let challenge: Challenge = control::decode(reply)?;
        let Some((prove, signer, verifier)) = prover.prove(&header, reply, &challenge) else {
            let role = hello.role;
            return Err(denied(format!(
                "it accepts no key that this side has for the role {role}: check \
                 security.secret_file on both sides"
            )));
        };
        let id = self.start(Kind::Prove, &control::encode(&prove))?;
        self.encoder.signer = Some(signer);
        self.await_with_mac()?;
        self.input.set_verifier(verifier);
        let (header, welcome) = self.next_reply()?;
        if header.kind != Kind::Prove as u8 || header.request_id != id {
            return Err(CallError::BadReply(format!(
                "expected a welcome, got {header}"
            )));
        }
        Ok(control::decode(welcome)?)
    }

    /// Waits until the reply to PROVE begins to arrive.
    ///
    /// Until the proof is accepted, a rejection has no MAC, so any process may have sent it. A
    /// reply with the status OK must have a MAC.
    fn await_with_mac(&mut self) -> Result<(), CallError> {
        let deadline = Instant::now() + self.timeouts.request;
        loop {
            match self.input.peek()? {
                Some(header) if header.flags & flags::MAC != 0 => return Ok(()),
                Some(header) if Status::from_wire(header.status) == Status::Ok => {
                    return Err(FrameError::Mac("is missing").into());
                }
                Some(_) => return self.receive(deadline).map(drop),
                None => self.fill(deadline)?,
            }
        }
    }

    /// Result of the handshake.
    pub fn handshake(&self) -> &HandshakeInfo {
        &self.handshake
    }

    /// Endpoint to which the socket is connected.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Sets the timeout of later requests.
    pub fn set_request_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.timeouts.request = timeout;
        self.stream.set_timeout(Some(
            self.cancellation
                .step(timeout)
                .max(Duration::from_millis(1)),
        ))
    }

    /// Receives at most `bytes` of a reply in one call, because other threads on the same core may
    /// have to wait for it.
    pub fn set_most_at_once(&mut self, bytes: usize) {
        self.input.set_most_at_once(bytes);
    }

    /// Sets how long a thread polls for a reply before it sleeps. It is zero at first.
    pub fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Sends a control request, and waits for the reply.
    pub fn call<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        kind: Kind,
        request: &Q,
    ) -> Result<A, CallError> {
        let (_, reply) = self.call_raw(kind, &control::encode(request))?;
        Ok(control::decode(reply)?)
    }

    /// Sends a request, and waits for the reply. Both are bytes.
    pub fn call_raw(&mut self, kind: Kind, body: &[u8]) -> Result<(Header, &[u8]), CallError> {
        let id = self.start(kind, body)?;
        let deadline = Instant::now() + self.timeouts.request;
        let received = self.receive(deadline)?;
        if received.header.request_id != id || received.header.kind != kind as u8 {
            return Err(CallError::BadReply(format!(
                "expected {kind} {id}, got {}",
                received.header
            )));
        }
        Ok((received.header, self.input.body(&received)))
    }

    /// Sends a request, and returns its id. Take the replies with [`Connection::next_reply`].
    pub fn start(&mut self, kind: Kind, body: &[u8]) -> Result<u64, CallError> {
        self.next_id += 1;
        let header = self
            .header(kind, self.next_id)
            .for_body(body, self.encoder.checksum);
        self.send(header, &[body])?;
        Ok(self.next_id)
    }

    /// Waits for the next frame of a reply. `Header::has_more` tells whether another one follows.
    pub fn next_reply(&mut self) -> Result<(Header, &[u8]), CallError> {
        let received = self.receive(Instant::now() + self.timeouts.request)?;
        Ok((received.header, self.input.body(&received)))
    }

    /// Header of a request, with the restore epoch of the handshake.
    pub fn header(&self, kind: Kind, request_id: u64) -> Header {
        let restore_epoch = self.handshake.welcome.restore_epoch;
        Header {
            kind: kind as u8,
            request_id,
            restore_epoch,
            ..Header::default()
        }
    }

    /// Completes the frame that begins at `at` of `out`. Send it with [`Connection::send_frames`].
    #[inline]
    pub fn finish_frame(&mut self, out: &mut Vec<u8>, at: usize, header: Header) {
        self.encoder.frame(out, at, header);
    }

    /// Completes a frame whose body is in parts. Returns its header, and the MAC that follows the
    /// body, if frames have one.
    pub fn finish_parts(
        &mut self,
        header: Header,
        parts: &[&[u8]],
    ) -> (Header, Option<[u8; MAC_LEN]>) {
        let mut header = header.for_parts(parts, self.encoder.checksum);
        let mac = self.encoder.sign(&mut header, parts);
        (header, mac)
    }

    /// Sends a header and its body, which is in parts, with as few system calls as the kernel
    /// allows.
    pub fn send(&mut self, mut header: Header, parts: &[&[u8]]) -> Result<(), CallError> {
        let size: usize = parts.iter().map(|part| part.len()).sum();
        debug_assert_eq!(size, header.length as usize);
        let mac = self.encoder.sign(&mut header, parts);
        let mac: &[u8] = mac.as_ref().map_or(&[], |mac| mac);
        // Up to this size, copying costs less than a vectored write.
        const COPIED: usize = 4096 + 64;
        self.out.clear();
        self.out.extend_from_slice(&header.emit());
        if size <= COPIED {
            for part in parts {
                self.out.extend_from_slice(part);
            }
            self.out.extend_from_slice(mac);
            write_all(
                &mut self.stream,
                &self.cancellation,
                self.timeouts.request,
                &mut [IoSlice::new(&self.out)],
            )
        } else {
            let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(parts.len() + 2);
            slices.push(IoSlice::new(&self.out));
            slices.extend(parts.iter().map(|part| IoSlice::new(part)));
            slices.push(IoSlice::new(mac));
            write_all(
                &mut self.stream,
                &self.cancellation,
                self.timeouts.request,
                &mut slices,
            )
        }
    }

    /// Sends complete frames.
    pub fn send_frames(&mut self, frames: &[u8]) -> Result<(), CallError> {
        write_all(
            &mut self.stream,
            &self.cancellation,
            self.timeouts.request,
            &mut [IoSlice::new(frames)],
        )
    }

    /// Sends as much of these complete frames as the socket accepts at once, and returns the number
    /// of bytes. The caller must send the rest.
    pub fn send_now(&mut self, frames: &[IoSlice<'_>]) -> Result<usize, CallError> {
        Ok(self.stream.write_now(frames)?)
    }

    /// Sends the rest of `frames`, after the first `sent` bytes.
    pub fn send_rest(&mut self, frames: &mut [IoSlice<'_>], sent: usize) -> Result<(), CallError> {
        let mut rest = frames;
        IoSlice::advance_slices(&mut rest, sent);
        write_all(
            &mut self.stream,
            &self.cancellation,
            self.timeouts.request,
            rest,
        )
    }

    /// Waits until `deadline` for the next frame. A status other than OK becomes an error.
    pub fn receive(&mut self, deadline: Instant) -> Result<ReceivedFrame, CallError> {
        let received = self.receive_any(deadline)?;
        match Status::from_wire(received.header.status) {
            Status::Ok => Ok(received),
            status => {
                let message = limits::sentence(self.input.body(&received));
                Err(CallError::Rejected { status, message })
            }
        }
    }

    /// Waits until `deadline` for the next frame, with any status.
    pub fn receive_any(&mut self, deadline: Instant) -> Result<ReceivedFrame, CallError> {
        self.cancellation.check_again()?;
        loop {
            if let Some(received) = self.take()? {
                return Ok(received);
            }
            self.fill(deadline)?;
        }
    }

    /// Like [`Connection::receive_any`], but also returns the file descriptor that arrives with the
    /// frame, if there is one. No other frame may be on its way.
    pub fn receive_with_file(
        &mut self,
        deadline: Instant,
    ) -> Result<(ReceivedFrame, Option<OwnedFd>), CallError> {
        let mut file = None;
        loop {
            if let Some(received) = self.take()? {
                return Ok((received, file));
            }
            self.check_deadline(deadline)?;
            match self.input.fill(&mut WithFile {
                stream: &self.stream,
                file: &mut file,
            }) {
                Ok(0) => return Err(closed().into()),
                Ok(_) => {}
                Err(error) => self.resume_after(error, deadline)?,
            }
        }
    }

    /// Like [`Connection::receive_any`], but writes the body of a matching reply directly into
    /// `target`, and returns `None` then.
    ///
    /// The reply matches if it has request `id`, this `kind`, the status OK and the length of
    /// `target`, and if none of it was received before. The server may correct a large read in a
    /// second frame. In all cases `target` may have changed.
    pub fn receive_into(
        &mut self,
        deadline: Instant,
        id: u64,
        kind: Kind,
        target: &mut [u8],
    ) -> Result<Option<ReceivedFrame>, CallError> {
        self.cancellation.check_again()?;
        let corrects = self.handshake.welcome.features & features::CORRECTIONS != 0;
        let is_match = |header: &Header| {
            let status = Status::from_wire(header.status);
            (header.request_id, header.kind, status) == (id, kind as u8, Status::Ok)
                && header.flags & flags::REPLY != 0
                && (corrects || !header.has_more())
        };
        loop {
            if let Some(received) = self.take()? {
                if !received.header.has_more() || !is_match(&received.header) {
                    return Ok(Some(received));
                }
                let body = self.input.body(&received);
                if body.len() != target.len() {
                    return Ok(Some(received));
                }
                target.copy_from_slice(body);
                return self.correct(deadline, id, kind, target);
            }
            // A MAC follows the body, so the whole frame is received first.
            if self.input.is_mid_frame() || self.input.has_mac() {
                self.fill(deadline)?;
                continue;
            }
            let stream = &mut BusyPollSocket::new(&mut self.stream, self.spin);
            match self.input.fill_around(stream, target, is_match) {
                Ok(FillResult::Buffer) => {}
                Ok(FillResult::Body { header, received }) => {
                    self.receive_rest(deadline, &mut target[received..])?;
                    header.check_body(target)?;
                    return if header.has_more() {
                        self.correct(deadline, id, kind, target)
                    } else {
                        Ok(None)
                    };
                }
                Ok(FillResult::End) => return Err(closed().into()),
                Err(error) => self.resume_after(error, deadline)?,
            }
        }
    }

    /// Receives the second frame of a reply to a large read, and applies its corrections to
    /// `target`. Any other frame is returned.
    fn correct(
        &mut self,
        deadline: Instant,
        id: u64,
        kind: Kind,
        target: &mut [u8],
    ) -> Result<Option<ReceivedFrame>, CallError> {
        let is_last = |header: &Header| {
            let status = Status::from_wire(header.status);
            (header.request_id, header.kind, status) == (id, kind as u8, Status::Ok)
                && !header.has_more()
        };
        let received = loop {
            if let Some(received) = self.take()? {
                break received;
            }
            if self.input.is_mid_frame() {
                self.fill(deadline)?;
                continue;
            }
            self.check_deadline(deadline)?;
            // Usually there are no corrections, so only the header is received. The bytes after it
            // stay in the socket, because they may belong to another large read.
            match self.input.fill_around(
                &mut BusyPollSocket::new(&mut self.stream, self.spin),
                &mut [],
                is_last,
            ) {
                Ok(FillResult::Buffer) => {}
                Ok(FillResult::Body { .. }) => return Ok(None),
                Ok(FillResult::End) => return Err(closed().into()),
                Err(error) => self.resume_after(error, deadline)?,
            }
        };
        if !is_last(&received.header) {
            return Ok(Some(received));
        }
        Corrections::parse(self.input.body(&received), target.len())?.apply(target);
        Ok(None)
    }

    /// Next complete frame among the received bytes, which must be a reply.
    #[inline]
    fn take(&mut self) -> Result<Option<ReceivedFrame>, CallError> {
        match self.input.take() {
            Ok(Some(received)) if received.header.flags & flags::REPLY == 0 => {
                Err(not_a_reply(&received.header))
            }
            Ok(received) => Ok(received),
            Err(error) => Err(error.into()),
        }
    }

    /// Receives into the buffer. Returns without new bytes if only a part of the time until the
    /// deadline is over.
    fn fill(&mut self, deadline: Instant) -> Result<(), CallError> {
        if self.input.is_mid_frame() {
            self.check_deadline(deadline)?;
        }
        match self
            .input
            .fill(&mut BusyPollSocket::new(&mut self.stream, self.spin))
        {
            Ok(0) => Err(closed().into()),
            Ok(_) => Ok(()),
            Err(error) => self.resume_after(error, deadline),
        }
    }

    /// Receives the rest of a body directly into `target`.
    fn receive_rest(&mut self, deadline: Instant, target: &mut [u8]) -> Result<(), CallError> {
        let mut at = 0;
        while at < target.len() {
            self.check_deadline(deadline)?;
            match self.stream.read(&mut target[at..]) {
                Ok(0) => return Err(closed().into()),
                Ok(count) => at += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.resume_after(error, deadline)?,
            }
        }
        Ok(())
    }

    fn check_deadline(&self, deadline: Instant) -> Result<(), CallError> {
        if Instant::now() < deadline {
            Ok(())
        } else {
            Err(CallError::TimedOut(self.timeouts.request))
        }
    }

    /// Whether bytes of a further frame were received already. poll(2) of the socket does not
    /// report them.
    pub fn has_buffered(&self) -> bool {
        self.input.is_mid_frame() || self.stream.has_buffered()
    }

    /// Body of the last received frame.
    #[inline]
    pub fn body(&self, received: &ReceivedFrame) -> &[u8] {
        self.input.body(received)
    }

    /// The socket, to check its state or to get another handle.
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Sends BYE, so that the server can delete the session, and closes the connection.
    pub fn close(mut self) {
        if !self.stream.is_own() {
            return;
        }
        let header = self
            .header(Kind::Bye, 0)
            .for_body(&[], self.encoder.checksum);
        // BYE is optional: without it, the server deletes the session a little later.
        let _ = self.set_request_timeout(Duration::from_millis(10));
        let _ = self.send(header, &[]);
    }

    /// Whether the thread may go on waiting after an error of the socket.
    ///
    /// If the program can cancel, the socket has a shorter timeout than the request.
    #[cold]
    fn resume_after(&self, error: io::Error, deadline: Instant) -> Result<(), CallError> {
        resume_after(error, &self.cancellation, self.timeouts.request, deadline)
    }
}

impl Drop for Connection {
    /// This shuts the socket down even if there are other handles, so the peer does not wait for
    /// them. The child of a fork cannot use the socket, so it only closes its copy.
    fn drop(&mut self) {
        self.stream.shutdown();
    }
}

/// Decides after an error of the socket whether to go on until `deadline`: only after a timeout of
/// the socket that is shorter than that of the request.
fn resume_after(
    error: io::Error,
    cancellation: &Cancellation,
    timeout: Duration,
    deadline: Instant,
) -> Result<(), CallError> {
    if !is_timeout(&error) {
        return Err(CallError::Lost(error));
    }
    cancellation.check()?;
    let is_step = cancellation.step(timeout) < timeout && Instant::now() < deadline;
    if is_step {
        Ok(())
    } else {
        Err(CallError::TimedOut(timeout))
    }
}

/// Sends all parts. `timeout` is the maximum time without progress.
fn write_all(
    stream: &mut Stream,
    cancellation: &Cancellation,
    timeout: Duration,
    mut parts: &mut [IoSlice<'_>],
) -> Result<(), CallError> {
    IoSlice::advance_slices(&mut parts, 0);
    let mut deadline = None;
    loop {
        let written = match &*parts {
            [] => stream.flush().map(|()| 0),
            [part] => stream.write(part),
            parts => stream.write_vectored(parts),
        };
        match written {
            Ok(0) if parts.is_empty() => return Ok(()),
            Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut parts, written);
                deadline = None;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);
                resume_after(error, cancellation, timeout, deadline)?;
            }
        }
    }
}

#[cold]
fn not_a_reply(header: &Header) -> CallError {
    CallError::BadReply(format!("a request instead of a reply: {header}"))
}

/// A Unix socket that can also receive a file descriptor.
struct WithFile<'a> {
    stream: &'a Stream,
    file: &'a mut Option<OwnedFd>,
}

impl Read for WithFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read_with_file(buffer, self.file)
    }
}

pub(crate) fn handshake_error(
    endpoint: &Endpoint,
    error: CallError,
    timeouts: Timeouts,
) -> ConnectError {
    let endpoint = endpoint.clone();
    // A server that rejects the client's certificate reports it after the client has completed its
    // TLS handshake.
    if let CallError::Lost(source) = &error
        && let Some((status, message)) = tls::objection(source)
    {
        return ConnectError::Rejected {
            endpoint,
            status,
            message,
        };
    }
    match error {
        CallError::Rejected { status, message } => ConnectError::Rejected {
            endpoint,
            status,
            message,
        },
        CallError::Cancelled(cancelled) => ConnectError::Cancelled(cancelled),
        CallError::Lost(source) if is_cancelled(&source) => ConnectError::Cancelled(Cancelled),
        CallError::Lost(source) => ConnectError::Unreachable { endpoint, source },
        CallError::TimedOut(_) => {
            let source = io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no handshake within {:?}", timeouts.connect),
            );
            ConnectError::Unreachable { endpoint, source }
        }
        CallError::Frame(_) | CallError::BadReply(_) => ConnectError::Protocol {
            endpoint,
            message: error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests;
