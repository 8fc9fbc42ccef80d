//! Pipelines the requests of one call to one server, and resends them after a failure.
//!
//! If the connection breaks or its packets vanish, we reconnect and resend the unanswered requests
//! under their original IDs. That is only safe for a request if one of these conditions holds:
//! - It doesn't modify memory.
//! - The server still has the session's cached replies, so it can detect a duplicate.
//! - The server still has the session's *progress record*, which counts the finished parts of the
//!   latest modifying request and survives a restart.
//! - The server told us, while shutting down, that it didn't execute the request.
//!
//! Otherwise the pipeline fails, with an unknown outcome if a modifying request had been sent. It
//! also fails if it makes no progress for [`Options::timeout`](crate::Options::timeout). The
//! session is then [abandoned](crate::transport::abandoned).
//!
//! A server that is moving to another address replies MOVED, which guarantees that it never
//! executed the request. We then collect the remaining replies, and resend to the new address.
//! Without that guarantee, a request that might have been executed is only resent to the original
//! address, unless a progress record covers it, because that record moves with the memory.
//!
//! A progress record only counts the parts of one request. To have several in flight, we link each
//! modifying request to its predecessor, so that the server completes them strictly in order. If it
//! rejects one for a temporary reason, it therefore rejects the later ones too, and we resend them
//! all.
//!
//! A job's snapshot can pause writes. The server then rejects all of ours, with or without a
//! progress record, until we ask it to resume them. That can take minutes, so we resend nothing
//! before it has agreed.
//!
//! With replication, the pipeline never reconnects. It hands its unfinished requests back to the
//! caller, which fails over to other replicas.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use mcomp_net::{Backoff, CallError, Connection, DEAD_PATH_SILENCE, TransferDeadline};
use mcomp_wire::control::Abandoned;
use mcomp_wire::timeouts::{REPLICA_TIMEOUT, SLOW_REPLICA_TIMEOUT};
use mcomp_wire::{Kind, Status, limits};

use crate::transport::pool::{OpenError, Pool, PooledConnection, Reopen};
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::transport::scattered::PIPELINE_DEPTH;
use crate::{Error, Outcome};

/// The delays while a server's move is still undecided. They start at a few milliseconds, because
/// they add to the downtime that the program sees.
const MOVED_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(3), Duration::from_millis(48)).with_jitter(0.33);
/// A write request of at least this many bytes is probably the first part of a much longer write.
const PART_OF_LONG_WRITE: usize = 256 << 10;
/// The number of bytes that we send to one server before we move on to the next server of the same
/// call.
const MAX_TURN: usize = 512 << 10;
/// How long we wait for a reply whose timeout has passed while we were busy with other servers.
const MAX_GRACE: Duration = Duration::from_secs(1);
/// The lowest throughput that we expect from a replica when it receives a request and forwards it
/// to the others. We use it to scale the timeout with the request's size.
const MIN_BYTES_PER_SECOND: u64 = 512 << 10;

/// Sends a stream of requests to one server, with several in flight at a time.
///
/// - `work` yields the requests that we haven't started yet, and `next` is the first of them.
/// - `in_flight` holds the unanswered requests on the current connection, oldest first. Replies
///   arrive in this order, and `window` accounts for exactly these requests.
/// - `to_resend` holds the requests that were in flight when a connection broke, oldest first. They
///   are sent before any new request.
/// - `moved` holds the requests that were rejected because the server is moving, oldest first. Once
///   there are any, we send no new requests on the current connection.
/// - `postponed` holds the requests that were rejected for a temporary reason and the reads that
///   followed them, oldest first. We resend them once nothing is in flight, and nothing before
///   that.
#[derive(Debug)]
pub(crate) struct Pipeline<'p, 'a, W> {
    connection: PooledConnection<'p>,
    work: W,
    next: Option<OutgoingRequest<'a>>,
    in_flight: VecDeque<InFlight<'a>>,
    to_resend: VecDeque<InFlight<'a>>,
    moved: Vec<InFlight<'a>>,
    postponed: Vec<InFlight<'a>>,
    /// Why the first request in `postponed` was rejected.
    postponed_for: Option<Error>,
    /// When a request in `postponed` was first rejected with PAUSED.
    writes_paused_at: Option<Instant>,
    window: SendWindow,
    /// Set when the send window fills up. We then pause until at most this many requests are in
    /// flight, so that small requests go out in large groups instead of one per reply.
    paused_above: Option<usize>,
    /// The error that stopped us from sending on the current connection. We still receive any
    /// replies that arrived before it.
    send_error: Option<CallError>,
    failure: Option<Error>,
    /// Whether we have repeated requests after later ones might have modified memory.
    has_repeated: bool,
    /// Whether any request that modifies memory has succeeded.
    has_changed_memory: bool,
    /// The number of reconnect attempts since the last reply, not counting MOVED replies.
    attempts: u32,
    /// When we last sent a request or received a reply.
    last_progress: Instant,
    /// When the current series of failures began. The timeout for reconnecting and resending counts
    /// from here.
    broken_since: Option<Instant>,
    /// The number of requests that we have started to send, not counting resends.
    started: u64,
    /// With replication, the requests that must be retried on another replica. The flag says
    /// whether this replica might have executed the request.
    unfinished: Vec<(OutgoingRequest<'a>, bool)>,
    /// With replication, whether we have given up on this replica because its connection failed.
    /// Nothing more is sent to it.
    has_left_replica: bool,
}

/// A request that has been assigned its ID and is waiting for a reply.
#[derive(Debug)]
struct InFlight<'a> {
    id: u64,
    request: OutgoingRequest<'a>,
    /// Whether the server might have received the complete request on the current connection.
    is_sent: bool,
    /// Whether the server might have executed the request on an earlier connection.
    may_be_done: bool,
}

