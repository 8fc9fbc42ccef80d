//! Executes data requests on an unreplicated segment.
//!
//! This module converts the addresses in requests into offsets in the segment. A write's ranges are
//! all checked before any byte is modified, so a request that doesn't fit is rejected as a whole.
//! Each block is updated atomically, but a request that spans several blocks is not atomic. The
//! items of a batch succeed or fail individually.
//!
//! If the session has a progress record, a modifying request is *resumable*: when the client
//! resends it after a restart, we apply only the blocks that our predecessor didn't.

use std::sync::Arc;

use mcomp_shm::{
    BlockError, Execution, Limiter, Margin, NoMemory, NotResumable, Progress, Segment,
    SegmentWriter, Selection, Span, Staging, StreamError, StreamPosition, Torn, tightest_capacity,
};
use mcomp_wire::control::memory::{MemoryReport, no_room};
use mcomp_wire::{
    Access, AccessRanges, Accumulation, AtomicReply, BLOCK_SIZE, BatchItems, Cas16Reply,
    Corrections, DecodedRanges, Generation, Kind, OutOfRange, Ranges, Request, Resumable, Space,
    Status, StridedRange, emit_reply_item, limits,
};

use crate::counters::{ConnectionCounters, LiveCounters};

/// This server's part of the cluster's address space.
#[derive(Clone, Debug)]
pub(crate) struct Memory {
    segment: Arc<Segment>,
    space: Space,
    /// The cluster address of the segment's first byte.
    first: u64,
}

/// The per-connection shared memory that a request can use: the staging buffer for large writes,
/// and the record that tracks how much of a modifying request has been applied.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnectionMemory<'a> {
    pub(crate) staging: Option<&'a Staging>,
    pub(crate) progress: Option<Progress>,
}

// A request is applied in parts of at most one block, and its progress record must be able to count
// them all. Each range contributes its whole blocks and at most two partial ones.
const _: () = assert!(
    2 * limits::MAX_RANGES + limits::MAX_SPAN as usize / mcomp_shm::BLOCK_BYTES
        <= Progress::MAX_PARTS
);

/// An error reply to a request. This normally means that the request had no effect; [`Status`]
/// lists the exceptions.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub(crate) status: Status,
    pub(crate) message: String,
    /// The logical clock of a replicated block that rejected the request's retry ID as too old. The
    /// client must choose later IDs above this value.
    pub(crate) clock: Option<u64>,
}

/// A callback that checks whether the allocation that a batch item refers to, identified by its
/// generation, still exists.
pub(crate) trait CheckItem: Fn(Generation) -> Result<(), RequestError> + Copy {}

impl<F: Fn(Generation) -> Result<(), RequestError> + Copy> CheckItem for F {}

/// An error from a data request. The variant determines whether the reply is cached for retries.
#[derive(Debug)]
pub(crate) enum DataError {
    /// The request was rejected before it was executed, so a retry might succeed.
    NotExecuted(RequestError),
    /// The request was executed and failed, so a retry gets the same reply.
    Executed(RequestError),
}

impl RequestError {
    pub(crate) fn new(status: Status, message: impl Into<String>) -> RequestError {
        RequestError {
            status,
            message: message.into(),
            clock: None,
        }
    }

    /// Appends the body of the error reply to `out`.
    pub(crate) fn emit(&self, out: &mut Vec<u8>) {
        if self.status == Status::RetryExpired {
            out.extend_from_slice(&self.clock.unwrap_or_default().to_le_bytes());
        }
        out.extend_from_slice(self.message.as_bytes());
    }

    /// Appends the body of the error reply to `out`, counts the rejection and returns its status.
    pub(crate) fn reply(&self, out: &mut Vec<u8>, counters: &LiveCounters) -> Status {
        self.emit(out);
        counters.count_status(self.status);
        self.status
    }
}

