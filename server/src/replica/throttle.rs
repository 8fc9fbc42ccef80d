//! Applies backpressure to large requests, by limiting how many blocks they work on
//! concurrently.
//!
//! A short list of ranges or batch items can touch a thousand blocks, and each of them takes a
//! Paxos round with the other replicas. With many such requests, replies would come late, and
//! the resulting retransmissions and probes would crowd out useful messages. So we make
//! these requests queue here, where waiting is free. Small requests never wait.
//!
//! Contiguous writes are fastest when many overlap, so they queue only while the network is
//! *congested*. Otherwise they would all share a slow link, and all miss their deadlines.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// A request can start while fewer than this many blocks are in progress. We ignore the request's
/// own size, so that small requests can't starve a large one.
const MAX_BLOCKS: usize = 256;
/// A request is throttled only if it has more than this many ranges (or batch items) and also
/// touches more than this many blocks. Clients rely on this value.
pub(super) const FEW: usize = 8;
/// If the rounds of a large request take this long, we consider the network congested.
const SLOW: Duration = Duration::from_millis(500);
/// How long we do so after the last sign of congestion.
const CONGESTION: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Number of blocks that throttled requests are working on. Leaf lock.
    blocks: Mutex<usize>,
    has_room: Condvar,
    /// Leaf lock.
    congested_until: Mutex<Option<Instant>>,
}

/// A permit from the throttle. Its blocks count as in progress until it is dropped.
pub(super) struct Admitted<'a> {
    throttle: &'a Throttle,
    blocks: usize,
}

impl Throttle {
    pub(super) fn is_congested(&self, now: impl Fn() -> Instant) -> bool {
        self.congested_until
            .lock()
            .is_some_and(|until| now() < until)
    }

    /// Records the end of a request's rounds, or of its wait for a permit.
    pub(super) fn note_finished(&self, blocks: usize, began: Instant, now: impl Fn() -> Instant) {
        if blocks > FEW && now() - began > SLOW {
            *self.congested_until.lock() = Some(now() + CONGESTION);
        }
    }

    /// Waits until a request with this many ranges and blocks is allowed to start. Returns `None`
    /// if the deadline passes first.
    pub(super) fn admit(
        &self,
        ranges: usize,
        blocks: usize,
        deadline: Instant,
    ) -> Option<Admitted<'_>> {
        if ranges.min(blocks) <= FEW {
            return Some(Admitted {
                throttle: self,
                blocks: 0,
            });
        }
        let mut in_progress = self.blocks.lock();
        self.has_room
            .wait_while_until(&mut in_progress, |blocks| *blocks >= MAX_BLOCKS, deadline);
        if *in_progress >= MAX_BLOCKS {
            return None;
        }
        *in_progress += blocks;
        if *in_progress < MAX_BLOCKS {
            self.has_room.notify_one();
        }
        Some(Admitted {
            throttle: self,
            blocks,
        })
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        if self.blocks == 0 {
            return;
        }
        let mut in_progress = self.throttle.blocks.lock();
        *in_progress -= self.blocks;
        if *in_progress < MAX_BLOCKS {
            self.throttle.has_room.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_slow_request_is_a_sign_of_congestion() {
        let throttle = Throttle::default();
        let began = Instant::now();
        let late = began + 2 * SLOW;
        throttle.note_finished(FEW, began, || late);
        throttle.note_finished(MAX_BLOCKS, began, || began + SLOW);
        assert!(!throttle.is_congested(|| late));
        throttle.note_finished(MAX_BLOCKS, began, || late);
        assert!(throttle.is_congested(|| late));
        assert!(!throttle.is_congested(|| late + CONGESTION));
    }
}
