//! Pipelines large writes to replicated memory: we receive the next write while other servers are
//! still storing the previous ones.
//!
//! A write's bytes stay in their receive buffer until a quorum has stored them, and the connection
//! receives the next write into a different buffer. Replies are sent in request order. Any other
//! kind of request waits until all pipelined writes have finished, because it might depend on them.
//!
//! Small writes are handled by `deferred_write`. Writes that would be rejected or might need a
//! second attempt take the ordinary path in `data`.

use std::collections::VecDeque;
use std::sync::Arc;

use mcomp_net::{Phase, ReceivedFrame, SocketState, begin_frame};
use mcomp_wire::{Header, Kind, Request, Status, limits};

use super::data::{parse, requester};
use super::{ConnectionEnd, ServedConnection};
use crate::replica;
use crate::session::waiting_client::WaitingClient;

/// Only writes larger than this are pipelined. Copying a smaller one is cheaper than sharing its
/// receive buffer.
const MIN_BYTES: usize = 64 << 10;
/// The maximum number of pipelined writes in flight per connection.
const MAX_WRITES: usize = 4;

/// A connection's large replicated writes that haven't been answered yet, oldest first.
#[derive(Debug, Default)]
pub(super) struct PipelinedWrites {
    writes: VecDeque<PipelinedWrite>,
    /// Receive buffers of finished writes, kept for reuse.
    spare: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct PipelinedWrite {
    frame: ReceivedFrame,
    /// The receive buffer that contains the write, shared with the threads that replicate it.
    received: Arc<Vec<u8>>,
    /// The number of bytes being written.
    len: usize,
    ops: replica::StartedOps,
}

impl PipelinedWrites {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.writes
            .iter()
            .map(|write| write.received.len())
            .chain(self.spare.iter().map(Vec::len))
            .sum()
    }

    /// Frees the spare buffers.
    pub(super) fn shrink(&mut self) {
        self.spare.clear();
    }
}

impl ServedConnection {
    /// Whether a request is a large replicated write that could start before the earlier writes
    /// have finished.
    #[inline]
    pub(super) fn may_pipeline(&self, header: &Header) -> bool {
        header.kind == Kind::Write as u8
            && header.length as usize > MIN_BYTES
            && self.context.replicas.is_some()
            && !self.input.is_mid_frame()
    }

    /// Starts a pipelined write. Returns false if the write has to take the ordinary path instead.
    ///
    /// The connection counts as busy while any of these writes is in flight, and other threads may
    /// be waiting for it to become idle. We therefore never wait for the peer during that time, and
    /// drain the whole pipeline after every `MAX_WRITES` writes.
    #[inline(never)]
    pub(super) fn begin_pipelined(&mut self, frame: &ReceivedFrame) -> Result<bool, ConnectionEnd> {
        if self.pipelined.writes.len() == MAX_WRITES {
            self.finish_writes();
        }
        if self.pipelined.is_empty() {
            self.flush()?;
            self.guard.busy.begin();
        }
        let received = Arc::new(self.input.lend());
        let begun = self.try_begin(frame, &received);
        let is_begun = begun.is_some();
        match begun {
            Some((ops, len)) => {
                self.pipelined.writes.push_back(PipelinedWrite {
                    frame: frame.clone(),
                    received,
                    len,
                    ops,
                });
                if let Some(buffer) = self.pipelined.spare.pop() {
                    self.input.take_back(buffer);
                }
            }
            None => {
                let buffer =
                    Arc::into_inner(received).expect("only a write that was begun shares it");
                self.input.take_back(buffer);
                if self.pipelined.is_empty() {
                    self.guard.busy.end();
                }
                self.finish_writes();
            }
        }
        Ok(is_begun)
    }

    fn try_begin(
        &self,
        frame: &ReceivedFrame,
        received: &Arc<Vec<u8>>,
    ) -> Option<(replica::StartedOps, usize)> {
        let replicas = self.context.replicas.as_ref()?;
        if self.context.oplog.is_some() || self.might_pause() {
            return None;
        }
        let (prefix, request) = parse(&frame.header, frame.body_in(received)).ok()?;
        let Request::Write { addr, data } = request else {
            return None;
        };
        // If this server hasn't yet applied the request's allocation generation or fencing token,
        // we fall back to the ordinary path. We can't wait for it here, because the connection is
        // marked as busy, and applying log entries waits for busy connections.
        let rights = self.rights(prefix.generation, prefix.fence);
        self.context
            .admit(&self.guard, &frame.header, &request, rights)
            .ok()?;
        // The client must have sent a retry ID. An ID that we generate can be rejected as too old,
        // and only the ordinary path can then retry the write with a new one.
        let requester = requester(rights, Some(prefix.retry_id?), &request, replicas).ok()?;
        let at = data.as_ptr().addr() - received.as_ptr().addr();
        let ops = replicas
            .begin_write(addr, received, at..at + data.len(), requester)
            .ok()?;
        Some((ops, data.len()))
    }

    fn can_readmit(&self, frame: &ReceivedFrame, received: &[u8]) -> bool {
        let Ok((prefix, request)) = parse(&frame.header, frame.body_in(received)) else {
            return false;
        };
        let rights = self.rights(prefix.generation, prefix.fence);
        self.context
            .can_readmit(&self.guard, &frame.header, &request, rights)
    }

    /// Whether we must drain the pipeline before reading from the socket, because writes are in
    /// flight and the read would block.
    #[inline]
    pub(super) fn must_finish_writes(&mut self) -> bool {
        !self.pipelined.is_empty() && self.has_nothing_to_receive()
    }

    #[cold]
    fn has_nothing_to_receive(&mut self) -> bool {
        self.stream.socket_state() != SocketState::Readable
    }

    /// Waits for all pipelined writes to finish, and queues their replies.
    #[cold]
    pub(super) fn finish_writes(&mut self) {
        while !self.pipelined.is_empty() {
            // Cancel the peer's deadline, since it isn't to blame while we wait for other servers.
            self.watch.enter(Phase::Idle);
            self.finish_first_write();
        }
    }

    fn finish_first_write(&mut self) {
        let Some(PipelinedWrite {
            frame,
            received,
            len,
            ops,
        }) = self.pipelined.writes.pop_front()
        else {
            return;
        };
        let replicas = self
            .context
            .replicas
            .as_ref()
            .expect("only replicated writes are pipelined");
        let is_admissible = &|| {
            let mut later = self.pipelined.writes.iter();
            self.can_readmit(&frame, &received)
                && later.all(|write| self.can_readmit(&write.frame, &write.received))
        };
        let client = WaitingClient {
            stream: &self.stream,
            busy: &self.guard.busy,
            is_admissible,
        };
        let result = replicas.end_write(ops, client);
        if self.pipelined.is_empty() {
            self.guard.busy.end();
        }
        self.out.make_room(limits::MAX_MESSAGE);
        let out = &mut self.out.bytes;
        let at = begin_frame(out);
        let status = match result {
            Ok(()) => {
                self.counters.count(Kind::Write, 0, len);
                Status::Ok
            }
            Err(error) => error.reply(out, &self.context.counters),
        };
        self.encoder
            .frame(out, at, self.context.reply_header(&frame.header, status));
        self.replies_to_data = true;
        // Reuse the buffer, unless it is still shared because a slow replica hasn't received all of
        // it yet.
        self.pipelined.spare.extend(Arc::into_inner(received));
    }
}
