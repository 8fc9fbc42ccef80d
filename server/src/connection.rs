//! Serves one connection. The connection's thread receives a burst of requests, executes them, and
//! sends all their replies in one write.
//!
//! - `handshake` authenticates the peer and negotiates features.
//! - `data` executes *data requests*, which read or modify the memory.
//! - `wait` sleeps until a word of memory meets a condition.
//! - `settle` makes sure that requests on which a client has given up can't take effect later.
//! - `first_allocation` keeps the cluster's first allocation from erasing plain data.
//! - `pause` makes writes wait for a snapshot that has no memory for them, or ends the cluster.
//! - `pager` serves the pagers, which cache mapped memory on other machines.
//! - `control` executes all other requests.
//! - `deferred_write` and `pipelined_write` speed up small and large writes to replicated memory.
//! - `zero_copy` speeds up large transfers for clients on the same machine.
//!
//! Replies are always sent in request order, even when another thread sends them
//! ([`crate::session::deferred_reply`]). After an invalid frame, the server sends an error and
//! closes the connection.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use mcomp_net::tls::BATCH_BYTES;
use mcomp_net::{
    BusyPollSocket, FrameEncoder, HandshakeSlot, Phase, ReceiveBuffer, ReceivedFrame, Rejection,
    RejectionCause, SocketState, Stream, Watch, error_frame,
};
use mcomp_pager::PagerLink;
use mcomp_shm::Staging;
use mcomp_wire::{FrameError, Header, Kind, Role, Status, flags, limits};
use uuid::Uuid;

use crate::connections::ConnectionGuard;
use crate::context::ServerContext;
use crate::counters::ConnectionCounters;
use crate::memory::RequestError;
use crate::metadata::PeerInbox;
use crate::session::buffers::{BudgetShare, FLUSH_BYTES, SendBuffer};
use crate::session::deferred_reply::{DeferredReply, PendingReply, TimeoutReply};
use crate::session::reply_cache::ReplyCache;

use pipelined_write::PipelinedWrites;

mod control;
mod data;
mod deferred_write;
mod first_allocation;
mod handshake;
mod pager;
mod pause;
mod pipelined_write;
mod settle;
mod wait;
mod zero_copy;

/// The maximum number of socket reads that a stopping server spends on discarding unread input.
const DISCARD_READS: usize = 64;

/// Why a connection ended.
#[derive(Debug)]
enum ConnectionEnd {
    /// The peer closed the connection or said goodbye with a BYE request.
    Peer,
    /// The socket failed, or the watchdog closed it because the peer missed a deadline.
    Socket(io::Error),
    /// The server queued a fatal error reply, and won't process any more input.
    Rejected,
    /// The server is stopping, and has replied to every request that it executed.
    Stopping,
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> ConnectionEnd {
        ConnectionEnd::Socket(error)
    }
}

/// The state of one connection, owned by the thread that serves it.
pub(crate) struct ServedConnection {
    stream: Stream,
    input: ReceiveBuffer,
    out: SendBuffer,
    watch: Watch,
    counters: ConnectionCounters,
    /// The part of the server's buffer budget that is reserved for our receive buffers. The send
    /// buffer `out` has its own reservation.
    share: BudgetShare,
    session_id: Option<Uuid>,
    replies: ReplyCache,
    /// Index of the session's progress record, where the segment tracks how much of a modifying
    /// request has been applied.
    progress_record: Option<u32>,
    said_goodbye: bool,
    /// Whether we reject all modifying requests, until the peer sends RESUME_WRITES.
    is_paused: bool,
    /// When a request last gave up waiting for this server to catch up with the metadata log. The
    /// requests right behind it then skip the wait.
    gave_up_waiting_at: Option<Instant>,
    /// Set if the peer is another server and we have verified its identity.
    identified: Option<self::control::Identified>,
    /// The ID of that server, if it sends messages about replicated blocks on this connection.
    replica_peer: Option<u32>,
    /// Reassembles a fragmented message from another server about the Raft log.
    peer_inbox: PeerInbox,
    /// Set if the peer is a pager, which caches our blocks on another machine.
    pager_link: Option<PagerLink>,
    /// Whether `out` contains a reply that reveals or acknowledges memory contents. Such replies
    /// are withheld during a snapshot cut.
    replies_to_data: bool,
    /// When we last received bytes. `None` unless request latencies are being measured.
    received_at: Option<Instant>,
    role: Role,
    /// Whether the peer accepts zero-copy replies to large reads: first the raw bytes, then
    /// corrections for the blocks that changed while we were sending.
    accepts_corrections: bool,
    /// Whether the handshake allowed the peer to request a staging buffer.
    may_stage: bool,
    /// The shared memory buffer through which a local client passes large writes. Boxed, because
    /// few connections have one.
    staging: Option<Box<Staging>>,
    /// The number of servers that the peer believes the cluster has, or 0 if it didn't say.
    expected_servers: u32,
    encoder: FrameEncoder,
    /// Set while another thread is responsible for replying to the last request, whose header this
    /// also contains.
    deferred: Option<(Arc<PendingReply>, Header)>,
    /// Large replicated writes that are still in flight. To keep replies in order, we neither defer
    /// nor queue a reply to a later request until they have finished.
    pipelined: PipelinedWrites,
    // `context` must be dropped before `guard`. A stopping server waits until the last guard is
    // gone, and then expects that no connection still references the segment.
    context: Arc<ServerContext>,
    guard: ConnectionGuard,
}

