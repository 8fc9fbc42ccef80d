//! One connection to one server, with a session that outlives it.
//!
//! Session and request id together identify an operation for the server. After a broken connection
//! the client reconnects with the same session and resends a request under its old id, so the
//! server executes it at most once.
//!
//! Leaves out when to reconnect and what to resend: [`crate::transport::pipeline`] decides that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_net::{CallError, Connection, ReceivedFrame, SocketState, begin_frame};
use mcomp_shm::Staging;
use mcomp_wire::control::{self, Welcome, features};
use mcomp_wire::meta::Fence;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Generation, Kind, Request, Status, flags, limits};
use uuid::Uuid;

use crate::health::now_ms;
use crate::records::ServerAddress;
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::staging::{OPEN_AFTER, StagingBuffer};

/// Bytes of small frames that are collected before they are sent.
const SEND_BUFFER: usize = 64 << 10;

/// A connection that was idle for less time is used without checking the socket, which costs system
/// calls.
const FRESH_MS: u64 = 100;

/// A connection with its session and request ids.
///
/// - Request ids grow within the session, also across reconnects.
/// - `in_flight` counts the frames sent on the present connection whose replies were not received.
/// - `broken` means that the connection cannot be used any more.
/// - `is_resumed` means that the session outlived a broken connection. The calls that it belonged
///   to may finish. Later calls get a new session, because a copy of this process in a copied
///   virtual machine may have resumed the same one.
/// - `closed_by_server` means that the server sent an error frame and closed it. The frame belongs
///   to no request.
/// - `is_moved` means that a reply was MOVED. The server may reject all further requests of the
///   session.
#[derive(Debug)]
pub(crate) struct SessionConnection {
    socket: Connection,
    /// Address of the process at the other end.
    address: Arc<ServerAddress>,
    session: Uuid,
    /// Prefix of all requests for memory.
    prefix: RequestPrefix,
    /// Greatest clock that a replicated block has reported.
    block_clock: u64,
    last_id: u64,
    send_buffer: Vec<u8>,
    in_flight: usize,
    broken: bool,
    is_resumed: bool,
    closed_by_server: bool,
    is_moved: bool,
    socket_timeout: Duration,
    idle_since_ms: u64,
    staging: StagingState,
}

/// The fencing token and the generation of requests, encoded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestPrefix {
    /// Flags of the header that announce them.
    flags: u16,
    len: u8,
    bytes: [u8; Fence::LEN + Generation::LEN],
}

impl RequestPrefix {
    pub(crate) fn new(fence: Option<Fence>, generation: Option<Generation>) -> RequestPrefix {
        let mut prefix = RequestPrefix::default();
        if let Some(fence) = fence {
            prefix.push(flags::FENCED, &fence.emit());
        }
        if let Some(generation) = generation {
            prefix.push(flags::OWNED, &generation.emit());
        }
        prefix
    }

    fn push(&mut self, flag: u16, field: &[u8]) {
        self.bytes[self.len.into()..][..field.len()].copy_from_slice(field);
        self.len += field.len() as u8;
        self.flags |= flag;
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }

    /// Appends the bytes. A copy of the whole array needs no call of `memcpy`.
    #[inline]
    fn emit(&self, out: &mut Vec<u8>) {
        let end = out.len() + usize::from(self.len);
        out.extend_from_slice(&self.bytes);
        out.truncate(end);
    }
}

/// Whether large writes use a staging buffer.
#[derive(Debug)]
enum StagingState {
    /// Not yet. Counts the bytes of large writes so far.
    After(usize),
    Open(Box<StagingBuffer>),
    /// The server has none for this connection.
    Never,
}

impl SessionConnection {
    /// Wraps a connection that was opened with `session`.
    pub(crate) fn new(
        socket: Connection,
        address: Arc<ServerAddress>,
        session: Uuid,
        timeout: Duration,
    ) -> SessionConnection {
        SessionConnection {
            socket,
            address,
            session,
            prefix: RequestPrefix::default(),
            block_clock: 0,
            // The handshake has id 1.
            last_id: 1,
            send_buffer: Vec::new(),
            in_flight: 0,
            broken: false,
            is_resumed: false,
            closed_by_server: false,
            is_moved: false,
            socket_timeout: timeout,
            idle_since_ms: now_ms(),
            staging: StagingState::After(0),
        }
    }

