//! Executes data requests on replicated memory by splitting them into one operation per block.
//!
//! As without replicas, each block changes atomically but independently of the others. Operations
//! that don't depend on each other run their Paxos rounds concurrently.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use mcomp_quorum::Replica;
use mcomp_wire::replica::{BLOCK_LEN, RetryId};
use mcomp_wire::timeouts::OP_TIMEOUT;
use mcomp_wire::{
    AccessRanges, Accumulation, AtomicReply, BLOCK_SIZE, BatchItems, Cas16Reply, Kind, Ranges,
    ReadReplicaReply, Request, Space, Status, StridedRange, emit_reply_item, limits,
};

use super::backlog::RequestWait;
use super::block_buffer::BlockBuffer;
use super::block_contents::{BlockContents, BlockOpReply, GENERATION, Op, VectoredOp};
use super::operations::{BlockOpResult, StartedOps};
use super::retry_id::{Requester, retry_expired};
use super::throttle::{Admitted, FEW};
use super::{BlockOp, Replicas};
use crate::memory::{self, CheckItem, RequestError};
use crate::session::waiting_client::WaitingClient;

/// Maximum number of blocks whose operations we run concurrently for one request. This is as many
/// as the largest payload can touch.
pub(super) const MAX_BLOCKS: usize = limits::MAX_PAYLOAD / BLOCK_LEN + 1;

/// The part of an address range that falls into one block.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockPart {
    pub(super) block: u64,
    /// The part's offset in the block.
    pub(super) within: usize,
    pub(super) len: usize,
    /// The part's offset in the address range.
    skip: usize,
}

/// A write that has been validated and split into block operations, but not yet started.
#[derive(Debug)]
pub(crate) struct PreparedWrite {
    kind: Kind,
    ops: Vec<(u64, BlockOp)>,
}

/// The per-block results of a write.
#[derive(Debug)]
pub(crate) struct WriteResult {
    kind: Kind,
    results: Vec<BlockOpResult>,
}

impl WriteResult {
    /// Appends the reply body to `out`, or returns the error if the write failed.
    pub(crate) fn emit(&self, out: &mut Vec<u8>) -> Result<(), RequestError> {
        emit_write_result(self.kind, &self.results, out)
    }
}

/// Returns whether we can start all block operations of a request at once and build the reply
/// directly from their results. Other requests have steps that depend on each other, need
/// post-processing, or might be throttled before they start.
pub(crate) fn is_one_round(request: &Request<'_>) -> bool {
    match request {
        Request::WriteV(..) => scattered_ranges(request) <= FEW,
        Request::Read { .. }
        | Request::Write { .. }
        | Request::Fill { .. }
        | Request::Atomic { .. }
        | Request::Cas16 { .. } => true,
        Request::Copy { .. }
        | Request::Compare { .. }
        | Request::Checksum { .. }
        | Request::ReadV(_)
        | Request::Accumulate(..)
        | Request::Resumable(_)
        | Request::Batch(_)
        | Request::ReadReplica { .. }
        | Request::WriteStaged { .. } => false,
    }
}

/// Returns the number of ranges by which the throttle judges a vectored request. A sorted
/// list counts one for each block. So does a strided or broadcasting request, because a single
/// range can be a lot of work.
fn scattered_ranges(request: &Request<'_>) -> usize {
    let (Request::ReadV(ranges) | Request::WriteV(ranges, _) | Request::Accumulate(_, ranges, _)) =
        request
    else {
        return 1;
    };
    let blocks = request.touched_len().div_ceil(BLOCK_SIZE) as usize;
    ranges.decode().unlisted().len().max(blocks)
}

