//! A fast path for small writes to replicated memory: whichever thread learns that a quorum has
//! stored the write also sends the reply.
//!
//! This saves waking the connection's thread just to send a few bytes. That thread goes straight
//! back to waiting for the next request; see [`crate::session::deferred_reply`]. If a write touches
//! many blocks or another request has already arrived behind it, the connection's thread waits for
//! the result as usual.

use std::sync::Arc;

use mcomp_wire::{Header, Request};

use super::ServedConnection;
use super::data::{Attempt, requester};
use crate::context::Rights;
use crate::counters::ConnectionCounters;
use crate::memory;
use crate::replica::{PreparedWrite, is_one_round};
use crate::session::deferred_reply::WRITE_UNKNOWN;

/// The largest write whose reply is deferred. For larger writes, the cost of waking one more thread
/// is negligible.
const MAX_BYTES: u64 = 64 << 10;

/// A write that has passed all checks but hasn't been started. Its connection is already marked as
/// busy.
#[derive(Debug)]
pub(super) struct DeferredWrite {
    prepared: PreparedWrite,
    counters: ConnectionCounters,
}

impl ServedConnection {
    /// Prepares a small replicated write whose reply another thread can send. Returns `None` if the
    /// request doesn't qualify or would fail, in which case [`ServedConnection::handle_data`]
    /// executes or rejects it as usual.
    ///
    /// We box the result and never inline this function to keep the caller's stack frame small,
    /// because stack pages that a connection's thread has touched stay resident while it is idle.
    #[inline(never)]
    pub(super) fn deferrable_write(
        &self,
        header: &Header,
        request: &Request<'_>,
        rights: Rights,
        retry_id: Option<Attempt>,
    ) -> Option<Box<DeferredWrite>> {
        let replicas = self.context.replicas.as_ref()?;
        // The client must have sent a retry ID. An ID that we generate can be rejected as too old,
        // and only the ordinary path can then retry the write with a new one.
        let retry_id = Some(retry_id?);
        let is_small_write =
            is_one_round(request) && (1..=MAX_BYTES).contains(&request.access().writes.total());
        if !is_small_write || self.input.is_mid_frame() || !self.can_defer() {
            return None;
        }
        // Only the ordinary path can record the result in the operation log, or pause a write.
        if self.context.oplog.is_some() || self.might_pause() {
            return None;
        }
        self.guard.busy.begin();
        let admitted = self.context.admit(&self.guard, header, request, rights);
        let prepared = if admitted.is_ok()
            && let Ok(requester) = requester(rights, retry_id, request, replicas)
        {
            replicas.prepare(request, requester).ok()
        } else {
            None
        };
        let Some(prepared) = prepared else {
            self.guard.busy.end();
            return None;
        };
        let mut counters = ConnectionCounters::default();
        memory::count(request, &mut counters);
        Some(Box::new(DeferredWrite { prepared, counters }))
    }

    /// Starts a prepared write without waiting for it. Whichever thread learns the result sends the
    /// reply to `request`.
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
        let busy = Arc::clone(&self.guard.busy);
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
            busy.end();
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
        // Free large buffers if the budget is running low. `flush` normally does this, but it has
        // nothing to send after a deferred write.
        if self.share.budget().is_running_low() {
            self.shrink_buffers();
        }
    }
}
