//! A connection to one server, and the session that lets us resume it after a failure.
//!
//! The server identifies a request by its session ID and request ID, and caches recent replies. If
//! the connection breaks, we reconnect with the same session ID and resend requests under their
//! original IDs. The server can then detect duplicates, so it executes each request at most once.
//!
//! This session belongs to the transport, and is unrelated to the public
//! [`Session`](crate::Session) type. [`crate::transport::pipeline`] decides when to reconnect and
//! what to resend.

use std::io::IoSlice;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_net::{
    CallError, Connection, ReceivedFrame, SocketState, TransferDeadline, WriteProgress, begin_frame,
};
use mcomp_pager::mapped_address;
use mcomp_shm::Staging;
use mcomp_wire::control::{self, Welcome, features};
use mcomp_wire::meta::Fence;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Generation, Header, Kind, Request, Status, flags, limits};
use uuid::Uuid;

use crate::health::now_ms;
use crate::records::ServerAddress;
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::staging::{OPEN_AFTER, StagingBuffer};

/// Small frames are buffered, and flushed at the latest when the buffer reaches this many bytes.
const SEND_BUFFER: usize = 64 << 10;

/// If a connection has been idle for less than this many milliseconds, we reuse it without checking
/// that its socket is still open. That check costs system calls.
const FRESH_MS: u64 = 100;

/// A connection to a server, with the session ID and request IDs by which the server detects resent
/// requests. Request IDs keep increasing across reconnects.
#[derive(Debug)]
pub(crate) struct SessionConnection {
    socket: Connection,
    /// The address of the server process that we are connected to.
    address: Arc<ServerAddress>,
    session: Uuid,
    /// The fencing token and allocation generation that we prepend to every memory request.
    prefix: RequestPrefix,
    /// The highest logical clock that a replicated block has reported when rejecting a retry ID as
    /// too old. New retry IDs must exceed it.
    block_clock: u64,
    last_id: u64,
    send_buffer: Vec<u8>,
    /// Whether the socket has accepted only part of the last request. The rest is in `send_buffer`,
    /// or queued in the TLS layer.
    is_blocked: bool,
    /// The number of requests sent on the current socket whose replies we haven't received yet.
    in_flight: usize,
    /// Whether the current socket has failed and must not be used any more.
    broken: bool,
    /// Whether the session was resumed after a broken connection. The current call can finish, but
    /// later calls must start a new session: if our virtual machine was cloned, the clone might
    /// have resumed the same one.
    is_resumed: bool,
    /// Whether the server sent an error frame and closed the connection. Such a frame is about the
    /// whole connection, not a reply to any request.
    closed_by_server: bool,
    /// Whether the server replied MOVED, because it is moving to another address. It might reject
    /// all further requests in this session.
    is_moved: bool,
    socket_timeout: Duration,
    idle_since_ms: u64,
    staging: StagingState,
}

/// The optional fields that precede the body of a memory request, already encoded for the wire. A
/// connection keeps the two that all requests of a call share: the fencing token and the
/// allocation's generation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestPrefix {
    /// The frame header flags that tell the server which fields are present.
    flags: u16,
    len: u8,
    bytes: [u8; Fence::LEN + Generation::LEN + RetryId::LEN + size_of::<u64>()],
}

impl Default for RequestPrefix {
    fn default() -> RequestPrefix {
        RequestPrefix {
            flags: 0,
            len: 0,
            bytes: [0; _],
        }
    }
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

    /// Appends the prefix to `out`. We copy the whole fixed-size array and then truncate, because a
    /// copy of constant length compiles without a call to `memcpy`.
    #[inline]
    fn emit(&self, out: &mut Vec<u8>) {
        let end = out.len() + usize::from(self.len);
        out.extend_from_slice(&self.bytes);
        out.truncate(end);
    }
}

