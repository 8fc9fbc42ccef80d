//! Packs the requests of a batch into frames, and decodes the replies.
//!
//! A frame is a single BATCH message to one server. Each request in it is called a *part*, because
//! a long operation (*item*) of the batch is split into several requests.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use mcomp_wire::replica::RetryId;
use mcomp_wire::{
    Access, BatchItems, Generation, ITEM_HEADER, Kind, Malformed, Request, Status, StridedRange,
    emit_item, emit_item_generation, emit_write_head, limits,
};
use rangemap::RangeSet;

use super::handles::{BatchHandles, HandleIndex};
use super::{BatchProgress, INITIAL_CAPACITY};
use crate::Error;
use crate::error::ServerLabel;
use crate::transport::pipeline::is_for_other_replica;
use crate::transport::request::{BodyParts, MAX_COPIED, OutgoingRequest, is_copied};

/// All frames of a batch, in the order in which they were created.
#[derive(Debug, Default)]
pub(super) struct Frames<'a> {
    frames: Vec<BatchFrame<'a>>,
    /// For each server, the index of its newest frame, to which we append new requests.
    /// `usize::MAX` means that the server has no frame yet.
    newest: Vec<usize>,
}

impl<'a> Frames<'a> {
    /// Returns the newest frame for `server` if `request` still fits into it, and otherwise starts
    /// a new frame.
    #[inline(always)]
    pub(super) fn frame_for(&mut self, server: u32, request: &Request<'_>) -> &mut BatchFrame<'a> {
        let newest = self
            .newest
            .get(server as usize)
            .copied()
            .unwrap_or(usize::MAX);
        let has_space = self
            .frames
            .get(newest)
            .is_some_and(|frame| frame.has_space(request));
        let at = if has_space {
            newest
        } else {
            self.begin(server)
        };
        &mut self.frames[at]
    }

    #[cold]
    fn begin(&mut self, server: u32) -> usize {
        let at = self.frames.len();
        let server_at = server as usize;
        if self.newest.len() <= server_at {
            self.newest.resize(server_at + 1, usize::MAX);
        }
        self.newest[server_at] = at;
        self.frames.push(BatchFrame::new(server));
        at
    }

    /// Returns all frames, sorted by server ID. Frames for the same server keep their order.
    pub(super) fn by_server(mut self) -> Vec<BatchFrame<'a>> {
        self.frames.sort_by_key(BatchFrame::server);
        self.frames
    }
}

/// A request in a frame that one replica couldn't complete, and that we must retry on its own.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryPart {
    /// The request's index within its frame.
    pub(super) index: usize,
    /// The status with which the replica rejected the request.
    pub(super) status: Status,
}

/// One request in a frame. It covers a whole operation (*item*) of the batch, or part of an
/// operation that had to be split.
#[derive(Clone, Copy, Debug)]
pub(super) struct ItemPart {
    /// The index of the batch operation that this request belongs to.
    pub(super) item: usize,
    /// Where this request's bytes start within the whole operation's range. For a vectored read,
    /// this is instead the result of [`BatchProgress::add_targets`].
    pub(super) offset: usize,
    pub(super) is_vectored: bool,
    /// The number of blocks that a vectored request touches. We assume 1 for other requests.
    blocks: u32,
    /// The length of a successful reply, in bytes.
    pub(super) reply_len: usize,
    /// Whether the request can modify memory.
    pub(super) modifies: bool,
    handle: HandleIndex,
    /// The address to read from, or `None` if the request isn't a read.
    read_from: Option<u64>,
    /// The byte offset of the encoded request in the frame's body.
    at: usize,
}

/// The data of a large write. Cloning it is cheap, so a write that is split over several frames can
/// share it.
#[derive(Clone, Debug)]
pub(super) enum WriteData<'a> {
    Borrowed(&'a [u8]),
    Owned(Arc<Vec<u8>>),
}

impl<'a> From<Cow<'a, [u8]>> for WriteData<'a> {
    fn from(data: Cow<'a, [u8]>) -> WriteData<'a> {
        match data {
            Cow::Borrowed(data) => WriteData::Borrowed(data),
            Cow::Owned(data) => WriteData::Owned(Arc::new(data)),
        }
    }
}

