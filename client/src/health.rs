//! Order of the replicas for a request: a server that did not reply is tried last until it replies
//! again.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::time::{ClockId, clock_gettime};

/// Interval at which a server that did not reply is asked again.
const PROBE_INTERVAL_MS: u64 = 1000;

/// Milliseconds since the machine started, up to 10 ms old. Costs a few nanoseconds and no system
/// call.
#[inline]
pub(crate) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec.cast_unsigned() * 1000 + now.tv_nsec.cast_unsigned() / 1_000_000
}

/// Microseconds since the machine started.
pub(crate) fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec.cast_unsigned() * 1_000_000 + now.tv_nsec.cast_unsigned() / 1000
}

/// Whether a server replied to the last request.
///
/// All accesses are relaxed, because the value only decides which server is tried first.
#[derive(Debug, Default)]
pub(crate) struct ServerHealth {
    /// Time of the next probe; 0 if the server replied.
    probe_at_ms: AtomicU64,
}

impl ServerHealth {
    pub(crate) fn is_healthy(&self) -> bool {
        self.probe_at_ms.load(Ordering::Relaxed) == 0
    }

    /// Whether the caller must ask the server in the background if it replies again. Only one
    /// caller per interval gets `true`.
    pub(crate) fn take_probe(&self) -> bool {
        let at = self.probe_at_ms.load(Ordering::Relaxed);
        if at == 0 {
            return false;
        }
        let now = now_ms();
        if now < at {
            return false;
        }
        let next = now + PROBE_INTERVAL_MS;
        self.probe_at_ms
            .compare_exchange(at, next, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }

    /// Notes that the server did not reply. It is tried last until it replies.
    pub(crate) fn record_failure(&self) {
        self.probe_at_ms
            .store(now_ms() + PROBE_INTERVAL_MS, Ordering::Relaxed);
    }

    /// Notes that the server replied.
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
        health.record_failure();
        assert!(!health.is_healthy() && !health.take_probe());
        health.probe_at_ms.store(1, Ordering::Relaxed);
        assert_eq!([health.take_probe(), health.take_probe()], [true, false]);
        assert!(!health.is_healthy(), "the probe has no reply yet");
        health.record_reply();
        assert!(health.is_healthy());
    }
}
