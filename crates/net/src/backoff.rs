//! Exponential backoff: the delays between the attempts of an operation that keeps failing.

use std::time::Duration;

/// A delay that doubles after each failure, up to a maximum. It doesn't sleep, because each caller
/// has its own way to wait.
///
/// Callers define theirs as a constant, and assign that constant again to start over.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
    jitter: f64,
}

impl Backoff {
    /// Creates a backoff without jitter.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff {
            next: first,
            max,
            jitter: 0.0,
        }
    }

    /// Shortens each delay by a random part of up to `fraction`, from 0 to 1, so that many clients
    /// don't all retry at the same moment.
    pub const fn with_jitter(self, fraction: f64) -> Backoff {
        Backoff {
            jitter: fraction,
            ..self
        }
    }

    /// Returns the delay before the next attempt, and doubles the following one.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_up_to(self.max)
    }

    /// Like [`Backoff::next_delay`], with a lower maximum for this kind of failure. The following
    /// delay grows from the limited one.
    pub fn next_delay_up_to(&mut self, max: Duration) -> Duration {
        self.next = self.next.min(max);
        let delay = self.delay_after(0);
        self.next = self.max.min(2 * self.next);
        delay
    }

    /// Returns the delay that follows `failures` earlier ones, for callers that count their
    /// attempts anyway.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let delay = self
            .max
            .min(self.next.saturating_mul(2u32.saturating_pow(failures)));
        delay - delay.mul_f64(self.jitter * fastrand::f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = BACKOFF;
        let delays = [(); 5].map(|()| backoff.next_delay().as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        let counted =
            [0, 1, 2, 3, u32::MAX].map(|failures| BACKOFF.delay_after(failures).as_secs());
        assert_eq!(counted, delays);
        assert_eq!(
            backoff.next_delay_up_to(Duration::from_secs(2)).as_secs(),
            2
        );
        assert_eq!(backoff.next_delay().as_secs(), 4);
    }

    #[test]
    fn jitter_only_shortens_a_delay() {
        let backoff = BACKOFF.with_jitter(0.25);
        let delays: Vec<u128> = (0..100)
            .map(|_| backoff.delay_after(2).as_millis())
            .collect();
        assert!(delays.iter().all(|ms| (3000..=4000).contains(ms)));
        assert!(delays.iter().any(|ms| *ms != delays[0]));
    }
}