impl WriteData<'_> {
    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            WriteData::Borrowed(data) => data,
            WriteData::Owned(data) => data,
        }
    }
}

/// A write request that refers to its data, instead of copying it into the frame's body.
#[derive(Clone, Debug)]
pub(super) struct LargeWrite<'a> {
    addr: u64,
    data: WriteData<'a>,
    range: Range<usize>,
}

impl<'a> LargeWrite<'a> {
    /// Creates a request that writes `data[range]` to `addr`.
    pub(super) fn new(addr: u64, data: &WriteData<'a>, range: Range<usize>) -> LargeWrite<'a> {
        LargeWrite {
            addr,
            data: data.clone(),
            range,
        }
    }

    pub(super) fn request(&self) -> Request<'_> {
        Request::Write {
            addr: self.addr,
            data: self.bytes(),
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.data.as_slice()[self.range.clone()]
    }
}

/// Up to [`limits::MAX_BATCH`] requests that are sent to one server in a single frame.
///
/// A frame with more than one request also stays within these limits:
/// - Its body and the body of its reply are each at most [`limits::MAX_PAYLOAD`] bytes long.
/// - Its fills cover at most [`limits::MAX_SPAN`] bytes in total, so that the server spends no more
///   time on the frame than on the largest single fill.
/// - If it modifies memory, its reply fits into the server's reply cache, so that the frame can be
///   resent safely.
#[derive(Debug)]
pub(super) struct BatchFrame<'a> {
    server: u32,
    parts: Vec<ItemPart>,
    /// The encoded requests. For a large write, this only contains the header, not the data.
    body: Vec<u8>,
    /// The large writes, each with its index in `parts`. On the wire, a write's data follows its
    /// header from `body`.
    large: Vec<(usize, LargeWrite<'a>)>,
    large_len: usize,
    reply_len: usize,
    touched_len: u64,
    modifies: bool,
    /// Set if we discarded a direct read from a local server's shared memory, because the server
    /// must first confirm that the allocation still exists. The value is the segment's `ended`
    /// word, which changes whenever memory is reassigned. It was loaded before sending this frame,
    /// so a successful reply confirms the allocation for that value.
    ended: Option<u64>,
    /// Whether all requests have their results. Only one thread runs a batch, so Relaxed is enough;
    /// the field is atomic only to keep the batch `Sync`.
    is_finished: AtomicBool,
}

impl<'a> BatchFrame<'a> {
    pub(super) fn new(server: u32) -> BatchFrame<'a> {
        BatchFrame {
            server,
            parts: Vec::with_capacity(INITIAL_CAPACITY),
            body: Vec::with_capacity(INITIAL_CAPACITY * (ITEM_HEADER + 16)),
            large: Vec::new(),
            large_len: 0,
            reply_len: 0,
            touched_len: 0,
            modifies: false,
            ended: None,
            is_finished: AtomicBool::new(false),
        }
    }

    pub(super) fn server(&self) -> u32 {
        self.server
    }

    /// Returns the number of requests in the frame.
    pub(super) fn part_count(&self) -> usize {
        self.parts.len()
    }

    /// Estimates the number of blocks that the frame's requests touch.
    pub(super) fn blocks(&self) -> usize {
        self.parts.iter().map(|part| part.blocks as usize).sum()
    }

    /// Returns the end of the longest range of requests that begins at index `start` and touches at
    /// most `max_blocks` blocks. The range always includes its first request.
    pub(super) fn end_of_slice(&self, start: usize, max_blocks: usize) -> usize {
        let mut blocks = self.parts[start].blocks as usize;
        for (end, part) in self.parts.iter().enumerate().skip(start + 1) {
            blocks += part.blocks as usize;
            if blocks > max_blocks {
                return end;
            }
        }
        self.parts.len()
    }

