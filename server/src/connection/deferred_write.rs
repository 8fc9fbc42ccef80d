//! Small writes to replicated memory. The thread that learns that a majority has stored one also
//! sends the reply.
//!
//! So the connection's thread is not woken only to send a few bytes. It waits for the next request
//! instead, see [`crate::session::deferred_reply`]. Leaves out requests that touch many blocks or
//! are followed by another request: the connection's thread waits for those.

use std::sync::Arc;

use mcomp_wire::{Header, Request};

use super::ServedConnection;
use super::data::{Attempt, requester};
use crate::context::Rights;
use crate::counters::ConnectionCounters;
use crate::memory;
use crate::replica::{PreparedWrite, is_one_round};
use crate::session::deferred_reply::WRITE_UNKNOWN;

/// Maximum size. For larger writes, waking one more thread makes no difference.
const MAX_BYTES: u64 = 64 << 10;

/// A write that was admitted, and that the connection's activity already counts as in progress.
#[derive(Debug)]
pub(super) struct DeferredWrite {
    prepared: PreparedWrite,
    counters: ConnectionCounters,
}

impl ServedConnection {
    /// Prepares a request whose reply another thread may send. Returns `None` for all others, and
    /// for requests with an error: [`ServedConnection::data`] then executes or rejects them.
    ///
    /// The result is boxed, and the function never inlined, because an idle connection keeps the
    /// deepest stack that it ever used.
    #[inline(never)]
    pub(super) fn deferrable_write(
        &self,
        header: &Header,
        request: &Request<'_>,
        rights: Rights,
        retry_id: Option<Attempt>,
    ) -> Option<Box<DeferredWrite>> {
        let replicas = self.context.replicas.as_ref()?;
        // Without a retry id, the write may have to be repeated with another one.
        let retry_id = Some(retry_id?);
        let is_small_write =
            is_one_round(request) && (1..=MAX_BYTES).contains(&request.access().writes.total());
        if !is_small_write || self.input.is_mid_frame() || !self.can_defer() {
            return None;
        }
        // The operation log needs the result.
        if self.context.oplog.is_some() {
            return None;
        }
        self.guard.activity.begin();
        let admitted = self.context.admit(&self.guard, header, request, rights);
        let prepared = if admitted.is_ok()
            && let Ok(requester) = requester(rights, retry_id, request, replicas)
        {
            replicas.prepare(request, requester).ok()
        } else {
            None
        };
        let Some(prepared) = prepared else {
            self.guard.activity.end();
            return None;
        };
        let mut counters = ConnectionCounters::default();
        memory::count(request, &mut counters);
        Some(Box::new(DeferredWrite { prepared, counters }))
    }

    /// Begins a write. The thread that learns its result replies to `request`.
    #[inline(never)]
    #[expect(
        clippy::boxed_local,
        reason = "otherwise the stack frame of the caller would contain it"
    )]
    pub(super) fn begin_deferred(&mut self, request: Header, write: Box<DeferredWrite>) {
        let DeferredWrite {
            prepared,
            mut counters,
        } = *write;
        let activity = Arc::clone(&self.guard.activity);
        let totals = Arc::clone(&self.context.counters);
        let origin = self.guard.origin;
        let timed = self
            .received_at
            .map(|received_at| (received_at, counters.burst()));
        let reply = self.defer_reply(request, WRITE_UNKNOWN);
        let replicas = self
            .context
            .replicas
            .as_ref()
            .expect("only replicated writes are deferred");
        replicas.begin(prepared, move |result| {
            activity.end();
            let mut is_done = false;
            reply.send_body(|out| {
                result.emit(out)?;
                totals.add(&mut counters);
                is_done = true;
                Ok(())
            });
            if is_done && let Some((received_at, burst)) = timed {
                totals.add_burst(&burst, received_at.elapsed(), origin);
            }
        });
        // Usually `flush` does this, but nothing is sent here.
        if self.share.budget().is_pressed() {
            self.shrink_buffers();
        }
    }
}
