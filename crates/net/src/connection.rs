//! The client side of a connection. It performs the handshake, and then sends requests either one
//! at a time or pipelined. Every wait has a deadline.
//!
//! The client library, the snapshot processes and the `mcomp` command all use it. It never
//! reconnects or retries, because only the caller knows whether that is safe.

mod interleave;
pub(crate) mod probe;

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_wire::control::{self, Hello, Welcome, features};
use mcomp_wire::{Corrections, Header, Kind, Mismatch, Status, flags, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::call_error::{CallError, closed};
use crate::cancel::is_cancelled;
use crate::frame::{FillResult, ReceiveBuffer, ReceivedFrame, finish_frame};
use crate::peer::check_server_user;
use crate::plaintext::request_plaintext;
use crate::server_trust::{ServerKeyCheck, ServerTrust};
use crate::tls::explain_tls_error;
use crate::waits::Waits;
use crate::{
    BusyPollSocket, Cancellation, Cancelled, Credentials, Endpoint, SocketState, Stream,
    TransferDeadline, WriteProgress,
};

/// The timeouts of a client connection.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Timeout for connecting and for the handshake.
    pub connect: Duration,
    /// Timeout for a control reply, and for any other reply or send whose bytes don't move.
    pub request: Duration,
}

/// What the client and server agreed on in the handshake.
#[derive(Clone, Debug)]
pub struct HandshakeInfo {
    /// The server's reply to our HELLO.
    pub welcome: Welcome,
    /// Whether frame bodies are protected by a checksum.
    pub checksum: bool,
}

/// Why a connection couldn't be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// We couldn't reach a server at the endpoint, or it didn't complete the handshake in time.
    #[error("{endpoint} does not respond: {source}")]
    Unreachable {
        /// The endpoint that we tried to connect to.
        endpoint: Endpoint,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The server rejected the connection, or we rejected the server's credentials.
    #[error("{endpoint} refused: {message}")]
    Rejected {
        /// The endpoint that we tried to connect to.
        endpoint: Endpoint,
        /// The status code of the rejection.
        status: Status,
        /// The human-readable explanation.
        message: String,
        /// The setting that differs, if the server has a different mcomp.cfg.
        mismatch: Option<Mismatch>,
    },
    /// The process at the endpoint doesn't speak our protocol.
    #[error("{endpoint} is not an mcomp server of this version: {message}")]
    Protocol {
        /// The endpoint that we tried to connect to.
        endpoint: Endpoint,
        /// What was wrong with the peer's reply.
        message: String,
    },
    /// The application cancelled the connection attempt.
    #[error(transparent)]
    Cancelled(Cancelled),
}

impl ConnectError {
    /// Whether the connection was refused because nothing is listening at the endpoint. A local
    /// listener that belongs to an untrusted user is reported in the same way.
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

/// A client connection that has completed its handshake. After any error other than
/// [`CallError::Rejected`], it is unusable and must be closed.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    endpoint: Endpoint,
    input: ReceiveBuffer,
    /// When [`Connection::has_frame`] last skipped a keepalive, until a receive has counted it.
    skipped_keepalive_at: Option<Instant>,
    out: Vec<u8>,
    handshake: HandshakeInfo,
    timeouts: Timeouts,
    spin: Duration,
    next_id: u64,
    waits: Waits,
    server_key_check: Option<Box<ServerKeyCheck>>,
}

impl Connection {
    /// Connects to `endpoint` and performs the handshake, requesting the features in
    /// `hello.features`. Use a [`Dialer`](crate::Dialer) instead to choose between TCP and a Unix
    /// socket automatically.
    ///
    /// If `credentials` has keys, we send no frame until the server has proved that it knows the
    /// secret, so a server without a secret is rejected.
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