    /// Copies a non-empty range of this frame's requests into a new frame. The new frame is only
    /// meant to be sent, so don't add requests to it.
    pub(super) fn slice(&self, range: Range<usize>) -> BatchFrame<'a> {
        let start = self.parts[range.start].at;
        let end = self.end_of(range.end - 1);
        let parts = &self.parts[range.clone()];
        let large = self.large.iter().filter(|(part, _)| range.contains(part));
        BatchFrame {
            parts: parts
                .iter()
                .map(|part| ItemPart {
                    at: part.at - start,
                    ..*part
                })
                .collect(),
            body: self.body[start..end].to_vec(),
            large: large
                .map(|(part, write)| (part - range.start, write.clone()))
                .collect(),
            reply_len: parts.iter().map(|part| ITEM_HEADER + part.reply_len).sum(),
            modifies: parts.iter().any(|part| part.modifies),
            ..BatchFrame::new(self.server)
        }
    }

    /// Whether any request in the frame can modify memory.
    pub(super) fn modifies(&self) -> bool {
        self.modifies
    }

    /// Whether the frame's reply has been processed, or the frame has failed.
    pub(super) fn is_finished(&self) -> bool {
        self.is_finished.load(Relaxed)
    }

    /// Whether `request` can be added without exceeding any of the frame's limits.
    #[inline(always)]
    pub(super) fn has_space(&self, request: &Request<'_>) -> bool {
        let is_stored = self.modifies || request.modifies();
        let max_reply = if is_stored {
            limits::MAX_REMEMBERED_BYTES
        } else {
            limits::MAX_PAYLOAD
        };
        self.parts.len() < limits::MAX_BATCH
            && self.body.len() + self.large_len + ITEM_HEADER + Generation::LEN + request.body_len()
                <= limits::MAX_PAYLOAD
            && self.reply_len + ITEM_HEADER + request.reply_len() as usize <= max_reply
            && self.touched_len + request.touched_len() <= limits::MAX_SPAN
    }

    /// Appends a request. Unless the frame is empty, the caller must have checked
    /// [`BatchFrame::has_space`].
    #[inline(always)]
    pub(super) fn push(&mut self, item: usize, offset: usize, request: &Request<'_>) {
        self.count(item, offset, request);
        emit_item(request, &mut self.body);
    }

    /// Like [`BatchFrame::push`], for a vectored request that touches this many blocks.
    pub(super) fn push_vectored(
        &mut self,
        item: usize,
        targets: usize,
        blocks: u32,
        request: &Request<'_>,
    ) {
        self.push(item, targets, request);
        let part = self.parts.last_mut().expect("pushed above");
        part.is_vectored = true;
        part.blocks = blocks;
    }

    /// Appends a large write. Only its header is encoded now; the data stays where it is until the
    /// frame is sent.
    pub(super) fn push_large(&mut self, item: usize, write: LargeWrite<'a>) {
        self.count(item, 0, &write.request());
        emit_write_head(write.addr, write.range.len(), &mut self.body);
        self.large_len += write.range.len();
        self.large.push((self.parts.len() - 1, write));
    }

    /// Marks the most recently added request as belonging to a handle selected with `Batch::on`.
    /// The request then carries the generation (unique ID) of that handle's allocation, which
    /// overrides the frame's.
    pub(super) fn set_handle_of_last(
        &mut self,
        handle: HandleIndex,
        generation: Option<Generation>,
    ) {
        let part = self.parts.last_mut().expect("a request was added");
        part.handle = handle;
        if let Some(generation) = generation {
            emit_item_generation(generation, part.at, &mut self.body);
        }
    }

    pub(super) fn handle_of(&self, index: usize) -> HandleIndex {
        self.parts[index].handle
    }

    /// Returns the offset in `body` at which the request with this index ends.
    fn end_of(&self, index: usize) -> usize {
        self.parts
            .get(index + 1)
            .map_or(self.body.len(), |next| next.at)
    }

    /// Records a request that is about to be encoded at the end of `body`, and counts it against
    /// the frame's limits.
    #[inline(always)]
    fn count(&mut self, item: usize, offset: usize, request: &Request<'_>) {
        let reply_len = request.reply_len() as usize;
        let modifies = request.modifies();
        self.reply_len += ITEM_HEADER + reply_len;
        self.touched_len += request.touched_len();
        self.modifies |= modifies;
        let read_from = if let Request::Read { addr, .. } = request {
            Some(*addr)
        } else {
            None
        };
        self.parts.push(ItemPart {
            item,
            offset,
            is_vectored: false,
            blocks: 1,
            reply_len,
            modifies,
            handle: 0,
            read_from,
            at: self.body.len(),
        });
    }

    /// Serves the frame's leading reads directly from the shared memory of a server on this
    /// machine, and removes them from the frame. Returns `true` if that covered all requests, so
    /// the frame needn't be sent.
    ///
    /// We stop at the first request that modifies memory, because later reads must see its effect.
    /// We also stop at a read for which the server must confirm that the allocation still exists.
    /// Sending the rest of the frame then confirms all its allocations in one round trip.
    pub(super) fn read_local(
        &mut self,
        handles: &BatchHandles<'_>,
        progress: &mut BatchProgress<'_>,
    ) -> bool {
        let reads = self.parts.iter().map_while(|part| {
            Some(StridedRange::contiguous(
                part.read_from?,
                part.reply_len as u64,
            ))
        });
        if let Some(first) = self.parts.first()
            && first.read_from.is_some()
            && !handles
                .get(first.handle)
                .pool(self.server)
                .admit_local(reads)
        {
            return false;
        }
        let mut count = 0;
        for part in &self.parts {
            let Some(addr) = part.read_from else { break };
            let cluster = handles.get(part.handle);
            let is_read = progress.read_part(part, |buffer| {
                let range = StridedRange::contiguous(addr, buffer.len() as u64);
                let Some(ended) = cluster.copy_from_segment(self.server, range, buffer) else {
                    return false;
                };
                let is_confirmed = cluster
                    .handle()
                    .is_none_or(|handle| handle.is_confirmed(self.server, ended));
                self.ended = if is_confirmed { None } else { Some(ended) };
                is_confirmed
            });
            if !is_read {
                break;
            }
            count += 1;
        }
        if count < self.parts.len() {
            self.remove_first(count);
            return false;
        }
        true
    }

    /// Records that the server has confirmed the allocation of every successful request, so that
    /// later reads of these allocations can go directly to the server's shared memory again.
    pub(super) fn confirm_handles(&self, handles: &BatchHandles<'_>, progress: &BatchProgress<'_>) {
        let Some(ended) = self.ended else { return };
        let accepted = self
            .parts
            .iter()
            .filter(|part| progress.has_succeeded(part));
        for handle in accepted.filter_map(|part| handles.get(part.handle).handle()) {
            handle.set_confirmed(self.server, ended);
        }
    }

    /// Removes the first `count` requests, which must all be reads.
    fn remove_first(&mut self, count: usize) {
        let start = self.parts[count].at;
        for part in self.parts.drain(..count) {
            self.reply_len -= ITEM_HEADER + part.reply_len;
        }
        for part in &mut self.parts {
            part.at -= start;
        }
        for (index, _) in &mut self.large {
            *index -= count;
        }
        self.body.drain(..start);
    }

    /// Builds the BATCH request for this frame. The data of each large write is either copied into
    /// the body or borrowed, as [`is_copied`] decides.
    pub(super) fn request(&self, tag: u64) -> OutgoingRequest<'_> {
        if self.large.is_empty() {
            return OutgoingRequest::from_bytes(
                tag,
                Kind::Batch,
                &self.body[..],
                self.reply_len,
                self.modifies,
            );
        }
        let copied: usize = self
            .large
            .iter()
            .map(|(_, write)| write.range.len())
            .filter(|len| *len <= MAX_COPIED)
            .sum();
        let mut parts = BodyParts {
            copied: Vec::with_capacity(self.body.len() + copied),
            borrowed: Vec::new(),
        };
        let mut from = 0;
        for (part, write) in &self.large {
            let head_end = self.end_of(*part);
            parts.copied.extend_from_slice(&self.body[from..head_end]);
            from = head_end;
            match write.bytes() {
                bytes if is_copied(bytes) => parts.copied.extend_from_slice(bytes),
                bytes => parts.borrowed.push((parts.copied.len(), bytes)),
            }
        }
        parts.copied.extend_from_slice(&self.body[from..]);
        OutgoingRequest::from_parts(tag, Kind::Batch, parts, self.reply_len, self.modifies)
    }

    /// Decodes the reply to this frame, and records the result of each request in `progress`.
    ///
    /// If `retries` is given, requests that might succeed on another replica are added to it
    /// instead of failing. Returns an error if the reply doesn't match the requests; the caller
    /// must then fail the requests that have no result yet.
    pub(super) fn record_reply(
        &self,
        body: &[u8],
        progress: &mut BatchProgress<'_>,
        label: &ServerLabel,
        mut retries: Option<&mut Vec<RetryPart>>,
    ) -> Result<(), Error> {
        let malformed = |error: Malformed| label.protocol(error.to_string());
        let replies = BatchItems::parse_reply(body).map_err(malformed)?;
        if replies.len() != self.parts.len() {
            return Err(label.protocol(format!(
                "{} replies to {} requests",
                replies.len(),
                self.parts.len()
            )));
        }
        for (index, (part, reply)) in self.parts.iter().zip(replies.items()).enumerate() {
            if reply.status == Status::Ok as u16 {
                progress
                    .record_reply(part, reply.body, self.server)
                    .map_err(malformed)?;
            } else {
                let status = Status::from_wire(reply.status);
                // "Not found" doesn't prove that a write had no effect: an earlier replica might
                // have executed it before the allocation was freed. The retry path knows whether
                // that is possible, and then reports an unknown outcome.
                let may_be_done = part.modifies && status == Status::NotFound;
                if let Some(retries) = &mut retries
                    && (is_for_other_replica(status) || may_be_done)
                {
                    retries.push(RetryPart { index, status });
                    continue;
                }
                progress.fail(
                    part,
                    label.rejected(status, limits::decode_message(reply.body)),
                );
            }
            progress.finish_part(part);
        }
        self.is_finished.store(true, Relaxed);
        Ok(())
    }

    /// Builds a standalone request from the frame's request at `index`, in order to retry it on
    /// another replica. The request is tagged with `index`.
    ///
    /// `retry_id` is the ID with which the whole frame was sent. We derive the same ID for this
    /// request as the replicas did, so that they can detect a duplicate.
    pub(super) fn request_of_part(
        &self,
        index: usize,
        retry_id: Option<RetryId>,
    ) -> OutgoingRequest<'_> {
        let mut request = OutgoingRequest::new(index as u64, self.part(index));
        request.retry_id = retry_id.map(|id| RetryId {
            number: id.number + index as u64,
            ..id
        });
        request
    }

    /// Whether a later request in the frame has already written to bytes that the request at
    /// `index` accesses. Retrying the earlier request would then reverse the order of the two.
    ///
    /// `retries` lists the requests that still need a retry, sorted by index. All others count as
    /// executed.
    pub(super) fn has_later_write(&self, index: usize, retries: &[RetryPart]) -> bool {
        let written = |index: usize| self.part(index).access().writes.iter_listed();
        let Access { reads, writes } = self.part(index).access();
        let mut accessed = RangeSet::new();
        for (addr, len) in reads.iter_listed().chain(writes.iter_listed()) {
            if len > 0 {
                accessed.insert(addr..addr + len);
            }
        }
        for later in index + 1..self.parts.len() {
            let is_retried = retries
                .binary_search_by_key(&later, |retry| retry.index)
                .is_ok();
            if is_retried {
                continue;
            }
            if written(later).any(|(addr, len)| accessed.overlaps(&(addr..addr + len))) {
                return true;
            }
        }
        false
    }

    fn part(&self, index: usize) -> Request<'_> {
        if let Ok(at) = self.large.binary_search_by_key(&index, |(part, _)| *part) {
            return self.large[at].1.request();
        }
        let items = BatchItems::parse(&self.body[self.parts[index].at..self.end_of(index)]);
        items
            .ok()
            .and_then(|items| items.requests().next())
            .expect("the request that was encoded there")
    }

    /// Records the result of a request that was retried on its own.
    pub(super) fn finish_part(
        &self,
        index: usize,
        result: Result<Vec<u8>, Error>,
        progress: &mut BatchProgress<'_>,
        label: &ServerLabel,
    ) {
        let part = &self.parts[index];
        let taken = result.and_then(|body| {
            progress
                .record_reply(part, &body, self.server)
                .map_err(|error| label.protocol(error.to_string()))
        });
        if let Err(error) = taken {
            progress.fail(part, error);
        }
        progress.finish_part(part);
    }

    /// Fails every request in the frame with `error`.
    pub(super) fn fail(&self, progress: &mut BatchProgress<'_>, error: &Error) {
        for part in &self.parts {
            progress.fail(part, error.clone());
        }
        self.is_finished.store(true, Relaxed);
    }
}

