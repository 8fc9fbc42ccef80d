//! Retry ids for operations on replicated blocks.
//!
//! An operation keeps its id whichever replica it is sent to, so the replicas execute it at most
//! once.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use mcomp_wire::limits;
use mcomp_wire::replica::RetryId;

/// Distance between two ids: each item of a batch needs a number of its own.
const STEP: u64 = limits::MAX_BATCH as u64;

/// Source of retry ids: a number, and random bits of the operating system.
///
/// The numbers are a Lamport clock that starts with the time of day. Each is greater than every
/// number that a block has reported to this client. The random bits are new for each id. So ids
/// differ even if a virtual machine was copied with this process in it.
#[derive(Debug)]
pub(crate) struct RetryIds {
    /// The last number. Relaxed, because it only grows.
    last: AtomicU64,
}

impl RetryIds {
    pub(crate) fn new() -> RetryIds {
        RetryIds {
            last: AtomicU64::new(0),
        }
    }

    /// A new id for a request and all of its items.
    pub(crate) fn next(&self) -> RetryId {
        let since = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let now = (since.as_micros() as u64).saturating_mul(STEP);
        let next = |last: u64| last.saturating_add(STEP).max(now);
        // Relaxed: see the field.
        let last = self
            .last
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(next(last))
            });
        RetryId {
            session: uuid::Uuid::new_v4().as_u64_pair().0,
            number: next(last.unwrap_or_default()),
        }
    }

    /// Makes all later numbers greater than `clock`, which a block has reported.
    pub(crate) fn advance_past(&self, clock: u64) {
        // Relaxed: see the field.
        self.last.fetch_max(clock, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_grow_and_pass_the_clocks_of_blocks() {
        let ids = RetryIds::new();
        let first = ids.next();
        let second = ids.next();
        assert!(second.number >= first.number + STEP);
        let ahead = second.number + (1 << 50);
        ids.advance_past(ahead);
        assert!(ids.next().number > ahead);
        ids.advance_past(1);
        assert!(ids.next().number > ahead);
    }
}
