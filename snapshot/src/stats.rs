//! Bookkeeping for a snapshot process: result counters, the queue of snapshot requests, and the
//! limit on concurrent segment copies.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use mcomp_wire::control::SnapshotCreated;
use mcomp_wire::limits;
use parking_lot::{Condvar, Mutex};

/// Maximum number of queued snapshot requests. Each one ties up a connection, and we need to keep
/// some free for the snapshot itself and for status requests.
pub(crate) const MAX_WAITING: usize = 8;

/// Counts successful and failed snapshots, and remembers the latest result.
#[derive(Debug, Default)]
pub(crate) struct SnapshotStats {
    /// Held only briefly, and never together with another lock.
    counts: Mutex<SnapshotCounts>,
}

/// The values stored in [`SnapshotStats`].
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotCounts {
    pub(crate) ok: u64,
    pub(crate) aborted: u64,
    /// Why the most recent snapshot failed, or empty if it succeeded.
    pub(crate) last_error: String,
    /// Whether `last_error` was a file I/O error.
    pub(crate) is_disk_error: bool,
    /// The last successful snapshot.
    pub(crate) last: Option<SnapshotCreated>,
    /// How long the last successful snapshot took, in microseconds.
    pub(crate) last_took_us: u64,
    /// When the snapshot in progress has begun, if there is one.
    pub(crate) running_since: Option<Instant>,
}

impl SnapshotStats {
    pub(crate) fn record_start(&self) {
        self.counts.lock().running_since = Some(Instant::now());
    }

    pub(crate) fn record_success(&self, created: &SnapshotCreated) {
        let mut counts = self.counts.lock();
        counts.ok += 1;
        counts.last = Some(created.clone());
        counts.last_took_us = created.took_us;
        counts.running_since = None;
        counts.last_error.clear();
    }

    pub(crate) fn record_failure(&self, reason: &str, is_disk_error: bool) {
        let mut counts = self.counts.lock();
        counts.aborted += 1;
        counts.running_since = None;
        counts.is_disk_error = is_disk_error;
        limits::truncate_message(reason).clone_into(&mut counts.last_error);
    }

    pub(crate) fn forget_error(&self) {
        self.counts.lock().last_error.clear();
    }

    pub(crate) fn counts(&self) -> SnapshotCounts {
        self.counts.lock().clone()
    }
}

/// A ticket lock that lets snapshots run one at a time, in FIFO order. Fairness ensures that
/// scheduled snapshots can't starve manual requests, even if one is always due.
///
/// The running snapshot holds only a ticket, not the mutex, so no mutex is held during I/O.
#[derive(Debug, Default)]
pub(crate) struct SnapshotQueue {
    /// Held only briefly, and never together with another lock.
    tickets: Mutex<TicketQueue>,
    released: Condvar,
}

/// The counters of the ticket lock. `issued` is the next ticket to hand out, and `done` is the
/// ticket whose turn it is.
#[derive(Debug, Default)]
struct TicketQueue {
    issued: usize,
    done: usize,
}

/// Permission to create a snapshot. Dropping it lets the next queued request proceed.
#[derive(Debug)]
pub(crate) struct QueueGuard<'a>(&'a SnapshotQueue);

impl SnapshotQueue {
    /// Waits for the caller's turn. Returns `None` immediately if [`MAX_WAITING`] requests are
    /// already waiting.
    pub(crate) fn wait_for_turn(&self) -> Option<QueueGuard<'_>> {
        let mut tickets = self.tickets.lock();
        if tickets.issued - tickets.done > MAX_WAITING {
            return None;
        }
        let ticket = tickets.issued;
        tickets.issued += 1;
        while tickets.done != ticket {
            self.released.wait(&mut tickets);
        }
        Some(QueueGuard(self))
    }

    /// Returns the number of running and waiting requests.
    pub(crate) fn len(&self) -> usize {
        let tickets = self.tickets.lock();
        tickets.issued - tickets.done
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.tickets.lock().done += 1;
        self.0.released.notify_all();
    }
}

/// A non-blocking semaphore that limits concurrent copies from the local segment.
#[derive(Debug)]
pub(crate) struct CopyLimiter {
    /// The number of available permits. Relaxed ordering suffices, because the count guards no
    /// other memory.
    free: AtomicUsize,
}

/// Permission to run one copy from the local segment. It is released on drop.
#[derive(Debug)]
pub(crate) struct CopyPermit<'a>(&'a CopyLimiter);

impl CopyLimiter {
    pub(crate) fn new(max: usize) -> CopyLimiter {
        CopyLimiter {
            free: AtomicUsize::new(max),
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.free.load(Ordering::Relaxed) == 0
    }

    /// Acquires a permit, or returns `None` if none is available.
    pub(crate) fn try_acquire(&self) -> Option<CopyPermit<'_>> {
        let result = self
            .free
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |free| {
                free.checked_sub(1)
            });
        result.is_ok().then(|| CopyPermit(self))
    }
}

impl Drop for CopyPermit<'_> {
    fn drop(&mut self) {
        self.0.free.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_request_does_not_overtake_waiting_ones() {
        let queue = SnapshotQueue::default();
        let order = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            let mut first = queue.wait_for_turn();
            let other = scope.spawn(|| {
                let _taken = queue.wait_for_turn();
                order.lock().push("other");
            });
            while queue.len() < 2 && !other.is_finished() {
                std::thread::yield_now();
            }
            drop(first.take());
            first = queue.wait_for_turn();
            order.lock().push("again");
            drop(first);
            other.join().unwrap();
        });
        assert_eq!(order.into_inner(), ["other", "again"]);
    }

    #[test]
    fn the_queue_has_a_limit() {
        let queue = SnapshotQueue::default();
        let first = queue.wait_for_turn().expect("the queue is empty");
        std::thread::scope(|scope| {
            let waiters: Vec<_> = (0..MAX_WAITING)
                .map(|_| scope.spawn(|| queue.wait_for_turn().is_some()))
                .collect();
            while queue.len() <= MAX_WAITING && !waiters.iter().any(|waiter| waiter.is_finished()) {
                std::thread::yield_now();
            }
            assert!(queue.wait_for_turn().is_none());
            drop(first);
            assert!(waiters.into_iter().all(|waiter| waiter.join().unwrap()));
        });
        assert!(queue.wait_for_turn().is_some());
    }

    #[test]
    fn a_long_reason_is_truncated() {
        let stats = SnapshotStats::default();
        stats.record_failure(&"x".repeat(limits::MAX_CONTROL), false);
        assert_eq!(stats.counts().last_error.len(), limits::MAX_MESSAGE);
    }
}
