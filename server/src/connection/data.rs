//! Executes data requests, which read or modify the memory.
//!
//! A request that modifies memory takes effect at most once, because a duplicate is answered from
//! the session's reply cache, or after a restart resumed from its progress record. Replicated
//! blocks instead deduplicate requests themselves, by retry ID.
//!
//! A request can carry a *generation*, which identifies its allocation, and a fencing token. Both
//! are issued through the metadata log, so this server may have to catch up with the log before it
//! can validate them.

use std::time::Instant;

use mcomp_net::{ReceivedFrame, Stream, begin_frame};
use mcomp_shm::Progress;
use mcomp_wire::meta::Fence;
use mcomp_wire::replica::{BlockFence, RetryId};
use mcomp_wire::timeouts::{CATCH_UP_TIMEOUT, FENCE_TIMEOUT, LATE_FENCE_TIMEOUT};
use mcomp_wire::{Generation, HEADER_LEN, Header, Malformed, Request, Role, Status, flags, limits};

use super::{ConnectionEnd, ServedConnection};
use crate::connections::ConnectionGuard;
use crate::context::{Rights, ServerContext};
use crate::counters::ConnectionCounters;
use crate::memory::{self, CheckItem, ConnectionMemory, DataError, RequestError};
use crate::replica::{Replicas, Requester};
use crate::session::reply_cache::{CachedReply, Lookup};
use crate::session::waiting_client::WaitingClient;

/// We split `FENCE_TIMEOUT` into this many steps, and check before each step whether the server's
/// memory has moved to another process.
const FENCE_WAIT_STEPS: u32 = 25;

/// The optional fields that precede the body of a data request. Flags in the header say which of
/// them are present.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Prefix {
    pub(super) fence: Option<Fence>,
    pub(super) generation: Option<Generation>,
    pub(super) retry_id: Option<Attempt>,
    /// The ID of the modifying request that must be complete before this one starts.
    pub(super) follows: Option<u64>,
}

/// A request's retry ID, by which replicas deduplicate it, and whether some replica might already
/// have executed the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    id: RetryId,
    is_repeated: bool,
}

/// A parsed data request, with everything that is needed to validate and deduplicate it.
#[derive(Clone, Copy)]
pub(super) struct DataRequest<'a> {
    pub(super) header: &'a Header,
    pub(super) request: &'a Request<'a>,
    pub(super) rights: Rights,
    pub(super) retry_id: Option<Attempt>,
    /// Where to send keepalives, if the request can wait for a slow link between replicas.
    pub(super) stream: Option<&'a Stream>,
}

