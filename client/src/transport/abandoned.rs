//! Remembers the requests on which this client has given up, until they are *settled*.
//!
//! Such a request might still sit in a socket buffer, in a proxy or in a frozen server, and would
//! overwrite newer data if it arrived after the program's next write. So every call first sends the
//! list of its server in a SETTLE request (see `Cluster::settle`). After the reply, each abandoned
//! request has either taken effect or never will.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Release};

use arc_swap::ArcSwap;
use mcomp_wire::control::Abandoned;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{BLOCK_SIZE, Request, limits};

use crate::transport::request::OutgoingRequest;

/// The abandoned requests for one server's address range, oldest first.
///
/// The list can't grow without bound, because no new request is sent to that range until it is
/// empty. It takes no lock, so that a forked child can always copy it.
#[derive(Debug, Default)]
pub(crate) struct AbandonedRequests {
    entries: ArcSwap<Vec<Abandoned>>,
    /// At least the number of `entries`. Every call checks it, which is cheaper than loading them.
    count: AtomicUsize,
}

impl AbandonedRequests {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Acquire) == 0
    }

    /// Adds entries. The call that has abandoned them must do so before it returns its error.
    pub(crate) fn add(&self, new: &[Abandoned]) {
        self.count.fetch_add(new.len(), Release);
        self.entries.rcu(|entries| [&entries[..], new].concat());
    }

    /// Adds all changes that a request to replicated memory makes, if it has been sent.
    #[cold]
    pub(crate) fn add_replicated(&self, request: &OutgoingRequest<'_>) {
        let Some(retry_id) = request.retry_id.filter(|_| request.modifies) else {
            return;
        };
        let mut body = Vec::new();
        request.emit(&mut body);
        let parsed = Request::parse(request.kind as u8, &body).expect("a request of our own");
        let mut changes = Vec::new();
        if let Request::Batch(batch) = parsed {
            for (item, number) in batch.requests().zip(retry_id.number..) {
                push_changes(&item, RetryId { number, ..retry_id }, &mut changes);
            }
        } else {
            push_changes(&parsed, retry_id, &mut changes);
        }
        changes.dedup();
        self.add(&changes);
    }

    /// Copies the entries of a forked child's parent.
    pub(crate) fn inherit(&self, parents: &AbandonedRequests) {
        self.add(&parents.entries.load());
    }

    /// Returns as many of the oldest entries as fit into one SETTLE request.
    pub(crate) fn oldest(&self) -> Vec<Abandoned> {
        let entries = self.entries.load();
        entries[..entries.len().min(limits::MAX_SETTLED)].to_vec()
    }

    /// Removes the result of [`AbandonedRequests::oldest`] once it is settled, unless another
    /// thread has done so already.
    pub(crate) fn remove(&self, settled: &[Abandoned]) {
        let before = self
            .entries
            .rcu(|entries| match entries.strip_prefix(settled) {
                Some(rest) => Arc::new(rest.to_vec()),
                None => Arc::clone(entries),
            });
        if before.starts_with(settled) {
            self.count.fetch_sub(settled.len(), Release);
        }
    }
}

/// Appends an entry for each block that `request` modifies.
fn push_changes(request: &Request<'_>, retry_id: RetryId, changes: &mut Vec<Abandoned>) {
    for (addr, len) in request.access().writes.iter() {
        for block in addr / BLOCK_SIZE..(addr + len).div_ceil(BLOCK_SIZE) {
            changes.push(Abandoned::Change { retry_id, block });
        }
    }
}

#[cfg(test)]
mod tests {
    use mcomp_wire::{Kind, emit_item};

    use super::*;

    #[test]
    fn each_item_of_a_batch_is_settled_under_its_own_id() {
        let mut body = Vec::new();
        let fill = Request::Fill {
            addr: 2 * BLOCK_SIZE - 1,
            len: 2,
            byte: 0,
        };
        emit_item(&Request::Read { addr: 0, len: 8 }, &mut body);
        emit_item(&fill, &mut body);
        let mut request = OutgoingRequest::from_bytes(0, Kind::Batch, body, 0, true);
        let id = |number| RetryId { session: 7, number };
        request.retry_id = Some(id(100));

        let abandoned = AbandonedRequests::default();
        abandoned.add_replicated(&request);
        let retry_id = id(101);
        let expected = [1, 2].map(|block| Abandoned::Change { retry_id, block });
        assert_eq!(abandoned.oldest(), expected);
    }

    #[test]
    fn two_threads_that_settle_the_same_entries_remove_no_newer_one() {
        let [first, second] = [1, 2].map(|id| Abandoned::Session(uuid::Uuid::from_u128(id)));
        let abandoned = AbandonedRequests::default();
        abandoned.add(&[first]);
        abandoned.remove(&[first]);
        assert!(abandoned.is_empty());
        abandoned.add(&[second]);
        abandoned.remove(&[first]);
        assert!(!abandoned.is_empty());
        assert_eq!(abandoned.oldest(), [second]);
    }
}