impl<'p, 'a, W: Iterator<Item = OutgoingRequest<'a>>> Pipeline<'p, 'a, W> {
    pub(crate) fn new(mut connection: PooledConnection<'p>, mut work: W) -> Self {
        let next = work.next();
        let first_write = next.as_ref().and_then(OutgoingRequest::large_write);
        if first_write.is_some_and(|(_, data)| data.len() >= PART_OF_LONG_WRITE) {
            connection.expect_large_writes();
        }
        Pipeline {
            connection,
            next,
            work,
            in_flight: VecDeque::new(),
            to_resend: VecDeque::new(),
            moved: Vec::new(),
            postponed: Vec::new(),
            postponed_for: None,
            writes_paused_at: None,
            window: SendWindow::default(),
            paused_above: None,
            send_error: None,
            failure: None,
            has_repeated: false,
            has_changed_memory: false,
            attempts: 0,
            last_progress: Instant::now(),
            broken_since: None,
            started: 0,
            unfinished: Vec::new(),
            has_left_replica: false,
        }
    }

    /// Creates a pipeline that takes over a single request after its first attempt failed with
    /// `error`. `is_sent` says whether the server might have received the request.
    pub(crate) fn resuming(
        connection: PooledConnection<'p>,
        work: W,
        (id, request): (u64, OutgoingRequest<'a>),
        is_sent: bool,
        error: CallError,
        sink: &mut impl ReplySink,
    ) -> Self {
        let mut pipeline = Pipeline::new(connection, work);
        let (request_len, reply_len) = request.frame_lens();
        pipeline.window.add(request_len, reply_len);
        pipeline.in_flight.push_back(InFlight {
            id,
            request,
            is_sent,
            may_be_done: false,
        });
        pipeline.handle_error(error, 0, sink);
        pipeline
    }

    /// Returns the connection pool of this pipeline's server.
    pub(crate) fn pool(&self) -> &'p Pool {
        self.connection.pool()
    }

    /// Returns the error that made the pipeline fail, if any.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Returns the error to report for the pipeline's `index`-th request, which didn't get a
    /// successful reply.
    ///
    /// This refines the pipeline's overall failure: a request that was never sent, or that doesn't
    /// modify memory, certainly had no effect.
    pub(crate) fn failure_of(&self, index: u64, modifies: bool) -> Error {
        let failure = self
            .failure
            .clone()
            .expect("a pipeline without a failure has all replies");
        match failure {
            failure if index >= self.started || !modifies => failure.of_unsent_request(),
            // A reply arrived but couldn't be decoded, so the request might have been executed.
            Error::Protocol(_) => self.pool().label().partly_done(failure),
            failure => failure,
        }
    }

    /// Whether any of this pipeline's requests has modified memory, or might have.
    pub(crate) fn may_have_changed_memory(&self) -> bool {
        self.has_changed_memory
            || self
                .failure
                .as_ref()
                .is_some_and(|failure| failure.outcome() == Outcome::Unknown)
            || self
                .unfinished
                .iter()
                .any(|(request, may_be_done)| request.modifies && *may_be_done)
    }

    /// Whether a read might have been repeated after a later request had modified memory.
    pub(crate) fn has_repeated(&self) -> bool {
        self.has_repeated
    }

    /// Stops starting new requests. We still receive the replies to the requests in flight.
    pub(crate) fn stop(&mut self) {
        self.next = None;
    }

    fn next_to_send(&self) -> Option<&OutgoingRequest<'a>> {
        if self.has_left_replica || !self.postponed.is_empty() {
            return None;
        }
        if let Some(entry) = self.to_resend.front() {
            return Some(&entry.request);
        }
        if !self.moved.is_empty() {
            return None;
        }
        self.next.as_ref()
    }

    fn take_next_to_send(&mut self) -> Option<InFlight<'a>> {
        if let Some(entry) = self.to_resend.pop_front() {
            return Some(entry);
        }
        let mut request = self.next.take()?;
        self.next = self.work.next();
        self.started += 1;
        if self.pool().is_replicated() {
            request.retry_id = Some(self.pool().retry_ids().next());
        }
        Some(InFlight {
            id: self.connection.next_id(),
            request,
            is_sent: false,
            may_be_done: false,
        })
    }

    /// Sends requests until the send window is full, or until we have sent [`MAX_TURN`] bytes and
    /// it is another server's turn.
    pub(crate) fn send_turn(&mut self) {
        if self.send_error.is_none()
            && let Err(error) = self.send_while_possible()
        {
            self.stop_sending(error);
        }
    }

    fn send_while_possible(&mut self) -> Result<(), CallError> {
        let oldest = self.in_flight.front().map(|entry| &entry.request);
        if let Some(request) = oldest.or(self.next_to_send()) {
            let timeout = self.timeout(request);
            self.connection.set_socket_timeout(timeout)?;
        }
        if self.connection.is_blocked() {
            // Once all earlier requests are answered, the server is sure to read this one.
            if self.in_flight.len() == 1 {
                self.connection.flush()?;
            } else {
                self.connection.flush_without_blocking()?;
            }
        }
        if self
            .paused_above
            .is_some_and(|max| self.in_flight.len() > max)
        {
            return Ok(());
        }
        self.paused_above = None;
        let mut sent = 0;
        while !self.connection.is_blocked() {
            let Some(request) = self.next_to_send() else {
                return self.connection.flush();
            };
            if !self.can_send(request) {
                self.paused_above = Some(self.in_flight.len() / 2);
                return self.connection.flush();
            }
            if sent >= MAX_TURN {
                return self.connection.flush();
            }
            let (request_len, reply_len) = request.frame_lens();
            sent += request_len;
            self.send_one(request_len, reply_len)?;
        }
        Ok(())
    }

    /// Whether `request` can join the requests in flight, or has to wait for some of their replies.
    fn can_send(&self, request: &OutgoingRequest<'_>) -> bool {
        let (request_len, reply_len) = request.frame_lens();
        let is_too_deep = request.is_scattered
            && self.in_flight.len() >= PIPELINE_DEPTH
            && self.pool().is_replicated();
        let max_bytes = if self.pool().is_replicated() {
            SMALL_WINDOW
        } else {
            LARGE_WINDOW
        };
        self.window.admits(request_len, reply_len, max_bytes)
            && self.connection.has_space_for(request)
            && !is_too_deep
    }

    /// Returns the ID of the newest modifying request in flight.
    fn last_change(&self) -> Option<u64> {
        let last = self.in_flight.iter().rfind(|entry| entry.request.modifies);
        last.map(|entry| entry.id)
    }

    /// Handles a failure to send.
    ///
    /// If the connection was lost, we first drain the replies that have already arrived. The last
    /// of them might be the error frame of a server that is shutting down, which tells us that the
    /// remaining requests weren't executed and are safe to resend.
    fn stop_sending(&mut self, error: CallError) {
        match error {
            CallError::Lost(_) => self.send_error = Some(error),
            error => self.reconnect_and_resend(error),
        }
    }

    fn send_one(&mut self, request_len: usize, reply_len: usize) -> Result<(), CallError> {
        let mut entry = self
            .take_next_to_send()
            .expect("the caller checked that there is one");
        if entry.request.modifies && self.connection.has_progress_record() {
            entry.request.follows = self.last_change();
        }
        let could_deadlock = self.window.could_deadlock(request_len, reply_len);
        self.window.add(request_len, reply_len);
        self.in_flight.push_back(entry);
        let entry = self.in_flight.back_mut().expect("pushed above");
        // Set this before sending. Frames are buffered, so this one might reach the server even if
        // the send fails.
        entry.is_sent = true;
        if could_deadlock {
            self.connection
                .send_without_blocking(entry.id, &entry.request)?;
        } else {
            self.connection.send(entry.id, &entry.request)?;
        }
        self.last_progress = Instant::now();
        Ok(())
    }

    /// Whether the pipeline can't send anything more until it has received a reply or reconnected.
    pub(crate) fn must_wait(&self) -> bool {
        let has_sent_all = self.paused_above.is_some()
            || self.connection.is_blocked()
            || self.next_to_send().is_none();
        self.send_error.is_some() || (self.awaits_reply_or_retry() && has_sent_all)
    }

    /// Whether the caller should call [`Pipeline::receive_one`] now. Besides when we must wait,
    /// that is if a reply has arrived while we keep many bytes for resending, which it lets us
    /// free.
    pub(crate) fn should_receive(&mut self) -> bool {
        self.must_wait()
            || (self.window.request_bytes > SMALL_WINDOW && self.connection.has_input())
    }

    /// Returns the socket on which [`Pipeline::receive_one`] would wait for a reply, if any.
    pub(crate) fn awaited_socket(&mut self) -> Option<&mut Connection> {
        if self.in_flight.is_empty() {
            return None;
        }
        Some(self.connection.socket())
    }

    /// Whether the pipeline still has requests to send or replies to receive.
    pub(crate) fn is_open(&self) -> bool {
        self.send_error.is_some() || self.awaits_reply_or_retry() || self.next_to_send().is_some()
    }

    /// Whether the pipeline has nothing to send for now, and none of its bytes are held back.
    pub(crate) fn has_sent_all(&self) -> bool {
        self.next_to_send().is_none() && !self.connection.is_blocked()
    }

    /// Whether all that is left to do is to wait for the snapshot that has paused our writes.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        self.writes_paused_at.is_some() && self.in_flight.is_empty()
    }

    fn awaits_reply_or_retry(&self) -> bool {
        !self.in_flight.is_empty() || !self.moved.is_empty() || !self.postponed.is_empty()
    }

    /// Waits for the next reply and delivers it to `sink`, or handles the failure. `index` tells
    /// the sink which of the call's pipelines the reply came from.
    pub(crate) fn receive_one(&mut self, index: usize, sink: &mut impl ReplySink) {
        let Some(first) = self.in_flight.front() else {
            let send_error = self.send_error.take();
            if !self.moved.is_empty() {
                self.reconnect_and_resend(moved_error());
            } else if let Some(error) = send_error {
                self.reconnect_and_resend(error);
            } else if let Some(began) = self.writes_paused_at.take() {
                self.resend_after_snapshot(began);
            } else if let Some(error) = self.postponed_for.take() {
                self.resend_postponed(error);
            }
            return;
        };
        let deadline = self.deadline(&first.request);
        match self
            .connection
            .receive_into(first.id, &first.request, deadline, sink)
        {
            // This read has overtaken an earlier request, so we discard its result and repeat it.
            Ok(_) if !first.request.modifies && !self.postponed.is_empty() => {
                self.postpone_oldest()
            }
            Ok(received) => {
                self.pool().health().record_reply();
                let request = self.complete_oldest();
                self.has_changed_memory |= request.modifies;
                self.has_repeated |= !self.postponed.is_empty();
                if !self.moved.is_empty() {
                    self.keep_order(&request);
                }
                let Some(received) = received else { return };
                let body = checked_body(self.pool(), &request, self.connection.body(&received));
                if let Err(error) = body.and_then(|body| sink.deliver(index, request.tag, body)) {
                    self.fail_after_reply(error, request.modifies);
                }
            }
            Err(error) => self.handle_error(error, index, sink),
        }
    }

    /// Handles the failure of the oldest request in flight, or of the whole connection.
    fn handle_error(&mut self, error: CallError, index: usize, sink: &mut impl ReplySink) {
        let (status, message) = match error {
            CallError::Rejected { status, message } if !self.connection.is_closed_by_server() => {
                (status, message)
            }
            error => return self.reconnect_and_resend(error),
        };
        if self.pool().is_replicated() && is_for_other_replica(status) {
            self.pool()
                .retry_ids()
                .advance_past(self.connection.block_clock());
            let mut request = self.complete_oldest();
            if status == Status::RetryExpired {
                request.retry_id = None;
            }
            self.unfinished.push((request, status == Status::Unknown));
            return;
        }
        let has_record = self.connection.has_progress_record();
        let mut entry = self.pop_oldest();
        entry.is_sent = false;
        if status == Status::Moved {
            // MOVED doesn't undo the parts that the server applied before it restarted.
            entry.may_be_done &= has_record;
            self.moved.push(entry);
            return;
        }
        if status == Status::Paused {
            self.writes_paused_at.get_or_insert_with(Instant::now);
            self.postponed.push(entry);
            return;
        }
        // With a progress record, UNKNOWN means that the request has stopped at a block that is
        // unavailable for now, and that we can resume it there.
        let is_interrupted = status == Status::Unknown && has_record;
        entry.may_be_done |= is_interrupted;
        self.has_repeated |= is_interrupted;
        // Without a progress record, the server doesn't hold back the changes behind this one.
        let would_reorder = entry.request.modifies && !has_record && self.last_change().is_some();
        let error = self.pool().label().rejected(status, message);
        if is_interrupted || (error.is_transient() && !would_reorder) {
            self.postponed_for.get_or_insert(error);
            self.postponed.push(entry);
            return;
        }
        // This answer is final, so the requests behind it get a new timeout.
        self.attempts = 0;
        self.broken_since = None;
        // An earlier attempt might have applied a part of the request. The server caches no reply
        // for that, whether it has restarted or was interrupted.
        let error = if entry.may_have_modified() && has_record {
            error.into_unknown(self.pool().label())
        } else {
            error
        };
        if let Err(error) = sink.reject(index, entry.request.tag, error) {
            self.fail(error);
        }
    }

    /// Handles a server that executed a request after rejecting earlier ones with MOVED. That
    /// happens if the server was being moved to another machine, and the move is cancelled.
    /// Resending the earlier requests would now reorder them, so we fail instead, unless all
    /// requests involved are reads.
    #[cold]
    fn keep_order(&mut self, executed: &OutgoingRequest<'_>) {
        if executed.modifies || self.moved.iter().any(|entry| entry.request.modifies) {
            let moved = std::mem::take(&mut self.moved);
            let reason = "it has rejected a part of the call during a cancelled move";
            self.drop_and_fail(moved, self.pool().label().unavailable(reason));
        }
    }

    fn postpone_oldest(&mut self) {
        let entry = self.pop_oldest();
        self.postponed.push(InFlight {
            is_sent: false,
            ..entry
        });
    }

    /// Pauses, and then queues the postponed requests for resending. Fails with `error` instead if
    /// the client doesn't wait, or the timeout has passed.
    fn resend_postponed(&mut self, error: Error) {
        let outages = self.pool().outages();
        let mut entries = std::mem::take(&mut self.postponed);
        entries.extend(self.to_resend.drain(..));
        // A linked request might only have been rejected because its predecessor was.
        let is_under_way =
            entries[0].request.follows.is_some() || entries.iter().any(InFlight::may_have_modified);
        if self.failure.is_some() || !(is_under_way || outages.waits_after(&error)) {
            return self.drop_and_fail(entries, error);
        }
        let began = *self.broken_since.get_or_insert_with(Instant::now);
        match outages.pause(began, &error) {
            Ok(true) => self.to_resend.extend(entries),
            Ok(false) => self.drop_and_fail(entries, error),
            Err(cancelled) => self.drop_and_fail(entries, cancelled.into()),
        }
    }

    /// Waits until the server resumes the writes that it paused at `began`, and then queues the
    /// postponed requests for resending.
    #[cold]
    fn resend_after_snapshot(&mut self, began: Instant) {
        let failure = match self.failure.clone() {
            Some(failure) => Some(failure),
            None => match self.connection.resume_writes(began) {
                Ok(()) => None,
                Err(CallError::Rejected {
                    status: Status::Paused,
                    message,
                }) => Some(self.pool().label().rejected(Status::Paused, message)),
                Err(error) => {
                    self.broken_since = None;
                    return self.reconnect_and_resend(error);
                }
            },
        };
        self.postponed_for = None;
        self.broken_since = None;
        let mut entries = std::mem::take(&mut self.postponed);
        entries.extend(self.to_resend.drain(..));
        if let Some(error) = failure {
            return self.drop_and_fail(entries, error);
        }
        for mut entry in entries {
            // No replica has seen this retry ID, which would probably count as expired by now.
            if self.pool().is_replicated() {
                entry.request.retry_id = Some(self.pool().retry_ids().next());
            }
            self.to_resend.push_back(entry);
        }
    }

    /// Fails the pipeline without resending `entries`. The outcome is unknown if an earlier attempt
    /// of one of them might have modified memory.
    fn drop_and_fail(&mut self, entries: Vec<InFlight<'a>>, error: Error) {
        if entries.iter().any(InFlight::may_have_modified) {
            self.fail(error.into_unknown(self.pool().label()));
        } else {
            self.fail(error);
        }
    }

    /// Returns how long `request` or its reply can stall.
    fn timeout(&self, request: &OutgoingRequest<'_>) -> Duration {
        let timeout = self.pool().timeout();
        if self.pool().is_replicated() {
            return timeout.min(replica_timeout(request));
        }
        timeout
    }

    /// Returns the deadline for the reply to `request`, which is the oldest one in flight.
    ///
    /// The deadline is always a little in the future. This thread might have been busy with other
    /// servers for a long time, and the reply could already be waiting in the socket.
    fn deadline(&self, request: &OutgoingRequest<'_>) -> TransferDeadline {
        let timeout = self.timeout(request);
        TransferDeadline::since(self.last_progress, timeout)
            .not_before(Instant::now() + MAX_GRACE.min(timeout / 8))
    }

    /// Removes the oldest request in flight after its reply has arrived, and resets the reconnect
    /// timeout.
    fn complete_oldest(&mut self) -> OutgoingRequest<'a> {
        self.attempts = 0;
        self.broken_since = None;
        self.pop_oldest().request
    }

    /// Like [`Pipeline::complete_oldest`], but doesn't reset the reconnect timeout. We use this for
    /// MOVED replies, so that we don't retry forever during a move that never finishes.
    fn pop_oldest(&mut self) -> InFlight<'a> {
        let entry = self
            .in_flight
            .pop_front()
            .expect("a reply belongs to a request in flight");
        let (request_len, reply_len) = entry.request.frame_lens();
        self.window.remove(request_len, reply_len);
        self.last_progress = Instant::now();
        entry
    }

    /// Fails the pipeline because the server reported success, but we can't use its reply.
    ///
    /// If the request modified memory, the outcome is unknown. That takes precedence over any
    /// earlier failure.
    fn fail_after_reply(&mut self, error: Error, modifies: bool) {
        if !modifies {
            return self.fail(error);
        }
        self.fail(self.pool().label().unknown(error.to_string()));
    }

    /// Fails the pipeline, so that it starts no new requests. If it has already failed, we keep the
    /// first error, unless the new one has an unknown outcome.
    fn fail(&mut self, error: Error) {
        if self.failure.is_none() || error.outcome() == Outcome::Unknown {
            self.failure = Some(error);
        }
        self.stop();
    }

    /// Handles a failed connection or a moving server: reconnects and queues the unanswered
    /// requests for resending, or fails the pipeline if that isn't possible. Afterwards, nothing is
    /// in flight.
    fn reconnect_and_resend(&mut self, error: CallError) {
        // After a MOVED reply, the connection itself is intact, so we can still close its session
        // cleanly.
        if !is_moved(&error) {
            self.connection.mark_broken();
        }
        self.window = SendWindow::default();
        self.paused_above = None;
        self.send_error = None;
        self.writes_paused_at = None;
        if self.pool().is_replicated() {
            return self.leave_replica(&error);
        }
        let is_unexecuted = is_leaving(&error);
        while let Some(mut entry) = self.in_flight.pop_back() {
            if entry.is_sent && !is_unexecuted {
                entry.may_be_done = true;
            }
            entry.is_sent = false;
            self.to_resend.push_front(entry);
        }
        self.to_resend.extend(self.moved.drain(..));
        self.to_resend.extend(self.postponed.drain(..));
        self.postponed_for = None;
        self.to_resend
            .make_contiguous()
            .sort_by_key(|entry| entry.id);
        if let Err(error) = self.reconnect(error) {
            if self.to_resend.iter().any(InFlight::may_have_modified) {
                // The server closes the session's connection when it settles it, so no other call
                // must be using that one.
                self.connection.mark_broken();
                let session = Abandoned::Session(self.connection.session());
                self.pool().abandoned().add(&[session]);
            }
            self.to_resend.clear();
            self.fail(error);
        }
    }

    /// Gives up on this replica after its connection has failed or the call was cancelled. All
    /// unanswered requests are set aside, so that the caller can retry them on other replicas.
    fn leave_replica(&mut self, error: &CallError) {
        self.has_left_replica = true;
        let is_unexecuted = is_leaving(error);
        let oldest_first = self
            .postponed
            .drain(..)
            .chain(self.in_flight.drain(..))
            .chain(self.to_resend.drain(..));
        for entry in oldest_first {
            let may_be_done = entry.is_sent && !is_unexecuted;
            self.unfinished.push((entry.request, may_be_done));
        }
        if matches!(error, CallError::Cancelled(_)) {
            // `combined_result` makes the outcome unknown if any of these requests modifies memory.
            self.fail(Error::Cancelled(Outcome::Fail));
        } else {
            self.pool().health().record_failure();
        }
    }

    /// With replication, returns the requests that must be retried on another replica. Each comes
    /// with a flag that says whether this replica might have executed it.
    pub(crate) fn into_unfinished(mut self) -> impl Iterator<Item = (OutgoingRequest<'a>, bool)> {
        let has_left_replica = self.has_left_replica;
        let has_failed = self.failure.is_some();
        let rest = self
            .next
            .take()
            .into_iter()
            .chain(self.work)
            .filter(move |_| has_left_replica && !has_failed);
        self.unfinished
            .into_iter()
            .chain(rest.map(|request| (request, false)))
    }

    /// Tries to reconnect until the timeout. Succeeds only if the requests in `to_resend` can be
    /// sent on the new connection without the risk of executing one twice.
    fn reconnect(&mut self, error: CallError) -> Result<(), Error> {
        let pool = self.pool();
        let timeout = self.pool().timeout();
        let may_be_done = self.to_resend.iter().any(InFlight::may_have_modified);
        let is_temporary = match &error {
            CallError::Lost(_) => true,
            error if error.is_rejected(Status::Busy) => pool.outages().waits(),
            error => is_leaving(error),
        };
        if !is_temporary {
            return Err(pool.label().no_reply(error, may_be_done, timeout));
        }
        let had_record = self.connection.has_progress_record();
        let is_moved = is_moved(&error);
        let how = if may_be_done && !had_record {
            Reopen::SameProcess
        } else if !may_be_done && is_moved {
            Reopen::NewSession
        } else {
            Reopen::SameSession
        };
        let give_up = |error: Error| {
            if may_be_done {
                error.into_unknown(pool.label())
            } else {
                error
            }
        };
        // The time that it took to notice a dead connection counts toward the timeout.
        let silence = match &error {
            CallError::Lost(error) if error.kind() == ErrorKind::TimedOut => DEAD_PATH_SILENCE,
            _ => Duration::ZERO,
        };
        let mut last = pool.label().no_reply(error, false, timeout);
        // Measure the timeout from the first failure since the last reply. Otherwise, a server that
        // keeps accepting connections and then dropping them would make us retry forever.
        let began = *self.broken_since.get_or_insert(Instant::now() - silence);
        let has_cached_replies = loop {
            if !self
                .prepare_attempt(is_moved, began, &last)
                .map_err(give_up)?
            {
                return Err(give_up(last));
            }
            self.attempts += 1;
            last = match self.connection.reopen(how) {
                Ok(has_cached_replies) => break has_cached_replies,
                Err(OpenError::Permanent(error)) => return Err(give_up(error)),
                // The process with our cached replies has exited, so no further attempt could tell
                // us the outcome.
                Err(OpenError::NoListener(error)) if how == Reopen::SameProcess => {
                    return Err(give_up(error));
                }
                Err(OpenError::NoListener(error) | OpenError::TryLater(error)) => error,
            };
        };
        if !may_be_done {
            return Ok(());
        }
        // If our progress record was lost, the cached replies aren't enough, because they don't
        // cover parts that were applied before a restart.
        let is_safe = if had_record {
            self.connection.has_progress_record()
        } else {
            has_cached_replies
        };
        if !is_safe {
            return Err(pool.label().unknown(
                "the server no longer knows this client's session, or the client has a new address",
            ));
        }
        let has_reads = self.to_resend.iter().any(|entry| !entry.request.modifies);
        self.has_repeated |= has_reads || !has_cached_replies;
        Ok(())
    }

    /// Backs off before a reconnect attempt, except the first one. If the server is moving, also
    /// refreshes the server list. Returns `false` if there is no time left for another attempt.
    fn prepare_attempt(&self, is_moved: bool, began: Instant, last: &Error) -> Result<bool, Error> {
        let pool = self.pool();
        let is_in_time = match self.attempts {
            0 => true,
            attempts if is_moved => {
                pool.outages()
                    .pause_for(MOVED_BACKOFF.delay_after(attempts), began, last)?
            }
            _ => pool.outages().pause(began, last)?,
        };
        if is_in_time && is_moved {
            pool.refresh_after_moved(self.connection.address())?;
        }
        Ok(is_in_time)
    }
}