impl From<OutOfRange> for RequestError {
    fn from(error: OutOfRange) -> RequestError {
        RequestError::new(Status::OutOfRange, error.to_string())
    }
}

impl From<NoMemory> for RequestError {
    #[cold]
    fn from(error: NoMemory) -> RequestError {
        RequestError::new(
            Status::Full,
            no_room(error.needed_bytes, &[machine_report()]),
        )
    }
}

/// Describes the memory that this machine has left for an on-demand segment.
pub(crate) fn machine_report() -> MemoryReport {
    let machine = mcomp_pager::host_name();
    let Some(capacity) = tightest_capacity(Margin::Wide) else {
        let limit = "an unreadable /proc/meminfo".to_owned();
        return MemoryReport {
            machine,
            limit,
            ..MemoryReport::default()
        };
    };
    MemoryReport {
        machine,
        limit: match &capacity.limiter {
            Limiter::Machine => "its RAM".to_owned(),
            cgroup => cgroup.to_string(),
        },
        limit_bytes: capacity.total_bytes,
        free_bytes: capacity.free_bytes,
        room_bytes: capacity.room_for_data(Margin::Wide),
        ..MemoryReport::default()
    }
}

impl DataError {
    /// Appends the body of the error reply to `out`, and counts the rejection. Returns the status,
    /// and whether the request was executed.
    pub(crate) fn reply(self, out: &mut Vec<u8>, counters: &LiveCounters) -> (Status, bool) {
        let (error, was_executed) = match self {
            DataError::NotExecuted(error) => (error, false),
            DataError::Executed(error) => (error, true),
        };
        (error.reply(out, counters), was_executed)
    }
}

impl Memory {
    /// Wraps the segment of server `id`.
    pub(crate) fn new(segment: Arc<Segment>, space: Space, id: u32) -> Memory {
        Memory {
            segment,
            space,
            first: u64::from(id) * space.k(),
        }
    }

    /// Records which blocks a request without a generation is about to write by plain address, so
    /// that snapshots never omit them. On demand, this also reserves their memory.
    #[inline]
    pub(crate) fn note_plain_writes(&self, request: &Request<'_>) -> Result<(), NoMemory> {
        let note = |addr, len| match self.span(addr, len) {
            Ok(span) => self
                .segment
                .use_by_address(span.offset() / BLOCK_SIZE..span.end().div_ceil(BLOCK_SIZE)),
            // A range outside of our memory will be rejected when we execute the request.
            Err(_) => Ok(()),
        };
        match request.access().writes {
            AccessRanges::None => {}
            AccessRanges::One(addr, len) => note(addr, len)?,
            AccessRanges::Batch(batch, _) => {
                for item in batch.items().filter(|item| item.generation.is_none()) {
                    self.note_plain_writes(&item.request())?;
                }
            }
            writes => {
                for (addr, len) in writes.iter() {
                    note(addr, len)?;
                }
            }
        }
        Ok(())
    }

    /// Executes a request, counts it and appends the body of its reply to `out`. On error, `out`
    /// may contain a partial reply, which the caller must remove.
    #[inline]
    pub(crate) fn execute(
        &self,
        request: &Request<'_>,
        own: ConnectionMemory<'_>,
        check_item: impl CheckItem,
        counters: &mut ConnectionCounters,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let execution = match own.progress {
            Some(progress) => match self.segment.begin_execution(progress) {
                Ok(execution) => Some(execution),
                Err(reason) => return Err(not_resumable(reason)),
            },
            None => None,
        };
        let resumable = execution.as_ref();
        let executed = match *request {
            Request::Batch(batch) => {
                self.batch(batch, resumable, check_item, counters, out)?;
                if let Some(execution) = execution {
                    execution.complete();
                }
                return Ok(());
            }
            Request::WriteStaged { addr, len, at } => {
                self.write_staged(addr, len, at, own.staging, resumable)
            }
            Request::Atomic { .. } | Request::Cas16 { .. } => {
                match resumable {
                    Some(execution) if execution.is_repeated() => {
                        repeat_atomic_reply(request, execution, out)?
                    }
                    _ => self.execute_rare(request, resumable, out)?,
                }
                // We never mark an atomic as complete, so that its progress word keeps saying
                // whether it has changed the memory. If it hasn't, we can simply execute it again.
                count_item(request, counters);
                return Ok(());
            }
            _ => self.execute_item(request, resumable, out),
        };
        executed.map_err(|error| maybe_partial(error, request))?;
        if let Some(execution) = execution {
            execution.complete();
        }
        count_item(request, counters);
        Ok(())
    }