impl ServedConnection {
    pub(crate) fn new(
        stream: Stream,
        guard: ConnectionGuard,
        watch: Watch,
        context: Arc<ServerContext>,
    ) -> ServedConnection {
        let share = context.budget.share(guard.origin);
        ServedConnection {
            stream,
            input: ReceiveBuffer::new(limits::MAX_HELLO),
            out: SendBuffer::new(share.another()),
            watch,
            counters: ConnectionCounters::default(),
            share,
            session_id: None,
            replies: ReplyCache::default(),
            progress_record: None,
            said_goodbye: false,
            is_paused: false,
            gave_up_waiting_at: None,
            identified: None,
            replica_peer: None,
            peer_inbox: PeerInbox::default(),
            pager_link: None,
            replies_to_data: false,
            received_at: None,
            role: Role::Client,
            accepts_corrections: false,
            may_stage: false,
            staging: None,
            expected_servers: 0,
            encoder: FrameEncoder::default(),
            deferred: None,
            pipelined: PipelinedWrites::default(),
            guard,
            context,
        }
    }

    /// Serves the peer until it disconnects, sends an invalid frame or misses a deadline, or until
    /// the server stops.
    pub(crate) fn run(mut self, slot: HandshakeSlot) {
        // A peer that fails to authenticate keeps its slot for as long as it occupies this thread.
        let mut slot = Some(slot);
        let Err(end) = self.shake_hands(&mut slot).and_then(|()| self.serve());
        // Wait for operations that are still in flight, because the connection must count as busy
        // until they have finished.
        self.collect_replies();
        self.context.counters.add(&mut self.counters);
        if self.role == Role::Node {
            let is_closed_by_peer = matches!(end, ConnectionEnd::Peer);
            let pause = &self.context.final_pause;
            pause.connection_ended(self.guard.id, is_closed_by_peer);
        }
        match end {
            ConnectionEnd::Peer => {
                self.report(&io::ErrorKind::UnexpectedEof.into());
                // A peer that has closed only its sending half still waits for the replies that we
                // have just collected. If the peer is gone, there is nobody to tell of the error.
                let _ = self.flush();
            }
            ConnectionEnd::Rejected => self.drain_and_close(),
            ConnectionEnd::Stopping => self.announce_stop(),
            ConnectionEnd::Socket(error) => self.report(&error),
        }
    }

    fn serve(&mut self) -> Result<std::convert::Infallible, ConnectionEnd> {
        // Whether the watchdog's deadline is running for a partially received frame or Raft
        // message. A frame's deadline starts once we can read its first byte, and follows its
        // progress. A peer that stalls before it completes a TLS record is simply idle.
        let mut is_timed = false;
        loop {
            while let Some(frame) = self.next_frame()? {
                if is_timed {
                    self.watch.enter(Phase::Idle);
                    is_timed = false;
                }
                self.dispatch(&frame)?;
                if self.out.bytes.len() >= FLUSH_BYTES {
                    self.flush()?;
                }
            }
            if self.must_finish_writes() {
                self.finish_writes();
                is_timed = false;
            }
            self.flush()?;
            if self.pager_link.is_some() {
                self.push_until_request()?;
            }
            if let Some(server) = self.replica_peer
                && let Some(replicas) = &self.context.replicas
                && self.input.is_mid_frame()
            {
                replicas.note_partial_frame(server);
            }
            if (self.input.is_mid_frame() || self.peer_inbox.bytes() > 0) && !is_timed {
                self.watch.enter(Phase::Frame);
                is_timed = true;
            }
            self.receive()?;
        }
    }

