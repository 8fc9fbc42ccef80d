//! A server's request counters and latency histograms.
//!
//! Each connection counts locally, and adds its counts to the shared totals only once per burst of
//! requests, to limit contention on their cache lines. We read the clock only if something needs
//! the latencies: the metrics endpoint, the slow request log or a monitor. The names and
//! descriptions of the metrics are in `monitoring::metrics`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_net::{PeerOrigin, Rejection, RejectionCause, RejectionCounters};
use mcomp_wire::control::{ByteCounters, Counters as Report, SnapshotCounters};
use mcomp_wire::{Kind, Status, limits};
use parking_lot::Mutex;

/// The size of arrays indexed by request kind. All data requests have kind numbers below this; see
/// [`Kind::is_data`].
const KINDS: usize = 32;

/// The minimum time between two log messages about slow requests.
const SLOW_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Totals since the server started. All atomics are Relaxed, because they are only statistics.
#[derive(Debug, Default)]
pub(crate) struct LiveCounters {
    ops: [AtomicU64; KINDS],
    rejections: RejectionCounters,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    snapshots_ok: AtomicU64,
    snapshots_aborted: AtomicU64,
    /// How long snapshot cuts have withheld replies.
    holds: Histogram,
    /// Request latencies by request kind. Only updated while `wants_durations` is set.
    durations: Box<[Histogram; KINDS]>,
    wants_durations: AtomicBool,
    /// Requests that take at least this long count as slow.
    slow_from: Option<Duration>,
    slow: AtomicU64,
    /// When we last logged a slow request. No other lock is acquired while this one is held.
    slow_logged: Mutex<Option<Instant>>,
    /// The outcome of recent snapshots. No other lock is acquired while this one is held.
    last_snapshot: Mutex<LastSnapshot>,
}

/// The outcome of the recent snapshots that this server took part in.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastSnapshot {
    /// Whether the most recent snapshot failed.
    pub(crate) has_failed: bool,
    /// Why the last failed snapshot failed, even if a later one succeeded. Empty if none has
    /// failed.
    pub(crate) error: String,
}

/// What one connection has counted since it last added its counts to the server's totals.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCounters {
    ops: [u32; KINDS],
    read_bytes: u64,
    written_bytes: u64,
    /// A bitmap of the request kinds whose count is non-zero. Bit 0 stands for kind 0.
    kinds: u32,
}

const _: () = assert!(KINDS <= u32::BITS as usize, "each kind has a bit");

/// The number of requests of each kind in a burst, whose replies are sent together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Burst {
    ops: [u32; KINDS],
    kinds: u32,
}

impl ConnectionCounters {
    /// Returns the requests that were counted since we last updated the server's totals.
    pub(crate) fn burst(&self) -> Burst {
        Burst {
            ops: self.ops,
            kinds: self.kinds,
        }
    }

    #[inline]
    pub(crate) fn count(&mut self, kind: Kind, read_bytes: usize, written_bytes: usize) {
        self.ops[kind as usize] += 1;
        self.read_bytes += read_bytes as u64;
        self.written_bytes += written_bytes as u64;
        self.kinds |= 1 << (kind as usize);
    }
}

impl LiveCounters {
    pub(crate) fn new(with_durations: bool, slow_from: Option<Duration>) -> LiveCounters {
        LiveCounters {
            wants_durations: AtomicBool::new(with_durations || slow_from.is_some()),
            slow_from,
            ..LiveCounters::default()
        }
    }

    /// Adds a connection's counts to the totals, and resets them to zero.
    pub(crate) fn add(&self, counters: &mut ConnectionCounters) {
        if counters.kinds == 0 {
            return;
        }
        for kind in bits(std::mem::take(&mut counters.kinds)) {
            let ops = std::mem::take(&mut counters.ops[kind]);
            self.ops[kind].fetch_add(u64::from(ops), Ordering::Relaxed);
        }
        self.read_bytes
            .fetch_add(std::mem::take(&mut counters.read_bytes), Ordering::Relaxed);
        self.written_bytes.fetch_add(
            std::mem::take(&mut counters.written_bytes),
            Ordering::Relaxed,
        );
    }