    /// Executes a request of any kind that is allowed inside a batch.
    #[inline(always)]
    fn execute_item(
        &self,
        request: &Request<'_>,
        execution: Option<&Execution<'_>>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        match *request {
            Request::Read { addr, len } => self.read(addr, len, out),
            Request::Write { addr, data } => self.write(&mut None, execution, addr, data),
            _ => self.execute_rare(request, execution, out),
        }
    }

    fn execute_rare(
        &self,
        request: &Request<'_>,
        execution: Option<&Execution<'_>>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let writer = || self.segment.writer_for(execution);
        match *request {
            Request::Fill { addr, len, byte } => {
                let span = self.span(addr, len)?;
                writer()
                    .fill(span, byte)
                    .map_err(|error| self.block_error(error))
            }
            Request::Copy { from, to, len, .. } => {
                let from = self.span(from, len)?;
                let to = self.span(to, len)?;
                writer()
                    .copy(from, to)
                    .map_err(|error| self.block_error(error))
            }
            Request::Compare { addr, data } => {
                let span = self.span(addr, data.len() as u64)?;
                let first = self
                    .segment
                    .compare(span, data)
                    .map_err(|error| self.block_error(error))?;
                out.extend_from_slice(&first.unwrap_or(u64::MAX).to_le_bytes());
                Ok(())
            }
            Request::Checksum { addr, len } => self.checksum(addr, len, out),
            Request::Atomic {
                addr,
                op,
                operand,
                expected,
            } => {
                let apply = |current| op.apply(current, operand, expected);
                self.atomic(&writer(), addr, apply, out)
            }
            Request::Cas16 {
                addr,
                expected,
                new,
            } => self.cas16(&writer(), addr, expected, new, out),
            Request::ReadV(ranges) => self.read_vectored(ranges, out),
            Request::WriteV(ranges, data) => self.write_vectored(ranges, data, execution),
            Request::Accumulate(accumulation, ranges, operands) => {
                self.accumulate(accumulation, ranges, operands, execution)
            }
            Request::Resumable(resumable) => self.accumulate_once(resumable),
            Request::Read { .. }
            | Request::Write { .. }
            | Request::Batch(_)
            | Request::WriteStaged { .. } => {
                unreachable!("executed by the callers; a batch contains only the first two")
            }
            Request::ReadReplica { .. } => Err(RequestError::new(
                Status::UnknownKind,
                "the blocks of this cluster have no replicas to compare: send a read",
            )),
        }
    }

    fn write_staged(
        &self,
        addr: u64,
        len: u64,
        at: u64,
        staging: Option<&Staging>,
        execution: Option<&Execution<'_>>,
    ) -> Result<(), RequestError> {
        let malformed = |message: String| RequestError::new(Status::Malformed, message);
        let span = self.span(addr, len)?;
        let staging =
            staging.ok_or_else(|| malformed("this connection has no staging buffer".to_owned()))?;
        let writer = self.segment.writer_for(execution);
        match writer.write_staged(span, staging, at as usize) {
            Ok(true) => Ok(()),
            Ok(false) => {
                let size = staging.len_bytes();
                Err(malformed(format!(
                    "the staging buffer has {size} bytes, too few for {len} bytes from {at} on"
                )))
            }
            Err(error) => Err(self.block_error(error)),
        }
    }

    #[inline]
    fn read(&self, addr: u64, len: u64, out: &mut Vec<u8>) -> Result<(), RequestError> {
        let span = self.span(addr, len)?;
        self.segment
            .read_append(span, out)
            .map_err(|error| self.block_error(error))
    }

    /// Writes `data` at `addr`. Creates a writer if `writer` is `None` and leaves it there, so that
    /// consecutive writes can share it.
    #[inline]
    fn write<'a>(
        &'a self,
        writer: &mut Option<SegmentWriter<'a>>,
        execution: Option<&'a Execution<'a>>,
        addr: u64,
        data: &[u8],
    ) -> Result<(), RequestError> {
        let span = self.span(addr, data.len() as u64)?;
        let writer = writer.get_or_insert_with(|| self.segment.writer_for(execution));
        writer
            .write(span, data)
            .map_err(|error| self.block_error(error))
    }

    /// Appends the CRC-32 of a range to `out`.
    ///
    /// Never inlined, because its stack frame contains a copy of a block, and stack pages that a
    /// connection's thread has touched stay resident while it is idle.
    #[inline(never)]
    fn checksum(&self, addr: u64, len: u64, out: &mut Vec<u8>) -> Result<(), RequestError> {
        let mut hasher = crc32fast::Hasher::new();
        self.segment
            .for_each_block(self.span(addr, len)?, |bytes| hasher.update(bytes))
            .map_err(|error| self.block_error(error))?;
        out.extend_from_slice(&hasher.finalize().to_le_bytes());
        Ok(())
    }

    fn atomic(
        &self,
        writer: &SegmentWriter<'_>,
        addr: u64,
        apply: impl Fn(u64) -> Option<u64>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let offset = self.span(addr, 8)?.offset();
        let word = self
            .segment
            .word8(offset)
            .ok_or_else(|| unaligned(addr, 8))?;
        let mut applied = false;
        let previous = writer
            .update8(word, |current| {
                let new = apply(current);
                applied = new.is_some();
                new
            })
            .map_err(|error| self.block_error(error))?;
        out.extend_from_slice(&AtomicReply { previous, applied }.emit());
        Ok(())
    }

    fn cas16(
        &self,
        writer: &SegmentWriter<'_>,
        addr: u64,
        expected: u128,
        new: u128,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let offset = self.span(addr, 16)?.offset();
        let word = self
            .segment
            .word16(offset)
            .ok_or_else(|| unaligned(addr, 16))?;
        let previous = writer
            .update16(word, |current| (current == expected).then_some(new))
            .map_err(|error| self.block_error(error))?;
        out.extend_from_slice(
            &Cas16Reply {
                previous,
                applied: previous == expected,
            }
            .emit(),
        );
        Ok(())
    }

    #[inline(never)]
    fn read_vectored(&self, ranges: Ranges<'_>, out: &mut Vec<u8>) -> Result<(), RequestError> {
        let ranges = ranges.decode();
        self.segment
            .read_selections(&self.selections(&ranges)?, out)
            .map_err(|error| self.block_error(error))
    }

    #[inline(never)]
    fn write_vectored(
        &self,
        ranges: Ranges<'_>,
        data: &[u8],
        execution: Option<&Execution<'_>>,
    ) -> Result<(), RequestError> {
        let ranges = ranges.decode();
        let selections = self.selections(&ranges)?;
        self.reject_torn(&selections, true)?;
        let writer = self.segment.writer_for(execution);
        writer
            .write_selections(&selections, ranges.source(data))
            .map_err(|error| self.block_error(error))
    }

    /// Combines the elements in `ranges` with `operands`, for example by adding them.
    #[inline(never)]
    fn accumulate(
        &self,
        accumulation: Accumulation,
        ranges: Ranges<'_>,
        operands: &[u8],
        execution: Option<&Execution<'_>>,
    ) -> Result<(), RequestError> {
        let ranges = ranges.decode();
        let selections = self.selections(&ranges)?;
        check_elements(accumulation, &ranges)?;
        self.reject_torn(&selections, false)?;
        let combine = |elements: &mut [u8], operands: &[u8]| accumulation.apply(elements, operands);
        let writer = self.segment.writer_for(execution);
        writer
            .accumulate(&selections, ranges.source(operands), combine)
            .map_err(|error| self.block_error(error))
    }

    /// Like [`Memory::accumulate`], but skips the operands that the request's record counts as
    /// applied. That record takes the place of the session's, in which the request has no parts.
    #[inline(never)]
    fn accumulate_once(&self, resumable: Resumable<'_>) -> Result<(), RequestError> {
        let accumulation = resumable.accumulation();
        let resume = resumable.resume();
        let record = self.segment.word8(self.span(resume.record, 8)?.offset());
        let start = StreamPosition {
            record: record.ok_or_else(|| unaligned(resume.record, 8))?,
            position: resume.position,
            element_bytes: accumulation.element.size(),
        };
        let ranges = resumable.ranges().decode();
        let selections = self.selections(&ranges)?;
        check_elements(accumulation, &ranges)?;
        self.reject_torn(&selections, false)?;
        let combine = |elements: &mut [u8], operands: &[u8]| accumulation.apply(elements, operands);
        let operands = ranges.source(resumable.operands());
        self.segment
            .accumulate_once(start, &selections, operands, combine)
            .map_err(|error| match error {
                StreamError::Block(error) => self.block_error(error),
                _ => RequestError::new(Status::Invalid, error.to_string()),
            })
    }

    /// Converts all ranges of a request. Fails unless they lie entirely on this server.
    fn selections<'r>(
        &self,
        ranges: &'r DecodedRanges<'_>,
    ) -> Result<Vec<Selection<'r>>, RequestError> {
        let mut selections = Vec::with_capacity(ranges.unlisted().len() + ranges.listed().len());
        for range in ranges.unlisted() {
            selections.push(Selection::new(self.span(range.addr, range.span())?, range));
        }
        for listed in ranges.listed() {
            let block = self.span(listed.addr, mcomp_wire::BLOCK_SIZE)?;
            selections.push(Selection::listed(block, listed));
        }
        Ok(selections)
    }

    /// Applies [`Segment::reject_torn_selection`] to all selections of a request.
    fn reject_torn(
        &self,
        selections: &[Selection<'_>],
        is_overwritten: bool,
    ) -> Result<(), RequestError> {
        for selection in selections {
            self.segment
                .reject_torn_selection(*selection, is_overwritten)
                .map_err(|error| self.block_error(error))?;
        }
        Ok(())
    }

    /// Executes the items of a batch in order. We update the counters as we go, to avoid a second
    /// pass over the batch.
    ///
    /// Items normally fail on their own. But if a block is only unavailable for now, and the client
    /// can resend the batch without losing anything, we stop there and reject it as a whole.
    #[inline(never)]
    fn batch(
        &self,
        batch: BatchItems<'_>,
        execution: Option<&Execution<'_>>,
        check_item: impl CheckItem,
        counters: &mut ConnectionCounters,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let mut message_bytes = 0;
        let mut writer = None;
        let mut can_resend = execution.is_some() || !Request::Batch(batch).modifies();
        // Resumable accumulations change the memory without a trace in the session's record.
        let mut has_accumulated = false;
        counters.count(Kind::Batch, 0, 0);
        for (index, item) in batch.items().enumerate() {
            let request = item.request();
            count_item(&request, counters);
            if let Some(execution) = execution {
                execution.begin_item(index);
            }
            let mut has_failed = false;
            let mut interruption = None;
            emit_reply_item(request.kind(), out, |out| {
                let body = out.len();
                let result = if let Some(Err(error)) = item.generation.map(check_item) {
                    Err(error)
                } else if let Request::Write { addr, data } = request {
                    self.write(&mut writer, execution, addr, data)
                } else {
                    // Drop the writer first. It occupies one of the segment's redo log slots, this
                    // item might need one too, and a thread is only allowed to hold one at a time.
                    writer = None;
                    if matches!(request, Request::Atomic { .. } | Request::Cas16 { .. }) {
                        // The progress record has no room for the results of a batch's atomics.
                        can_resend = false;
                        if execution.is_some_and(Execution::is_repeated) {
                            let lost = Err(result_lost());
                            return emit_item_result(lost, body, &mut message_bytes, out);
                        }
                    }
                    if let Request::Resumable(resumable) = request {
                        let checked = check_item(resumable.generation());
                        has_accumulated |= checked.is_ok();
                        checked.and_then(|()| self.accumulate_once(resumable))
                    } else {
                        self.execute_item(&request, execution, out)
                    }
                };
                let Err(error) = result else {
                    return Status::Ok;
                };
                has_failed = true;
                if error.status == Status::Busy && can_resend {
                    interruption = Some(error);
                    return Status::Busy;
                }
                can_resend = false;
                let error = reject_item(error, &request, execution);
                emit_item_result(Err(error), body, &mut message_bytes, out)
            });
            if !has_failed {
                continue;
            }
            if let Some(mut error) = interruption {
                if has_accumulated || execution.is_some_and(Execution::has_modified) {
                    error.status = Status::Unknown;
                }
                return Err(error);
            }
            if batch.stops() {
                break;
            }
        }
        Ok(())
    }

    /// Reads the 64-bit word at `addr`, bypassing the access checks that a request would go
    /// through. Returns `None` if the word can't be read.
    pub(crate) fn peek(&self, addr: u64) -> Option<u64> {
        word_of(&self.segment, addr.checked_sub(self.first)?)
    }

    /// Appends corrections for a zero-copy read of `sent`: the current contents of the parts that
    /// `changed` while it was being sent.
    pub(crate) fn correct(
        &self,
        sent: Span,
        changed: &[Span],
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        for part in changed {
            let offset = part.offset() - sent.offset();
            Corrections::emit_head(offset as u32, part.len_bytes() as u32, out);
            self.segment
                .read_append(*part, out)
                .map_err(|error| self.block_error(error))?;
        }
        Ok(())
    }

    /// Converts a range of cluster addresses into a span of the segment. Fails unless the range
    /// lies entirely on this server.
    #[inline]
    pub(crate) fn span(&self, addr: u64, len: u64) -> Result<Span, RequestError> {
        let offset = addr.checked_sub(self.first);
        match offset.and_then(|offset| self.segment.span(offset, len)) {
            Some(span) => Ok(span),
            None => Err(self.out_of_range(addr, len)),
        }
    }

    #[cold]
    fn out_of_range(&self, addr: u64, len: u64) -> RequestError {
        if let Err(outside) = self.space.check(addr, len) {
            return outside.into();
        }
        let end = self.first + self.space.k();
        let message = format!(
            "address {addr} + {len} bytes is not in this server's range {}..{end}",
            self.first
        );
        RequestError::new(Status::OutOfRange, message)
    }

    /// Builds the error reply for a block that can't be accessed, with advice on what to do about
    /// it.
    #[cold]
    fn block_error(&self, error: impl Into<BlockError>) -> RequestError {
        let addr = |block: u64| self.first + block * mcomp_wire::BLOCK_SIZE;
        let addr = match error.into() {
            // Single-block reads don't pin their block, so a pager may have acquired it since we
            // checked.
            BlockError::Torn(Torn { block }) if self.segment.is_exclusive(block) => {
                let message = format!(
                    "an expired pager holds the block at {}: see `mcomp health`",
                    addr(block)
                );
                return RequestError::new(Status::Busy, message);
            }
            BlockError::Torn(Torn { block }) if self.segment.is_lost(block) => {
                let message = format!(
                    "the block at {} is lost, because its pager was expelled or it was poisoned in \
                     a restored snapshot: write all of it, restore a snapshot without poisoned \
                     blocks, or accept its older bytes with `mcomp map accept-loss`",
                    addr(block)
                );
                return RequestError::new(Status::Torn, message);
            }
            BlockError::Torn(Torn { block }) => addr(block),
            BlockError::NoMemory(error) => return error.into(),
            BlockError::Mapped { block } => {
                let addr = addr(block);
                let path = self.segment.path().display();
                let message = format!(
                    "a program that maps the block at {addr} has not answered since this server \
                     started: continue or end it (`fuser {path}` shows its process id)"
                );
                return RequestError::new(Status::Busy, message);
            }
        };
        let message = format!(
            "the block at {addr} was left half-written when its server was killed: write all of \
             it ({} bytes) or restore a snapshot",
            mcomp_wire::BLOCK_SIZE
        );
        RequestError::new(Status::Torn, message)
    }
}

