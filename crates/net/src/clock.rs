//! The clock for leases and sessions.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Time since the machine started. Unlike `Instant`, it continues while the machine is suspended.
pub fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).expect("a time after the start")
}
