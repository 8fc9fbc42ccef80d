//! Serves the connections of pagers, which cache this server's blocks for programs on other
//! machines, and recalls those blocks when a data request needs them. The `pager` crate interprets
//! the messages themselves.

use std::ops::Range;
use std::os::fd::AsFd;

use mcomp_net::{ReceivedFrame, begin_frame};
use mcomp_pager::{LinkError, Need, PagerLink, Pin, written_runs};
use mcomp_shm::Span;
use mcomp_wire::control::encode;
use mcomp_wire::mapping::Attach;
use mcomp_wire::{AccessRanges, BLOCK_SIZE, Header, Kind, Request, Status};

use super::control::decode;
use super::{ConnectionEnd, ServedConnection};
use crate::context::ServerContext;
use crate::memory::{DataError, RequestError};

impl From<LinkError> for RequestError {
    fn from(error: LinkError) -> RequestError {
        RequestError::new(error.status, error.message)
    }
}

impl ServedConnection {
    /// Handles PAGER_ATTACH, which dedicates this connection to a pager, and queues the reply.
    pub(super) fn attach_pager(&mut self, frame: &ReceivedFrame) -> Result<(), RequestError> {
        let attach: Attach = decode(self.input.body(frame))?;
        let Some(pager) = &self.context.pager else {
            return Err(RequestError::new(
                Status::UnknownKind,
                "replicated memory has no pagers: use `map_copy`",
            ));
        };
        let link = pager.attach(&attach, self.guard.origin)?;
        if !attach.resumes {
            // Requests don't pin their blocks while the server has no pagers. Wait for any such
            // requests to finish before the new pager can fetch a block that they are using.
            self.context.connections.wait_for_requests(self.guard.id);
        }
        self.reply_to_control(frame.header, &encode(&link.attached()));
        self.pager_link = Some(link);
        Ok(())
    }

    /// Processes a batch of messages from the pager, and queues the reply.
    pub(super) fn exchange(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        let Some(link) = &mut self.pager_link else {
            let message = "an exchange needs PAGER_ATTACH first";
            self.reject(frame.header, Status::Malformed, message);
            return Ok(());
        };
        if let Err(error) = link.receive(self.input.body(frame)) {
            return Err(self.reject_and_close(frame.header, error.status, &error.message));
        }
        self.emit_to_pager(frame.header)
    }

    /// Waits for the pager's next request. Meanwhile, pushes messages to the pager as they arise,
    /// such as recalls of its blocks.
    #[cold]
    pub(super) fn push_until_request(&mut self) -> Result<(), ConnectionEnd> {
        while !self.input.is_mid_frame()
            && !self.stream.has_buffered()
            && let Some(link) = &mut self.pager_link
            && !link.is_detached()
        {
            let has_push = link.await_push(self.stream.as_fd())?;
            if !has_push {
                if self.stream.is_spurious_wakeup() {
                    continue;
                }
                break;
            }
            self.received_at = None;
            self.emit_to_pager(Header {
                kind: Kind::PagerPush as u8,
                ..Header::default()
            })?;
            self.flush()?;
        }
        Ok(())
    }

    fn emit_to_pager(&mut self, request: Header) -> Result<(), ConnectionEnd> {
        let link: &PagerLink = self.pager_link.as_ref().expect("the connection of a pager");
        let at = self.out.bytes.len();
        let out = &mut self.out;
        let room = move |len| {
            // Moving the reference makes this closure `FnOnce`, so that it can return the buffer.
            let out = { out };
            if !out.make_room(len) {
                return None;
            }
            begin_frame(&mut out.bytes);
            Some(&mut out.bytes)
        };
        if let Err(error) = link.emit(room) {
            self.out.bytes.truncate(at);
            return Err(self.reject_and_close(request, error.status, &error.message));
        }
        self.encoder.frame(
            &mut self.out.bytes,
            at,
            self.context.reply_header(&request, Status::Ok),
        );
        // The message can carry the contents of blocks, so a snapshot cut must withhold it just
        // like the reply to a read.
        self.replies_to_data = true;
        Ok(())
    }
}