/// Records that a batch item has failed for good, and returns the error to report for it.
#[cold]
fn reject_item(
    error: RequestError,
    request: &Request<'_>,
    execution: Option<&Execution<'_>>,
) -> RequestError {
    let mut error = maybe_partial(error, request);
    if let Some(execution) = execution
        && request.modifies()
    {
        if execution.is_repeated() {
            error.status = Status::Unknown;
        }
        execution.reject_item();
    }
    error
}

/// Appends the reply to an atomic request that an earlier execution has applied.
#[cold]
fn repeat_atomic_reply(
    request: &Request<'_>,
    execution: &Execution<'_>,
    out: &mut Vec<u8>,
) -> Result<(), RequestError> {
    let previous = execution.old_value().ok_or_else(result_lost)?;
    match *request {
        Request::Atomic {
            op,
            operand,
            expected,
            ..
        } => {
            let applied = op.apply(previous, operand, expected).is_some();
            out.extend_from_slice(&AtomicReply { previous, applied }.emit());
        }
        // It has changed the memory, so it must have found the expected value.
        Request::Cas16 { expected, .. } => {
            let reply = Cas16Reply {
                previous: expected,
                applied: true,
            };
            out.extend_from_slice(&reply.emit());
        }
        _ => unreachable!("a {} is no atomic", request.kind()),
    }
    Ok(())
}

