//! Records the last hour of request rates and server state changes, for the charts.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;

const MAX_POINTS: usize = 360;
const MAX_EVENTS: usize = 100;
const SAMPLES_PER_POINT: u64 = 10;

/// Throughput and latency of the requests that access memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Rates {
    /// Bytes written per second.
    pub written: u64,
    /// Bytes read per second.
    pub read: u64,
    /// Requests per second, of all kinds.
    pub requests: u64,
    /// The 99th percentile of request latency in microseconds, rounded up to a power of two, or 0
    /// if there were no requests. Summing `Rates` takes the maximum of this field.
    pub p99_us: u64,
}

impl std::iter::Sum for Rates {
    fn sum<I: Iterator<Item = Rates>>(all: I) -> Rates {
        all.fold(Rates::default(), |sum, one| Rates {
            written: sum.written.saturating_add(one.written),
            read: sum.read.saturating_add(one.read),
            requests: sum.requests.saturating_add(one.requests),
            p99_us: sum.p99_us.max(one.p99_us),
        })
    }
}

/// The request rates and server state changes of the last hour, oldest first.
#[derive(Clone, Debug, Default, Serialize)]
pub struct History {
    /// The cluster's request rates, each averaged over ten seconds.
    pub points: VecDeque<Rates>,
    events: VecDeque<StateChange>,
    /// The one-second samples that haven't been averaged into `points` yet.
    #[serde(skip)]
    samples: Vec<Rates>,
}

#[derive(Clone, Debug, Serialize)]
struct StateChange {
    /// Time of the change, in milliseconds since the Unix epoch.
    at_ms: i64,
    text: String,
}

impl History {
    pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
    pub(crate) const STEP: Duration = Duration::from_secs(SAMPLES_PER_POINT);

    pub(crate) fn add_sample(&mut self, rates: Rates) {
        self.samples.push(rates);
        if self.samples.len() as u64 == SAMPLES_PER_POINT {
            let sum: Rates = self.samples.drain(..).sum();
            let [written, read, requests] =
                [sum.written, sum.read, sum.requests].map(|sum| sum / SAMPLES_PER_POINT);
            push(
                &mut self.points,
                Rates {
                    written,
                    read,
                    requests,
                    ..sum
                },
                MAX_POINTS,
            );
        }
    }

    pub(crate) fn add_event(&mut self, text: String) {
        push(
            &mut self.events,
            StateChange {
                at_ms: Timestamp::now().as_millisecond(),
                text,
            },
            MAX_EVENTS,
        );
    }
}

fn push<T>(ring: &mut VecDeque<T>, item: T, max: usize) {
    if ring.len() == max {
        ring.pop_front();
    }
    ring.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_averages_and_longest_times_is_kept() {
        let mut history = History::default();
        for second in 0..7200 {
            history.add_sample(Rates {
                read: 2 * second,
                p99_us: second,
                ..Rates::default()
            });
        }
        assert_eq!(history.points.len(), 360);
        assert_eq!(
            history.points[0],
            Rates {
                read: 7209,
                p99_us: 3609,
                ..Rates::default()
            }
        );
    }
}