    /// Returns the next complete frame from the receive buffer, if there is one. An invalid frame
    /// ends the connection.
    #[inline(always)]
    fn next_frame(&mut self) -> Result<Option<ReceivedFrame>, ConnectionEnd> {
        let frame = match self.input.take() {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(None),
            Err(error) => return Err(self.reject_frame(&error)),
        };
        if self.owes_replies() {
            self.collect_replies_before(&frame.header);
        }
        match frame.header.check_request(self.encoder.checksum) {
            Ok(()) => Ok(Some(frame)),
            Err(error) => Err(self.reject_frame(&error)),
        }
    }

    #[cold]
    fn reject_frame(&mut self, error: &FrameError) -> ConnectionEnd {
        self.collect_replies();
        self.close_with(Header::default(), &Rejection::of_frame(error))
    }

    /// Reads from the socket once, after reserving buffer budget if the incoming frame needs a
    /// larger buffer. A stopping server reads nothing more.
    fn receive(&mut self) -> Result<(), ConnectionEnd> {
        if self.context.is_stopping() {
            return Err(ConnectionEnd::Stopping);
        }
        let growth = self.input.next_growth();
        if growth > 0 && !self.share.grow_to(self.buffer_bytes_after(growth)) {
            self.collect_replies();
            // Freeing the buffers of finished pipelined writes may release enough budget.
            self.pipelined.shrink();
            self.share.shrink_to(self.buffer_bytes());
            if !self.share.grow_to(self.buffer_bytes_after(growth)) {
                self.reject_buffers(Header::default());
                return Err(ConnectionEnd::Rejected);
            }
        }
        let mut socket = BusyPollSocket::new(&mut self.stream, self.context.spin);
        match self.input.fill(&mut socket)? {
            0 if self.context.is_stopping() => Err(ConnectionEnd::Stopping),
            0 => Err(ConnectionEnd::Peer),
            _ => {
                self.received_at = self.context.counters.wants_durations().then(Instant::now);
                Ok(())
            }
        }
    }

    /// Sends all queued replies. If they include replies to data requests and a snapshot cut is
    /// withholding those, waits for the cut to release them first.
    fn flush(&mut self) -> Result<(), ConnectionEnd> {
        if self.out.bytes.is_empty() {
            return Ok(());
        }
        self.send_with(|this| this.stream.write_all(&this.out.bytes))?;
        self.out.bytes.clear();
        if self.share.budget().is_running_low() {
            self.shrink_buffers();
        }
        Ok(())
    }

    /// Calls `send` to send the queued replies, under the watchdog's write deadline, and updates
    /// the statistics. First waits if a snapshot cut is withholding the replies.
    #[inline]
    fn send_with<T>(
        &mut self,
        send: impl FnOnce(&mut ServedConnection) -> io::Result<T>,
    ) -> io::Result<T> {
        let timed = self
            .received_at
            .map(|received_at| (received_at, self.counters.burst()));
        self.context.counters.add(&mut self.counters);
        if std::mem::take(&mut self.replies_to_data) {
            self.context.cuts.wait_for_release();
        }
        self.watch.enter(Phase::Write);
        let sent = send(self)?;
        self.watch.enter(Phase::Idle);
        if let Some((received_at, burst)) = timed {
            self.context
                .counters
                .add_burst(&burst, received_at.elapsed(), self.guard.origin);
        }
        Ok(sent)
    }

    /// Returns how many bytes of receive buffers count against the server's buffer budget.
    fn buffer_bytes(&self) -> usize {
        self.buffer_bytes_after(0)
    }

    /// Like [`ServedConnection::buffer_bytes`], if the receive buffer grew by `growth` bytes.
    fn buffer_bytes_after(&self, growth: usize) -> usize {
        let frames = self.input.excess_bytes() + growth + self.pipelined.buffer_bytes();
        // The TLS layer's buffer for ciphertext grows along with ours, up to one batch.
        let ciphertext = if self.stream.is_encrypted() {
            frames.min(BATCH_BYTES)
        } else {
            0
        };
        let staging = self
            .staging
            .as_ref()
            .map_or(0, |staging| staging.len_bytes());
        frames + ciphertext + staging + self.peer_inbox.bytes()
    }

    /// Frees large buffers that are not in use.
    fn shrink_buffers(&mut self) {
        // The TLS buffer's reservation depends on our receive buffers, so we free all or none.
        if !self.stream.has_buffered() {
            self.stream.shrink();
            self.input.shrink();
            self.pipelined.shrink();
        }
        self.out.shrink();
        self.share.shrink_to(self.buffer_bytes());
    }