    /// Whether request latencies are being measured.
    #[inline]
    pub(crate) fn wants_durations(&self) -> bool {
        self.wants_durations.load(Ordering::Relaxed)
    }

    /// Turns on latency measurement for good, and returns the number of requests in each latency
    /// bucket, summed over all request kinds.
    pub(crate) fn watch_durations(&self) -> Vec<u64> {
        self.wants_durations.store(true, Ordering::Relaxed);
        (0..=BOUNDED)
            .map(|bucket| {
                self.durations
                    .iter()
                    .map(|kind| load(&kind.buckets[bucket]))
                    .sum()
            })
            .collect()
    }

    /// Records the latency of a burst of requests. Each request is charged the duration of the
    /// whole burst.
    pub(crate) fn add_burst(&self, burst: &Burst, duration: Duration, origin: PeerOrigin) {
        for kind in bits(burst.kinds) {
            self.durations[kind].observe(duration, burst.ops[kind].into());
        }
        if self.slow_from.is_some_and(|from| duration >= from) && burst.kinds != 0 {
            self.add_slow(burst, duration, origin);
        }
    }

    #[cold]
    fn add_slow(&self, burst: &Burst, duration: Duration, origin: PeerOrigin) {
        let count: u64 = burst.ops.iter().copied().map(u64::from).sum();
        let total = self.slow.fetch_add(count, Ordering::Relaxed) + count;
        let mut logged = self.slow_logged.lock();
        if logged.is_some_and(|at| at.elapsed() < SLOW_LOG_INTERVAL) {
            return;
        }
        *logged = Some(Instant::now());
        drop(logged);
        let kinds = data_kinds().filter(|kind| burst.ops[*kind as usize] > 0);
        let requests: Vec<String> = kinds
            .map(|kind| format!("{} {kind}", burst.ops[kind as usize]))
            .collect();
        let requests = requests.join(", ");
        let took_us = duration.as_micros() as u64;
        tracing::warn!(
            requests,
            took_us,
            client = origin.to_string(),
            total,
            "slow requests"
        );
    }

    /// Returns the number of slow requests.
    pub(crate) fn slow(&self) -> u64 {
        load(&self.slow)
    }

    /// Records how long a snapshot cut withheld replies.
    pub(crate) fn add_hold(&self, duration: Duration) {
        self.holds.observe(duration, 1);
    }

    /// Counts a rejected request, by the status in its reply.
    pub(crate) fn count_status(&self, status: Status) {
        self.rejections.count_status(status);
    }

    /// Counts a rejection, by its cause.
    pub(crate) fn count_cause(&self, cause: RejectionCause) {
        self.rejections.count_cause(cause);
    }

    /// Counts a rejection by its cause if it has one, and otherwise by its status.
    pub(crate) fn count_rejection(&self, rejection: &Rejection) {
        self.rejections.count(rejection);
    }

    /// Records why a snapshot failed, when no cut was in progress on this server.
    pub(crate) fn failed_outside_cut(&self, reason: &str) {
        let mut last = self.last_snapshot.lock();
        last.has_failed = true;
        limits::truncate_message(reason).clone_into(&mut last.error);
    }

    /// Counts a finished snapshot cut. `failure` is the reason if the snapshot failed. That text
    /// can come from another process and be very long, so we truncate it to fit into a status
    /// reply.
    pub(crate) fn cut_ended(&self, failure: Option<&str>) {
        let mut last = self.last_snapshot.lock();
        last.has_failed = failure.is_some();
        match failure {
            None => self.snapshots_ok.fetch_add(1, Ordering::Relaxed),
            Some(reason) => {
                limits::truncate_message(reason).clone_into(&mut last.error);
                self.snapshots_aborted.fetch_add(1, Ordering::Relaxed)
            }
        };
    }

