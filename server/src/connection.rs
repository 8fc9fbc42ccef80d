//! One connection. Its thread receives a burst of requests, executes them, and sends the replies in
//! one write.
//!
//! - `handshake` authenticates the peer and agrees on features.
//! - `data` executes data requests on the memory, `wait` sleeps until a word changes, `control`
//!   executes all other requests.
//! - `pager` serves the pagers of other machines.
//! - `deferred_write` and `pipelined_write` are for replicated memory, `zero_copy` for large
//!   transfers on one machine.
//!
//! Replies leave in the order of the requests. Some are sent by another thread
//! ([`crate::session::deferred_reply`]). After an invalid frame, the server sends an error and
//! closes the connection.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Instant;

use mcomp_net::auth::MAC_LEN;
use mcomp_net::tls::is_tls;
use mcomp_net::{
    BusyPollSocket, FrameEncoder, Phase, ReceiveBuffer, ReceivedFrame, Rejection, RejectionCause,
    SocketState, Stream, UnprovenBytes, Watch,
};
use mcomp_pager::PagerLink;
use mcomp_shm::Staging;
use mcomp_wire::{FrameError, Header, Kind, Role, Status, flags, limits};
use uuid::Uuid;

use crate::connections::ConnectionGuard;
use crate::context::ServerContext;
use crate::counters::ConnectionCounters;
use crate::metadata::PeerInbox;
use crate::session::buffers::{BudgetShare, FLUSH_BYTES, SendBuffer};
use crate::session::deferred_reply::{DeferredReply, LentEncoder, TimeoutReply};
use crate::session::reply_cache::ReplyCache;

use pipelined_write::PipelinedWrites;

mod control;
mod data;
mod deferred_write;
mod handshake;
mod pager;
mod pipelined_write;
mod wait;
mod zero_copy;

/// Maximum number of reads with which a stopping server discards what a peer still sends.
const DISCARD_READS: usize = 64;

/// Reason for the end of a connection.
#[derive(Debug)]
enum ConnectionEnd {
    /// The peer has closed the connection, or said goodbye.
    Peer,
    /// The socket has failed, or the watchdog has closed it.
    Socket(io::Error),
    /// The server has sent an error and reads nothing more.
    Rejected,
    /// The server is stopping. It has replied to everything that it received.
    Stopping,
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> ConnectionEnd {
        ConnectionEnd::Socket(error)
    }
}