#[cold]
fn result_lost() -> RequestError {
    let message = "this atomic operation was executed before the server restarted, and its result \
                   is lost";
    RequestError::new(Status::ResultLost, message)
}

#[cold]
fn not_resumable(reason: NotResumable) -> RequestError {
    match reason {
        NotResumable::IdTooHigh => {
            let max = limits::MAX_RESUMABLE_ID;
            let message = format!("the request id is above {max}: open a new session");
            RequestError::new(Status::Malformed, message)
        }
        NotResumable::Blocked => RequestError::new(
            Status::Busy,
            "the request that this one follows is incomplete: send them again in order",
        ),
        NotResumable::Forgotten => RequestError::new(
            Status::ResultLost,
            "this request was begun before the server restarted, which cannot tell how far it got",
        ),
    }
}

/// Reads the 64-bit word at `offset` in the segment, or returns `None` if it can't be read.
pub(crate) fn word_of(segment: &Segment, offset: u64) -> Option<u64> {
    let mut bytes = Vec::new();
    segment
        .read_append(segment.span(offset, 8)?, &mut bytes)
        .ok()?;
    bytes.try_into().ok().map(u64::from_le_bytes)
}

/// Finishes the reply to one batch item and returns its status. On error, replaces the item's body,
/// which starts at offset `body` in `out`, with the error message.
///
/// `message_bytes` is the total length of the batch's error messages so far. Once it reaches a
/// limit we omit further messages, so that the reply still fits into one frame.
pub(crate) fn emit_item_result(
    result: Result<(), RequestError>,
    body: usize,
    message_bytes: &mut usize,
    out: &mut Vec<u8>,
) -> Status {
    match result {
        Ok(()) => Status::Ok,
        Err(error) => {
            out.truncate(body);
            if *message_bytes < limits::MAX_BATCH_ERROR_TEXTS {
                *message_bytes += error.message.len();
                error.emit(out);
            }
            error.status
        }
    }
}