impl InFlight<'_> {
    /// Whether the request might have modified memory on an earlier connection.
    fn may_have_modified(&self) -> bool {
        self.may_be_done && self.request.modifies
    }
}

/// Whether the server reported that it is shutting down or moving. In both cases, it guarantees
/// that it didn't execute the connection's unanswered requests.
fn is_leaving(error: &CallError) -> bool {
    error.is_rejected(Status::Stopping) || error.is_rejected(Status::Moved)
}

fn is_moved(error: &CallError) -> bool {
    error.is_rejected(Status::Moved)
}

fn moved_error() -> CallError {
    CallError::Rejected {
        status: Status::Moved,
        message: "it is being moved: see `mcomp member ls`".to_owned(),
    }
}

/// Checks that a reply's body has the length that the request calls for, and returns the body.
pub(crate) fn checked_body<'b>(
    pool: &Pool,
    request: &OutgoingRequest<'_>,
    body: &'b [u8],
) -> Result<&'b [u8], Error> {
    if request.accepts_reply_len(body.len()) {
        return Ok(body);
    }
    Err(pool.label().protocol(format!(
        "its reply to a {} request has {} bytes",
        request.kind,
        body.len()
    )))
}

/// Returns how long we wait for one replica to answer `request` before we try another. The timeout
/// grows with the size of the request and its reply.
///
/// Two kinds of request start from a longer timeout. One with many ranges can cause far more work
/// than its size suggests. Accumulations are often contended, because many clients add to the same
/// few blocks.
pub(crate) fn replica_timeout(request: &OutgoingRequest<'_>) -> Duration {
    let is_slow = request.is_scattered || request.kind == Kind::Accumulate;
    let base = if is_slow {
        SLOW_REPLICA_TIMEOUT.get()
    } else {
        REPLICA_TIMEOUT.get()
    };
    base + transfer_time(request)
}

