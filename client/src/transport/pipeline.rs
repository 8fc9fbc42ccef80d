//! The requests of one call to one server, several of them in flight at a time.
//!
//! Reconnects when the connection breaks. Requests in flight are resent under their old ids if that
//! is safe:
//! - the request does not modify memory,
//! - or the server still has the replies of the session,
//! - or its segment has the progress record of the session, and the request is an accumulation,
//! - or it reported while stopping that it did not execute the request.
//!
//! MOVED says that a request was not executed, now or earlier. The pipeline then receives the other
//! replies, and follows the server. Without MOVED, a request that may have been executed stays with
//! its address, unless it has a progress record.
//!
//! Otherwise the pipeline fails, with an unknown outcome if a request that modifies memory was
//! sent. Each wait for progress ends after [`Options::timeout`](crate::Options::timeout).
//!
//! With replicated blocks the pipeline does not reconnect: other replicas get the requests that it
//! leaves unfinished.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mcomp_net::{CallError, Cancellation, Cancelled};
use mcomp_wire::{Kind, Status, limits};

use crate::transport::pool::{OpenError, Pool, PooledConnection, REPLICA_TIMEOUT, Reopen};
use crate::transport::request::{OutgoingRequest, ReplySink};
use crate::{Error, Outcome};

/// A write of this size is probably a part of a long one.
const PART_OF_LONG_WRITE: usize = 256 << 10;
/// Bytes that are sent to one server before it is the next server's turn.
const MAX_TURN: usize = 512 << 10;
/// Minimum speed at which a replica receives a request and forwards it to others, for timeouts.
const MIN_BYTES_PER_SECOND: u64 = 512 << 10;
/// Timeout of a replica that was too slow for the request before. It exceeds that of an operation
/// in a server. With the short one, the clients of an overloaded block would leave each replica
/// before its reply, and so keep the block overloaded.
///
/// Other replicas get the short one, also after many failures. The first one that is back from a
/// restart may lose each round against a busy home server.
pub(crate) const SLOW_REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests to one server.
///
/// - `in_flight` holds what was sent on the present connection, oldest first. Replies arrive in
///   this order.
/// - `to_resend` holds what was in flight when a connection broke, oldest first. It is sent before
///   `next` and `work`.
/// - `moved` holds what got MOVED on the present connection, oldest first. No new request follows
///   these there.
/// - `window` counts exactly `in_flight`.
#[derive(Debug)]
pub(crate) struct Pipeline<'p, 'a, W> {
    connection: PooledConnection<'p>,
    work: W,
    next: Option<OutgoingRequest<'a>>,
    in_flight: VecDeque<InFlight<'a>>,
    to_resend: VecDeque<InFlight<'a>>,
    moved: Vec<InFlight<'a>>,
    window: SendWindow,
    /// Set when the window is full: nothing is sent while more requests than this are in flight. So
    /// small requests leave in large groups.
    paused_above: Option<usize>,
    /// Error that ended sending on the present connection. Replies may still arrive.
    send_error: Option<CallError>,
    failure: Option<Error>,
    /// Whether a request that modifies memory succeeded.
    has_changed_memory: bool,
    /// Reconnects since the last reply.
    attempts: u32,
    /// Time of the last request sent or reply received.
    last_progress: Instant,
    /// Time of the first break since the last reply.
    broken_since: Option<Instant>,
    /// Number of requests taken from `work`.
    started: u64,
    /// With replicas: requests that another replica must get, and whether this one may have
    /// executed them.
    unfinished: Vec<(OutgoingRequest<'a>, bool)>,
    /// With replicas: the connection broke, so nothing more is sent.
    is_abandoned: bool,
}

/// A request with its id.
#[derive(Debug)]
struct InFlight<'a> {
    id: u64,
    request: OutgoingRequest<'a>,
    /// Whether the server may have received all of it on the present connection.
    is_sent: bool,
    /// Whether the server may have executed it on an earlier connection.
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
            window: SendWindow::default(),
            paused_above: None,
            send_error: None,
            failure: None,
            has_changed_memory: false,
            attempts: 0,
            last_progress: Instant::now(),
            broken_since: None,
            started: 0,
            unfinished: Vec::new(),
            is_abandoned: false,
        }
    }

    /// Continues with a request that got MOVED, or whose connection broke with `error`. `is_sent`:
    /// the server may have received it.
    pub(crate) fn resuming(
        connection: PooledConnection<'p>,
        work: W,
        id: u64,
        request: OutgoingRequest<'a>,
        is_sent: bool,
        error: CallError,
    ) -> Self {
        let mut pipeline = Pipeline::new(connection, work);
        pipeline.in_flight.push_back(InFlight {
            id,
            request,
            is_sent,
            may_be_done: false,
        });
        pipeline.reconnect_and_resend(error);
        pipeline
    }

    /// Connections to the server of this pipeline.
    pub(crate) fn pool(&self) -> &'p Pool {
        self.connection.pool()
    }

    /// Error that ended the pipeline early.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Error for request number `index` of this pipeline, which has no successful reply.
    ///
    /// A request that was never sent, or does not modify memory, certainly had no effect.
    pub(crate) fn failure_of(&self, index: u64, modifies: bool) -> Error {
        let failure = self
            .failure
            .clone()
            .expect("a pipeline without a failure has all replies");
        match failure {
            Error::Unknown(error) if index >= self.started || !modifies => {
                Error::Unavailable(error)
            }
            Error::Cancelled(_) if index >= self.started || !modifies => {
                Error::Cancelled(Outcome::Fail)
            }
            // The reply arrived and cannot be decoded, so the request may have been executed.
            Error::Protocol(_) if index < self.started && modifies => {
                self.pool().label().partly_done(failure)
            }
            failure => failure,
        }
    }

    /// Whether the pipeline may have changed memory.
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

    /// Stops taking new requests. Replies to those in flight are still received.
    pub(crate) fn stop(&mut self) {
        self.next = None;
    }

    fn next_to_send(&self) -> Option<&OutgoingRequest<'a>> {
        if self.is_abandoned {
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

    /// Sends requests until the window is full or [`MAX_TURN`] is reached.
    pub(crate) fn send_turn(&mut self) {
        let is_paused = self
            .paused_above
            .is_some_and(|max| self.in_flight.len() > max);
        if self.send_error.is_some() || is_paused {
            return;
        }
        self.paused_above = None;
        let mut sent = 0;
        while let Some(request) = self.next_to_send() {
            let (request_len, reply_len) = request.frame_lens();
            let has_space = self.connection.has_space_for(request);
            if !self.window.admits(request_len, reply_len) || !has_space {
                self.paused_above = Some(self.in_flight.len() / 2);
                break;
            }
            if sent >= MAX_TURN {
                break;
            }
            sent += request_len;
            if let Err(error) = self.send_one(request_len, reply_len) {
                return self.stop_sending(error);
            }
        }
        if let Err(error) = self.connection.flush() {
            self.stop_sending(error);
        }
    }

    /// Handles an error of sending.
    ///
    /// If the connection was lost, replies that arrived before are still received. The last of them
    /// may be the error frame of a stopping server, which says that the other requests were not
    /// executed.
    fn stop_sending(&mut self, error: CallError) {
        match error {
            CallError::Lost(_) => self.send_error = Some(error),
            error => self.reconnect_and_resend(error),
        }
    }

    fn send_one(&mut self, request_len: usize, reply_len: usize) -> Result<(), CallError> {
        let entry = self
            .take_next_to_send()
            .expect("the caller checked that there is one");
        self.window.add(request_len, reply_len);
        self.in_flight.push_back(entry);
        let entry = self.in_flight.back_mut().expect("pushed above");
        // Set before sending, because the frame may leave with any of the frames around it.
        entry.is_sent = true;
        self.connection.send(entry.id, &entry.request)?;
        self.last_progress = Instant::now();
        Ok(())
    }

    /// Whether the only possible progress is a reply.
    pub(crate) fn must_wait(&self) -> bool {
        let has_sent_all = self.paused_above.is_some() || self.next_to_send().is_none();
        self.send_error.is_some() || (self.awaits_reply_or_move() && has_sent_all)
    }

    /// Whether requests have to be sent, or replies have to be received.
    pub(crate) fn is_open(&self) -> bool {
        self.send_error.is_some() || self.awaits_reply_or_move() || self.next_to_send().is_some()
    }

    fn awaits_reply_or_move(&self) -> bool {
        !self.in_flight.is_empty() || !self.moved.is_empty()
    }

    /// Waits for one reply and delivers it. `index` identifies this pipeline to the sink.
    pub(crate) fn receive_one(&mut self, index: usize, sink: &mut impl ReplySink) {
        let deadline = self.deadline();
        let Some(first) = self.in_flight.front() else {
            let send_error = self.send_error.take();
            if !self.moved.is_empty() {
                self.reconnect_and_resend(moved_error());
            } else if let Some(error) = send_error {
                self.reconnect_and_resend(error);
            }
            return;
        };
        match self
            .connection
            .receive_into(first.id, &first.request, deadline, sink)
        {
            Ok(received) => {
                self.pool().health().record_reply();
                let request = self.take_oldest();
                self.has_changed_memory |= request.modifies;
                if !self.moved.is_empty() {
                    self.keep_order(&request);
                }
                let Some(received) = received else { return };
                let body = checked_body(self.pool(), &request, self.connection.body(&received));
                if let Err(error) = body.and_then(|body| sink.deliver(index, request.tag, body)) {
                    self.fail_after_reply(error, request.modifies);
                }
            }
            Err(CallError::Rejected { status, .. })
                if !self.connection.is_closed_by_server()
                    && self.pool().is_replicated()
                    && is_for_other_replica(status) =>
            {
                self.pool()
                    .retry_ids()
                    .advance_past(self.connection.block_clock());
                let mut request = self.take_oldest();
                let may_be_done = status == Status::Unknown;
                if status == Status::RetryExpired {
                    request.retry_id = None;
                }
                self.unfinished.push((request, may_be_done));
            }
            Err(CallError::Rejected {
                status: Status::Moved,
                ..
            }) if !self.connection.is_closed_by_server() => {
                let entry = self.pop_oldest();
                self.moved.push(InFlight {
                    is_sent: false,
                    may_be_done: entry.has_parts_done(),
                    ..entry
                });
            }
            Err(CallError::Rejected { status, message })
                if !self.connection.is_closed_by_server() =>
            {
                let error = self.pool().label().rejected(status, message);
                if first.request.is_resumable() {
                    return self.resend_or_fail(error);
                }
                self.take_oldest();
                self.fail(error);
            }
            Err(error) => self.reconnect_and_resend(error),
        }
    }

    /// Gives up the requests that got MOVED if the server has executed a later one, unless all of
    /// them only read.
    #[cold]
    fn keep_order(&mut self, executed: &OutgoingRequest<'_>) {
        if executed.modifies || self.moved.iter().any(|entry| entry.request.modifies) {
            self.moved.clear();
            self.fail(
                self.pool()
                    .label()
                    .unavailable("it has rejected a part of the call during a cancelled move"),
            );
        }
    }

    /// Handles the rejection of an accumulation, which is alone in flight. A server that has just
    /// started may accept it soon.
    fn resend_or_fail(&mut self, mut error: Error) {
        let pool = self.pool();
        let entry = self
            .in_flight
            .pop_front()
            .expect("a reply belongs to a request in flight");
        self.window = SendWindow::default();
        let deadline = *self.broken_since.get_or_insert_with(Instant::now) + pool.timeout();
        if error.is_transient() {
            match pause(deadline, pool.cancellation()) {
                Ok(true) => {
                    self.to_resend.push_front(InFlight {
                        is_sent: false,
                        ..entry
                    });
                    return;
                }
                Ok(false) => {}
                Err(cancelled) => error = cancelled.into(),
            }
        }
        // An earlier server may have finished some parts.
        self.fail(if entry.may_be_done {
            error.into_unknown(pool.label())
        } else {
            error
        });
    }

    /// Deadline of the oldest request in flight.
    ///
    /// Its reply may have arrived while this thread served other pipelines, so there is always some
    /// time to receive it.
    fn deadline(&self) -> Instant {
        let mut timeout = self.pool().timeout();
        if self.pool().is_replicated()
            && let Some(first) = self.in_flight.front()
        {
            timeout = timeout.min(replica_timeout(&first.request));
        }
        (self.last_progress + timeout).max(Instant::now() + timeout / 8)
    }

    /// Removes the oldest request in flight, whose reply has arrived.
    fn take_oldest(&mut self) -> OutgoingRequest<'a> {
        self.attempts = 0;
        self.broken_since = None;
        self.pop_oldest().request
    }

    /// Like [`Pipeline::take_oldest`], for a reply that does not end the time for reconnects.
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

    /// Ends the pipeline after a successful reply that cannot be used.
    ///
    /// If the request modified memory, its unknown outcome replaces an earlier failure.
    fn fail_after_reply(&mut self, error: Error, modifies: bool) {
        if !modifies {
            return self.fail(error);
        }
        self.failure = None;
        self.fail(self.pool().label().unknown(error.to_string()));
    }

    /// Keeps the first failure, and stops taking new requests.
    fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
        self.stop();
    }

    /// Reconnects, or ends the pipeline. Afterwards nothing is in flight.
    fn reconnect_and_resend(&mut self, error: CallError) {
        // A connection that has all replies can still end its session.
        if !is_moved(&error) {
            self.connection.mark_broken();
        }
        self.window = SendWindow::default();
        self.paused_above = None;
        self.send_error = None;
        if self.pool().is_replicated() && !matches!(error, CallError::Cancelled(_)) {
            return self.abandon(&error);
        }
        let is_undone = is_leaving(&error);
        while let Some(mut entry) = self.in_flight.pop_back() {
            if entry.is_sent && !is_undone {
                entry.may_be_done = true;
            }
            entry.is_sent = false;
            self.to_resend.push_front(entry);
        }
        while let Some(entry) = self.moved.pop() {
            self.to_resend.push_front(entry);
        }
        if let Err(error) = self.reconnect(error) {
            self.to_resend.clear();
            // An unknown outcome replaces an earlier failure.
            if error.outcome() == Outcome::Unknown {
                self.failure = None;
            }
            self.fail(error);
        }
    }

    /// Leaves all requests to other replicas.
    fn abandon(&mut self, error: &CallError) {
        self.pool().health().record_failure();
        self.is_abandoned = true;
        let is_undone = is_leaving(error);
        let entries = self.in_flight.drain(..).chain(self.to_resend.drain(..));
        self.unfinished
            .extend(entries.map(|entry| (entry.request, entry.is_sent && !is_undone)));
    }

    /// With replicas: requests that another replica must get, each with whether this one may have
    /// executed it.
    pub(crate) fn into_unfinished(mut self) -> impl Iterator<Item = (OutgoingRequest<'a>, bool)> {
        let is_abandoned = self.is_abandoned;
        let has_failed = self.failure.is_some();
        let rest = self
            .next
            .take()
            .into_iter()
            .chain(self.work)
            .filter(move |_| is_abandoned && !has_failed);
        self.unfinished
            .into_iter()
            .chain(rest.map(|request| (request, false)))
    }

    fn reconnect(&mut self, error: CallError) -> Result<(), Error> {
        let pool = self.pool();
        let timeout = self.pool().timeout();
        let may_be_done = self
            .to_resend
            .iter()
            .any(|entry| entry.may_be_done && entry.request.modifies);
        if !matches!(error, CallError::Lost(_)) && !is_leaving(&error) {
            return Err(pool.label().no_reply(error, may_be_done, timeout));
        }
        let is_resumable = self
            .to_resend
            .iter()
            .all(|entry| entry.request.is_resumable());
        let needs_record = is_resumable && self.connection.has_progress_record();
        let is_moved = is_moved(&error);
        let how = if may_be_done && !needs_record {
            Reopen::SameProcess
        } else if !may_be_done && is_moved {
            Reopen::NewSession
        } else {
            Reopen::SameSession
        };
        let mut last = pool.label().no_reply(error, may_be_done, timeout);
        // Measured from the first break: a server that accepts the request and closes the
        // connection makes no progress.
        let deadline = *self.broken_since.get_or_insert_with(Instant::now) + timeout;
        loop {
            match self.prepare_attempt(is_moved, deadline) {
                Ok(true) => {}
                Ok(false) => return Err(last),
                Err(error) if may_be_done => return Err(error.into_unknown(pool.label())),
                Err(error) => return Err(error),
            }
            self.attempts += 1;
            let error = match self.connection.reopen(how) {
                Ok(_) if !may_be_done => return Ok(()),
                Ok(_) if needs_record && self.connection.has_progress_record() => return Ok(()),
                // Stored replies cannot replace a lost record, because they lack the parts of an
                // earlier server.
                Ok(true) if !needs_record => return Ok(()),
                Ok(_) => {
                    return Err(pool.label().unknown(
                        "the server was restarted before it replied, or this client has a new \
                         address",
                    ));
                }
                Err(OpenError::Permanent(error)) if !may_be_done => return Err(error),
                Err(OpenError::NoListener(error)) if needs_record => error,
                // The process that knew the session has ended, so no later attempt can find out the
                // outcome.
                Err(OpenError::Permanent(error) | OpenError::NoListener(error)) if may_be_done => {
                    return Err(error.into_unknown(pool.label()));
                }
                Err(
                    OpenError::Permanent(error)
                    | OpenError::NoListener(error)
                    | OpenError::TryLater(error),
                ) => error,
            };
            last = if may_be_done {
                pool.label().unknown(error.to_string())
            } else {
                error
            };
        }
    }

    /// Pauses between attempts, and renews the list after MOVED. Returns `false` if the deadline is
    /// too close.
    fn prepare_attempt(&self, is_moved: bool, deadline: Instant) -> Result<bool, Error> {
        let pool = self.pool();
        let is_in_time = match self.attempts {
            0 => true,
            attempts if is_moved => {
                pause_for(moved_delay(attempts), deadline, pool.cancellation())?
            }
            _ => pause(deadline, pool.cancellation())?,
        };
        if is_in_time && is_moved {
            pool.renew_after_moved(self.connection.address())?;
        }
        Ok(is_in_time)
    }
}