/// Fails each read whose bytes a later request modifies. Call this if one server's `frames` had to
/// be repeated, because such a read might then have returned the new bytes instead of the old ones.
#[cold]
pub(super) fn fail_overwritten_reads(
    frames: &[BatchFrame<'_>],
    progress: &mut BatchProgress<'_>,
    label: &ServerLabel,
) {
    let error = label.unavailable(
        "the batch was interrupted, and a later item of it has already overwritten these bytes",
    );
    let mut written = RangeSet::new();
    for frame in frames.iter().rev() {
        for (index, part) in frame.parts.iter().enumerate().rev() {
            let access = frame.part(index).access();
            let mut reads = access.reads.iter_listed();
            if reads.any(|(addr, len)| written.overlaps(&(addr..addr + len))) {
                progress.fail(part, error.clone());
            }
            for (addr, len) in access.writes.iter_listed().filter(|(_, len)| *len > 0) {
                written.insert(addr..addr + len);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::MAX_COPIED_WRITE;
    use super::*;

    #[test]
    fn fills_of_one_frame_are_bounded_together() {
        let fill = |len| Request::Fill {
            addr: 0,
            len,
            byte: 0,
        };
        let mut frame = BatchFrame::new(0);
        frame.push(0, 0, &fill(limits::MAX_SPAN - 1));
        assert!(frame.has_space(&fill(1)));
        assert!(!frame.has_space(&fill(2)));
        assert!(frame.has_space(&Request::Write {
            addr: 0,
            data: &[0; 64]
        }));
    }

    #[test]
    fn only_an_executed_write_to_the_same_bytes_overtakes() {
        let mut frame = BatchFrame::new(0);
        for (item, addr) in [0, 8, 16, 7, 16].into_iter().enumerate() {
            frame.push(
                item,
                0,
                &Request::Write {
                    addr,
                    data: &[0; 2],
                },
            );
        }
        let retries = [0, 1, 2, 4].map(|index| RetryPart {
            index,
            status: Status::RetryExpired,
        });
        assert_eq!(
            [0, 1, 2, 4].map(|index| frame.has_later_write(index, &retries)),
            [false, true, false, false]
        );
    }

    #[test]
    fn large_and_small_writes_are_encoded_alike() {
        let data: Vec<u8> = (0..3 * MAX_COPIED).map(|at| at as u8).collect();
        let shared = [
            WriteData::Borrowed(&data),
            Cow::<[u8]>::Owned(data.clone()).into(),
        ];
        let read = Request::Read { addr: 7, len: 9000 };
        let large = [9, MAX_COPIED + 1, 0, 300, 3 * MAX_COPIED, MAX_COPIED];
        for lengths in [&large[..], &[MAX_COPIED + 7, 1], &[300, 300], &[1, 0]] {
            let mut frame = BatchFrame::new(0);
            let mut expected = Vec::new();
            let mut requests = Vec::new();
            for (item, &len) in lengths.iter().enumerate() {
                let write = Request::Write {
                    addr: 5,
                    data: &data[..len],
                };
                match len {
                    0 => frame.push(item, 0, &read),
                    1..=MAX_COPIED_WRITE => frame.push(item, 0, &write),
                    _ => frame.push_large(item, LargeWrite::new(5, &shared[item % 2], 0..len)),
                }
                let request = if len == 0 { read } else { write };
                emit_item(&request, &mut expected);
                requests.push(request);
            }
            let request = frame.request(0);
            let mut sent = Vec::new();
            request.emit(&mut sent);
            assert!(sent == expected);
            assert_eq!(
                request.body_parts().is_some(),
                lengths.iter().any(|len| *len > MAX_COPIED)
            );
            assert!(
                frame.body.len() < 200,
                "large writes are not copied before they are sent"
            );
            let header = mcomp_wire::HEADER_LEN;
            assert_eq!(
                request.frame_lens(),
                (header + expected.len(), header + frame.reply_len)
            );
            assert_eq!(
                (0..lengths.len())
                    .map(|part| frame.part(part))
                    .collect::<Vec<_>>(),
                requests
            );
        }
    }
}
