//! The clock that measures lease and session expiry.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot. Unlike `Instant`, this clock keeps running while the machine is
/// suspended.
pub fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).expect("a time after the start")
}