impl InFlight<'_> {
    /// Whether an earlier server may have finished some parts. MOVED does not take them back.
    fn has_parts_done(&self) -> bool {
        self.may_be_done && self.request.is_resumable()
    }
}

/// Whether a server reported that it stops or moves, and that it did not execute the requests of
/// the connection without a reply.
fn is_leaving(error: &CallError) -> bool {
    matches!(
        error,
        CallError::Rejected {
            status: Status::Stopping | Status::Moved,
            ..
        }
    )
}

fn is_moved(error: &CallError) -> bool {
    matches!(
        error,
        CallError::Rejected {
            status: Status::Moved,
            ..
        }
    )
}

fn moved_error() -> CallError {
    CallError::Rejected {
        status: Status::Moved,
        message: "it is being moved: see `mcomp member ls`".to_owned(),
    }
}

/// Delay after this many attempts have met a move that is not decided. It starts short, because it
/// adds to the pause of the move.
fn moved_delay(attempts: u32) -> Duration {
    Duration::from_millis(fastrand::u64(2..=3) << attempts.min(4))
}

/// Sleeps 10 to 100 ms, so that many clients do not reconnect at the same instant. Returns `false`
/// without sleeping if the deadline is too close.
pub(crate) fn pause(deadline: Instant, cancellation: &Cancellation) -> Result<bool, Cancelled> {
    pause_for(
        Duration::from_millis(fastrand::u64(10..=100)),
        deadline,
        cancellation,
    )
}