    /// Performs the handshake on a socket that is already connected to `endpoint`.
    pub(crate) fn over(
        mut stream: Stream,
        endpoint: &Endpoint,
        hello: &Hello,
        timeouts: Timeouts,
        credentials: Credentials<'_>,
        cancellation: &Cancellation,
    ) -> Result<Connection, CallError> {
        let began = Instant::now();
        check_server_user(&stream, credentials)?;
        let mut hello = hello.clone();
        if let Some(tls) = credentials.tls {
            stream.connect_tls(tls, hello.role, timeouts.connect, cancellation)?;
            request_plaintext(&stream, tls, &mut hello);
        }
        let mut connection = Connection {
            stream,
            endpoint: endpoint.clone(),
            input: ReceiveBuffer::new(limits::MAX_BODY),
            skipped_keepalive_at: None,
            out: Vec::new(),
            handshake: HandshakeInfo {
                welcome: Welcome::default(),
                checksum: false,
            },
            timeouts,
            spin: Duration::ZERO,
            next_id: 0,
            waits: Waits::new(cancellation.clone()),
            server_key_check: None,
        };
        connection.set_request_timeout(timeouts.connect.saturating_sub(began.elapsed()))?;
        let mut welcome: Welcome = connection
            .call(Kind::Hello, &hello)
            .map_err(|error| explain_tls_error(error, hello.role))?;
        // Ignore any feature that the server offers but we didn't request.
        welcome.features &= hello.features;
        if welcome.features & features::PLAINTEXT != 0 {
            connection.stream.stop_encrypting()?;
        }
        connection.handshake = HandshakeInfo {
            checksum: welcome.features & features::CHECKSUM != 0,
            welcome,
        };
        connection.set_request_timeout(timeouts.request)?;
        Ok(connection)
    }

    /// Returns what the client and server agreed on in the handshake.
    pub fn handshake(&self) -> &HandshakeInfo {
        &self.handshake
    }

