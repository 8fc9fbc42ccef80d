//! Generates retry IDs for requests to replicated memory.
//!
//! A request keeps its retry ID when we fail over from one replica to another. That lets the
//! replicas deduplicate it, so that it is executed at most once.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use mcomp_wire::limits;
use mcomp_wire::replica::RetryId;

/// The minimum gap between the numbers of consecutive IDs. Item `i` of a batch uses the batch's
/// number plus `i`, so we leave room for the largest batch.
const STEP: u64 = limits::MAX_BATCH as u64;

/// Generates the IDs by which replicas detect a retried request. An ID consists of a number and 64
/// bits from a random UUID.
///
/// The numbers form a Lamport clock that never falls behind the wall clock. Replicas reject numbers
/// that are too old, so each new number also exceeds every clock that a block has reported to us.
///
/// We draw fresh random bits from the operating system for every ID, so that IDs stay unique even
/// if this process's virtual machine is cloned.
#[derive(Debug)]
pub(crate) struct RetryIds {
    /// The highest number that we have issued or seen. Relaxed is enough, because it only grows and
    /// guards no other data.
    last: AtomicU64,
}

impl RetryIds {
    pub(crate) fn new() -> RetryIds {
        RetryIds {
            last: AtomicU64::new(0),
        }
    }

    /// Returns a new ID for a request. If the request is a batch, the ID covers all its items.
    pub(crate) fn next(&self) -> RetryId {
        let since = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let now = (since.as_micros() as u64).saturating_mul(STEP);
        let next = |last: u64| last.saturating_add(STEP).max(now);
        let last = self
            .last
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(next(last))
            });
        RetryId {
            session: uuid::Uuid::new_v4().as_u64_pair().0,
            number: next(last.unwrap_or_default()),
        }
    }

    /// Ensures that all future IDs have numbers above `clock`, the logical clock that a replicated
    /// block has reported.
    pub(crate) fn advance_past(&self, clock: u64) {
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