fn pause_for(
    pause: Duration,
    deadline: Instant,
    cancellation: &Cancellation,
) -> Result<bool, Cancelled> {
    let is_in_time = Instant::now() + pause < deadline;
    if is_in_time {
        cancellation.sleep(pause)?;
    }
    Ok(is_in_time)
}

/// Returns the body of a reply if its length fits the request.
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

/// Timeout of one replica, for a request. The length of a scattered request says little about its
/// work.
///
/// Each accumulation gets the long timeout too, because many clients often add to the same few
/// blocks.
pub(crate) fn replica_timeout(request: &OutgoingRequest<'_>) -> Duration {
    let (request_len, reply_len) = request.frame_lens();
    let is_slow = request.is_scattered || request.kind == Kind::Accumulate;
    let base = if is_slow {
        SLOW_REPLICA_TIMEOUT
    } else {
        REPLICA_TIMEOUT
    };
    base + Duration::from_micros(
        (request_len + reply_len) as u64 * 1_000_000 / MIN_BYTES_PER_SECOND,
    )
}

/// Whether another replica may execute a request that one replica rejected with this status. With
/// OUT_OF_RANGE, the cluster has another size than the client knows.
pub(crate) fn is_for_other_replica(status: Status) -> bool {
    matches!(
        status,
        Status::Unavailable
            | Status::Busy
            | Status::Stopping
            | Status::Moved
            | Status::Unknown
            | Status::RetryExpired
            | Status::OutOfRange
    )
}