impl ServedConnection {
    /// Executes a data request and queues its reply.
    pub(super) fn handle_data(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        let header = frame.header;
        if self.context.segment.is_closed() {
            self.context.wait_for_memory_report();
        }
        let (prefix, request) = match parse(&header, self.input.body(frame)) {
            Ok(parsed) => parsed,
            Err(error) => {
                self.reject(header, malformed_status(&error), &error.to_string());
                return Ok(());
            }
        };
        let Prefix {
            fence,
            generation,
            retry_id,
            follows,
        } = prefix;
        // Replicated blocks don't need the reply cache, because they remember results by retry ID.
        let is_cached =
            self.session_id.is_some() && request.modifies() && self.context.replicas.is_none();
        if is_cached {
            match self.replies.find(header.request_id) {
                Lookup::NotExecuted => {}
                Lookup::Cached(reply) => return self.repeat_reply(header, Some(reply.clone())),
                Lookup::Evicted => return self.repeat_reply(header, None),
            }
        }
        if let Some(fence) = fence {
            wait_for_serial(&self.context, fence.number, &mut self.gave_up_waiting_at);
        }
        for generation in generation.into_iter().chain(request.newest_generation()) {
            wait_for_serial(
                &self.context,
                generation.get(),
                &mut self.gave_up_waiting_at,
            );
        }
        let rights = self.rights(generation, fence);
        if let (Request::Read { addr, .. }, Some(span)) =
            (request, self.zero_copy_span(&header, &request, rights))
        {
            return self.send_from_segment(header, addr, span, rights);
        }
        if self.context.replicas.is_some()
            && let Some(write) = self.deferrable_write(&header, &request, rights, retry_id)
        {
            self.begin_deferred(header, write);
            return Ok(());
        }
        if !self.out.make_room(max_reply_len(&request)) {
            if is_cached {
                self.replies.remember_rejection(header.request_id);
            }
            self.reject_buffers(header);
            return Ok(());
        }
        let mut reservation = None;
        if self.might_pause() && can_be_paused(&request, rights, retry_id) {
            if !self.is_paused {
                reservation = self.context.cuts.reserve_shadow(&request);
            }
            if reservation.is_none() {
                // This only ends its borrow of `self`.
                drop(reservation);
                if is_cached {
                    self.replies.remember_rejection(header.request_id);
                }
                self.pause_writes(header);
                return Ok(());
            }
        }
        let started = self.context.oplog.is_some().then(Instant::now);
        let record = self.progress_record.filter(|_| is_cached);
        let progress = record.map(|record| Progress {
            record,
            request: header.request_id,
            follows,
        });
        let out = &mut self.out.bytes;
        let at = begin_frame(out);
        let (status, was_executed) = execute(
            &self.context,
            &self.guard,
            DataRequest {
                header: &header,
                request: &request,
                rights,
                retry_id,
                stream: Some(&self.stream),
            },
            ConnectionMemory {
                staging: self.staging.as_deref(),
                progress,
            },
            &mut self.counters,
            out,
        );
        drop(reservation);
        if status == Status::Paused {
            self.is_paused = true;
        }
        if !was_executed
            && matches!(
                status,
                Status::Busy | Status::Unavailable | Status::NewMemory
            )
            && self.context.is_stopping()
        {
            // The request was waiting for something and was interrupted by the shutdown. If we send
            // no reply, the client resends the request to the server that succeeds us.
            out.truncate(at);
            return Err(ConnectionEnd::Stopping);
        }
        if is_cached {
            if was_executed {
                let body = &out[at + HEADER_LEN..];
                self.replies.remember(header.request_id, status, body);
            } else {
                self.replies.remember_rejection(header.request_id);
            }
        }
        if was_executed
            && request.modifies()
            && self.context.replicas.is_none()
            && self.context.waiters.has_any()
        {
            self.context.wake_waiters(&request);
        }
        if let (Some(log), Some(started)) = (&self.context.oplog, started) {
            log.log(self.guard.id, &request, status, started.elapsed());
        }
        self.encoder
            .frame(out, at, self.context.reply_header(&header, status));
        self.replies_to_data = true;
        Ok(())
    }

    /// Returns the access rights of a request that carries this allocation generation and fencing
    /// token. The requests of a restore bypass both checks.
    pub(super) fn rights(&self, generation: Option<Generation>, fence: Option<Fence>) -> Rights {
        match self.role {
            Role::Admin | Role::Node if self.context.segment.is_restoring() => Rights::Restorer,
            _ => Rights::Client {
                generation,
                fence,
                known: self.context.metadata.fences.known(),
                newest_token: self.context.metadata.fences.serial(),
            },
        }
    }

    /// Answers a duplicate request with its cached reply, or with an error if that reply has been
    /// evicted.
    fn repeat_reply(
        &mut self,
        header: Header,
        reply: Option<CachedReply>,
    ) -> Result<(), ConnectionEnd> {
        let stored = reply
            .as_ref()
            .and_then(|reply| Some((reply.status, reply.body.bytes()?)));
        let Some((status, body)) = stored else {
            self.reject(
                header,
                Status::ResultLost,
                "this request was executed before, and its reply is lost",
            );
            return Ok(());
        };
        if !self.out.make_room(body.len()) {
            // Send the queued replies first. On its own, a cached reply is small enough not to need
            // any buffer budget.
            self.flush()?;
            self.out.make_room(body.len());
        }
        let at = begin_frame(&mut self.out.bytes);
        self.out.bytes.extend_from_slice(body);
        let header = self.context.reply_header(&header, status);
        self.encoder.frame(&mut self.out.bytes, at, header);
        self.replies_to_data = true;
        Ok(())
    }
}

