//! The one rule for the duration of a transfer: it can take any time, as long as its bytes move.
//!
//! A transfer times out in two cases:
//!
//! - **It has stalled.** No byte has moved for its timeout. A transfer that has already been moving
//!   for longer than that gets as long again, up to [`MAX_STALL`]. Its link is probably full, where
//!   TCP's backoff can starve a connection for many seconds, and starting over would waste the
//!   bytes that have arrived.
//! - **It trickles.** Each [`MIN_BYTES_PER_SECOND`] bytes postpone the deadline by only a second,
//!   so a peer can't hold our buffers indefinitely by sending a byte now and then (slowloris).
//!
//! We ask the kernel how far the bytes have moved, because our own reads and writes say little: a
//! write returns while megabytes still wait in the socket, and a read returns nothing until a whole
//! TLS record has arrived. We ask only once the deadline has passed, so a transfer that finishes
//! within its timeout costs no system call. A Unix socket has no link that could be slow, so only a
//! server's keepalives move its deadlines.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use mcomp_process::TcpTraffic;

use super::Stream;

/// The lowest rate at which a transfer can go on indefinitely.
const MIN_BYTES_PER_SECOND: u64 = 1 << 10;

/// The longest stall that a slow transfer can earn. TCP's backoff takes about this long for eight
/// losses in a row.
const MAX_STALL: Duration = Duration::from_secs(60);

/// The longest stall that keepalives can earn, which is short because it delays a failover.
const MAX_RENEWED_STALL: Duration = Duration::from_secs(5);

/// The resolution of the kernel's timestamps and socket timeouts, with some margin.
const TICK: Duration = Duration::from_millis(20);

/// Returns how long `bytes` take at the lowest rate that we tolerate.
pub fn slowest_transfer(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / MIN_BYTES_PER_SECOND)
}

/// When a wait for a peer ends. [`TransferDeadline::after`] creates a deadline that follows the
/// transfer's progress, while an [`Instant`] converts to one that never moves.
#[derive(Clone, Copy, Debug)]
pub struct TransferDeadline {
    at: Instant,
    began: Instant,
    /// How long the transfer can stall, or `None` if the deadline is fixed.
    timeout: Option<Duration>,
    /// The connection's byte count when we last asked the kernel. We have no count from the start
    /// of the transfer, so the first extension also credits the bytes of earlier transfers.
    counted_bytes: u64,
    renewed_at: Option<Instant>,
}

impl From<Instant> for TransferDeadline {
    #[inline]
    fn from(at: Instant) -> TransferDeadline {
        TransferDeadline {
            at,
            began: at,
            timeout: None,
            counted_bytes: 0,
            renewed_at: None,
        }
    }
}

impl TransferDeadline {
    /// Returns the deadline of a transfer that starts now, and can stall for `timeout`.
    #[inline]
    pub fn after(timeout: Duration) -> TransferDeadline {
        TransferDeadline::since(Instant::now(), timeout)
    }

    /// Like [`TransferDeadline::after`], for a transfer that started at `began`.
    #[inline]
    pub fn since(began: Instant, timeout: Duration) -> TransferDeadline {
        TransferDeadline {
            at: began + timeout,
            began,
            timeout: Some(timeout),
            counted_bytes: 0,
            renewed_at: None,
        }
    }

    /// Postpones the deadline to `earliest`, if it is before that.
    #[must_use]
    pub fn not_before(mut self, earliest: Instant) -> TransferDeadline {
        self.at = self.at.max(earliest);
        self
    }

    /// Records that the transfer has made progress that we can't measure in bytes, as when a
    /// server sends a keepalive.
    pub fn renew(&mut self, now: Instant) {
        if let Some(stalled_at) = self.stalled_at(now, MAX_RENEWED_STALL) {
            self.at = self.at.max(stalled_at);
            self.renewed_at = Some(now);
        }
    }

    /// Returns the time until the deadline, if no more bytes move.
    #[inline]
    pub fn left(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// Returns an instant that identifies this wait, however often it is extended.
    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    /// Whether the transfer on `stream` has timed out.
    #[inline]
    pub(crate) fn has_passed(&mut self, stream: &Stream) -> bool {
        self.left().is_zero() && !self.extend(stream)
    }

    /// Recomputes the deadline from the traffic on `stream`, and returns whether any time is left.
    #[cold]
    pub(crate) fn extend(&mut self, stream: &Stream) -> bool {
        if self.timeout.is_none() {
            return false;
        }
        // The socket's own timeout can be shorter than the time that a keepalive has granted.
        if self.renewed_at.is_some() && self.left() > TICK {
            return true;
        }
        let Some(traffic) = TcpTraffic::of(stream.as_fd()) else {
            return false;
        };
        let now = Instant::now();
        let moved_at = now.checked_sub(traffic.idle).unwrap_or(self.began);
        self.record(traffic.bytes.saturating_sub(self.counted_bytes), moved_at);
        self.counted_bytes = traffic.bytes;
        self.at > now + TICK
    }

    /// Applies the rule to `bytes` more bytes, the last of which moved at `moved_at`.
    pub(crate) fn record(&mut self, bytes: u64, moved_at: Instant) {
        // If the last bytes were a keepalive, they have been credited already.
        if self.renewed_at.is_some_and(|at| moved_at < at + TICK) {
            return;
        }
        if let Some(stalled_at) = self.stalled_at(moved_at, MAX_STALL) {
            self.at = stalled_at.min(self.at + slowest_transfer(bytes));
        }
    }

    /// Returns when the transfer has stalled, if it last moved at `moved_at`. Returns `None` for a
    /// fixed deadline.
    fn stalled_at(&self, moved_at: Instant, max_stall: Duration) -> Option<Instant> {
        let moving_for = moved_at.saturating_duration_since(self.began);
        Some(moved_at + self.timeout?.max(moving_for.min(max_stall)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns after how many seconds a transfer with a timeout of 10 s fails, if it moves this
    /// many bytes in each of its first `seconds`.
    fn fails_after(bytes_per_second: u64, seconds: u32) -> u64 {
        let began = Instant::now();
        let mut deadline = TransferDeadline::since(began, 10 * SECOND);
        for second in 1..=seconds {
            let now = began + second * SECOND;
            if now > deadline.at {
                break;
            }
            deadline.record(bytes_per_second, now);
        }
        (deadline.at - began).as_secs()
    }

    #[test]
    fn a_slow_transfer_can_stall_for_as_long_as_it_has_moved() {
        assert_eq!(fails_after(1 << 20, 0), 10);
        assert_eq!(fails_after(1 << 20, 3), 13);
        assert_eq!(fails_after(1 << 20, 25), 50);
        assert_eq!(fails_after(1 << 20, 3600), 3660);
    }

    #[test]
    fn a_transfer_must_keep_the_minimum_rate() {
        assert_eq!(fails_after(MIN_BYTES_PER_SECOND, 3600), 3610);
        assert_eq!(fails_after(MIN_BYTES_PER_SECOND / 2, 3600), 19);
        assert_eq!(fails_after(1, 3600), 10);
    }
}
