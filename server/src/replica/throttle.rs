//! Applies backpressure to large requests, by limiting how many blocks they work on
//! concurrently.
//!
//! A short list of ranges or batch items can touch a thousand blocks, and each of them takes a
//! Paxos round with the other replicas. With many such requests, replies would come late, and
//! the resulting retransmissions and probes would crowd out useful messages. So we make
//! these requests queue here, where waiting is free. Small requests never wait.
//!
//! Contiguous writes are fastest when many overlap, so they queue only while the network is
//! *congested*. Otherwise they would overflow the queues of a slow link.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A request can start while fewer than this many blocks are in progress. We ignore the request's
/// own size, so that small requests can't starve a large one.
const MAX_BLOCKS: usize = 256;
/// A request is throttled only if it has more than this many ranges (or batch items) and also
/// touches more than this many blocks. Clients rely on this value.
pub(super) const FEW: usize = 8;
/// If messages are queued on a link for this long, we consider the network congested.
const SLOW: Duration = Duration::from_millis(500);
/// How long we do so after the last sign of congestion.
const CONGESTION: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Leaf lock.
    state: Mutex<ThrottleState>,
    /// When the network stops counting as congested, and its latest backlog. Leaf lock.
    congestion: Mutex<Option<(Instant, Duration)>>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    /// Number of blocks that throttled requests are working on.
    blocks: usize,
    /// The waiting requests in order of arrival, each with the condition variable that wakes it.
    queue: VecDeque<Arc<Condvar>>,
}

/// A permit from the throttle. Its blocks count as in progress until it is dropped.
pub(super) struct Admitted<'a> {
    throttle: &'a Throttle,
    blocks: usize,
}

impl Throttle {
    pub(super) fn is_congested(&self, now: impl Fn() -> Instant) -> bool {
        self.backlog(now).is_some()
    }

    /// Returns for how long messages are currently queued, if the network is congested.
    pub(super) fn backlog(&self, now: impl Fn() -> Instant) -> Option<Duration> {
        let (until, backlog) = (*self.congestion.lock())?;
        (now() < until).then_some(backlog)
    }

    /// Records for how long a request has found its messages to be queued.
    pub(super) fn note_backlog(&self, backlog: Duration, now: Instant) {
        if backlog > SLOW {
            *self.congestion.lock() = Some((now + CONGESTION, backlog));
        }
    }

    /// Waits until a request with this many ranges and blocks is allowed to start. If the
    /// deadline passes first, `extend` can supply a later one. Otherwise we return `None`.
    pub(super) fn admit(
        &self,
        ranges: usize,
        blocks: usize,
        mut deadline: Instant,
        mut extend: impl FnMut() -> Option<Instant>,
    ) -> Option<Admitted<'_>> {
        if ranges.min(blocks) <= FEW {
            return Some(Admitted {
                throttle: self,
                blocks: 0,
            });
        }
        let mut state = self.state.lock();
        if !state.queue.is_empty() || state.blocks >= MAX_BLOCKS {
            let turn = Arc::new(Condvar::new());
            state.queue.push_back(Arc::clone(&turn));
            while !Arc::ptr_eq(&state.queue[0], &turn) || state.blocks >= MAX_BLOCKS {
                if !turn.wait_until(&mut state, deadline).timed_out() {
                    continue;
                }
                let Some(later) = MutexGuard::unlocked(&mut state, &mut extend) else {
                    state.queue.retain(|other| !Arc::ptr_eq(other, &turn));
                    state.wake_first();
                    return None;
                };
                deadline = later;
            }
            state.queue.pop_front();
        }
        state.blocks += blocks;
        state.wake_first();
        Some(Admitted {
            throttle: self,
            blocks,
        })
    }
}

impl ThrottleState {
    fn wake_first(&self) {
        if self.blocks < MAX_BLOCKS
            && let Some(first) = self.queue.front()
        {
            first.notify_one();
        }
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        if self.blocks == 0 {
            return;
        }
        let mut state = self.throttle.state.lock();
        state.blocks -= self.blocks;
        state.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_keeps_its_place_while_it_extends_its_deadline() {
        let throttle = Throttle::default();
        let soon = || Some(Instant::now() + Duration::from_millis(1));
        let admit = || throttle.admit(MAX_BLOCKS, MAX_BLOCKS, Instant::now(), soon);
        let order = Mutex::new(Vec::new());
        let first = admit();
        let impatient = throttle.admit(MAX_BLOCKS, MAX_BLOCKS, Instant::now(), || None);
        assert!(impatient.is_none());
        std::thread::scope(|scope| {
            for id in 0..8 {
                let order = &order;
                scope.spawn(move || {
                    let _admitted = admit();
                    order.lock().push(id);
                });
                while throttle.state.lock().queue.len() <= id {
                    std::thread::yield_now();
                }
            }
            drop(first);
        });
        assert_eq!(*order.lock(), Vec::from_iter(0..8));
    }

    #[test]
    fn a_long_backlog_means_congestion_for_a_while() {
        let throttle = Throttle::default();
        let now = Instant::now();
        throttle.note_backlog(SLOW, now);
        assert!(!throttle.is_congested(|| now));
        throttle.note_backlog(2 * SLOW, now);
        assert!(throttle.is_congested(|| now));
        assert!(!throttle.is_congested(|| now + CONGESTION));
    }
}
