//! Large writes to replicated memory. The next one is received while other servers store the ones
//! before.
//!
//! The bytes of a write stay in the buffer into which they were received, until a majority has
//! stored them. The connection receives the next write into another buffer. Replies leave in the
//! order of the requests. Other requests wait until all these writes have ended, because they may
//! depend on them.
//!
//! Leaves out small writes (`deferred_write`), and those that may be rejected or need a second
//! attempt: `data` executes them.

use std::collections::VecDeque;
use std::sync::Arc;

use mcomp_net::{Phase, ReceivedFrame, SocketState, begin_frame};
use mcomp_wire::{Header, Kind, Request, Status, limits};

use super::data::{parse, requester};
use super::{ConnectionEnd, ServedConnection};
use crate::replica;

/// Minimum size. Copying fewer bytes costs less than sharing the buffer.
const MIN_BYTES: usize = 64 << 10;
/// Maximum number of writes in progress.
const MAX_WRITES: usize = 4;

/// Large writes of a connection without a reply.
#[derive(Debug, Default)]
pub(super) struct PipelinedWrites {
    writes: VecDeque<PipelinedWrite>,
    /// Buffers that are free for the next writes.
    spare: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct PipelinedWrite {
    request: Header,
    /// Buffer with the bytes of the write, and their number.
    received: Arc<Vec<u8>>,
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

    /// Frees the buffers that are not in use.
    pub(super) fn shrink(&mut self) {
        self.spare.clear();
    }
}

impl ServedConnection {
    /// Whether a request may be one that begins before the earlier writes have ended.
    #[inline]
    pub(super) fn may_pipeline(&self, header: &Header) -> bool {
        header.kind == Kind::Write as u8
            && header.length as usize > MIN_BYTES
            && self.context.replicas.is_some()
            && !self.input.is_mid_frame()
            // With TLS, the socket does not show whether the next request can be read without
            // waiting.
            && self.stream.open_socket().is_some()
    }

    /// Begins a write, or returns false if it must be executed in the usual way.
    ///
    /// While writes are in progress, other threads may wait for this connection's activity. So the
    /// connection never waits for its peer in this time, and it ends all writes before too many
    /// have followed each other.
    #[inline(never)]
    pub(super) fn begin_pipelined(&mut self, frame: &ReceivedFrame) -> Result<bool, ConnectionEnd> {
        if self.pipelined.writes.len() == MAX_WRITES {
            self.finish_writes();
        }
        if self.pipelined.is_empty() {
            self.flush()?;
            self.guard.activity.begin();
        }
        let received = Arc::new(self.input.lend());
        let begun = self.try_begin(frame, &received);
        let is_begun = begun.is_some();
        match begun {
            Some((ops, len)) => {
                self.pipelined.writes.push_back(PipelinedWrite {
                    request: frame.header,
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
                    self.guard.activity.end();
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
        if self.context.oplog.is_some() {
            return None;
        }
        let (prefix, request) = parse(&frame.header, frame.body_in(received)).ok()?;
        let Request::Write { addr, data } = request else {
            return None;
        };
        // A generation or a fencing token that this server has not applied is not waited for here,
        // because the activity already counts as in progress. `data` waits for it.
        let rights = self.rights(prefix.generation, prefix.fence);
        self.context
            .admit(&self.guard, &frame.header, &request, rights)
            .ok()?;
        // Without a retry id, the write may have to be repeated with another one.
        let requester = requester(rights, Some(prefix.retry_id?), &request, replicas).ok()?;
        let at = data.as_ptr().addr() - received.as_ptr().addr();
        let ops = replicas
            .begin_write(addr, received, at..at + data.len(), requester)
            .ok()?;
        Some((ops, data.len()))
    }

    /// Whether writes are in progress and the next request has not arrived.
    #[inline]
    pub(super) fn must_finish_writes(&self) -> bool {
        !self.pipelined.is_empty() && self.has_nothing_to_receive()
    }

    #[cold]
    fn has_nothing_to_receive(&self) -> bool {
        self.stream.socket_state() != SocketState::Bytes
    }

    /// Waits for all writes in progress and appends their replies.
    #[cold]
    pub(super) fn finish_writes(&mut self) {
        while !self.pipelined.is_empty() {
            // The peer is not late while the server waits for others.
            self.watch.enter(Phase::Idle);
            self.finish_first_write();
        }
    }

    fn finish_first_write(&mut self) {
        let Some(PipelinedWrite {
            request,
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
        let result = replicas.end_write(ops);
        if self.pipelined.is_empty() {
            self.guard.activity.end();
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
            .frame(out, at, self.context.reply_header(&request, status));
        self.replies_to_data = true;
        // The buffer stays shared while a slow server has not received all of it.
        self.pipelined.spare.extend(Arc::into_inner(received));
    }
}