/// Whether a connection passes large writes through a staging buffer (memory shared with a local
/// server) instead of the socket.
#[derive(Debug)]
enum StagingState {
    /// We haven't asked for a buffer yet. The value counts the bytes of large writes so far, and we
    /// ask once it reaches [`OPEN_AFTER`].
    After(usize),
    Open(Box<StagingBuffer>),
    /// This connection shares no staging buffer with the server, so all writes use the socket.
    Never,
}

impl SessionConnection {
    /// Wraps a socket whose handshake has just started the given `session`.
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
            // The handshake has already used request ID 1.
            last_id: 1,
            send_buffer: Vec::new(),
            is_blocked: false,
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

    /// Resumes the session on a new socket, whose handshake used the same session ID.
    ///
    /// Returns whether the server still has the session's cached replies. Without them, it can't
    /// detect a duplicate, so resending a write could execute it twice.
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
        self.is_blocked = false;
        self.in_flight = 0;
        self.broken = false;
        self.closed_by_server = false;
        self.socket_timeout = timeout;
        self.staging = StagingState::After(0);
        self.is_resumed = true;
        resumed
    }

    /// Switches to a connection with a new session, and closes the old connection. The request
    /// prefix and the sequence of request IDs carry over.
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

    /// Returns the server's handshake reply.
    pub(crate) fn welcome(&self) -> &Welcome {
        &self.socket.handshake().welcome
    }

    /// Whether the server has kept a progress record for this session since its first connection.
    /// That record counts the finished parts of a modifying request and survives a server restart,
    /// so the request can be resent safely.
    pub(crate) fn has_progress_record(&self) -> bool {
        self.welcome().features & features::PROGRESS != 0
    }

    /// Returns the next unused request ID of this session.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Sets the fencing token and allocation generation that all subsequent memory requests carry.
    #[inline]
    pub(crate) fn set_prefix(&mut self, prefix: RequestPrefix) {
        self.prefix = prefix;
    }

    /// Returns the highest logical clock that a replicated block has reported on this connection.
    /// New retry IDs must exceed it, or the replicas reject them as too old.
    pub(crate) fn block_clock(&self) -> u64 {
        self.block_clock
    }

    /// Sends a request. A small request is only buffered, so call [`SessionConnection::flush`]
    /// before waiting for the reply.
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
            // Flush immediately, so that the server copies these bytes out of the staging buffer
            // while we copy the next write into it.
            let mut staged = OutgoingRequest::new(request.tag, staged);
            staged.follows = request.follows;
            self.send_frame(id, &staged)?;
            return self.flush();
        }
        self.send_frame(id, request)
    }

    /// Copies the data of a large write into the staging buffer that we share with a local server,
    /// and returns its offset there. Returns `None` if there is no such buffer or it is full; the
    /// data must then go through the socket.
    #[inline(never)]
    fn stage(&mut self, id: u64, addr: u64, data: &[u8]) -> Result<Option<usize>, CallError> {
        if let StagingState::After(bytes) = &mut self.staging {
            *bytes += data.len();
            // The server passes the buffer's file descriptor along with its reply. We can only ask
            // for it while no other reply is outstanding, so that the next frame we receive is that
            // reply.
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

    /// Asks the server for a staging buffer: shared memory through which large writes can bypass
    /// the socket. It is not an error if the server declines.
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

    /// Hints that a lot of data is about to be written. The next large write then asks for a shared
    /// memory staging buffer right away, without waiting for the usual threshold.
    pub(crate) fn expect_large_writes(&mut self) {
        if let StagingState::After(bytes) = &mut self.staging {
            *bytes = OPEN_AFTER;
        }
    }

    /// Returns `false` if `request` is a large write that doesn't fit into the staging buffer right
    /// now. The caller should then wait for replies, which free up space, instead of falling back
    /// to the slower socket.
    pub(crate) fn has_space_for(&self, request: &OutgoingRequest<'_>) -> bool {
        match (&self.staging, request.large_write()) {
            (StagingState::Open(buffer), Some((addr, data))) => {
                self.in_flight == 0 || buffer.find_space(addr, data.len()).is_some()
            }
            _ => true,
        }
    }

    fn send_frame(&mut self, id: u64, request: &OutgoingRequest<'_>) -> Result<(), CallError> {
        if let Some((address, bytes)) = request.large_body() {
            return self.send_borrowed(id, request, &[address.bytes(), bytes]);
        }
        if let Some(body) = request.body_parts() {
            return self.send_borrowed(id, request, &body.slices().collect::<Vec<_>>());
        }
        self.encode(id, request);
        if self.send_buffer.len() >= SEND_BUFFER {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Counts a request as in flight, and returns its header and the fields that precede its body.
    #[inline(always)]
    fn begin_request(&mut self, id: u64, request: &OutgoingRequest<'_>) -> (Header, RequestPrefix) {
        self.in_flight += 1;
        let mut header = self.socket.header(request.kind, id);
        if !request.kind.is_data() {
            return (header, RequestPrefix::default());
        }
        let mut prefix = self.prefix;
        if let Some(retry_id) = request.retry_id {
            prefix.push(flags::RETRY_ID, &retry_id.emit());
            if request.is_repeated {
                prefix.flags |= flags::REPEATED;
            }
        }
        if let Some(earlier_id) = request.follows {
            prefix.push(flags::FOLLOWS, &earlier_id.to_le_bytes());
        }
        header.flags |= prefix.flags;
        (header, prefix)
    }

    /// Sends a request whose body consists of these slices, without copying them.
    fn send_borrowed(
        &mut self,
        id: u64,
        request: &OutgoingRequest<'_>,
        body: &[&[u8]],
    ) -> Result<(), CallError> {
        let (header, prefix) = self.begin_request(id, request);
        self.flush()?;
        let parts = [&[prefix.bytes()], body].concat();
        let header = header.for_parts(&parts, self.socket.handshake().checksum);
        let sent = self.socket.send(header, &parts);
        self.track(sent)
    }

    /// Appends a request's frame to the send buffer.
    #[inline(always)]
    fn encode(&mut self, id: u64, request: &OutgoingRequest<'_>) {
        let (header, prefix) = self.begin_request(id, request);
        let at = begin_frame(&mut self.send_buffer);
        prefix.emit(&mut self.send_buffer);
        request.emit(&mut self.send_buffer);
        self.socket.finish_frame(&mut self.send_buffer, at, header);
    }

    /// Sends the buffered requests, and then as much of `request` as the socket accepts without
    /// blocking. While [`SessionConnection::is_blocked`] is true, the caller must flush the rest
    /// before it sends anything else or waits for this request's reply.
    pub(crate) fn send_without_blocking(
        &mut self,
        id: u64,
        request: &OutgoingRequest<'_>,
    ) -> Result<(), CallError> {
        self.flush()?;
        self.encode(id, request);
        self.flush_without_blocking()
    }

    /// Whether the socket has accepted only part of the last request.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Whether at least the start of a reply has arrived, or the connection has ended.
    pub(crate) fn has_input(&mut self) -> bool {
        self.socket.has_buffered() || self.socket.stream_mut().socket_state() != SocketState::Empty
    }

    /// Returns the socket, so that the caller can wait for several at once. Replies must still be
    /// received through `self`.
    pub(crate) fn socket(&mut self) -> &mut Connection {
        &mut self.socket
    }

    /// Sends as much of the send buffer as the socket accepts without blocking.
    pub(crate) fn flush_without_blocking(&mut self) -> Result<(), CallError> {
        let progress = self.socket.send_now(&mut [IoSlice::new(&self.send_buffer)]);
        if let Ok(WriteProgress::Blocked { taken }) = progress {
            self.send_buffer.drain(..taken);
            self.is_blocked = true;
            return Ok(());
        }
        self.clear_send_buffer();
        self.track(progress).map(drop)
    }

    /// Sends all buffered requests.
    #[inline(always)]
    pub(crate) fn flush(&mut self) -> Result<(), CallError> {
        if self.send_buffer.is_empty() && !self.is_blocked {
            return Ok(());
        }
        let sent = self.socket.send_frames(&self.send_buffer);
        self.clear_send_buffer();
        self.track(sent)
    }

    fn clear_send_buffer(&mut self) {
        self.send_buffer.clear();
        // Only a non-blocking send grows the buffer this far. An idle connection shouldn't keep
        // that.
        if self.send_buffer.capacity() > 4 * SEND_BUFFER {
            self.send_buffer = Vec::new();
        }
        self.is_blocked = false;
    }

    /// Waits until `deadline` for the reply to request `id`. Replies arrive in order, so this must
    /// be the oldest unanswered request.
    pub(crate) fn receive(
        &mut self,
        id: u64,
        kind: Kind,
        deadline: impl Into<TransferDeadline>,
    ) -> Result<ReceivedFrame, CallError> {
        let deadline = deadline.into();
        self.set_socket_timeout(deadline.left())?;
        let received = self.socket.receive_any(deadline);
        let received = self.track(received)?;
        self.check_reply(received, id, kind)
    }

    /// Like [`SessionConnection::receive`], but avoids a copy if `sink` offers a buffer for the
    /// reply. Returns `None` if the reply's body was received directly into that buffer.
    #[inline(always)]
    pub(crate) fn receive_into(
        &mut self,
        id: u64,
        request: &OutgoingRequest<'_>,
        deadline: TransferDeadline,
        sink: &mut impl ReplySink,
    ) -> Result<Option<ReceivedFrame>, CallError> {
        // A system call can fail with EFAULT on mapped memory, so such a buffer gets a copy.
        let target = sink.buffer_for(request.tag, request.reply_len());
        let Some(target) = target.filter(|target| mapped_address(target.as_ptr()).is_none()) else {
            return self.receive(id, request.kind, deadline).map(Some);
        };
        self.set_socket_timeout(deadline.left())?;
        let received = self.socket.receive_into(deadline, id, request.kind, target);
        match self.track(received)? {
            Some(received) => self.check_reply(received, id, request.kind).map(Some),
            None => {
                self.in_flight -= 1;
                Ok(None)
            }
        }
    }

    /// Checks that a received frame is a successful reply to request `id`, and updates the
    /// connection's state. A rejection is returned as an error, and an unexpected frame also marks
    /// the connection as broken.
    fn check_reply(
        &mut self,
        received: ReceivedFrame,
        id: u64,
        kind: Kind,
    ) -> Result<ReceivedFrame, CallError> {
        let header = received.header;
        // An error frame can arrive in place of any reply, and the server always closes the
        // connection after sending it.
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
                    message: limits::decode_message(body),
                })
            }
        }
    }

    /// Returns the body of a reply, which must be the most recently received one.
    pub(crate) fn body(&self, received: &ReceivedFrame) -> &[u8] {
        self.socket.body(received)
    }

    /// Sends one request and waits for a successful reply, whose body is discarded.
    pub(crate) fn call(
        &mut self,
        request: &OutgoingRequest<'_>,
        deadline: impl Into<TransferDeadline>,
    ) -> Result<(), CallError> {
        let id = self.next_id();
        self.send(id, request)?;
        self.flush()?;
        self.receive(id, request.kind, deadline).map(drop)
    }

    /// Sends one control request (one with a serialized body, such as a metadata query), waits for
    /// the reply, and deserializes it.
    pub(crate) fn control<A: serde::de::DeserializeOwned>(
        &mut self,
        kind: Kind,
        body: Vec<u8>,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let id = self.send_control(kind, body)?;
        let received = self.receive(id, kind, deadline)?;
        Ok(control::decode(self.body(&received))?)
    }

    /// Sends one control request without waiting for the reply, and returns its request ID.
    pub(crate) fn send_control(&mut self, kind: Kind, body: Vec<u8>) -> Result<u64, CallError> {
        let id = self.next_id();
        self.send(id, &OutgoingRequest::from_bytes(0, kind, body, 0, true))?;
        self.flush()?;
        Ok(id)
    }

    /// Whether the connection is intact and has no outstanding replies.
    pub(crate) fn is_clean(&self) -> bool {
        !self.broken && self.in_flight == 0
    }

    /// Whether the connection can go back into a pool, for later calls to use.
    pub(crate) fn is_reusable(&self) -> bool {
        // Half of the request IDs leaves more than any single call can use.
        let has_ids_left = self.last_id < limits::MAX_RESUMABLE_ID / 2;
        self.is_clean() && !self.is_resumed && !self.is_moved && has_ids_left
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Whether the server sent an error frame and closed the connection. That error concerns the
    /// whole connection, not the request whose reply we were waiting for.
    pub(crate) fn is_closed_by_server(&self) -> bool {
        self.closed_by_server
    }

    /// Marks the connection as broken, so that it won't be reused. Any requests that haven't left
    /// this machine yet are discarded when it closes.
    pub(crate) fn mark_broken(&mut self) {
        if self.in_flight > 0 {
            self.socket.stream().discard_on_close();
        }
        self.broken = true;
        self.clear_send_buffer();
    }

    /// Prepares an idle connection for an API call, and returns whether it is still usable.
    ///
    /// If this process is a forked child, the program might have closed our file descriptor, as
    /// daemons do. We verify the descriptor once here instead of before every use, and trust it
    /// until the call ends with [`SessionConnection::mark_idle`].
    #[inline]
    pub(crate) fn begin_call(&mut self) -> bool {
        self.socket.stream().begin_call() && !self.is_stale()
    }

    /// Records that the current call has finished with this connection, and starts its idle time.
    #[inline]
    pub(crate) fn mark_idle(&mut self) {
        self.socket.stream().end_call();
        self.idle_since_ms = now_ms();
    }

    /// Whether this idle connection has become unusable: the server has closed it or moved to
    /// another address, or the program has closed our file descriptor. We only inspect the socket
    /// once it has been idle for [`FRESH_MS`].
    pub(crate) fn is_stale(&mut self) -> bool {
        if self.address.is_stale() {
            return true;
        }
        if now_ms().saturating_sub(self.idle_since_ms) < FRESH_MS {
            return false;
        }
        let stream = self.socket.stream_mut();
        // Any bytes waiting on an idle connection can only be an error frame, after which the
        // server closes the connection.
        !stream.is_own() || stream.socket_state() != SocketState::Empty
    }

    /// Closes the connection. If it is intact and idle, we also send BYE, so that the server can
    /// free the session immediately.
    pub(crate) fn close(self) {
        if self.is_clean() {
            self.socket.close();
        }
    }

    /// Sets the socket's timeout to `left`. That costs system calls, so we skip it if the current
    /// timeout is close enough.
    ///
    /// Call this before a send that might block. It would otherwise inherit whatever time was left
    /// for the previous reply.
    pub(crate) fn set_socket_timeout(&mut self, left: Duration) -> Result<(), CallError> {
        // A slightly too long timeout is harmless, but a too short one would fail the call before
        // its deadline.
        let slack = self.socket_timeout / 4;
        if left + slack < self.socket_timeout || left > self.socket_timeout {
            let set = self
                .socket
                .set_request_timeout(left)
                .map_err(CallError::Lost);
            self.track(set)?;
            // A socket timeout can't be zero, so `set_request_timeout` rounds it up to 1 ms.
            // Remember the rounded value.
            self.socket_timeout = left.max(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Passes `result` through, and marks the connection as broken if it is an error.
    fn track<T>(&mut self, result: Result<T, CallError>) -> Result<T, CallError> {
        self.broken |= result.is_err();
        result
    }
}
