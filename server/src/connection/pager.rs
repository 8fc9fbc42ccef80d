//! Connections of pagers, and requests for blocks that pagers hold. Crate `pager` has the meaning
//! of the messages.

use std::ops::Range;
use std::os::fd::AsFd;

use mcomp_net::{ReceivedFrame, begin_frame};
use mcomp_pager::{LinkError, Need, PagerLink, Pin, written_runs};
use mcomp_shm::Span;
use mcomp_wire::control::encode;
use mcomp_wire::mapping::Attach;
use mcomp_wire::{Access, AccessRanges, BLOCK_SIZE, Header, Kind, Request, Status};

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
    /// Makes this connection the link of a pager, and appends the reply.
    pub(super) fn attach_pager(&mut self, frame: &ReceivedFrame) -> Result<(), RequestError> {
        let attach: Attach = decode(self.input.body(frame))?;
        let Some(pager) = &self.context.pager else {
            return Err(RequestError::new(
                Status::UnknownKind,
                "replicated memory has no pagers: use release mode",
            ));
        };
        let link = pager.attach(&attach, self.guard.origin)?;
        if !attach.resumes {
            // Requests that began on a server without pagers have not pinned their blocks.
            self.context.connections.wait_for_requests(self.guard.id);
        }
        self.reply_to_control(frame.header, &encode(&link.attached()));
        self.pager_link = Some(link);
        Ok(())
    }

    /// Takes the messages of a pager, and appends the reply.
    pub(super) fn exchange(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        let Some(link) = &mut self.pager_link else {
            let message = "an exchange needs PAGER_ATTACH first";
            self.reject(frame.header, Status::Malformed, message);
            return Ok(());
        };
        if let Err(error) = link.receive(self.input.body(frame)) {
            return Err(self.reject_and_end(frame.header, error.status, &error.message));
        }
        self.emit_to_pager(frame.header)
    }

    /// Waits for the next request of a pager, and sends it the messages that arise meanwhile.
    #[cold]
    pub(super) fn push_until_request(&mut self) -> Result<(), ConnectionEnd> {
        while !self.input.is_mid_frame()
            && !self.stream.has_buffered()
            && let Some(link) = &mut self.pager_link
            && link.await_push(self.stream.as_fd())?
        {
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
        let room = |len| {
            out.make_room(len).then(move || {
                begin_frame(&mut out.bytes);
                &mut out.bytes
            })
        };
        if let Err(error) = link.emit(room) {
            self.out.bytes.truncate(at);
            return Err(self.reject_and_end(request, error.status, &error.message));
        }
        self.encoder.frame(
            &mut self.out.bytes,
            at,
            self.context.reply_header(&request, Status::Ok),
        );
        // A grant shows memory, so a cut withholds it like the reply to a read.
        self.replies_to_data = true;
        Ok(())
    }
}

impl ServerContext {
    /// Recalls the blocks of a request from pagers. The connection has begun its activity, see
    /// `attach_pager`.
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

    /// Whether a pager may have changed a block of a span.
    pub(super) fn is_exclusive(&self, span: Span) -> bool {
        self.pager.as_ref().is_some_and(|pager| pager.has_pagers())
            && blocks(span).any(|block| self.segment.is_exclusive(block))
    }

    /// Blocks of a request. `None` for a read of one block that is here: it is correct also if the
    /// block leaves meanwhile.
    #[cold]
    fn ranges_to_pin(&self, request: &Request<'_>) -> Option<Vec<(Range<u64>, Need)>> {
        let Access { reads, writes } = request.access();
        if let Request::Accumulate(..) = request {
            // The result depends on the old bytes, also in a block that is covered as a whole.
            let ranges = self.block_ranges(writes).filter(|range| !range.is_empty());
            return Some(ranges.map(|range| (range, Need::Write)).collect());
        }
        let mut read = self.block_ranges(reads).flatten();
        let is_simple = read
            .next()
            .is_none_or(|block| !self.segment.is_exclusive(block) && !self.segment.is_torn(block))
            && read.next().is_none();
        if is_simple && !request.modifies() {
            return None;
        }
        let writes = self
            .spans(writes)
            .flat_map(|span| written_runs(span.offset()..span.end()));
        let reads = self.block_ranges(reads).map(|range| (range, Need::Read));
        Some(reads.chain(writes).collect())
    }

    fn block_ranges(&self, ranges: AccessRanges<'_>) -> impl Iterator<Item = Range<u64>> {
        self.spans(ranges).map(blocks)
    }

    /// The execution rejects the ranges that are left out.
    fn spans(&self, ranges: AccessRanges<'_>) -> impl Iterator<Item = Span> {
        ranges
            .iter()
            .filter_map(|(addr, len)| self.memory.span(addr, len).ok())
    }
}

fn blocks(span: Span) -> Range<u64> {
    span.offset() / BLOCK_SIZE..span.end().div_ceil(BLOCK_SIZE)
}
