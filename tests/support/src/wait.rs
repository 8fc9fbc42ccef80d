//! Waiting for events, without depending on how fast the machine is.
//!
//! A loaded machine can stop any thread for seconds, between any two statements. So a test awaits
//! the event, injects the clock, or accepts each order that is legal. It may assert that something
//! took *at least* some time, but never that it took little time.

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
    paused_at: Instant,
    has_stalled: bool,
}

impl SlowLink {
    /// Sleeps for 10 ms before the next part of the transfer.
    pub fn pause(&mut self) {
        std::thread::sleep(Duration::from_millis(10));
        self.has_stalled |= self.paused_at.elapsed() > Duration::from_millis(250);
        self.paused_at = Instant::now();
    }
}

/// Runs a slow `transfer` whose peer has a timeout of a second, and returns its result. We repeat
/// it if a busy machine has stopped our thread for so long that the peer might be right to give up.
pub fn on_slow_link<T>(mut transfer: impl FnMut(&mut SlowLink) -> T) -> T {
    loop {
        let mut link = SlowLink {
            paused_at: Instant::now(),
            has_stalled: false,
        };
        let result = transfer(&mut link);
        if !link.has_stalled {
            return result;
        }
    }
}