/// Returns how long `request` and its reply can take to cross a slow network.
fn transfer_time(request: &OutgoingRequest<'_>) -> Duration {
    let (request_len, reply_len) = request.frame_lens();
    Duration::from_micros((request_len + reply_len) as u64 * 1_000_000 / MIN_BYTES_PER_SECOND)
}

/// Whether a request that one replica rejected with this status might succeed on another replica.
///
/// This includes `OutOfRange`. We have already checked the bounds, so that status means that the
/// cluster was resized and this server no longer replicates the block.
pub(crate) fn is_for_other_replica(status: Status) -> bool {
    matches!(
        status,
        Status::Unavailable
            | Status::NewMemory
            | Status::Busy
            | Status::Stopping
            | Status::Moved
            | Status::Unknown
            | Status::RetryExpired
            | Status::OutOfRange
    )
}

/// The number of bytes that we can rely on the socket buffers between two machines to hold.
const SOCKET_BUFFER: usize = 16 << 10;
/// The number of bytes in flight in each direction that saturates a fast connection to a nearby
/// server. With replication, we send no more, because a failover has to retry them one by one.
pub(crate) const SMALL_WINDOW: usize = 4 << 20;
/// The maximum number of bytes in flight in each direction without replication. A call of up to
/// this size per server never waits for a reply before it has sent everything.
const LARGE_WINDOW: usize = 64 << 20;