    /// Continues on a new connection that was opened with the same session.
    ///
    /// Returns whether the server still has the replies of the session. Only then may a request
    /// that modifies memory be resent.
    pub(crate) fn resume(
        &mut self,
        socket: Connection,
        address: Arc<ServerAddress>,
        timeout: Duration,
    ) -> bool {
        let known = self.welcome().incarnation;
        let welcome = &socket.handshake().welcome;
        let resumed = welcome.resumed && welcome.incarnation == known;
        self.socket = socket;
        self.address = address;
        self.send_buffer.clear();
        self.in_flight = 0;
        self.broken = false;
        self.closed_by_server = false;
        self.socket_timeout = timeout;
        self.staging = StagingState::After(0);
        self.is_resumed = true;
        resumed
    }

    /// Continues with the connection of a new session, and closes the old one. The prefix and the
    /// request ids go on.
    pub(crate) fn replace(&mut self, new: SessionConnection) {
        let new = SessionConnection {
            prefix: self.prefix,
            last_id: self.last_id,
            ..new
        };
        std::mem::replace(self, new).close();
    }

    pub(crate) fn address(&self) -> &Arc<ServerAddress> {
        &self.address
    }

    pub(crate) fn session(&self) -> Uuid {
        self.session
    }

    /// The server's part of the handshake.
    pub(crate) fn welcome(&self) -> &Welcome {
        &self.socket.handshake().welcome
    }

    /// Whether the server's segment has had a progress record of the session since its first
    /// connection.
    pub(crate) fn has_progress_record(&self) -> bool {
        self.welcome().features & features::PROGRESS != 0
    }

    /// A request id that is new in the session.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Sets the fencing token and the generation of all further requests for memory.
    #[inline]
    pub(crate) fn set_prefix(&mut self, prefix: RequestPrefix) {
        self.prefix = prefix;
    }

    /// Greatest clock that a replicated block has reported on this connection.
    pub(crate) fn block_clock(&self) -> u64 {
        self.block_clock
    }

    /// Sends a request, or buffers it if it is small; see [`SessionConnection::flush`].
    #[inline(always)]
    pub(crate) fn send(&mut self, id: u64, request: &OutgoingRequest<'_>) -> Result<(), CallError> {
        if let Some((addr, data)) = request.large_write()
            && let Some(at) = self.stage(id, addr, data)?
        {
            let staged = Request::WriteStaged {
                addr,
                len: data.len() as u64,
                at: at as u64,
            };
            // Flushed at once, so that the server copies these bytes while this thread stages the
            // next ones.
            self.send_frame(id, &OutgoingRequest::new(request.tag, staged))?;
            return self.flush();
        }
        self.send_frame(id, request)
    }

    /// Copies the data of a write into the staging buffer, and returns its position. `None` if
    /// there is no buffer or no space.
    #[inline(never)]
    fn stage(&mut self, id: u64, addr: u64, data: &[u8]) -> Result<Option<usize>, CallError> {
        if let StagingState::After(bytes) = &mut self.staging {
            *bytes += data.len();
            // The buffer's file descriptor comes with a reply, so no other reply may be
            // outstanding.
            if *bytes >= OPEN_AFTER && self.in_flight == 0 {
                self.staging = self.open_staging()?;
            }
        }
        let StagingState::Open(buffer) = &mut self.staging else {
            return Ok(None);
        };
        let at = buffer.find_space(addr, data.len());
        if let Some(at) = at {
            buffer.put(id, at, data);
        }
        Ok(at)
    }

    /// Requests a staging buffer.
    fn open_staging(&mut self) -> Result<StagingState, CallError> {
        if self.welcome().features & features::STAGING == 0 {
            return Ok(StagingState::Never);
        }
        let id = self.next_id();
        self.send_frame(
            id,
            &OutgoingRequest::from_bytes(0, Kind::Stage, Vec::new(), 0, false),
        )?;
        self.flush()?;
        let received = self
            .socket
            .receive_with_file(Instant::now() + self.socket_timeout);
        let (received, file) = self.track(received)?;
        match self.check_reply(received, id, Kind::Stage) {
            Err(CallError::Rejected { .. }) if !self.broken => Ok(StagingState::Never),
            Err(error) => Err(error),
            Ok(_) => {
                let buffer = file.and_then(|file| Staging::open(file, limits::STAGING_BYTES).ok());
                Ok(buffer.map_or(StagingState::Never, |buffer| {
                    StagingState::Open(Box::new(StagingBuffer::new(buffer)))
                }))
            }
        }
    }

    /// Opens a staging buffer with the next large write, because many bytes follow.
    pub(crate) fn expect_large_writes(&mut self) {
        if let StagingState::After(bytes) = &mut self.staging {
            *bytes = OPEN_AFTER;
        }
    }

