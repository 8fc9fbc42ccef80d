//! Records the latencies, counts and errors of benchmark requests. Each thread keeps its own
//! measurements so that the threads don't contend, and we merge them after the run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use mcomp_client::Error;

/// The highest latency that the histogram can record. Longer latencies are clamped to it.
const LATENCY_MAX: Duration = Duration::from_secs(86_400);
/// Precision of the latency histogram, in significant decimal digits.
const DIGITS: u8 = 3;

/// The measurements of one worker thread, or of several after [`Measurements::merge`].
#[derive(Clone, Debug)]
pub(super) struct Measurements {
    /// Latencies of successful requests in nanoseconds.
    pub(super) latencies_ns: Histogram<u64>,
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) errors: BTreeMap<&'static str, ErrorCount>,
    /// The earliest error, and when it occurred.
    pub(super) first_error: Option<(Instant, Error)>,
    /// Number of requests sent during the warm-up, including failed ones.
    pub(super) warm_up_operations: u64,
    /// When the first measured request started and the last one finished. `None` if no request was
    /// measured.
    pub(super) span: Option<(Instant, Instant)>,
    /// Whether the run reached its planned duration or request count, rather than being
    /// interrupted.
    pub(super) is_complete: bool,
}

/// A tally of the errors of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ErrorCount {
    pub(super) count: u64,
    /// The message of the first such error, kept as an example.
    pub(super) first: String,
}

impl Default for Measurements {
    fn default() -> Measurements {
        let latency_max_ns =
            u64::try_from(LATENCY_MAX.as_nanos()).expect("a day fits into 64 bits");
        let latencies_ns =
            Histogram::new_with_max(latency_max_ns, DIGITS).expect("the bounds are valid");
        Measurements {
            latencies_ns,
            reads: 0,
            writes: 0,
            errors: BTreeMap::new(),
            first_error: None,
            warm_up_operations: 0,
            span: None,
            is_complete: true,
        }
    }
}

impl Measurements {
    /// Number of successful requests.
    pub(super) fn operations(&self) -> u64 {
        self.reads + self.writes
    }

    /// Number of failed requests.
    pub(super) fn errors(&self) -> u64 {
        self.errors.values().map(|kind| kind.count).sum()
    }

    /// Records successful reads and writes, each with the latency `took`.
    pub(super) fn record_success(&mut self, reads: u64, writes: u64, took: Duration) {
        if reads + writes == 0 {
            return;
        }
        self.reads += reads;
        self.writes += writes;
        let ns = u64::try_from(took.as_nanos())
            .unwrap_or(u64::MAX)
            .min(self.latencies_ns.high());
        // This can't fail, because we clamped the value to the histogram's range.
        let _ = self.latencies_ns.record_n(ns, reads + writes);
    }

    /// Records a failed request.
    pub(super) fn record_failure(&mut self, error: Error) {
        let of_kind = self
            .errors
            .entry(error.kind())
            .or_insert_with(|| ErrorCount {
                count: 0,
                first: error.to_string(),
            });
        of_kind.count += 1;
        self.first_error
            .get_or_insert_with(|| (Instant::now(), error));
    }

    /// Ends the warm-up by discarding everything recorded so far, except for the number of
    /// requests.
    pub(super) fn end_warm_up(&mut self) {
        self.warm_up_operations = self.operations() + self.errors();
        // Resetting reuses the histogram's memory, so that page faults don't disturb the
        // measurement.
        self.latencies_ns.reset();
        self.reads = 0;
        self.writes = 0;
        self.errors.clear();
        self.first_error = None;
    }

    /// Returns how long the measurement lasted, excluding the warm-up.
    pub(super) fn elapsed(&self) -> Duration {
        self.span
            .map_or(Duration::ZERO, |(began, ended)| ended - began)
    }

    /// Merges in the measurements of another thread of the same run.
    pub(super) fn merge(&mut self, other: Measurements) {
        self.latencies_ns
            .add(&other.latencies_ns)
            .expect("all histograms have the same bounds");
        self.reads += other.reads;
        self.writes += other.writes;
        self.warm_up_operations += other.warm_up_operations;
        self.is_complete &= other.is_complete;
        for (kind, ErrorCount { count, first }) in other.errors {
            let of_kind = self
                .errors
                .entry(kind)
                .or_insert(ErrorCount { count: 0, first });
            of_kind.count += count;
        }
        let firsts = [self.first_error.take(), other.first_error];
        self.first_error = firsts.into_iter().flatten().min_by_key(|(at, _)| *at);
        let spans = [self.span, other.span];
        let hull = |a: (Instant, Instant), b: (Instant, Instant)| (a.0.min(b.0), a.1.max(b.1));
        self.span = spans.into_iter().flatten().reduce(hull);
    }
}

#[cfg(test)]
mod tests {
    use mcomp_client::ServerError;

    use super::*;

    fn error(server: u32) -> Error {
        let address = "127.0.0.1:1".into();
        let message = "gone".into();
        Error::Unavailable(
            ServerError {
                server,
                address,
                message,
                cause: mcomp_client::Cause::Other,
            }
            .into(),
        )
    }

    #[test]
    fn measurements_are_merged() {
        let mut a = Measurements::default();
        let mut b = Measurements::default();
        a.record_success(3, 1, Duration::from_micros(10));
        b.record_success(0, 1, Duration::from_micros(1000));
        b.record_failure(error(1));
        a.record_failure(error(2));
        a.record_failure(Error::Usage("never".into()));
        let now = Instant::now();
        let later = now + Duration::from_secs(2);
        a.span = Some((now + Duration::from_secs(1), later));
        b.span = Some((now, now));
        // The clock might not have ticked between the failures above.
        a.first_error.as_mut().unwrap().0 = later;
        a.merge(b);
        assert_eq!(
            (a.reads, a.writes, a.operations(), a.errors()),
            (3, 2, 5, 3)
        );
        assert_eq!(a.errors["unavailable"].count, 2);
        let first = a.first_error.as_ref().and_then(|(_, error)| error.server());
        assert_eq!(
            first.map(|error| error.server),
            Some(1),
            "{:?}",
            a.first_error
        );
        assert_eq!(a.elapsed(), Duration::from_secs(2));
        assert_eq!(a.latencies_ns.len(), 5);
        assert!(a.latencies_ns.value_at_quantile(0.5).abs_diff(10_000) <= 10);
        assert!(a.latencies_ns.max().abs_diff(1_000_000) <= 1000);
    }

    #[test]
    fn warm_up_leaves_only_its_number_of_requests() {
        let mut measurements = Measurements::default();
        measurements.record_success(2, 1, Duration::from_secs(1));
        measurements.record_failure(error(0));
        measurements.end_warm_up();
        assert_eq!(
            (
                measurements.warm_up_operations,
                measurements.operations(),
                measurements.errors()
            ),
            (4, 0, 0)
        );
        assert!(measurements.latencies_ns.is_empty() && measurements.first_error.is_none());
    }

    #[test]
    fn latencies_are_limited_to_the_bounds() {
        let mut measurements = Measurements::default();
        measurements.record_success(1, 0, Duration::MAX);
        measurements.record_success(1, 0, Duration::ZERO);
        assert_eq!(measurements.latencies_ns.len(), 2);
    }
}
