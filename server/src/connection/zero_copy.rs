//! Avoids copies in large transfers, which matters most for clients on the same machine.
//!
//! For a large read, the kernel sends the bytes straight from the shared memory segment, without
//! locking the blocks. The reply therefore has two parts. The first contains the bytes as the
//! kernel found them. The second says whether the read is valid, and contains *corrections*: fresh
//! copies of the blocks that changed while the first part was being sent. A snapshot cut withholds
//! only the second part.
//!
//! For a large write, a local client puts the bytes into a shared *staging buffer*
//! ([`mcomp_shm::Staging`]), and sends only their position over the socket.
//!
//! Neither is used for replicated memory, where other servers need the bytes too. Nor are they used
//! with encryption or checksums, because the server would have to process every byte.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use mcomp_net::{ReceivedFrame, begin_frame, may_use_plaintext};
use mcomp_shm::{Span, Staging};
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{CORRECTION_HEAD_LEN, Header, Request, Status, flags, limits};

use super::data::execute_admitted;
use super::{ConnectionEnd, ServedConnection};
use crate::context::Rights;
use crate::memory::{self, DataError, RequestError};

/// The smallest read that is sent straight from the segment. For smaller reads, copying is cheaper.
const MIN_READ_BYTES: u64 = 256 << 10;

impl ServedConnection {
    /// Negotiates the connection's features: returns those requested in `hello` that we can
    /// provide.
    pub(super) fn agree_on(&self, hello: &Hello) -> u32 {
        let checksum = hello.features & features::CHECKSUM;
        let plaintext = if may_use_plaintext(&self.stream, self.context.tls.as_ref(), hello) {
            features::PLAINTEXT
        } else {
            0
        };
        let stays_encrypted = self.stream.is_encrypted() && plaintext == 0;
        let is_direct = checksum == 0 && !stays_encrypted && self.context.replicas.is_none();
        let corrections = if is_direct { features::CORRECTIONS } else { 0 };
        let staging = if is_direct && self.stream.is_unix() {
            features::STAGING
        } else {
            0
        };
        let progress = if self.progress_record.is_some() {
            features::PROGRESS
        } else {
            0
        };
        let mut offered = corrections | staging | features::CLUSTER_ID | features::SEED;
        if self.context.segment.is_on_demand() {
            offered |= features::ON_DEMAND;
        }
        checksum | plaintext | progress | (hello.features & offered)
    }

    /// Returns the span of the segment to send, if this request is a large read that qualifies for
    /// zero-copy. Returns `None` if the read would fail, or if a pager may have modified its
    /// blocks. The ordinary path then rejects the read or recalls the blocks.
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
        // Sending from a hole would allocate it.
        let blocks = self.context.segment.blocks_overlapping(addr..addr + len);
        if self.context.is_exclusive(span) || !self.context.segment.is_reserved(blocks) {
            return None;
        }
        self.context
            .admit(&self.guard, header, request, rights)
            .ok()?;
        Some(span)
    }

    /// Answers a large read without copying. Sends all queued replies and then the raw bytes of
    /// `span`, and queues a second frame with the status and with corrections for blocks that
    /// changed meanwhile.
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
                .plaintext_socket()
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
        // Check the request again now that the bytes have been read. In the meantime a restore may
        // have started, or the memory may have been freed and given to a new owner.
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

    /// Creates a shared memory buffer through which a local client can pass large writes, and sends
    /// its file descriptor with the reply.
    pub(super) fn stage(&mut self, frame: &ReceivedFrame) -> Result<(), ConnectionEnd> {
        // Send earlier replies first, so that the file descriptor arrives with the right reply.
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
        // A connection keeps its staging buffer even when idle, so we grant one only if half of the
        // server's buffer budget remains free.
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
