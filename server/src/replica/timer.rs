//! A queue of per-block deadlines, for resending messages and for retrying Paxos rounds after a
//! backoff.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// We round inexact deadlines up to a multiple of this, so that the timer thread wakes up rarely
/// and handles many blocks at once.
const TICK: Duration = Duration::from_millis(10);

/// What to do when a deadline expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WakeReason {
    /// Resend any unanswered messages in the block's shard.
    Resend,
    /// Retry the block's round, which we lost to another coordinator.
    BackOff,
}

#[derive(Debug)]
pub(super) struct Timer {
    began: Instant,
    /// Leaf lock.
    state: Mutex<TimerState>,
    /// Signalled when a new deadline becomes the earliest, and on shutdown.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct TimerState {
    heap: BinaryHeap<Reverse<(Instant, u64, WakeReason)>>,
    is_stopped: bool,
}

impl Default for Timer {
    fn default() -> Timer {
        Timer {
            began: Instant::now(),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }
}

impl Timer {
    /// Adds a deadline, rounded up to the next [`TICK`].
    pub(super) fn set_about(&self, at: Instant, block: u64, reason: WakeReason) {
        let past = at.saturating_duration_since(self.began).as_nanos() % TICK.as_nanos();
        let wait = if past == 0 {
            Duration::ZERO
        } else {
            TICK - Duration::from_nanos(past as u64)
        };
        self.set(at + wait, block, reason);
    }

    pub(super) fn set(&self, at: Instant, block: u64, reason: WakeReason) {
        let mut state = self.state.lock();
        let is_first = state
            .heap
            .peek()
            .is_none_or(|Reverse((first, ..))| at < *first);
        state.heap.push(Reverse((at, block, reason)));
        drop(state);
        if is_first {
            self.changed.notify_one();
        }
    }

    /// Waits for the next deadline to expire, and returns its block and reason. Returns `None` once
    /// the timer is stopped.
    pub(super) fn next(&self) -> Option<(u64, WakeReason)> {
        let mut state = self.state.lock();
        loop {
            if state.is_stopped {
                return None;
            }
            let now = Instant::now();
            match state.heap.peek().map(|Reverse((at, ..))| *at) {
                None => self.changed.wait(&mut state),
                Some(at) if at > now => drop(self.changed.wait_until(&mut state, at)),
                Some(_) => {
                    return state
                        .heap
                        .pop()
                        .map(|Reverse((_, block, reason))| (block, reason));
                }
            }
        }
    }

    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inexact_deadlines_are_grouped_and_never_early() {
        let timer = Timer::default();
        let at = |ms| timer.began + Duration::from_millis(ms);
        for ms in [1, 9, 10, 11] {
            timer.set_about(at(ms), ms, WakeReason::Resend);
        }
        timer.set(at(3), 3, WakeReason::BackOff);
        let heap = std::mem::take(&mut timer.state.lock().heap).into_sorted_vec();
        let due: Vec<_> = heap
            .into_iter()
            .rev()
            .map(|Reverse((due, block, _))| (block, due))
            .collect();
        assert_eq!(
            due,
            [
                (3, at(3)),
                (1, at(10)),
                (9, at(10)),
                (10, at(10)),
                (11, at(20))
            ]
        );
    }
}
