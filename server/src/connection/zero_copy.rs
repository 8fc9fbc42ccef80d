//! Large transfers on one machine: reads that the kernel sends straight from the segment, and
//! staging buffers for writes.
//!
//! The reply to such a read has two parts. The first part has the bytes as the kernel found them.
//! The second part is the reply proper: a cut may withhold it, it says whether the read is valid,
//! and it contains the blocks that changed while the first part was sent.
//!
//! A client on this machine puts large writes into its staging buffer ([`mcomp_shm::Staging`]), and
//! sends only their addresses over the socket.
//!
//! Leaves out replicated memory, because other servers need the bytes as well. Also leaves out
//! connections with checksums or MACs, because the server does not see these bytes.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use mcomp_net::{ReceivedFrame, Stream, begin_frame, may_omit_macs};
use mcomp_shm::{Span, Staging};
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{CORRECTION_HEAD_LEN, Header, Request, Status, flags, limits};

use super::data::execute_admitted;
use super::{ConnectionEnd, ServedConnection};
use crate::context::Rights;
use crate::memory::{self, DataError, RequestError};

/// Minimum size of a read in two parts. For smaller ones a copy costs less.
const MIN_READ_BYTES: u64 = 256 << 10;

impl ServedConnection {
    /// Returns those features of `hello` that this connection will have.
    pub(super) fn agree_on(&self, hello: &Hello) -> u32 {
        let checksum = hello.features & features::CHECKSUM;
        let no_mac = if may_omit_macs(&self.stream, hello) {
            features::NO_MAC
        } else {
            0
        };
        let has_macs = self.encoder.signer.is_some() && no_mac == 0;
        let is_plain = checksum == 0 && !has_macs && self.stream.open_socket().is_some();
        let is_direct = is_plain && self.context.replicas.is_none();
        let corrections = if is_direct { features::CORRECTIONS } else { 0 };
        let staging = if is_direct && matches!(self.stream, Stream::Unix(_)) {
            features::STAGING
        } else {
            0
        };
        let progress = if self.progress_record.is_some() {
            features::PROGRESS
        } else {
            0
        };
        let offered = corrections | staging | features::CLUSTER_ID | features::SEED;
        checksum | no_mac | progress | (hello.features & offered)
    }

    /// Returns the span to send, if this is a read in two parts. Returns `None` for a read with an
    /// error, or of blocks that a pager has changed; `data` then rejects it, or recalls them.
    pub(super) fn zero_copy_span(
        &self,
        header: &Header,
        request: &Request<'_>,
        rights: Rights,
    ) -> Option<Span> {
        let Request::Read { addr, len } = *request else {
            return None;
        };
        if !self.accepts_corrections || len < MIN_READ_BYTES {
            return None;
        }
        let span = self.context.memory.span(addr, len).ok()?;
        if self.context.is_exclusive(span) {
            return None;
        }
        self.context
            .admit(&self.guard, header, request, rights)
            .ok()?;
        Some(span)
    }

    /// Sends all gathered replies and then `span`, and appends the second part of the reply.
    pub(super) fn send_from_segment(
        &mut self,
        request: Header,
        addr: u64,
        span: Span,
        rights: Rights,
    ) -> Result<(), ConnectionEnd> {
        let started = Instant::now();
        let first = self.context.reply_header(&request, Status::Ok);
        let first = Header {
            flags: first.flags | flags::MORE,
            length: span.len_bytes() as u32,
            ..first
        };
        self.out.make_room(0);
        self.out.bytes.extend_from_slice(&first.emit());
        let changed = self.send_with(|this| {
            let socket = this
                .stream
                .open_socket()
                .expect("the handshake has checked it");
            this.context.segment.send(span, &this.out.bytes, socket)
        })?;
        self.out.bytes.clear();

        let corrections: usize = changed
            .iter()
            .map(|part| CORRECTION_HEAD_LEN + part.len_bytes())
            .sum();
        if !self.out.make_room(corrections + limits::MAX_MESSAGE) {
            self.reject_buffers(request);
            return Ok(());
        }
        let out = &mut self.out.bytes;
        let at = begin_frame(out);
        let read = Request::Read {
            addr,
            len: span.len_bytes() as u64,
        };
        // The request is admitted again after the bytes were read, because they may belong to a
        // restore that has begun since, or to the next owner of the memory.
        let (status, _) = execute_admitted(
            &self.context,
            &self.guard,
            &request,
            &read,
            rights,
            out,
            |_, out| {
                self.context
                    .memory
                    .correct(span, &changed, out)
                    .map_err(DataError::Executed)
            },
        );
        if status == Status::Ok {
            memory::count(&read, &mut self.counters);
        }
        if let Some(log) = &self.context.oplog {
            log.log(self.guard.id, &read, status, started.elapsed());
        }
        self.encoder
            .frame(out, at, self.context.reply_header(&request, status));
        self.replies_to_data = true;
        Ok(())
    }

    /// Gives the peer a staging buffer. The reply carries its file descriptor.
    pub(super) fn stage(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        // The descriptor must arrive with its own reply, so earlier replies leave first.
        self.flush()?;
        let (staging, file) = match self.new_staging() {
            Ok(new) => new,
            Err(error) => {
                self.reject(frame.header, error.status, &error.message);
                return Ok(());
            }
        };
        self.reply_to_control(frame.header, &[]);
        self.send_with(|this| this.stream.write_with_file(&this.out.bytes, file.as_fd()))?;
        self.out.bytes.clear();
        self.staging = Some(Box::new(staging));
        Ok(())
    }

    fn new_staging(&mut self) -> Result<(Staging, OwnedFd), RequestError> {
        if !self.may_stage || self.staging.is_some() {
            let reason = if self.may_stage {
                "this connection has one"
            } else {
                "the handshake did not agree on one"
            };
            return Err(RequestError::new(
                Status::Malformed,
                format!("no staging buffer: {reason}"),
            ));
        }
        let failed =
            |reason: &str| RequestError::new(Status::Busy, format!("no staging buffer: {reason}"));
        // An idle connection keeps its staging buffer, so it gets one only while most of the budget
        // is free.
        let has_spare = self.share.budget().has_spare(limits::STAGING_BYTES);
        if !has_spare
            || !self
                .share
                .grow_to(self.buffer_bytes() + limits::STAGING_BYTES)
        {
            return Err(failed(
                "the buffers of this server are used up (limits.buffer_budget)",
            ));
        }
        Staging::create(limits::STAGING_BYTES).map_err(|error| failed(&error.to_string()))
    }
}