/// Limits the number and total size of the requests in flight on one connection.
///
/// Invariant: `count <= limits::MAX_IN_FLIGHT`, because the server only caches that many replies
/// for detecting resent requests.
#[derive(Debug, Default)]
pub(crate) struct SendWindow {
    count: usize,
    request_bytes: usize,
    reply_bytes: usize,
}

impl SendWindow {
    /// Whether a request with these request and reply sizes fits into a window of `max_bytes` in
    /// each direction. If nothing is in flight, any request does.
    pub(crate) fn admits(&self, request_len: usize, reply_len: usize, max_bytes: usize) -> bool {
        let requests = self.request_bytes + request_len;
        let replies = self.reply_bytes + reply_len;
        self.count == 0
            || (self.count < limits::MAX_IN_FLIGHT && requests.max(replies) <= max_bytes)
    }

    /// Whether we could deadlock if we blocked while sending a request with these sizes.
    ///
    /// A server doesn't read requests while it is blocked sending a reply. If we were blocked
    /// sending a request at the same time, both sides would wait forever. That can't happen if all
    /// outstanding replies fit into the socket buffers, or if all unanswered requests do.
    pub(crate) fn could_deadlock(&self, request_len: usize, reply_len: usize) -> bool {
        let requests = self.request_bytes + request_len;
        let replies = self.reply_bytes + reply_len;
        self.count > 0 && requests.min(replies) > SOCKET_BUFFER
    }