impl Replicas {
    /// Executes a request and appends the reply body to `out`. On error, `out` can be left with a
    /// partial reply.
    pub(crate) fn execute(
        &self,
        request: &Request<'_>,
        requester: Requester<'_>,
        check_item: impl CheckItem,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        self.check_not_expired(request, requester)?;
        if requester.fence.number != 0 {
            self.store_fence(request, requester)?;
        }
        match *request {
            Request::Batch(batch) if batch.stops() => Err(RequestError::new(
                Status::Malformed,
                "replicated memory accepts no batch that stops at a failure",
            )),
            Request::Batch(batch) => {
                self.batch(batch, requester, check_item, out);
                Ok(())
            }
            Request::Copy { from, to, len, .. } => self.copy(from, to, len, requester),
            Request::Compare { addr, data } => self.compare(addr, data, requester, out),
            Request::Checksum { addr, len } => {
                let mut hasher = crc32fast::Hasher::new();
                self.for_each_part(&self.parts(addr, len)?, requester, |bytes| {
                    hasher.update(bytes);
                    true
                })?;
                out.extend_from_slice(&hasher.finalize().to_le_bytes());
                Ok(())
            }
            Request::ReadV(ranges) => {
                self.read_vectored(ranges, scattered_ranges(request), requester, out)
            }
            Request::Read { addr, len } => self.append(&self.parts(addr, len)?, requester, out),
            Request::ReadReplica { addr, len, bytes } => {
                self.read_replica(addr, len, bytes, requester, out)
            }
            Request::WriteStaged { .. } => Err(RequestError::new(
                Status::Malformed,
                "replicated memory accepts no staged writes",
            )),
            Request::Resumable(_) => Err(RequestError::new(
                Status::Malformed,
                "replicated memory accepts no resumable accumulations",
            )),
            Request::Fill { addr, len, .. } => {
                let parts = self.parts(addr, len)?;
                for (count, some) in parts.chunks(MAX_BLOCKS).enumerate() {
                    let ops = some.iter().map(|part| write_op(request, part, requester));
                    let filled = write_result(&self.run_for(requester.client, ops));
                    filled.map_err(|error| if count > 0 { partly_done(error) } else { error })?;
                }
                Ok(())
            }
            Request::Write { addr, data } => {
                let parts = self.parts(addr, data.len() as u64)?;
                // On a congested network, each block counts as a range of its own.
                let is_throttled = parts.len() > FEW && self.throttle.is_congested(Instant::now);
                let ranges = if is_throttled { parts.len() } else { 1 };
                let _admitted = self.admit(requester, addr / BLOCK_SIZE, ranges, parts.len())?;
                let ops = parts.iter().map(|part| write_op(request, part, requester));
                write_result(&self.run_for(requester.client, ops)).map(drop)
            }
            Request::WriteV(..) | Request::Accumulate(..) => {
                let ops = self.block_ops(request, requester)?;
                let first = ops.first().map_or(0, |(block, _)| *block);
                let _admitted =
                    self.admit(requester, first, scattered_ranges(request), ops.len())?;
                write_result(&self.run_for(requester.client, ops)).map(drop)
            }
            Request::Atomic { .. } | Request::Cas16 { .. } => {
                let ops = self.block_ops(request, requester)?;
                emit_result(
                    request,
                    requester,
                    &self.run_for(requester.client, ops),
                    out,
                )
            }
        }
    }