    pub(crate) fn last_snapshot(&self) -> LastSnapshot {
        self.last_snapshot.lock().clone()
    }

    /// Returns the counters for a status reply. The caller fills in the block counts.
    pub(crate) fn report(&self) -> Report {
        let [(_, read), (_, written)] = self.bytes();
        let [(_, ok), (_, aborted)] = self.cuts();
        Report {
            ops: self
                .ops()
                .map(|(kind, count)| (kind.to_owned(), count))
                .collect(),
            bytes: ByteCounters { read, written },
            rejected: self.rejections.report(),
            snapshot: SnapshotCounters {
                ok,
                aborted,
                last_error: self.last_snapshot().error,
            },
            repaired_blocks: 0,
            torn_blocks: 0,
        }
    }

    /// Returns the number of data requests of each kind.
    pub(crate) fn ops(&self) -> impl Iterator<Item = (&'static str, u64)> {
        data_kinds().map(|kind| (kind.word(), load(&self.ops[kind as usize])))
    }

    /// Returns the number of bytes read and written.
    pub(crate) fn bytes(&self) -> [(&'static str, u64); 2] {
        [
            ("read", load(&self.read_bytes)),
            ("written", load(&self.written_bytes)),
        ]
    }

    /// Returns the number of rejections for each status and each cause.
    pub(crate) fn rejected(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.rejections.counts()
    }

    /// Returns the number of successful and aborted snapshot cuts.
    pub(crate) fn cuts(&self) -> [(&'static str, u64); 2] {
        [
            ("ok", load(&self.snapshots_ok)),
            ("aborted", load(&self.snapshots_aborted)),
        ]
    }

    pub(crate) fn holds(&self) -> &Histogram {
        &self.holds
    }

    /// Returns the latency histogram for each kind of data request.
    pub(crate) fn durations(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        data_kinds().map(|kind| (kind.word(), &self.durations[kind as usize]))
    }
}

/// Returns the positions of the set bits, lowest first.
fn bits(mut set: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = set.trailing_zeros();
        set &= set.wrapping_sub(1);
        (lowest < u32::BITS).then_some(lowest as usize)
    })
}

/// Returns the kinds of data requests that have their own counter. Writes through a staging buffer
/// are counted as ordinary writes; see [`crate::memory::count`].
fn data_kinds() -> impl Iterator<Item = Kind> {
    Kind::ALL
        .iter()
        .copied()
        .filter(|kind| kind.is_data() && *kind != Kind::WriteStaged)
}

fn load(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

/// The number of histogram buckets with a finite upper bound. The bounds are 1 µs, 2 µs, 4 µs and
/// so on, up to 2^23 µs (8.4 s).
const BOUNDED: usize = 24;

/// A lock-free histogram of durations. All atomics are Relaxed, because they are only statistics.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// The last bucket counts durations above all bounds.
    buckets: [AtomicU64; BOUNDED + 1],
    sum_ns: AtomicU64,
}

/// A copy of a histogram's values. It isn't an atomic snapshot, because other threads can keep
/// counting while we read the buckets.
#[derive(Debug, PartialEq)]
pub(crate) struct HistogramValues {
    pub(crate) sum_s: f64,
    /// Each bucket's upper bound in seconds, and its count. The counts are not cumulative.
    pub(crate) buckets: Vec<(f64, u64)>,
}

impl Histogram {
    /// Records `count` events that each took `duration`.
    pub(crate) fn observe(&self, duration: Duration, count: u64) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket(ns.div_ceil(1000))].fetch_add(count, Ordering::Relaxed);
        self.sum_ns
            .fetch_add(ns.saturating_mul(count), Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> HistogramValues {
        let counts = self
            .buckets
            .iter()
            .map(|bucket| bucket.load(Ordering::Relaxed));
        let buckets: Vec<(f64, u64)> = (0..).map(bound_s).zip(counts).collect();
        HistogramValues {
            sum_s: Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed)).as_secs_f64(),
            buckets,
        }
    }
}