/// Whether we can pause this request when a snapshot is short of memory. We never pause a retry
/// that another replica might have executed, because the result that deduplicates it could expire.
fn can_be_paused(request: &Request<'_>, rights: Rights, retry_id: Option<Attempt>) -> bool {
    let is_running = retry_id.is_some_and(|attempt| attempt.is_repeated);
    request.modifies() && !is_running && !matches!(rights, Rights::Restorer)
}

/// Waits until this server has applied the log entry that issued `number`, which is an allocation
/// generation or a fencing token. Returns after a timeout in any case, and the request is then
/// rejected when it is validated.
#[inline]
pub(super) fn wait_for_serial(
    context: &ServerContext,
    number: u64,
    gave_up_waiting_at: &mut Option<Instant>,
) {
    if !context.metadata.fences.has_applied(number) {
        wait_for_lagging_log(context, number, gave_up_waiting_at);
    }
}

/// The slow path of [`wait_for_serial`]. If a server without replicas fails to catch up with the
/// log, we record the time in `gave_up_waiting_at`, so that the other requests of the same burst
/// don't each wait for the full timeout again.
#[cold]
fn wait_for_lagging_log(
    context: &ServerContext,
    number: u64,
    gave_up_waiting_at: &mut Option<Instant>,
) {
    context.metadata.hurry();
    if gave_up_waiting_at.is_some_and(|at| at.elapsed() < FENCE_TIMEOUT.get()) {
        return;
    }
    let fences = &context.metadata.fences;
    for _ in 0..FENCE_WAIT_STEPS {
        // Once the memory has moved to another process, no more log entries are applied here.
        if context.moves.check_after_decision().is_err() {
            return;
        }
        if fences.wait_for_serial(number, FENCE_TIMEOUT.get() / FENCE_WAIT_STEPS) {
            return;
        }
    }
    if context.replicas.is_none() && !context.metadata.catch_up(LATE_FENCE_TIMEOUT.get()) {
        *gave_up_waiting_at = Some(Instant::now());
    }
}

/// Executes a data request, counts it and appends the body of its reply to `out`. Returns the
/// reply's status, and whether the request was executed rather than rejected beforehand.
#[inline(always)]
pub(super) fn execute(
    context: &ServerContext,
    guard: &ConnectionGuard,
    data: DataRequest<'_>,
    memory: ConnectionMemory<'_>,
    counters: &mut ConnectionCounters,
    out: &mut Vec<u8>,
) -> (Status, bool) {
    let DataRequest {
        header,
        request,
        rights,
        ..
    } = data;
    execute_admitted(
        context,
        guard,
        header,
        request,
        rights,
        out,
        |rights, out| {
            let _pin = context.pin(request)?;
            let check_item =
                |generation| context.metadata.fences.check_generation(generation, guard);
            if let Some(replicas) = &context.replicas {
                let data = DataRequest { rights, ..data };
                let executed =
                    execute_replicated(context, guard, replicas, data, check_item, counters, out);
                if executed.is_err() && matches!(rights, Rights::Client { fence: Some(_), .. }) {
                    // A block might have refused the fencing token because we lag behind the log.
                    context.metadata.hurry();
                }
                return executed;
            }
            let executed = context
                .memory
                .execute(request, memory, check_item, counters, out);
            // We have noted this on admission, but a new allocation might have been zeroed since.
            if matches!(
                rights,
                Rights::Client {
                    generation: None,
                    ..
                }
            ) && request.modifies()
            {
                // This can't fail, because the admission has reserved the memory.
                let _ = context.memory.note_plain_writes(request);
            }
            // Some errors count as not executed, so that they aren't cached and the client can
            // resend the request. `Malformed` usually means that a write through the staging buffer
            // failed, and can be resent with its bytes inline. `Busy` means that the request found
            // a block unavailable before it changed anything. `Unknown` means that it found one
            // later, so only a progress record makes resending safe.
            executed.map_err(|error| match error.status {
                Status::Malformed | Status::Busy => DataError::NotExecuted(error),
                Status::Unknown if memory.progress.is_some() => DataError::NotExecuted(error),
                _ => DataError::Executed(error),
            })
        },
    )
}