    /// Throttles a request with this many ranges (or batch items) and blocks. Fails if it can't
    /// start in time.
    fn admit(
        &self,
        requester: Requester<'_>,
        first_block: u64,
        ranges: usize,
        blocks: usize,
    ) -> Result<Admitted<'_>, RequestError> {
        let mut wait = RequestWait::new(requester.client, Instant::now() + OP_TIMEOUT.get());
        let first_check = wait.next_check();
        let next_check = || {
            // We can't be stuck, because the requests ahead of us all end.
            wait.note_progress();
            let can_continue = wait.can_continue(self, first_block);
            can_continue.then(|| wait.next_check())
        };
        let admitted = self.throttle.admit(ranges, blocks, first_check, next_check);
        admitted.ok_or_else(unavailable)
    }

    /// Starts writing the bytes at `received[data]` to `addr`. Whole blocks aren't copied; they
    /// keep the receive buffer alive until they are stored.
    pub(crate) fn begin_write(
        &self,
        addr: u64,
        received: &Arc<Vec<u8>>,
        data: Range<usize>,
        requester: Requester<'_>,
    ) -> Result<StartedOps, RequestError> {
        // The ordinary path can wait for the throttle.
        if self.throttle.is_congested(Instant::now) {
            return Err(unavailable());
        }
        let request = Request::Write {
            addr,
            data: &received[data.clone()],
        };
        self.check_not_expired(&request, requester)?;
        let parts = self.parts(addr, data.len() as u64)?;
        let ops = parts.iter().map(|part| match part.len {
            BLOCK_LEN => {
                let contents = BlockBuffer::received(received, data.start + part.skip);
                (part.block, requester.write(Op::Whole(contents)))
            }
            _ => write_op(&request, part, requester),
        });
        let deadline = Instant::now() + OP_TIMEOUT.get();
        let membership = self.enter(deadline).ok_or_else(unavailable)?;
        Ok(self.start_ops(membership, ops, deadline))
    }

    /// Waits for a write started by [`Replicas::begin_write`] to finish.
    pub(crate) fn end_write(
        &self,
        started: StartedOps,
        client: WaitingClient<'_>,
    ) -> Result<(), RequestError> {
        write_result(&self.wait(started, Some(client))).map(drop)
    }

    /// Validates a write and splits it into block operations. The request must satisfy
    /// [`is_one_round`].
    pub(crate) fn prepare(
        &self,
        request: &Request<'_>,
        requester: Requester<'_>,
    ) -> Result<PreparedWrite, RequestError> {
        // Only the ordinary path can wait for a slow link, which might also be the reason for a
        // retry.
        if requester.is_repeated || self.throttle.is_congested(Instant::now) {
            return Err(unavailable());
        }
        self.check_not_expired(request, requester)?;
        Ok(PreparedWrite {
            kind: request.kind(),
            ops: self.block_ops(request, requester)?,
        })
    }

    /// Starts a prepared write without waiting for it. The thread that receives the last result
    /// calls `then`, which must not block.
    pub(crate) fn begin(
        &self,
        write: PreparedWrite,
        then: impl FnOnce(WriteResult) + Send + 'static,
    ) {
        let PreparedWrite { kind, ops } = write;
        self.run_then(ops, OP_TIMEOUT.get(), move |results| {
            then(WriteResult { kind, results })
        });
    }

    /// Records the request's fencing token in every block that it reads. After that, an earlier
    /// holder of the lock or lease can't write to those blocks, even through a server that hasn't
    /// heard of the new token yet. Blocks that the request writes get the token with the write
    /// itself.
    fn store_fence(&self, request: &Request<'_>, requester: Requester) -> Result<(), RequestError> {
        let mut blocks = Vec::new();
        for (addr, len) in request.access().reads.iter() {
            blocks.extend(self.parts(addr, len)?.iter().map(|part| part.block));
        }
        blocks.dedup();
        for some in blocks.chunks(MAX_BLOCKS) {
            let toucher = Requester {
                retry_id: self.new_retry_id(),
                ..requester
            };
            let touches = some.iter().map(|block| (*block, toucher.write(Op::Touch)));
            write_result(&self.run_for(requester.client, touches))?;
        }
        Ok(())
    }

    /// Makes sure that each of these changes, given by its retry ID and block, has either been
    /// executed or never will be.
    ///
    /// We execute a no-op under the same retry ID. Whichever of the two comes second is then
    /// discarded as a duplicate. The no-op's Paxos round also decides any proposal for the block
    /// that only a minority has accepted.
    pub(crate) fn settle(
        &self,
        changes: &[(RetryId, u64)],
        requester: Requester<'_>,
    ) -> Result<(), RequestError> {
        let mut no_ops = Vec::new();
        for &(retry_id, block) in changes {
            let addr = block.saturating_mul(BLOCK_SIZE);
            self.parts(addr, 1)?;
            self.check_retry_id(retry_id, &Request::Write { addr, data: &[0] })?;
            let requester = Requester {
                retry_id,
                ..requester
            };
            no_ops.push((block, requester.write(Op::Touch)));
        }
        let mut too_old = BTreeSet::new();
        for (result, (_, block)) in self
            .run_for(requester.client, no_ops)
            .into_iter()
            .zip(changes)
        {
            match result {
                BlockOpResult::Written(_) => {}
                BlockOpResult::RetryExpired(_) => {
                    too_old.insert(*block);
                }
                _ => return Err(unavailable()),
            }
        }
        // Our history can't tell whether these changes were executed, but that of a frozen replica
        // might find them to be new. So we forbid all older operations on their blocks. That is
        // only the fallback, because it also hits other clients' retries that are under way.
        let requester = Requester {
            retry_id: self.new_retry_id(),
            ..requester
        };
        let expire = |block| (block, requester.write(Op::ExpireOlder));
        let results = self.run_for(requester.client, too_old.into_iter().map(expire));
        write_result(&results).map_err(|_| unavailable())?;
        Ok(())
    }

    /// Splits a request into block operations. It must be vectored or satisfy [`is_one_round`].
    fn block_ops(
        &self,
        request: &Request<'_>,
        requester: Requester<'_>,
    ) -> Result<Vec<(u64, BlockOp)>, RequestError> {
        match *request {
            Request::Read { addr, len } => Ok(self
                .parts(addr, len)?
                .iter()
                .map(|part| (part.block, BlockOp::Read))
                .collect()),
            Request::ReadV(ranges) => {
                let ranges = ranges.decode();
                let pieces = self.pieces(ranges.iter())?;
                let read = |pieces: &[StridedRange<'_>]| (block_of(&pieces[0]), BlockOp::Read);
                Ok(pieces.chunk_by(is_same_block).map(read).collect())
            }
            Request::WriteV(ranges, data) => self.vectored_ops(None, ranges, data, requester),
            Request::Accumulate(accumulation, ranges, operands) => {
                self.vectored_ops(Some(accumulation), ranges, operands, requester)
            }
            _ => {
                let AccessRanges::One(addr, len) = request.access().writes else {
                    unreachable!("the parts of a {} depend on each other", request.kind())
                };
                if matches!(request, Request::Atomic { .. } | Request::Cas16 { .. })
                    && !addr.is_multiple_of(len)
                {
                    return Err(memory::unaligned(addr, len));
                }
                Ok(self
                    .parts(addr, len)?
                    .iter()
                    .map(|part| write_op(request, part, requester))
                    .collect())
            }
        }
    }

    /// Splits a vectored write, or an accumulation, into block operations. Each block must get a
    /// single operation, because all pieces share a retry ID and would otherwise be discarded as
    /// duplicates.
    fn vectored_ops(
        &self,
        accumulation: Option<Accumulation>,
        ranges: Ranges<'_>,
        data: &[u8],
        requester: Requester<'_>,
    ) -> Result<Vec<(u64, BlockOp)>, RequestError> {
        // The operations hold their data in expanded form, which no buffer budget accounts for.
        if ranges.total() > limits::MAX_PAYLOAD {
            let message = format!(
                "a request broadcasts to {} replicated bytes: use at most {} in each request",
                ranges.total(),
                limits::MAX_PAYLOAD
            );
            return Err(RequestError::new(Status::TooLarge, message));
        }
        let ranges = ranges.decode();
        let pieces = self.pieces(ranges.iter())?;
        if let Some(accumulation) = accumulation {
            memory::check_elements(accumulation, &ranges)?;
        }
        let Some(first) = pieces.first() else {
            return Ok(Vec::new());
        };
        let pattern = Arc::new(*first.pattern);
        let mut source = ranges.source(data);
        let mut ops = BTreeMap::new();
        for piece in pieces {
            ops.entry(block_of(&piece))
                .or_insert_with(|| VectoredOp::new(accumulation, Arc::clone(&pattern)))
                .push(piece, source.split_off(piece.len));
            if ops.len() > limits::MAX_RANGES {
                let message = format!(
                    "the ranges lie in more than {} replicated blocks: use several requests",
                    limits::MAX_RANGES
                );
                return Err(RequestError::new(Status::TooLarge, message));
            }
        }
        let write = |(block, op): (u64, VectoredOp)| (block, requester.write(op.finish()));
        Ok(ops.into_iter().map(write).collect())
    }

    /// Executes a READV. `scattered_ranges` is the number of ranges for the throttle.
    fn read_vectored(
        &self,
        ranges: Ranges<'_>,
        scattered_ranges: usize,
        requester: Requester<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let ranges = ranges.decode();
        let pieces = self.pieces(ranges.iter())?;
        let blocks = pieces.chunk_by(is_same_block).count();
        let first = pieces.first().map_or(0, block_of);
        let _admitted = self.admit(requester, first, scattered_ranges, blocks.min(MAX_BLOCKS))?;
        self.for_each_piece(&pieces, block_of, requester, |piece, block| {
            append_piece(piece, block, out);
            true
        })
    }

    /// Splits strided ranges at block boundaries. Fails unless this server has a replica of every
    /// block that they touch.
    fn pieces<'p>(
        &self,
        ranges: impl Iterator<Item = StridedRange<'p>>,
    ) -> Result<Vec<StridedRange<'p>>, RequestError> {
        let mut pieces = Vec::new();
        for range in ranges {
            self.space().check(range.addr, range.span())?;
            for piece in range.per_block(BLOCK_SIZE) {
                self.check_stored(block_of(&piece), range.addr, range.span())?;
                pieces.push(piece);
            }
        }
        Ok(pieces)
    }

    /// Reads `parts` and appends their bytes to `out`.
    fn append(
        &self,
        parts: &[BlockPart],
        requester: Requester<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        self.for_each_part(parts, requester, |bytes| {
            out.extend_from_slice(bytes);
            true
        })
    }

    /// Reads `parts` and passes their bytes to `visit` in order, stopping early if it returns
    /// false.
    fn for_each_part(
        &self,
        parts: &[BlockPart],
        requester: Requester<'_>,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), RequestError> {
        self.for_each_piece(
            parts,
            |part| part.block,
            requester,
            |part, block| visit(&block[part.within..part.within + part.len]),
        )
    }

    /// Reads the block of each piece, and passes the piece and the whole block to `visit` in order,
    /// stopping early if it returns false. Consecutive pieces of the same block share one read.
    fn for_each_piece<P>(
        &self,
        pieces: &[P],
        block_of: impl Fn(&P) -> u64,
        requester: Requester<'_>,
        mut visit: impl FnMut(&P, &[u8]) -> bool,
    ) -> Result<(), RequestError> {
        let blocks: Vec<&[P]> = pieces.chunk_by(|a, b| block_of(a) == block_of(b)).collect();
        for some in blocks.chunks(MAX_BLOCKS) {
            let ops = some
                .iter()
                .map(|pieces| (block_of(&pieces[0]), BlockOp::Read));
            for (result, pieces) in self.run_for(requester.client, ops).iter().zip(some) {
                let contents = contents_of(result, requester)?;
                for piece in *pieces {
                    if !visit(piece, &contents.bytes[..]) {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    fn compare(
        &self,
        addr: u64,
        data: &[u8],
        requester: Requester<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let mut at = 0;
        let mut first = u64::MAX;
        self.for_each_part(&self.parts(addr, data.len() as u64)?, requester, |bytes| {
            let expected = &data[at..at + bytes.len()];
            if bytes != expected {
                let equal = bytes.iter().zip(expected).take_while(|(a, b)| a == b);
                first = (at + equal.count()) as u64;
                return false;
            }
            at += bytes.len();
            true
        })?;
        out.extend_from_slice(&first.to_le_bytes());
        Ok(())
    }

    /// Copies a range in steps of one megabyte. Like `memmove`, we go backwards if the destination
    /// is above the source, so the ranges can overlap.
    ///
    /// Steps are aligned to the destination's blocks. If two steps wrote to the same block, the
    /// second would be discarded as a retry of the first.
    fn copy(&self, from: u64, to: u64, len: u64, requester: Requester) -> Result<(), RequestError> {
        self.parts(from, len)?;
        self.parts(to, len)?;
        let step = limits::MAX_PAYLOAD as u64;
        let before = to % BLOCK_SIZE;
        let steps = (before + len).div_ceil(step);
        for count in 0..steps {
            let index = if to > from { steps - 1 - count } else { count };
            let at = (index * step).saturating_sub(before);
            let end = ((index + 1) * step - before).min(len);
            let mut bytes = Vec::with_capacity((end - at) as usize);
            let failed = |error| if count > 0 { partly_done(error) } else { error };
            self.append(&self.parts(from + at, end - at)?, requester, &mut bytes)
                .map_err(failed)?;
            let write = Request::Write {
                addr: to + at,
                data: &bytes,
            };
            write_result(&self.run_for(requester.client, self.block_ops(&write, requester)?))
                .map_err(failed)?;
        }
        Ok(())
    }

    /// Splits an address range at block boundaries. Fails unless this server has a replica of every
    /// block.
    pub(super) fn parts(&self, addr: u64, len: u64) -> Result<Vec<BlockPart>, RequestError> {
        self.space().check(addr, len)?;
        let mut parts = Vec::with_capacity((len / BLOCK_SIZE) as usize + 2);
        let mut done = 0;
        while done < len {
            let block = (addr + done) / BLOCK_SIZE;
            let within = (addr + done) % BLOCK_SIZE;
            let part_len = (BLOCK_SIZE - within).min(len - done);
            self.check_stored(block, addr, len)?;
            parts.push(BlockPart {
                block,
                within: within as usize,
                len: part_len as usize,
                skip: done as usize,
            });
            done += part_len;
        }
        Ok(parts)
    }

    fn space(&self) -> Space {
        Space::new(self.part * BLOCK_SIZE, self.servers()).expect("a checked config has a space")
    }

    /// Checks that this server has a usable replica of `block`. The error names the request's
    /// range, `len` bytes at `addr`.
    fn check_stored(&self, block: u64, addr: u64, len: u64) -> Result<(), RequestError> {
        if self.replica_of(self.id, block).is_none() {
            let message =
                format!("this server has no replica of all blocks at address {addr} + {len} bytes");
            return Err(RequestError::new(Status::OutOfRange, message));
        }
        if self.is_closed(block) {
            return Err(RequestError::new(
                Status::Unavailable,
                format!("the server of address {addr} is being removed"),
            ));
        }
        Ok(())
    }

    /// Executes the items of a batch in order. We run consecutive items concurrently, unless one of
    /// them reads a block that another writes.
    fn batch(
        &self,
        batch: BatchItems<'_>,
        requester: Requester<'_>,
        check_item: impl CheckItem,
        out: &mut Vec<u8>,
    ) {
        let mut message_bytes = 0;
        let mut group = ItemGroup::default();
        for (index, item) in batch.items().enumerate() {
            let generation = item.generation;
            let request = item.request();
            let mut requester = requester.of_item(index);
            requester.writes_by_handle |= generation.is_some();
            if let Some(Err(error)) = generation.map(check_item) {
                group.push(request, Err(error));
                continue;
            }
            let is_vectored = matches!(
                request,
                Request::ReadV(_) | Request::WriteV(..) | Request::Accumulate(..)
            );
            let is_small_vector = is_vectored && scattered_ranges(&request) <= MAX_BLOCKS;
            if !is_one_round(&request) && !is_small_vector {
                self.run_group(&mut group, requester, &mut message_bytes, out);
                emit_item(&request, &mut message_bytes, out, |out| {
                    if group.is_rejected {
                        return Err(unavailable());
                    }
                    self.execute(&request, requester, check_item, out)
                });
                continue;
            }
            let ops = self.block_ops(&request, requester);
            if ops
                .as_ref()
                .is_ok_and(|ops| group.conflicts_with(&request, ops))
            {
                self.run_group(&mut group, requester, &mut message_bytes, out);
            }
            group.push(request, ops);
        }
        self.run_group(&mut group, requester, &mut message_bytes, out);
    }

    /// Runs the operations of `group` concurrently, appends a reply for each item, and empties the
    /// group.
    fn run_group(
        &self,
        group: &mut ItemGroup<'_>,
        requester: Requester<'_>,
        message_bytes: &mut usize,
        out: &mut Vec<u8>,
    ) {
        let ItemGroup {
            items,
            ops,
            blocks,
            is_rejected,
            ..
        } = std::mem::take(group);
        group.is_rejected = is_rejected;
        if items.is_empty() {
            return;
        }
        let admitted = if is_rejected {
            None
        } else {
            let ranges = items.iter().map(|(item, _)| scattered_ranges(item)).sum();
            let first = ops.first().map_or(0, |(block, _)| *block);
            self.admit(requester, first, ranges, blocks.len()).ok()
        };
        let results = match admitted {
            Some(_admitted) => self.run_for(requester.client, ops),
            None => vec![BlockOpResult::NotApplied; ops.len()],
        };
        let is_done = |result: &BlockOpResult| {
            matches!(result, BlockOpResult::Read(_) | BlockOpResult::Written(_))
        };
        group.is_rejected |= !results.iter().all(is_done);
        for (request, range) in items {
            emit_item(&request, message_bytes, out, |out| {
                range.and_then(|range| emit_result(&request, requester, &results[range], out))
            });
        }
    }

    /// Replies with the accepted ballots of our own replicas of a range, and optionally their
    /// bytes. This is for clients that do a quorum read themselves; see
    /// [`mcomp_quorum::is_chosen`].
    fn read_replica(
        &self,
        addr: u64,
        len: u64,
        with_bytes: bool,
        requester: Requester<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let parts = self.parts(addr, len)?;
        let membership = self.membership.read();
        let head = out.len();
        ReadReplicaReply::emit(membership.epoch, parts.iter().map(|_| 0), out);
        for (index, part) in parts.into_iter().enumerate() {
            let BlockPart {
                block, within, len, ..
            } = part;
            let Some(me) = self.replica_of(self.id, block) else {
                return Err(unavailable());
            };
            let replica = self.local_replica(&membership, me, block);
            // Lock the shard, so that the ballot and the bytes belong to the same value.
            let _shard = self.shard(block).lock();
            if !replica.votes() {
                return Err(unavailable());
            }
            if !requester.may_read(self.segment.register_word(replica.block, GENERATION)) {
                return Err(behind());
            }
            let at = head + 8 * (1 + index);
            out[at..at + 8].copy_from_slice(&replica.accepted().to_bits().to_le_bytes());
            if with_bytes {
                let span = self
                    .segment
                    .span(replica.block * BLOCK_SIZE + within as u64, len as u64);
                let span = span.expect("the segment contains all replicas of this server");
                self.segment
                    .read_append(span, out)
                    .map_err(|_| unavailable())?;
            }
        }
        Ok(())
    }
}

/// Consecutive items of a batch whose operations run concurrently.
#[derive(Default)]
struct ItemGroup<'a> {
    /// Each item, with either its range in `ops` or the error that keeps it from running.
    items: Vec<(Request<'a>, Result<Range<usize>, RequestError>)>,
    ops: Vec<(u64, BlockOp)>,
    /// The blocks that `ops` touches, and whether each one is written.
    blocks: HashMap<u64, bool>,
    /// The number of bytes that `ops` writes. With broadcasting, this can exceed the batch's size.
    written_bytes: u64,
    /// Whether an item of an earlier group failed and has to be resent by the client. We then
    /// reject all later items too, to preserve their order.
    is_rejected: bool,
}

impl<'a> ItemGroup<'a> {
    /// Returns whether an item with these operations must wait for the next group, either because
    /// this group would get too large or because one side reads a block that the other writes.
    fn conflicts_with(&self, request: &Request<'_>, ops: &[(u64, BlockOp)]) -> bool {
        let is_conflict = |(block, op): &(u64, BlockOp)| {
            self.blocks
                .get(block)
                .is_some_and(|is_written| *is_written != matches!(op, BlockOp::Write(..)))
        };
        let written_bytes = self.written_bytes + request.access().writes.total();
        self.ops.len() + ops.len() > MAX_BLOCKS
            || written_bytes > limits::MAX_BODY as u64
            || ops.iter().any(is_conflict)
    }

    fn push(&mut self, request: Request<'a>, ops: Result<Vec<(u64, BlockOp)>, RequestError>) {
        let ops = match ops {
            Ok(ops) => ops,
            Err(error) => {
                self.items.push((request, Err(error)));
                return;
            }
        };
        let blocks = ops
            .iter()
            .map(|(block, op)| (*block, matches!(op, BlockOp::Write(..))));
        self.blocks.extend(blocks);
        self.written_bytes += request.access().writes.total();
        let range = self.ops.len()..self.ops.len() + ops.len();
        self.ops.extend(ops);
        self.items.push((request, Ok(range)));
    }
}

fn block_of(piece: &StridedRange<'_>) -> u64 {
    piece.addr / BLOCK_SIZE
}

fn is_same_block(a: &StridedRange<'_>, b: &StridedRange<'_>) -> bool {
    block_of(a) == block_of(b)
}

/// Appends the bytes that `piece` selects to `out`. `block` holds the contents of the piece's
/// block.
fn append_piece(piece: &StridedRange<'_>, block: &[u8], out: &mut Vec<u8>) {
    let in_block = StridedRange {
        addr: piece.addr % BLOCK_SIZE,
        ..*piece
    };
    let start = out.len();
    out.resize(start + piece.len as usize, 0);
    in_block.gather(block, &mut out[start..]);
}

/// Builds the operation that applies a write request to one of its blocks.
fn write_op(request: &Request<'_>, part: &BlockPart, requester: Requester) -> (u64, BlockOp) {
    let BlockPart {
        block,
        within,
        len,
        skip,
    } = *part;
    let op = match *request {
        Request::Write { data, .. } => {
            match <&[u8; BLOCK_LEN]>::try_from(&data[skip..skip + len]) {
                Ok(whole) => Op::Whole(BlockBuffer::copied(whole)),
                Err(_) => Op::Patch {
                    within,
                    bytes: data[skip..skip + len].into(),
                },
            }
        }
        Request::Fill { byte, .. } => Op::Fill { within, len, byte },
        Request::Atomic {
            op,
            operand,
            expected,
            ..
        } => Op::Atomic {
            within,
            op,
            operand,
            expected,
        },
        Request::Cas16 { expected, new, .. } => Op::Cas16 {
            within,
            expected,
            new,
        },
        _ => unreachable!("a {} has no operation of its own", request.kind()),
    };
    (block, requester.write(op))
}

/// Appends the reply for one batch item, whose body is produced by `execute`.
fn emit_item(
    request: &Request<'_>,
    message_bytes: &mut usize,
    out: &mut Vec<u8>,
    execute: impl FnOnce(&mut Vec<u8>) -> Result<(), RequestError>,
) {
    emit_reply_item(request.kind(), out, |out| {
        let body = out.len();
        let result = execute(out);
        memory::emit_item_result(result, body, message_bytes, out)
    });
}

/// Appends the reply body for a request, given the results of its [`Replicas::block_ops`].
fn emit_result(
    request: &Request<'_>,
    requester: Requester<'_>,
    results: &[BlockOpResult],
    out: &mut Vec<u8>,
) -> Result<(), RequestError> {
    if let Request::ReadV(ranges) = request {
        let ranges = ranges.decode();
        let pieces: Vec<_> = ranges
            .iter()
            .flat_map(|range| range.per_block(BLOCK_SIZE))
            .collect();
        for (pieces, result) in pieces.chunk_by(is_same_block).zip(results) {
            let contents = contents_of(result, requester)?;
            for piece in pieces {
                append_piece(piece, &contents.bytes[..], out);
            }
        }
        return Ok(());
    }
    let Request::Read { addr, len } = *request else {
        return emit_write_result(request.kind(), results, out);
    };
    let mut within = (addr % BLOCK_SIZE) as usize;
    let mut left = len as usize;
    for result in results {
        let part = left.min(BLOCK_LEN - within);
        out.extend_from_slice(&contents_of(result, requester)?.bytes[within..within + part]);
        left -= part;
        within = 0;
    }
    Ok(())
}

/// Appends the reply body for a write. Only atomic operations have one.
fn emit_write_result(
    kind: Kind,
    results: &[BlockOpResult],
    out: &mut Vec<u8>,
) -> Result<(), RequestError> {
    let last = write_result(results)?;
    let reply = || last.expect("an atomic has one block");
    match kind {
        Kind::Atomic => {
            let BlockOpReply {
                previous, applied, ..
            } = reply();
            out.extend_from_slice(
                &AtomicReply {
                    previous: previous as u64,
                    applied,
                }
                .emit(),
            );
        }
        Kind::Cas16 => {
            let BlockOpReply {
                previous, applied, ..
            } = reply();
            out.extend_from_slice(&Cas16Reply { previous, applied }.emit());
        }
        _ => {}
    }
    Ok(())
}

fn contents_of<'a>(
    result: &'a BlockOpResult,
    requester: Requester<'_>,
) -> Result<&'a BlockContents, RequestError> {
    match result {
        BlockOpResult::Read(contents) if requester.may_read(contents.generation) => Ok(contents),
        BlockOpResult::Read(_) => Err(behind()),
        _ => Err(unavailable()),
    }
}

/// Combines the per-block results of a write. If every block was written, returns the last block's
/// reply. If we are certain that none was, the error says that this attempt had no effect. In all
/// other cases, the error says that the outcome is unknown.
fn write_result(results: &[BlockOpResult]) -> Result<Option<BlockOpReply>, RequestError> {
    let mut last = None;
    let mut is_written = false;
    let mut is_unknown = false;
    let mut is_missing = false;
    let mut is_fenced = false;
    let mut is_behind = false;
    // Set to the highest block clock if the request's retry ID has expired, so that the client can
    // pick a newer ID.
    let mut clock = None;
    for result in results {
        match result {
            BlockOpResult::Written(BlockOpReply {
                is_fenced: true, ..
            }) => is_fenced = true,
            BlockOpResult::Written(reply) => {
                last = Some(*reply);
                is_written = true;
            }
            BlockOpResult::Unknown => is_unknown = true,
            BlockOpResult::NotApplied | BlockOpResult::Read(_) => is_missing = true,
            BlockOpResult::Behind => is_behind = true,
            BlockOpResult::RetryExpired(at) => clock = clock.max(Some(*at)),
        }
    }
    if is_fenced && !is_written && !is_unknown {
        return Err(RequestError::new(
            Status::Fenced,
            "stale fence: a later holder has used this block",
        ));
    }
    let has_failed_block = is_fenced || is_missing || is_behind || clock.is_some();
    if is_unknown || (is_written && has_failed_block) {
        let message =
            "no majority of the replicas replied in time: the write may or may not have happened";
        return Err(RequestError {
            clock,
            ..RequestError::new(Status::Unknown, message)
        });
    }
    if is_behind {
        return Err(behind());
    }
    if is_missing {
        return Err(RequestError {
            clock,
            ..unavailable()
        });
    }
    match clock {
        Some(clock) => Err(retry_expired(clock)),
        None => Ok(last),
    }
}

/// Returns the error for when this server hasn't yet applied the log entry that gave the memory, or
/// a lock that is used on it, its current owner.
fn behind() -> RequestError {
    let message = "this server does not know the newest owner of this memory yet, and has done \
                   nothing: try another replica";
    RequestError::new(Status::Unavailable, message)
}

pub(super) fn unavailable() -> RequestError {
    RequestError::new(
        Status::Unavailable,
        "no majority of the replicas replied in time: nothing was done",
    )
}

/// Changes an error's status to "outcome unknown", because earlier parts of the request have
/// already been executed.
fn partly_done(error: RequestError) -> RequestError {
    let message = format!(
        "{}; an earlier part of the request was executed",
        error.message
    );
    RequestError {
        status: Status::Unknown,
        message,
        ..error
    }
}