/// Returns the index of the first bucket whose upper bound is at least `us` microseconds.
fn bucket(us: u64) -> usize {
    let doublings = u64::BITS - us.saturating_sub(1).leading_zeros();
    (doublings as usize).min(BOUNDED)
}

fn bound_s(bucket: usize) -> f64 {
    match bucket {
        BOUNDED.. => f64::INFINITY,
        _ => Duration::from_micros(1 << bucket).as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(histogram: &Histogram) -> u64 {
        histogram
            .read()
            .buckets
            .iter()
            .map(|(_, count)| count)
            .sum()
    }

    #[test]
    fn a_long_reason_is_shortened() {
        let counters = LiveCounters::default();
        counters.cut_ended(Some(&"é".repeat(limits::MAX_CONTROL / 2)));
        assert_eq!(
            counters.report().snapshot.last_error,
            "é".repeat(limits::MAX_MESSAGE / 2)
        );
        counters.cut_ended(Some("short"));
        assert_eq!(counters.report().snapshot.last_error, "short");
    }

    #[test]
    fn a_burst_is_added_once_with_its_duration() {
        let counters = LiveCounters::new(true, Some(Duration::from_micros(3)));
        let mut own = ConnectionCounters::default();
        own.count(Kind::Batch, 0, 0);
        own.count(Kind::Read, 7, 0);
        own.count(Kind::Read, 1, 0);
        let burst = own.burst();
        counters.add(&mut own);
        counters.add(&mut own);
        counters.add_burst(&burst, Duration::from_micros(3), PeerOrigin::User(0));
        assert_eq!(counters.slow(), 3);
        let counted: Vec<_> = counters.ops().filter(|(_, count)| *count > 0).collect();
        assert_eq!(counted, [("read", 2), ("batch", 1)]);
        assert_eq!(counters.bytes(), [("read", 8), ("written", 0)]);
        let durations = counters
            .durations()
            .map(|(kind, histogram)| (kind, count(histogram)));
        assert_eq!(
            durations
                .filter(|(_, count)| *count > 0)
                .collect::<Vec<_>>(),
            counted
        );
        assert!(
            !LiveCounters::default().wants_durations(),
            "no durations without metrics"
        );
    }

    #[test]
    fn a_bound_belongs_to_its_own_bucket() {
        for (us, expected) in [
            (0, 0),
            (1, 0),
            (2, 1),
            (3, 2),
            (4, 2),
            (5, 3),
            (1 << 23, 23),
            ((1 << 23) + 1, 24),
        ] {
            assert_eq!(bucket(us), expected, "{us} µs");
        }
        assert_eq!(bucket(u64::MAX), BOUNDED);
        assert_eq!(
            (bound_s(0), bound_s(10), bound_s(24)),
            (1e-6, 0.001024, f64::INFINITY)
        );
    }

    #[test]
    fn a_histogram_returns_what_was_counted() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_nanos(1), 3);
        histogram.observe(Duration::from_nanos(1001), 1);
        histogram.observe(Duration::from_secs(10), 2);
        let HistogramValues { sum_s, buckets } = histogram.read();
        assert_eq!((count(&histogram), buckets.len()), (6, BOUNDED + 1));
        assert_eq!(
            (buckets[0], buckets[1], buckets[BOUNDED]),
            ((1e-6, 3), (2e-6, 1), (f64::INFINITY, 2))
        );
        assert!((sum_s - 20.000001004).abs() < 1e-9, "{sum_s}");
        histogram.observe(Duration::MAX, 2);
        assert_eq!(count(&histogram), 8, "no duration is too long");
    }
}