/// Turns `Busy` and `Full` into `Unknown` if the request writes to more than one block or range.
/// Both promise that nothing was changed, but the request may have modified earlier blocks before
/// it reached the unavailable one.
#[cold]
fn maybe_partial(error: RequestError, request: &Request<'_>) -> RequestError {
    let mut writes = request.access().writes.iter();
    let is_in_one_block =
        |(addr, len): (u64, u64)| addr % mcomp_wire::BLOCK_SIZE + len <= mcomp_wire::BLOCK_SIZE;
    let has_one_part = writes.next().is_none_or(is_in_one_block) && writes.next().is_none();
    match error.status {
        Status::Busy | Status::Full if !has_one_part => RequestError {
            status: Status::Unknown,
            ..error
        },
        _ => error,
    }
}

pub(crate) fn unaligned(addr: u64, size: u64) -> RequestError {
    RequestError::new(
        Status::Unaligned,
        format!("address {addr} is not a multiple of {size}, as this atomic needs"),
    )
}

/// Checks that every range of an accumulation consists of whole, aligned elements.
pub(crate) fn check_elements(
    accumulation: Accumulation,
    ranges: &DecodedRanges<'_>,
) -> Result<(), RequestError> {
    let element = accumulation.element;
    let size = element.size();
    let mut unaligned = ranges
        .unlisted()
        .find(|range| !accumulation.is_aligned(*range));
    if let Some(listed) = ranges
        .listed()
        .find(|listed| !listed.is_aligned(size as usize))
    {
        unaligned = Some(StridedRange::contiguous(listed.addr, listed.run() as u64));
    }
    let Some(range) = unaligned else {
        return Ok(());
    };
    let message = format!(
        "address {}, length {} and any strides or offsets must be multiples of {size} for \
         elements of type {element}",
        range.addr, range.len
    );
    Err(RequestError::new(Status::Unaligned, message))
}

