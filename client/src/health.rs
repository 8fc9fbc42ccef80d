//! Tracks which servers are responsive, to decide the order in which we try replicas. A server that
//! failed to reply is tried last until it replies again.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::time::{ClockId, clock_gettime};

/// How often we probe an unresponsive server.
const PROBE_INTERVAL_MS: u64 = 1000;

/// Returns the milliseconds since boot from the coarse clock, which lags by up to 10 ms. Reading it
/// takes a few nanoseconds and no system call.
#[inline]
pub(crate) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec.cast_unsigned() * 1000 + now.tv_nsec.cast_unsigned() / 1_000_000
}

/// Returns the microseconds since boot.
pub(crate) fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec.cast_unsigned() * 1_000_000 + now.tv_nsec.cast_unsigned() / 1000
}

/// Whether a server replied to our last request.
///
/// All accesses are relaxed, because the value only affects which replica we try first.
#[derive(Debug, Default)]
pub(crate) struct ServerHealth {
    /// When to probe the server next, in milliseconds since boot, or 0 if the server is responsive.
    probe_at_ms: AtomicU64,
}

impl ServerHealth {
    pub(crate) fn is_healthy(&self) -> bool {
        self.probe_at_ms.load(Ordering::Relaxed) == 0
    }

    /// Returns `true` if the server is unresponsive and a probe is due. The caller must then probe
    /// the server in the background. Only one caller per interval gets `true`.
    pub(crate) fn take_probe(&self) -> bool {
        !self.is_healthy() && self.take_probe_at(now_ms())
    }

    fn take_probe_at(&self, now: u64) -> bool {
        let at = self.probe_at_ms.load(Ordering::Relaxed);
        if at == 0 || now < at {
            return false;
        }
        let next = now + PROBE_INTERVAL_MS;
        self.probe_at_ms
            .compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }

    /// Records that the server didn't reply, so that we try the other replicas first from now on.
    pub(crate) fn record_failure(&self) {
        self.probe_at_ms
            .store(now_ms() + PROBE_INTERVAL_MS, Ordering::Relaxed);
    }

    /// Records that the server replied.
    pub(crate) fn record_reply(&self) {
        if !self.is_healthy() {
            self.probe_at_ms.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_server_is_avoided_until_it_replies() {
        let health = ServerHealth::default();
        assert!(health.is_healthy() && !health.take_probe());
        let too_early = now_ms() + PROBE_INTERVAL_MS - 1;
        health.record_failure();
        assert!(!health.is_healthy() && !health.take_probe_at(too_early));
        health.probe_at_ms.store(1, Ordering::Relaxed);
        assert!(health.take_probe());
        assert!(!health.take_probe_at(too_early));
        assert!(!health.is_healthy(), "the probe has no reply yet");
        health.record_reply();
        assert!(health.is_healthy());
    }
}