    /// Accounts for a request that is being sent.
    pub(crate) fn add(&mut self, request_len: usize, reply_len: usize) {
        self.count += 1;
        self.request_bytes += request_len;
        self.reply_bytes += reply_len;
    }

    /// Releases a request's share of the window when its reply has arrived.
    pub(crate) fn remove(&mut self, request_len: usize, reply_len: usize) {
        assert!(self.count > 0, "a reply without a request");
        self.count -= 1;
        self.request_bytes -= request_len;
        self.reply_bytes -= reply_len;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(request_len: usize, reply_len: usize) -> usize {
        let mut window = SendWindow::default();
        while window.admits(request_len, reply_len, SMALL_WINDOW) {
            window.add(request_len, reply_len);
        }
        window.count
    }

    #[test]
    fn only_large_requests_together_with_large_replies_could_deadlock() {
        let mut window = SendWindow::default();
        assert!(!window.could_deadlock(1 << 20, 1 << 20));
        window.add(64, 1 << 20);
        assert!(!window.could_deadlock(64, 1 << 20));
        assert!(window.could_deadlock(17 << 10, 48));
        window.remove(64, 1 << 20);
        window.add(1 << 20, 48);
        assert!(!window.could_deadlock(1 << 20, 48));
        assert!(window.could_deadlock(64, 17 << 10));
    }

    #[test]
    fn a_window_is_bounded_in_frames_and_bytes() {
        assert_eq!(fill(64, 48), limits::MAX_IN_FLIGHT);
        assert_eq!(fill(64, 256 << 10), 16);
        assert_eq!(fill(256 << 10, 48), 16);
        assert_eq!(
            fill(5 << 20, 48),
            1,
            "one request may be larger than the window"
        );
    }
}