    /// Returns the endpoint that this connection is connected to.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Sets the timeout for subsequent requests.
    pub fn set_request_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.timeouts.request = timeout;
        self.stream.set_timeout(Some(
            self.waits.max_wait(timeout).max(Duration::from_millis(1)),
        ))
    }

    /// Limits each receive system call to `bytes`, so that copying a large reply doesn't keep other
    /// threads on the same core waiting for long.
    pub fn set_max_read_size(&mut self, bytes: usize) {
        self.input.set_max_read_size(bytes);
    }

    /// Sets how long to busy-poll for a reply before blocking. The default is zero.
    pub fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Calls `report` several times a second while a send or a receive is blocked. Its argument is
    /// roughly how long no byte has moved. If it fails, the connection counts as lost.
    pub fn on_long_wait(
        &mut self,
        report: impl Fn(Duration) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<()> {
        self.waits.set_report(Box::new(report));
        self.set_request_timeout(self.timeouts.request)
    }

    /// Makes every send fail, starting at most a second after `trust` stops accepting the key with
    /// which the server has authenticated.
    ///
    /// This does nothing if the connection has dropped TLS. The key then protects nothing anymore:
    /// we rely on the kernel for a Unix socket, and on a trusted network for TCP.
    pub fn keep_checking_server_key(&mut self, trust: Arc<dyn ServerTrust>) {
        if let Some(key) = self.stream.peer_key() {
            self.server_key_check = Some(Box::new(ServerKeyCheck::new(key, trust)));
        }
    }

    /// Shuts the connection down and fails if we no longer accept the server's key.
    #[inline]
    fn check_server_key(&mut self) -> io::Result<()> {
        match &mut self.server_key_check {
            Some(check) => check.run_if_due().inspect_err(|_| self.stream.shutdown()),
            None => Ok(()),
        }
    }

    /// Serializes and sends a control request, then waits for the reply and deserializes it. Such
    /// messages are small, so the timeout is fixed, which handshakes and leases rely on.
    pub fn call<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        kind: Kind,
        request: &Q,
    ) -> Result<A, CallError> {
        let id = self.start(kind, &control::encode(request))?;
        let deadline = Instant::now() + self.timeouts.request;
        let (_, reply) = self.reply_to(kind, id, deadline.into())?;
        Ok(control::decode(reply)?)
    }

    /// Sends a request with an already encoded body, and returns the reply's header and raw body.
    pub fn call_raw(&mut self, kind: Kind, body: &[u8]) -> Result<(Header, &[u8]), CallError> {
        let id = self.start(kind, body)?;
        self.reply_to(kind, id, TransferDeadline::after(self.timeouts.request))
    }

    fn reply_to(
        &mut self,
        kind: Kind,
        id: u64,
        deadline: TransferDeadline,
    ) -> Result<(Header, &[u8]), CallError> {
        let received = self.receive(deadline)?;
        if received.header.request_id != id || received.header.kind != kind as u8 {
            return Err(CallError::BadReply(format!(
                "expected {kind} {id}, got {}",
                received.header
            )));
        }
        Ok((received.header, self.input.body(&received)))
    }

    /// Sends a request without waiting for the reply, and returns its request ID. Receive the reply
    /// with [`Connection::next_reply`].
    pub fn start(&mut self, kind: Kind, body: &[u8]) -> Result<u64, CallError> {
        self.next_id += 1;
        let header = self
            .header(kind, self.next_id)
            .for_body(body, self.handshake.checksum);
        self.send(header, &[body])?;
        Ok(self.next_id)
    }

    /// Waits for the next reply frame. A reply can span several frames; `Header::has_more` tells
    /// whether another one follows.
    pub fn next_reply(&mut self) -> Result<(Header, &[u8]), CallError> {
        let received = self.receive(TransferDeadline::after(self.timeouts.request))?;
        Ok((received.header, self.input.body(&received)))
    }

    /// Builds a request header. It carries the restore epoch that the server reported in the
    /// handshake, so that the server can reject the request if a snapshot has been restored since.
    pub fn header(&self, kind: Kind, request_id: u64) -> Header {
        Header {
            kind: kind as u8,
            request_id,
            restore_epoch: self.handshake.welcome.restore_epoch,
            ..Header::default()
        }
    }

    /// Writes the header of the frame that starts at offset `at` in `out`. Send the frame with
    /// [`Connection::send_frames`].
    #[inline]
    pub fn finish_frame(&self, out: &mut [u8], at: usize, header: Header) {
        finish_frame(out, at, header, self.handshake.checksum);
    }

    /// Sends one frame whose body is the concatenation of `parts`, using as few system calls as
    /// possible. The header's length and checksum must already be set.
    pub fn send(&mut self, header: Header, parts: &[&[u8]]) -> Result<(), CallError> {
        self.check_server_key()?;
        let size: usize = parts.iter().map(|part| part.len()).sum();
        debug_assert_eq!(size, header.length as usize);
        // Up to this body size, copying everything into one buffer is cheaper than a vectored
        // write.
        const COPIED: usize = 4096 + 64;
        self.out.clear();
        self.out.extend_from_slice(&header.emit());
        if size <= COPIED {
            for part in parts {
                self.out.extend_from_slice(part);
            }
            write_all(
                &mut self.stream,
                &mut self.input,
                &mut self.waits,
                self.timeouts.request,
                &mut [IoSlice::new(&self.out)],
            )
        } else {
            let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(parts.len() + 1);
            slices.push(IoSlice::new(&self.out));
            slices.extend(parts.iter().map(|part| IoSlice::new(part)));
            write_all(
                &mut self.stream,
                &mut self.input,
                &mut self.waits,
                self.timeouts.request,
                &mut slices,
            )
        }
    }

    /// Sends frames that are already fully encoded.
    #[inline]
    pub fn send_frames(&mut self, frames: &[u8]) -> Result<(), CallError> {
        self.check_server_key()?;
        write_all(
            &mut self.stream,
            &mut self.input,
            &mut self.waits,
            self.timeouts.request,
            &mut [IoSlice::new(frames)],
        )
    }

    /// Sends as much of these encoded frames as the socket accepts without blocking, which may
    /// modify the slices. Unless that is all, the caller must call [`Connection::send_rest`] next.
    pub fn send_now(&mut self, frames: &mut [IoSlice<'_>]) -> Result<WriteProgress, CallError> {
        self.check_server_key()?;
        Ok(self.stream.write_now(frames)?)
    }

    /// Sends the remainder of `frames`, skipping the first `sent` bytes.
    pub fn send_rest(&mut self, frames: &mut [IoSlice<'_>], sent: usize) -> Result<(), CallError> {
        let mut rest = frames;
        IoSlice::advance_slices(&mut rest, sent);
        write_all(
            &mut self.stream,
            &mut self.input,
            &mut self.waits,
            self.timeouts.request,
            rest,
        )
    }

    /// Waits until `deadline` for the next frame. A frame with an error status is returned as
    /// [`CallError::Rejected`].
    pub fn receive(
        &mut self,
        deadline: impl Into<TransferDeadline>,
    ) -> Result<ReceivedFrame, CallError> {
        let received = self.receive_any(deadline)?;
        match Status::from_wire(received.header.status) {
            Status::Ok => Ok(received),
            Status::WrongCluster if received.kind() == Some(Kind::Hello) => {
                let (mismatch, message) = Mismatch::decode(self.input.body(&received))?;
                Err(CallError::Mismatch(mismatch, message))
            }
            status => {
                let message = limits::decode_message(self.input.body(&received));
                Err(CallError::Rejected { status, message })
            }
        }
    }

    /// Waits until `deadline` for the next frame, and returns it regardless of its status.
    pub fn receive_any(
        &mut self,
        deadline: impl Into<TransferDeadline>,
    ) -> Result<ReceivedFrame, CallError> {
        let deadline = &mut deadline.into();
        self.waits.cancellation.check_if_already_cancelled()?;
        loop {
            if let Some(received) = self.take(deadline)? {
                return Ok(received);
            }
            self.fill(deadline)?;
        }
    }

    /// Like [`Connection::receive_any`], but also returns the file descriptor that the server
    /// passed along with the frame, if any. No other reply may be outstanding.
    pub fn receive_with_file(
        &mut self,
        deadline: Instant,
    ) -> Result<(ReceivedFrame, Option<OwnedFd>), CallError> {
        let deadline = &mut deadline.into();
        let mut file = None;
        loop {
            if let Some(received) = self.take(deadline)? {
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

    /// Like [`Connection::receive_any`], but tries to receive the reply's body directly into
    /// `target`, which saves a copy. Returns `None` if `target` now contains the complete reply.
    /// Otherwise, returns the next frame for the caller to handle, and `target` may contain
    /// garbage.
    ///
    /// The direct path requires a successful reply with this request `id` and `kind`, whose body is
    /// exactly as long as `target` and which we haven't started to buffer yet.
    ///
    /// The server can follow a large read with a second frame that corrects blocks which changed
    /// while they were being sent. We apply these corrections to `target` too.
    pub fn receive_into(
        &mut self,
        deadline: impl Into<TransferDeadline>,
        id: u64,
        kind: Kind,
        target: &mut [u8],
    ) -> Result<Option<ReceivedFrame>, CallError> {
        let deadline = &mut deadline.into();
        self.waits.cancellation.check_if_already_cancelled()?;
        let corrects = self.handshake.welcome.features & features::CORRECTIONS != 0;
        let is_match = |header: &Header| {
            let status = Status::from_wire(header.status);
            (header.request_id, header.kind, status) == (id, kind as u8, Status::Ok)
                && header.flags & flags::REPLY != 0
                && (corrects || !header.has_more())
        };
        loop {
            if let Some(received) = self.take(deadline)? {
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
            // We can't receive directly into `target` if part of the frame is already buffered.
            // Buffer the whole frame instead.
            if self.input.is_mid_frame() {
                self.fill(deadline)?;
                continue;
            }
            let stream = &mut BusyPollSocket::new(&mut self.stream, self.spin);
            match self.input.fill_direct(stream, target, is_match) {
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
                Ok(FillResult::Closed) => return Err(closed().into()),
                Err(error) => self.resume_after(error, deadline)?,
            }
        }
    }

    /// Receives the second frame of the reply to a large read, and applies it to `target`. That
    /// frame contains the blocks that changed while the server was sending the first frame. If a
    /// different frame arrives instead, it is returned.
    fn correct(
        &mut self,
        deadline: &mut TransferDeadline,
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
            if let Some(received) = self.take(deadline)? {
                break received;
            }
            if self.input.is_mid_frame() {
                self.fill(deadline)?;
                continue;
            }
            self.check_deadline(deadline)?;
            // Usually there are no corrections, so read just a header. Whatever follows might be
            // the reply to another large read, and must stay in the socket to be received directly
            // into its own target.
            match self.input.fill_direct(
                &mut BusyPollSocket::new(&mut self.stream, self.spin),
                &mut [],
                is_last,
            ) {
                Ok(FillResult::Buffer) => {}
                Ok(FillResult::Body { .. }) => return Ok(None),
                Ok(FillResult::Closed) => return Err(closed().into()),
                Err(error) => self.resume_after(error, deadline)?,
            }
        };
        if !is_last(&received.header) {
            return Ok(Some(received));
        }
        Corrections::parse(self.input.body(&received), target.len())?.apply(target);
        Ok(None)
    }

    /// Takes the next complete frame from the receive buffer, if there is one. Fails if the frame
    /// isn't a reply. A keepalive only renews the `deadline`.
    #[inline]
    fn take(
        &mut self,
        deadline: &mut TransferDeadline,
    ) -> Result<Option<ReceivedFrame>, CallError> {
        if let Some(at) = self.skipped_keepalive_at.take() {
            deadline.renew(at);
        }
        while let Some(received) = self.input.take()? {
            if received.header.flags & flags::REPLY == 0 {
                return Err(not_a_reply(&received.header));
            }
            if received.header.kind != Kind::Keepalive as u8 {
                return Ok(Some(received));
            }
            self.waits.cancellation.check()?;
            deadline.renew(Instant::now());
            self.check_deadline(deadline)?;
        }
        Ok(None)
    }

    /// Reads from the socket into the receive buffer once. This can return without new data if it
    /// has only waited for one cancellation polling interval, so callers must loop.
    fn fill(&mut self, deadline: &mut TransferDeadline) -> Result<(), CallError> {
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

    /// Receives the rest of a frame's body directly into `target`.
    fn receive_rest(
        &mut self,
        deadline: &mut TransferDeadline,
        target: &mut [u8],
    ) -> Result<(), CallError> {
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

    fn check_deadline(&self, deadline: &mut TransferDeadline) -> Result<(), CallError> {
        if deadline.has_passed(&self.stream) {
            return Err(CallError::TimedOut(self.timeouts.request));
        }
        Ok(())
    }

    /// Whether we have already buffered bytes of another frame. Check this before calling poll(2)
    /// on the socket, which doesn't know about them.
    pub fn has_buffered(&self) -> bool {
        self.input.is_mid_frame() || self.stream.has_buffered()
    }

    /// Returns the body of the most recently received frame.
    #[inline]
    pub fn body(&self, received: &ReceivedFrame) -> &[u8] {
        self.input.body(received)
    }

    /// Returns the underlying socket, for example to check its state or to create another handle to
    /// it.
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Like [`Connection::stream`], for the checks that may have to decrypt what has arrived. Don't
    /// read from the stream or write to it.
    pub fn stream_mut(&mut self) -> &mut Stream {
        &mut self.stream
    }

    /// Closes the connection gracefully, by first sending a BYE frame that lets the server discard
    /// our session state immediately.
    pub fn close(mut self) {
        if !self.stream.is_own() {
            return;
        }
        let header = self
            .header(Kind::Bye, 0)
            .for_body(&[], self.handshake.checksum);
        // Sending BYE is best effort. Without it, the server just discards the session state a
        // little later.
        let _ = self.set_request_timeout(Duration::from_millis(10));
        let _ = self.send(header, &[]);
    }

    /// Handles a socket error, and returns `Ok` if the caller should keep waiting.
    ///
    /// The socket's timeout can be just one step of a longer wait, so a socket timeout doesn't
    /// always mean that the request has timed out.
    #[cold]
    fn resume_after(
        &mut self,
        error: io::Error,
        deadline: &mut TransferDeadline,
    ) -> Result<(), CallError> {
        self.waits
            .resume_after(error, self.timeouts.request, deadline, &self.stream)
    }
}

impl Drop for Connection {
    /// Shuts the socket down even if other handles still refer to it, so that the peer sees the
    /// connection close now. A forked child only closes its copy of the descriptor, because the
    /// socket belongs to the parent.
    fn drop(&mut self) {
        self.stream.shutdown();
    }
}

/// Sends all of `parts`. `timeout` limits how long we wait without making progress, not the total
/// time.
fn write_all(
    stream: &mut Stream,
    input: &mut ReceiveBuffer,
    waits: &mut Waits,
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
                let stalled = deadline.get_or_insert_with(|| TransferDeadline::after(timeout));
                match waits.resume_after(error, timeout, stalled, stream) {
                    // The server won't read this request before it has finished an earlier one.
                    Err(CallError::TimedOut(_)) if has_received_keepalive(stream, input) => {
                        deadline = None;
                    }
                    result => result?,
                }
            }
        }
    }
}

/// Looks for a keepalive without blocking. Socket errors are left to the next receive.
fn has_received_keepalive(stream: &mut Stream, input: &mut ReceiveBuffer) -> bool {
    input.read_ahead_to_keepalive(|bytes| match stream.socket_state() {
        SocketState::Readable => stream.read(bytes).unwrap_or(0),
        _ => 0,
    })
}

#[cold]
fn not_a_reply(header: &Header) -> CallError {
    CallError::BadReply(format!("a request instead of a reply: {header}"))
}

/// A reader for a Unix socket that also captures a file descriptor passed along with the data.
struct WithFile<'a> {
    stream: &'a Stream,
    file: &'a mut Option<OwnedFd>,
}

impl Read for WithFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read_with_file(buffer, self.file)
    }
}

/// Converts an error from connecting or from the handshake into a [`ConnectError`].
pub(crate) fn handshake_error(
    endpoint: &Endpoint,
    error: CallError,
    timeouts: Timeouts,
) -> ConnectError {
    let endpoint = endpoint.clone();
    match error {
        CallError::Rejected { status, message } => ConnectError::Rejected {
            endpoint,
            status,
            message,
            mismatch: None,
        },
        CallError::Mismatch(mismatch, message) => ConnectError::Rejected {
            endpoint,
            status: Status::WrongCluster,
            message,
            mismatch: Some(mismatch),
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