    /// Whether a request can be sent now the same way as the ones before it. A large write may have
    /// to wait for space in the staging buffer.
    pub(crate) fn has_space_for(&self, request: &OutgoingRequest<'_>) -> bool {
        match (&self.staging, request.large_write()) {
            (StagingState::Open(buffer), Some((addr, data))) => {
                self.in_flight == 0 || buffer.find_space(addr, data.len()).is_some()
            }
            _ => true,
        }
    }

    fn send_frame(&mut self, id: u64, request: &OutgoingRequest<'_>) -> Result<(), CallError> {
        self.in_flight += 1;
        let mut header = self.socket.header(request.kind, id);
        let own = if request.kind.is_data() {
            self.prefix
        } else {
            RequestPrefix::default()
        };
        header.flags |= own.flags;
        let retry_id = match request.retry_id {
            Some(retry_id) if request.kind.is_data() => Some(RetryId::emit(retry_id)),
            _ => None,
        };
        if retry_id.is_some() {
            header.flags |= if request.is_repeated {
                flags::RETRY_ID | flags::REPEATED
            } else {
                flags::RETRY_ID
            };
        }
        let retry_id = retry_id.as_ref().map_or(&[][..], |retry_id| retry_id);
        let checksum = self.socket.handshake().checksum;
        if let Some((prefix, bytes)) = request.large_body() {
            self.flush()?;
            let parts = [own.bytes(), retry_id, prefix.bytes(), bytes];
            let sent = self.socket.send(header.for_parts(&parts, checksum), &parts);
            return self.track(sent);
        }
        if let Some(body) = request.body_parts() {
            self.flush()?;
            let parts: Vec<&[u8]> = [own.bytes(), retry_id]
                .into_iter()
                .chain(body.iter())
                .collect();
            let sent = self.socket.send(header.for_parts(&parts, checksum), &parts);
            return self.track(sent);
        }
        let at = begin_frame(&mut self.send_buffer);
        own.emit(&mut self.send_buffer);
        if !retry_id.is_empty() {
            self.send_buffer.extend_from_slice(retry_id);
        }
        request.emit(&mut self.send_buffer);
        self.socket.finish_frame(&mut self.send_buffer, at, header);
        if self.send_buffer.len() >= SEND_BUFFER {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Sends the buffered frames, with one system call if the kernel accepts them all.
    pub(crate) fn flush(&mut self) -> Result<(), CallError> {
        if self.send_buffer.is_empty() {
            return Ok(());
        }
        let sent = self.socket.send_frames(&self.send_buffer);
        self.send_buffer.clear();
        self.track(sent)
    }

    /// Waits until `deadline` for the reply to request `id`, the oldest one without a reply.
    pub(crate) fn receive(
        &mut self,
        id: u64,
        kind: Kind,
        deadline: Instant,
    ) -> Result<ReceivedFrame, CallError> {
        self.set_socket_timeout(deadline.saturating_duration_since(Instant::now()))?;
        let received = self.socket.receive_any(deadline);
        let received = self.track(received)?;
        self.check_reply(received, id, kind)
    }

    /// Like [`SessionConnection::receive`]. Returns `None` if the body went straight into the
    /// sink's buffer.
    #[inline(always)]
    pub(crate) fn receive_into(
        &mut self,
        id: u64,
        request: &OutgoingRequest<'_>,
        deadline: Instant,
        sink: &mut impl ReplySink,
    ) -> Result<Option<ReceivedFrame>, CallError> {
        let Some(target) = sink.buffer_for(request.tag, request.reply_len()) else {
            return self.receive(id, request.kind, deadline).map(Some);
        };
        self.set_socket_timeout(deadline.saturating_duration_since(Instant::now()))?;
        let received = self.socket.receive_into(deadline, id, request.kind, target);
        match self.track(received)? {
            Some(received) => self.check_reply(received, id, request.kind).map(Some),
            None => {
                self.in_flight -= 1;
                Ok(None)
            }
        }
    }

    /// Returns the frame if it is a successful reply to request `id`.
    fn check_reply(
        &mut self,
        received: ReceivedFrame,
        id: u64,
        kind: Kind,
    ) -> Result<ReceivedFrame, CallError> {
        let header = received.header;
        // The server closes the connection after an error frame, whatever the frame is about.
        let is_error = header.kind == Kind::Error as u8;
        let is_staged = kind == Kind::Write && header.kind == Kind::WriteStaged as u8;
        let is_of_kind = is_staged || header.kind == kind as u8;
        let is_expected = header.request_id == id && is_of_kind && !header.has_more();
        if !is_error && !is_expected {
            self.broken = true;
            return Err(CallError::BadReply(format!(
                "expected {kind} {id}, got {header}"
            )));
        }
        self.broken |= is_error;
        self.closed_by_server |= is_error;
        self.in_flight -= 1;
        if let StagingState::Open(buffer) = &mut self.staging {
            buffer.free(id);
        }
        match Status::from_wire(header.status) {
            Status::Ok if !is_error => Ok(received),
            status => {
                self.is_moved |= status == Status::Moved;
                let mut body = self.socket.body(&received);
                if status == Status::RetryExpired
                    && let Some((clock, rest)) = body.split_first_chunk()
                {
                    self.block_clock = self.block_clock.max(u64::from_le_bytes(*clock));
                    body = rest;
                }
                Err(CallError::Rejected {
                    status,
                    message: limits::sentence(body),
                })
            }
        }
    }

    /// Body of the reply that was received last.
    pub(crate) fn body(&self, received: &ReceivedFrame) -> &[u8] {
        self.socket.body(received)
    }

    /// Sends one request and waits for its reply, whose body is ignored.
    pub(crate) fn call(
        &mut self,
        request: &OutgoingRequest<'_>,
        deadline: Instant,
    ) -> Result<(), CallError> {
        let id = self.next_id();
        self.send(id, request)?;
        self.flush()?;
        self.receive(id, request.kind, deadline).map(drop)
    }

    /// Sends one control request and decodes its reply.
    pub(crate) fn control<A: serde::de::DeserializeOwned>(
        &mut self,
        kind: Kind,
        body: Vec<u8>,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let id = self.next_id();
        self.send(id, &OutgoingRequest::from_bytes(0, kind, body, 0, true))?;
        self.flush()?;
        let received = self.receive(id, kind, deadline)?;
        Ok(control::decode(self.body(&received))?)
    }

    /// Whether the connection works and every request has its reply.
    pub(crate) fn is_clean(&self) -> bool {
        !self.broken && self.in_flight == 0
    }

    /// Whether later calls can use the connection.
    pub(crate) fn is_reusable(&self) -> bool {
        self.is_clean() && !self.is_resumed && !self.is_moved
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Whether the last error came in an error frame, which belongs to no request and closes the
    /// connection.
    pub(crate) fn is_closed_by_server(&self) -> bool {
        self.closed_by_server
    }

    /// Prevents further use.
    pub(crate) fn mark_broken(&mut self) {
        self.broken = true;
    }

    /// Begins a call of the program, which lasts until [`SessionConnection::mark_idle`]. Returns
    /// whether it can use the connection.
    #[inline]
    pub(crate) fn begin_call(&self) -> bool {
        self.socket.stream().begin_call() && !self.is_stale()
    }

    /// Notes that the connection is idle from now on.
    #[inline]
    pub(crate) fn mark_idle(&mut self) {
        self.socket.stream().end_call();
        self.idle_since_ms = now_ms();
    }

    /// Whether the server or the program closed the connection while it was idle, or the server has
    /// left its address.
    pub(crate) fn is_stale(&self) -> bool {
        if self.address.is_stale() {
            return true;
        }
        if now_ms().saturating_sub(self.idle_since_ms) < FRESH_MS {
            return false;
        }
        let stream = self.socket.stream();
        // Unrequested bytes are an error frame, after which the server closes the connection.
        !stream.is_own() || stream.socket_state() != SocketState::Nothing
    }

    /// Closes the connection and lets the server forget the session.
    pub(crate) fn close(self) {
        if self.is_clean() {
            self.socket.close();
        }
    }

    /// Sets the timeout of the socket, which costs system calls, unless the present one is close
    /// enough.
    fn set_socket_timeout(&mut self, left: Duration) -> Result<(), CallError> {
        // A slightly longer wait is harmless. A shorter one would end the call before its deadline.
        let slack = self.socket_timeout / 4;
        if left + slack < self.socket_timeout || left > self.socket_timeout {
            let set = self
                .socket
                .set_request_timeout(left)
                .map_err(CallError::Lost);
            self.track(set)?;
            // With zero the slack would be zero as well, and every later call would set the
            // timeout.
            self.socket_timeout = left.max(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Marks the connection as broken after an error.
    fn track<T>(&mut self, result: Result<T, CallError>) -> Result<T, CallError> {
        self.broken |= result.is_err();
        result
    }
}