/// Executes a request on replicated blocks and counts it.
///
/// Never inlined, because its stack frame is large, and stack pages that a connection's thread has
/// touched stay resident while it is idle.
#[inline(never)]
fn execute_replicated(
    context: &ServerContext,
    guard: &ConnectionGuard,
    replicas: &Replicas,
    data: DataRequest<'_>,
    check_item: impl CheckItem,
    counters: &mut ConnectionCounters,
    out: &mut Vec<u8>,
) -> Result<(), DataError> {
    let DataRequest {
        header,
        request,
        rights,
        retry_id,
        stream,
    } = data;
    let is_admissible = &|| context.can_readmit(guard, header, request, rights);
    let client = stream.map(|stream| WaitingClient {
        stream,
        busy: &guard.busy,
        is_admissible,
    });
    let body = out.len();
    loop {
        let requester =
            requester(rights, retry_id, request, replicas).map_err(DataError::NotExecuted)?;
        let requester = Requester {
            client,
            ..requester
        };
        match replicas.execute(request, requester, check_item, out) {
            Ok(()) => break,
            // The client sent no retry ID, and the block rejected the ID that we generated as too
            // old. We have now learned the block's clock, so try again with a newer ID.
            Err(error) if retry_id.is_none() && error.status == Status::RetryExpired => {
                out.truncate(body)
            }
            Err(error) => return Err(DataError::Executed(error)),
        }
    }
    memory::count(request, counters);
    Ok(())
}

/// Collects what the replicas need to execute a request: its retry ID, its fencing token, and the
/// log position at which we validated it. Generates a retry ID if the client sent none. Fails if
/// this server is shutting down.
pub(super) fn requester(
    rights: Rights,
    retry_id: Option<Attempt>,
    request: &Request<'_>,
    replicas: &Replicas,
) -> Result<Requester<'static>, RequestError> {
    if replicas.is_draining() {
        return Err(RequestError::new(
            Status::Unavailable,
            "this server is stopping: try another replica",
        ));
    }
    if let Some(attempt) = retry_id {
        replicas.check_retry_id(attempt.id, request)?;
    }
    let is_repeated = retry_id.is_some_and(|attempt| attempt.is_repeated);
    let retry_id = retry_id.map_or_else(|| replicas.new_retry_id(), |attempt| attempt.id);
    let of_block = |fence: Fence| BlockFence {
        id: fence.id.as_u64_pair().1,
        number: replicas.log_number(fence.number),
    };
    let (generation, fence, known, newest_token) = match rights {
        Rights::Restorer => (None, None, None, 0),
        Rights::Client {
            generation,
            fence,
            known,
            newest_token,
        } => (
            generation,
            fence,
            Some(replicas.log_number(known)),
            newest_token,
        ),
    };
    let is_owned = generation.or(request.newest_generation()).is_some();
    Ok(Requester {
        client: None,
        retry_id,
        is_repeated,
        fence: fence.map(of_block).unwrap_or_default(),
        known,
        newest_token: replicas.log_number(newest_token),
        is_owned,
        writes_by_handle: generation.is_some(),
    })
}

/// Checks that the request is currently allowed, and if so, calls `execute` to append the body of
/// its reply. Meanwhile the connection is marked as busy, so that other threads can wait for the
/// request to finish. Returns the reply's status, and whether the request was executed.
#[inline(always)]
pub(super) fn execute_admitted(
    context: &ServerContext,
    guard: &ConnectionGuard,
    header: &Header,
    request: &Request<'_>,
    rights: Rights,
    out: &mut Vec<u8>,
    execute: impl FnOnce(Rights, &mut Vec<u8>) -> Result<(), DataError>,
) -> (Status, bool) {
    let body = out.len();
    guard.busy.begin();
    let mut admitted = context
        .admit(guard, header, request, rights)
        .map(|()| rights);
    if matches!(&admitted, Err(DataError::NotExecuted(error)) if error.status == Status::Moved) {
        admitted = admit_after_decision(context, guard, header, request, rights);
    }
    if matches!(&admitted, Err(DataError::NotExecuted(error)) if error.status == Status::Fenced) {
        admitted = admit_after_catching_up(context, guard, header, request, rights);
    }
    let result = admitted.and_then(|rights| execute(rights, out));
    guard.busy.end();
    match result {
        Ok(()) => (Status::Ok, true),
        Err(error) => {
            out.truncate(body);
            error.reply(out, &context.counters)
        }
    }
}