    fn dispatch(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        let Some(kind) = frame.kind() else {
            let message = format!("there is no request of kind {:#04x}", frame.header.kind);
            return Err(self.reject_and_close(frame.header, Status::UnknownKind, &message));
        };
        let data_flags =
            flags::FENCED | flags::OWNED | flags::RETRY_ID | flags::REPEATED | flags::FOLLOWS;
        if frame.header.flags & data_flags != 0 && !kind.is_data() {
            let message =
                "only a data request may have a fencing token, a generation or a retry id";
            self.reject(frame.header, Status::Malformed, message);
            return Ok(());
        }
        match kind {
            Kind::Bye => {
                self.said_goodbye = true;
                self.flush()?;
                return Err(ConnectionEnd::Peer);
            }
            Kind::Stage => self.stage(frame)?,
            Kind::Wait => self.wait(frame)?,
            Kind::Settle => self.settle(frame),
            Kind::PagerExchange => self.exchange(frame)?,
            Kind::Peer | Kind::Replicas | Kind::Identify if self.role != Role::Node => {
                let message = format!("{kind} is for the role node, and this is a {}", self.role);
                self.reject(frame.header, Status::Denied, &message);
            }
            Kind::Identify => self.handle_or_close(frame, Self::identify)?,
            Kind::Peer => self.handle_or_close(frame, Self::receive_raft_fragment)?,
            Kind::Replicas => self.handle_or_close(frame, Self::receive_replica_messages)?,
            Kind::Write if self.may_pipeline(&frame.header) && self.begin_pipelined(frame)? => {}
            _ if kind.is_data() => self.handle_data(frame)?,
            _ => {
                if let Err(error) = self.handle_control(kind, frame) {
                    self.reject(frame.header, error.status, &error.message);
                }
            }
        }
        Ok(())
    }

    /// Passes a frame from another server to `handler`. Any error ends the connection.
    #[inline]
    fn handle_or_close(
        &mut self,
        frame: &ReceivedFrame,
        handler: impl FnOnce(&mut Self, &ReceivedFrame) -> Result<(), RequestError>,
    ) -> Result<(), ConnectionEnd> {
        if let Err(error) = handler(self, frame) {
            return Err(self.reject_and_close(frame.header, error.status, &error.message));
        }
        Ok(())
    }

    /// Whether we can let another thread send the reply to the current request. That requires that
    /// no earlier reply is queued and that the socket has room. The other thread must never block,
    /// and a peer might send many requests before it reads any reply.
    fn can_defer(&self) -> bool {
        self.out.bytes.is_empty() && self.stream.has_room()
    }

    /// Returns a [`DeferredReply`] with which another thread can answer `request`. If no result
    /// arrives, the peer receives `on_timeout` instead.
    fn defer_reply(&mut self, request: Header, on_timeout: TimeoutReply) -> DeferredReply {
        let header = self.context.reply_header(&request, Status::Ok);
        let counters = Arc::clone(&self.context.counters);
        let (reply, pending) = DeferredReply::new(
            self.stream.sender(),
            header,
            self.encoder,
            on_timeout,
            counters,
        );
        self.deferred = Some((pending, request));
        reply
    }

    /// Waits until all earlier requests have had their replies sent or queued. Call this before
    /// sending anything else, to keep replies in request order.
    #[inline]
    fn collect_replies(&mut self) {
        if self.owes_replies() {
            self.collect_all_replies();
        }
    }

    /// Whether a deferred or pipelined request is still waiting for its reply.
    #[inline]
    fn owes_replies(&self) -> bool {
        self.deferred.is_some() || !self.pipelined.is_empty()
    }

    /// Like [`ServedConnection::collect_replies`], but doesn't wait if `next` is a large write that
    /// can join the pipelined writes already in flight.
    #[inline(never)]
    fn collect_replies_before(&mut self, next: &Header) {
        if self.pipelined.is_empty() || !self.may_pipeline(next) {
            self.collect_all_replies();
        }
    }

    #[inline(never)]
    fn collect_all_replies(&mut self) {
        self.collect_deferred_reply();
        self.finish_writes();
    }

    fn collect_deferred_reply(&mut self) {
        let Some((pending, request)) = self.deferred.take() else {
            return;
        };
        // Cancel the peer's deadline, since it isn't to blame while we wait for other servers.
        self.watch.enter(Phase::Idle);
        let was_sent = pending.wait();
        if !was_sent {
            let TimeoutReply {
                status, message, ..
            } = pending.on_timeout;
            self.reject(request, status, message);
        }
    }