/// Bytes that the socket buffers between two machines can always hold.
const SOCKET_BUFFER: usize = 16 << 10;
/// Maximum bytes in flight in each direction: enough for a fast connection, and little enough for
/// many of them.
const MAX_IN_FLIGHT: usize = 4 << 20;

/// Number and size of the requests in flight on one connection.
///
/// The limits prevent a deadlock. A server replies in order, and reads no request while it is
/// blocked in sending a reply. If the client were blocked in sending a request at that time, both
/// would wait forever. So either all outstanding replies fit into the socket buffers and the server
/// never blocks, or all unanswered requests fit and the client never blocks.
///
/// - `count <= limits::MAX_IN_FLIGHT`, because the server stores the replies of no more requests.
/// - With several frames in flight, `request_bytes <= SOCKET_BUFFER` or
///   `reply_bytes <= SOCKET_BUFFER`.
#[derive(Debug, Default)]
pub(crate) struct SendWindow {
    count: usize,
    request_bytes: usize,
    reply_bytes: usize,
}

impl SendWindow {
    /// Whether frames of these lengths fit now. A single request always fits, because a server
    /// reads all of it before it replies.
    pub(crate) fn admits(&self, request_len: usize, reply_len: usize) -> bool {
        let requests = self.request_bytes + request_len;
        let replies = self.reply_bytes + reply_len;
        self.count == 0
            || (self.count < limits::MAX_IN_FLIGHT
                && requests.max(replies) <= MAX_IN_FLIGHT
                && requests.min(replies) <= SOCKET_BUFFER)
    }