/// Re-checks a request that was rejected because the memory is being moved to another process.
/// First waits briefly for the metadata log to commit or cancel the move.
#[cold]
#[inline(never)]
fn admit_after_decision(
    context: &ServerContext,
    guard: &ConnectionGuard,
    header: &Header,
    request: &Request<'_>,
    rights: Rights,
) -> Result<Rights, DataError> {
    // Don't count as busy while we wait, because the move's final copy pass can't start until all
    // running requests have finished.
    guard.busy.end();
    let decided = context.moves.check_after_decision();
    guard.busy.begin();
    decided.map_err(DataError::NotExecuted)?;
    context.admit(guard, header, request, rights)?;
    Ok(rights)
}

/// Re-checks a request that was rejected because of a lease, after catching up with the metadata
/// log. If this server lags behind, that lease may have expired long ago. Returns the rights with
/// the updated log position.
#[cold]
#[inline(never)]
fn admit_after_catching_up(
    context: &ServerContext,
    guard: &ConnectionGuard,
    header: &Header,
    request: &Request<'_>,
    mut rights: Rights,
) -> Result<Rights, DataError> {
    let fences = &context.metadata.fences;
    // A revoked fencing token never becomes valid again, so catching up wouldn't help in that case.
    if let Rights::Client {
        fence,
        known,
        newest_token,
        ..
    } = &mut rights
        && !fence.is_some_and(|fence| fences.is_stale(fence))
    {
        // Don't count as busy while we catch up, because applying new fencing tokens waits for all
        // running requests and would therefore wait for us.
        guard.busy.end();
        let has_caught_up = context.metadata.catch_up(CATCH_UP_TIMEOUT.get());
        guard.busy.begin();
        if !has_caught_up && context.replicas.is_some() {
            let message = "the memory was leased, and this server cannot confirm that it still \
                           is: try another replica";
            return Err(DataError::NotExecuted(RequestError::new(
                Status::Unavailable,
                message,
            )));
        }
        *known = fences.known();
        *newest_token = fences.serial();
    }
    context.admit(guard, header, request, rights)?;
    Ok(rights)
}

/// Returns an upper bound on the size of the reply's body, allowing for error messages from the
/// request or from the items of a batch.
fn max_reply_len(request: &Request<'_>) -> usize {
    let of_items = if let Request::Batch(_) = request {
        limits::MAX_BATCH_ERROR_TEXTS
    } else {
        0
    };
    request.reply_len() as usize + of_items + limits::MAX_MESSAGE
}

/// Parses a data request. Always inlined, because the call would add 3 % to the instruction count
/// of a small request.
#[inline(always)]
pub(super) fn parse<'a>(
    header: &Header,
    mut body: &'a [u8],
) -> Result<(Prefix, Request<'a>), Malformed> {
    let mut prefix = Prefix::default();
    if header.flags & flags::FENCED != 0 {
        let (fence, rest) = Fence::parse(body)?;
        prefix.fence = Some(fence);
        body = rest;
    }
    if header.flags & flags::OWNED != 0 {
        let (generation, rest) = Generation::parse(body)?;
        prefix.generation = Some(generation);
        body = rest;
    }
    if header.flags & flags::RETRY_ID != 0 {
        let (id, rest) = RetryId::parse(body)?;
        let is_repeated = header.flags & flags::REPEATED != 0;
        prefix.retry_id = Some(Attempt { id, is_repeated });
        body = rest;
    }
    if header.flags & flags::FOLLOWS != 0 {
        let (id, rest) = body.split_first_chunk().ok_or(Malformed::Short)?;
        prefix.follows = Some(u64::from_le_bytes(*id));
        body = rest;
    }
    Ok((prefix, Request::parse(header.kind, body)?))
}

fn malformed_status(error: &Malformed) -> Status {
    match error {
        Malformed::TooLarge { .. } | Malformed::TooMany { .. } => Status::TooLarge,
        _ => Status::Malformed,
    }
}