impl ServerContext {
    /// Recalls the blocks that a request needs from any pagers that cache them, and reserves the
    /// blocks until the returned pin is dropped. The connection must already be marked as busy, so
    /// that a pager that attaches concurrently waits for the request (see `attach_pager`).
    #[inline]
    pub(super) fn pin(&self, request: &Request<'_>) -> Result<Option<Pin<'_>>, DataError> {
        let Some(pager) = &self.pager else {
            return Ok(None);
        };
        pager.check_leases();
        if !pager.has_pagers() {
            return Ok(None);
        }
        let Some(ranges) = self.ranges_to_pin(request) else {
            return Ok(None);
        };
        match pager.pin(ranges) {
            Ok(pin) => Ok(Some(pin)),
            Err(error) => {
                let busy = RequestError::new(Status::Busy, error.to_string());
                Err(DataError::NotExecuted(busy))
            }
        }
    }

    /// Whether a pager has write access to any block in `span`, so that our copy may be stale.
    pub(super) fn is_exclusive(&self, span: Span) -> bool {
        self.pager.as_ref().is_some_and(|pager| pager.has_pagers())
            && blocks(span).any(|block| self.segment.is_exclusive(block))
    }

    /// Returns the blocks that a request must pin, with the access that it needs to them. Returns
    /// `None` for a read of a single block whose local copy is current, because that read is
    /// correct even if a pager acquires the block concurrently.
    #[cold]
    fn ranges_to_pin(&self, request: &Request<'_>) -> Option<Vec<(Range<u64>, Need)>> {
        let reads = request.access().reads;
        let mut read = self.block_ranges(reads).flatten();
        let is_simple = read
            .next()
            .is_none_or(|block| !self.segment.is_exclusive(block) && !self.segment.is_torn(block))
            && read.next().is_none();
        if is_simple && !request.modifies() {
            return None;
        }
        let mut ranges: Vec<_> = self
            .block_ranges(reads)
            .map(|range| (range, Need::Read))
            .collect();
        if let Request::Batch(batch) = request {
            for item in batch.requests() {
                self.add_written_ranges(&item, &mut ranges);
            }
        } else {
            self.add_written_ranges(request, &mut ranges);
        }
        Some(ranges)
    }

    /// Appends the blocks that a request other than a batch modifies, with the access that it
    /// needs.
    fn add_written_ranges(&self, request: &Request<'_>, ranges: &mut Vec<(Range<u64>, Need)>) {
        // An accumulation depends on the old bytes, and a strided write preserves them in its gaps.
        // So both need a block's current contents even if one of their ranges covers all of it.
        let needs_old_bytes = match request {
            Request::Accumulate(..) | Request::Resumable(_) => true,
            Request::WriteV(list, _) => list.decode().is_strided(),
            _ => false,
        };
        for span in self.spans(request.access().writes) {
            if !needs_old_bytes {
                ranges.extend(written_runs(span.offset()..span.end()));
            } else if !span.is_empty() {
                ranges.push((blocks(span), Need::Write));
            }
        }
    }

    fn block_ranges(&self, ranges: AccessRanges<'_>) -> impl Iterator<Item = Range<u64>> {
        self.spans(ranges).map(blocks)
    }

    /// Converts address ranges to spans of the segment. Invalid ranges are skipped here, and
    /// rejected later when the request is executed.
    fn spans(&self, ranges: AccessRanges<'_>) -> impl Iterator<Item = Span> {
        ranges
            .iter()
            .filter_map(|(addr, len)| self.memory.span(addr, len).ok())
    }
}

fn blocks(span: Span) -> Range<u64> {
    span.offset() / BLOCK_SIZE..span.end().div_ceil(BLOCK_SIZE)
}