    /// Queues an error reply and counts the rejection.
    fn reject(&mut self, request: Header, status: Status, message: &str) {
        self.context.counters.count_status(status);
        self.reply_error(request, status, message);
    }

    /// Rejects a request because the server's buffer budget is exhausted.
    fn reject_buffers(&mut self, request: Header) {
        self.context
            .counters
            .count_cause(RejectionCause::BufferBudget);
        let message = "the buffers of this server are used up (limits.buffer_budget): try again";
        self.reply_error(request, Status::Busy, message);
    }

    /// Queues an error reply. The caller must count the rejection.
    fn reply_error(&mut self, request: Header, status: Status, message: &str) {
        self.out.make_room(limits::MAX_MESSAGE);
        error_frame(
            &mut self.out.bytes,
            request.kind,
            request.request_id,
            status,
            message,
        );
    }

    fn reject_and_close(
        &mut self,
        request: Header,
        status: Status,
        message: &str,
    ) -> ConnectionEnd {
        self.reject(request, status, message);
        ConnectionEnd::Rejected
    }

    fn close_with(&mut self, request: Header, rejection: &Rejection) -> ConnectionEnd {
        self.context.counters.count_rejection(rejection);
        self.out.make_room(limits::MAX_MESSAGE);
        rejection.emit(&mut self.out.bytes, request);
        ConnectionEnd::Rejected
    }

    /// Sends the final error reply, then lingers so that the peer can read it before the socket
    /// closes.
    fn drain_and_close(&mut self) {
        if self.flush().is_ok() {
            self.watch.enter(Phase::Write);
            self.stream.linger();
        }
    }

    /// Sends a final frame, after all replies, to say that the server is stopping. It tells the
    /// client that none of its unanswered requests was executed.
    ///
    /// Never inlined, because its stack frame contains a 4 KiB buffer, and stack pages that a
    /// connection's thread has touched stay resident while it is idle.
    #[inline(never)]
    fn announce_stop(&mut self) {
        self.collect_replies();
        let message = "this server is stopping: no request without a reply was executed";
        self.reply_error(
            Header {
                kind: Kind::Error as u8,
                ..Header::default()
            },
            Status::Stopping,
            message,
        );
        if self.flush().is_err() {
            return;
        }
        self.stream.finish_writing();
        // Closing a socket with unread input resets the connection, which could discard our final
        // frame. So read whatever has arrived, but don't wait for more, because that would delay a
        // restart.
        let mut socket = self.stream.handle();
        let mut unread = [0; 4096];
        for _ in 0..DISCARD_READS {
            if socket.socket_state() != SocketState::Readable || socket.read(&mut unread).is_err() {
                return;
            }
        }
    }

    /// Counts a lost connection if it failed because of a missed deadline or a TLS error, and
    /// otherwise only logs it.
    fn report(&self, error: &io::Error) {
        if let Some(cause) = self.watch.overdue().and_then(RejectionCause::of_overdue) {
            self.context.counters.count_cause(cause);
        } else if let Some(cause) = RejectionCause::of_tls_error(error) {
            self.context.counters.count_cause(cause);
        } else {
            tracing::debug!(peer = self.stream.peer(), %error, "connection lost");
        }
    }
}

impl Drop for ServedConnection {
    /// Releases everything that other connections might be waiting for, even after a panic.
    ///
    /// The snapshot cut is cleaned up last, because its lock can be held for a long time while
    /// shadow pages are freed, and a reconnecting client must not wait for that. Only peers with
    /// the node role can start a cut, so other connections skip that step.
    fn drop(&mut self) {
        self.context.restores.connection_closed(self.guard.id);
        if let Some(id) = self.session_id {
            // Release the progress record before the reply cache. When the client reconnects, it
            // waits only for the reply cache, and then expects the record to be available too.
            if self.progress_record.is_some() {
                self.context.progress_records.release(id, self.said_goodbye);
            }
            let replies = std::mem::take(&mut self.replies);
            self.context
                .reply_caches
                .release(id, replies, self.guard.origin, self.said_goodbye);
        }
        self.stream.shutdown();
        if self.role == Role::Node {
            self.context.cuts.connection_closed(self.guard.id);
            self.context.discard_copy_of(self.guard.id);
        }
    }
}

#[cfg(test)]
mod tests;
