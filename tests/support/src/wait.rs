//! Waiting for events, without depending on how fast the machine is.
//!
//! A loaded machine can stop any thread for seconds, between any two statements. So a test awaits
//! the event, injects the clock, or accepts each order that is legal. It may assert that something
//! took *at least* some time, but never that it took little time.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

/// Time limit for everything that a test expects to happen. It only guards against a hang, so it is
/// far longer than a loaded machine needs.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `event` returns true. Panics with `what` after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, event: impl FnMut() -> bool) {
    wait_at_most(TIMEOUT, what, event);
}

/// Like [`wait_until`], with another time limit.
#[track_caller]
pub fn wait_at_most(timeout: Duration, what: &str, mut event: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !event() {
        assert!(
            Instant::now() < deadline,
            "waited {timeout:?} in vain until {what}"
        );
        pause_between_polls();
    }
}

/// Leaves the processor to the threads and processes that a test polls. Without it, polling uses a
/// third of the time of all tests.
pub fn pause_between_polls() {
    std::thread::sleep(Duration::from_micros(500));
}

/// Paces a transfer for [`on_slow_link`].
#[derive(Debug)]
pub struct SlowLink {
    paused_at: Vec<Instant>,
}

impl SlowLink {
    /// Sleeps for 10 ms before the next part of the transfer.
    pub fn pause(&mut self) {
        std::thread::sleep(Duration::from_millis(10));
        self.paused_at.push(Instant::now());
    }

    /// Whether one pause was long, or so many in a row that the peer might have seen no progress.
    /// A receiver's kernel only reports its progress after tens of kilobytes.
    fn has_stalled(&self) -> bool {
        let exceeds = |pauses: usize, millis| {
            let mut windows = self.paused_at.windows(self.paused_at.len().min(pauses + 1));
            windows.any(|times| times[times.len() - 1] - times[0] > Duration::from_millis(millis))
        };
        exceeds(1, 250) || exceeds(32, 700)
    }
}

/// Runs a `test` with a slow transfer, whose peer has a timeout of a second. We repeat it after a
/// failure if a busy machine has slowed our thread so much that the peer was right to give up.
pub fn on_slow_link(test: impl Fn(&mut SlowLink)) {
    for attempts_left in (0..10).rev() {
        let mut link = SlowLink {
            paused_at: vec![Instant::now()],
        };
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(&mut link))) else {
            return;
        };
        link.pause();
        if !link.has_stalled() || attempts_left == 0 {
            resume_unwind(panic);
        }
    }
}