    /// Counts a request that is sent.
    pub(crate) fn add(&mut self, request_len: usize, reply_len: usize) {
        debug_assert!(
            self.admits(request_len, reply_len),
            "{request_len} and {reply_len} bytes into {self:?}"
        );
        self.count += 1;
        self.request_bytes += request_len;
        self.reply_bytes += reply_len;
    }

    /// Counts a request out when its reply has arrived.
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
        while window.admits(request_len, reply_len) {
            window.add(request_len, reply_len);
        }
        window.count
    }

    #[test]
    fn large_requests_and_large_replies_never_mix() {
        let mut window = SendWindow::default();
        window.add(64, 1 << 20);
        assert!(window.admits(64, 1 << 20));
        assert!(!window.admits(17 << 10, 48));
        window.remove(64, 1 << 20);
        window.add(1 << 20, 48);
        assert!(window.admits(1 << 20, 48));
        assert!(!window.admits(64, 17 << 10));
    }

    #[test]
    fn a_window_is_bounded_in_frames_and_bytes() {
        assert_eq!(fill(64, 48), limits::MAX_IN_FLIGHT);
        assert_eq!(fill(64, 256 << 10), 16);
        assert_eq!(fill(256 << 10, 48), 16);
        assert_eq!(
            fill(1 << 20, 1 << 20),
            1,
            "one request may be as large as the protocol allows"
        );
    }
}