/// Returns how many bytes of memory a request sends back to the client, and how many it writes.
#[inline]
pub(crate) fn payload(request: &Request<'_>) -> (usize, usize) {
    if let Request::Batch(batch) = request {
        return batch
            .requests()
            .map(|item| payload(&item))
            .fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    }
    let Access { reads, writes } = request.access();
    let read = match request {
        Request::Compare { .. }
        | Request::Checksum { .. }
        | Request::Copy { .. }
        | Request::ReadReplica { bytes: false, .. } => 0,
        // An atomic operation also counts as a read, because it returns the previous value.
        Request::Atomic { .. } | Request::Cas16 { .. } => writes.total(),
        _ => reads.total(),
    };
    (read as usize, writes.total() as usize)
}

/// Counts a request in the connection's statistics. For a batch, also counts each item.
#[inline]
pub(crate) fn count(request: &Request<'_>, counters: &mut ConnectionCounters) {
    if let Request::Batch(batch) = request {
        counters.count(Kind::Batch, 0, 0);
        for item in batch.requests() {
            count_item(&item, counters);
        }
    } else {
        count_item(request, counters);
    }
}

#[inline]
fn count_item(request: &Request<'_>, counters: &mut ConnectionCounters) {
    match request {
        Request::Read { len, .. } => counters.count(Kind::Read, *len as usize, 0),
        // Writes through the staging buffer are counted together with ordinary writes.
        Request::Write { data, .. } => counters.count(Kind::Write, 0, data.len()),
        Request::WriteStaged { len, .. } => counters.count(Kind::Write, 0, *len as usize),
        _ => {
            let (read, written) = payload(request);
            counters.count(request.kind(), read, written);
        }
    }
}