/// State of a connection. It belongs to the connection's thread.
pub(crate) struct ServedConnection {
    stream: Stream,
    input: ReceiveBuffer,
    out: SendBuffer,
    watch: Watch,
    counters: ConnectionCounters,
    /// Share of the budget for the buffers into which requests are received. `out` has a share of
    /// its own.
    share: BudgetShare,
    session_id: Option<Uuid>,
    replies: ReplyCache,
    /// Number of the session's progress record.
    progress_record: Option<u32>,
    said_goodbye: bool,
    /// Time at which the wait for a generation or a fencing token has failed, because this server
    /// could not catch up.
    late_at: Option<Instant>,
    /// The server that has opened the connection, as the server at its address has confirmed.
    identified: Option<self::control::Identified>,
    /// Incomplete message of another server about the metadata.
    peer_inbox: PeerInbox,
    /// Set if the peer is a pager.
    pager_link: Option<PagerLink>,
    /// Whether `out` contains a reply to a data request. A cut may withhold it.
    replies_to_data: bool,
    /// Time of the last receive, if durations are measured.
    received_at: Option<Instant>,
    role: Role,
    /// Whether the peer accepts large reads in two parts.
    accepts_corrections: bool,
    /// Whether the peer may have a staging buffer.
    may_stage: bool,
    /// Boxed, because few connections have one.
    staging: Option<Box<Staging>>,
    /// Number of servers in the peer's mcomp.cfg, or 0.
    listed: u32,
    encoder: FrameEncoder,
    /// Set while another thread sends the reply to the last request, which had this header. That
    /// thread then has `encoder`.
    lent: Option<(Arc<LentEncoder>, Header)>,
    /// Large writes in progress. While there are some, no encoder is lent, and `out` has no reply
    /// to a later request.
    pipelined: PipelinedWrites,
    unproven_bytes: UnprovenBytes,
    // Dropped in this order: a stopped server waits for the last permit, which is in `guard`, and
    // then needs its segment.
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
            late_at: None,
            identified: None,
            peer_inbox: PeerInbox::default(),
            pager_link: None,
            replies_to_data: false,
            received_at: None,
            role: Role::Client,
            accepts_corrections: false,
            may_stage: false,
            staging: None,
            listed: 0,
            encoder: FrameEncoder::default(),
            lent: None,
            pipelined: PipelinedWrites::default(),
            unproven_bytes: UnprovenBytes::new(context.keyring.is_some()),
            guard,
            context,
        }
    }

    /// Serves the peer until it leaves, sends an invalid frame, or is too slow.
    pub(crate) fn run(mut self) {
        let Err(end) = self
            .secure()
            .and_then(|()| self.shake_hands())
            .and_then(|()| self.serve());
        // The connection counts as busy until all its operations have ended.
        self.collect_replies();
        self.context.counters.add(&mut self.counters);
        match end {
            ConnectionEnd::Peer => {
                self.report(&io::ErrorKind::UnexpectedEof.into());
            }
            ConnectionEnd::Rejected => self.drain_and_close(),
            ConnectionEnd::Stopping => self.announce_stop(),
            ConnectionEnd::Socket(error) => self.report(&error),
        }
    }

    fn serve(&mut self) -> Result<std::convert::Infallible, ConnectionEnd> {
        // Whether the watchdog times an incomplete frame, or the next fragment of a message. The
        // time starts with the first byte and is never extended.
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
            if (self.input.is_mid_frame() || self.peer_inbox.bytes() > 0) && !is_timed {
                self.watch.enter(Phase::Frame);
                is_timed = true;
            }
            self.receive()?;
        }
    }

    /// Takes a received frame. An invalid frame ends the connection.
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
        self.end_with(Header::default(), &Rejection::of_frame(error))
    }

    /// Receives once, after it has reserved budget for the buffer that the frame needs. A stopping
    /// server receives nothing more.
    fn receive(&mut self) -> Result<(), ConnectionEnd> {
        if self.context.is_stopping() {
            return Err(ConnectionEnd::Stopping);
        }
        let growth = self.input.growth();
        if growth > 0 && !self.share.grow_to(self.buffer_bytes() + growth) {
            self.collect_replies();
            // The buffers of pipelined writes may be enough.
            self.pipelined.shrink();
            self.share.shrink_to(self.buffer_bytes());
            if !self.share.grow_to(self.buffer_bytes() + growth) {
                self.reject_buffers(Header::default());
                return Err(ConnectionEnd::Rejected);
            }
        }
        let mut socket = BusyPollSocket::new(&mut self.stream, self.context.spin);
        match self.input.fill(&mut socket)? {
            0 if self.context.is_stopping() => Err(ConnectionEnd::Stopping),
            0 => Err(ConnectionEnd::Peer),
            received => {
                self.received_at = self.context.counters.wants_durations().then(Instant::now);
                self.unproven_bytes.received(received);
                Ok(())
            }
        }
    }

    /// Sends all gathered replies. Replies to data requests first wait for the end of a hold.
    fn flush(&mut self) -> Result<(), ConnectionEnd> {
        if self.out.bytes.is_empty() {
            return Ok(());
        }
        self.send_with(ServedConnection::send)?;
        if self.share.budget().is_pressed() {
            self.shrink_buffers();
        }
        Ok(())
    }

    /// Waits until the gathered replies may leave, and calls `send` to send them.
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

    /// Sends all gathered replies within the time of the current phase.
    fn send(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.out.bytes)?;
        self.unproven_bytes.sent(self.out.bytes.len());
        self.out.bytes.clear();
        Ok(())
    }

    /// Bytes of the buffers into which requests are received.
    fn buffer_bytes(&self) -> usize {
        let staging = self
            .staging
            .as_ref()
            .map_or(0, |staging| staging.len_bytes());
        self.input.grown() + self.pipelined.buffer_bytes() + staging + self.peer_inbox.bytes()
    }

    /// Frees large buffers that are not in use.
    fn shrink_buffers(&mut self) {
        self.input.shrink();
        self.out.shrink();
        self.pipelined.shrink();
        self.share.shrink_to(self.buffer_bytes());
    }

    fn dispatch(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        let Some(kind) = frame.kind() else {
            let message = format!("there is no request of kind {:#04x}", frame.header.kind);
            return Err(self.reject_and_end(frame.header, Status::UnknownKind, &message));
        };
        let data_flags = flags::FENCED | flags::OWNED | flags::RETRY_ID | flags::REPEATED;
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
            Kind::PagerExchange => self.exchange(frame)?,
            Kind::Peer | Kind::Replicas | Kind::Identify if self.role != Role::Node => {
                let message = format!("{kind} is for the role node, and this is a {}", self.role);
                self.reject(frame.header, Status::Denied, &message);
            }
            Kind::Identify => {
                if let Err(error) = self.identify(frame) {
                    return Err(self.reject_and_end(frame.header, error.status, &error.message));
                }
            }
            Kind::Peer => {
                if let Err(error) = self.peer(frame) {
                    return Err(self.reject_and_end(frame.header, error.status, &error.message));
                }
            }
            Kind::Replicas => {
                if let Err(error) = self.replicas(frame) {
                    return Err(self.reject_and_end(frame.header, error.status, &error.message));
                }
            }
            Kind::Write if self.may_pipeline(&frame.header) && self.begin_pipelined(frame)? => {}
            _ if kind.is_data() => self.data(frame)?,
            _ => {
                if let Err(error) = self.control(kind, frame) {
                    self.reject(frame.header, error.status, &error.message);
                }
            }
        }
        Ok(())
    }

    /// Whether another thread may send the next reply. It must be the next one to leave, and must
    /// leave in plain text and at once. A peer may send many requests before it reads a reply, and
    /// only the connection's thread may wait for it.
    fn can_defer(&self) -> bool {
        self.out.bytes.is_empty() && self.stream.open_socket().is_some() && self.stream.has_room()
    }

    /// Lends the encoder to a deferred reply to `request`. `on_timeout` is sent if there is no
    /// result.
    fn defer_reply(&mut self, request: Header, on_timeout: TimeoutReply) -> DeferredReply {
        let header = self.context.reply_header(&request, Status::Ok);
        let encoder = std::mem::take(&mut self.encoder);
        let counters = Arc::clone(&self.context.counters);
        let (reply, lent) =
            DeferredReply::new(self.stream.handle(), header, encoder, on_timeout, counters);
        self.lent = Some((lent, request));
        reply
    }

    /// Waits for all outstanding replies. This precedes everything else that is sent.
    #[inline]
    fn collect_replies(&mut self) {
        if self.owes_replies() {
            self.collect_all_replies();
        }
    }

    /// Whether an earlier request has no reply yet.
    #[inline]
    fn owes_replies(&self) -> bool {
        self.lent.is_some() || !self.pipelined.is_empty()
    }

    /// Like [`ServedConnection::collect_replies`], unless the next request may begin before the
    /// earlier ones have ended.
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
        let Some((lent, request)) = self.lent.take() else {
            return;
        };
        // The peer is not late while the server waits for others.
        self.watch.enter(Phase::Idle);
        let (encoder, was_sent) = lent.wait();
        self.encoder = encoder;
        if !was_sent {
            let TimeoutReply {
                status, message, ..
            } = lent.on_timeout;
            self.reject(request, status, message);
        }
    }

    /// Appends an error reply and counts the rejection.
    fn reject(&mut self, request: Header, status: Status, message: &str) {
        self.context.counters.count_status(status);
        self.reply_error(request, status, message);
    }

    /// Rejects a request because the budget for buffers is used up.
    fn reject_buffers(&mut self, request: Header) {
        self.context
            .counters
            .count_cause(RejectionCause::BufferBudget);
        let message = "the buffers of this server are used up (limits.buffer_budget): try again";
        self.reply_error(request, Status::Busy, message);
    }

    /// Appends an error reply. The caller counts the rejection.
    fn reply_error(&mut self, request: Header, status: Status, message: &str) {
        self.out.make_room(limits::MAX_MESSAGE + MAC_LEN);
        let max = self.unproven_bytes.max_message_len(self.out.bytes.len());
        self.encoder
            .rejection(&mut self.out.bytes, &request, status, message, max);
    }

    fn reject_and_end(&mut self, request: Header, status: Status, message: &str) -> ConnectionEnd {
        self.reject(request, status, message);
        ConnectionEnd::Rejected
    }

    fn end_with(&mut self, request: Header, rejection: &Rejection) -> ConnectionEnd {
        self.context.counters.count_rejection(rejection);
        self.reply_error(request, rejection.status, &rejection.message);
        ConnectionEnd::Rejected
    }

    /// Sends the last reply, and lets the peer read it before the socket is closed.
    fn drain_and_close(&mut self) {
        if self.flush().is_ok() {
            self.watch.enter(Phase::Write);
            self.stream.linger();
        }
    }

    /// Sends a last frame after all replies, which says that the server is stopping. So the client
    /// knows that no request without a reply was executed. A peer without authentication gets none:
    /// it has sent no request, and may have sent fewer bytes than the frame has.
    ///
    /// Never inlined: its stack frame contains a buffer, and an idle connection keeps the deepest
    /// stack that it ever used.
    #[inline(never)]
    fn announce_stop(&mut self) {
        if self.unproven_bytes.awaits_proof() {
            return;
        }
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
        // A socket that is closed with unread bytes may discard the last frame. So read them, but
        // do not wait for the peer: a restart would take as long.
        let mut unread = [0; 4096];
        for _ in 0..DISCARD_READS {
            if self.stream.socket_state() != SocketState::Bytes
                || self.stream.discard(&mut unread).is_err()
            {
                return;
            }
        }
    }

    fn report(&self, error: &io::Error) {
        if let Some(cause) = self.watch.overdue().and_then(RejectionCause::of_overdue) {
            self.context.counters.count_cause(cause);
        } else if is_tls(error) {
            self.context.counters.count_cause(RejectionCause::BadTls);
        } else {
            tracing::debug!(peer = self.stream.peer(), %error, "connection lost");
        }
    }
}

impl Drop for ServedConnection {
    /// Returns what other connections wait for, also after a panic. The cut comes last, and only
    /// for nodes, because only they begin cuts: its lock is held while shadow pages are freed, and
    /// returning clients must not wait for that.
    fn drop(&mut self) {
        self.context.restores.connection_closed(self.guard.id);
        if let Some(id) = self.session_id {
            // First, because the next connection of the session waits only for the replies.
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
            self.context.end_copy_of(self.guard.id);
        }
    }
}

#[cfg(test)]
mod tests;
