//! The failure detector of the replicas, and the pace of its heartbeats.
//!
//! Two neighbours exchange heartbeats slowly while they are idle, and quickly during rounds. A
//! neighbour is suspected after a silence of several heartbeats. Suspicion only decides which
//! replicas are asked first, so all accesses are Relaxed.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// Interval of heartbeats, and the silence after which a neighbour is suspected.
struct Pace {
    heartbeat: Duration,
    suspect_after: Duration,
}

const IDLE: Pace = Pace {
    heartbeat: Duration::from_millis(250),
    suspect_after: Duration::from_secs(1),
};
const IN_ROUNDS: Pace = Pace {
    heartbeat: Duration::from_millis(50),
    suspect_after: Duration::from_millis(300),
};
/// Heartbeats without another message after which two neighbours are idle.
const QUIET_HEARTBEATS: u64 = 10;

/// State of one neighbour.
#[derive(Debug)]
pub(super) struct Liveness {
    began: Instant,
    /// Time from which the neighbour is suspected, in microseconds since `began`.
    overdue_at_us: AtomicU64,
    is_in_rounds: AtomicBool,
    /// Heartbeats that were sent since the last other message.
    quiet_heartbeats: AtomicU64,
}

impl Liveness {
    /// An idle neighbour that has just been heard.
    pub(super) fn new(now: Instant) -> Liveness {
        let overdue_at_us = AtomicU64::new(IDLE.suspect_after.as_micros() as u64);
        Liveness {
            began: now,
            overdue_at_us,
            is_in_rounds: false.into(),
            quiet_heartbeats: 0.into(),
        }
    }

    /// Whether the neighbour seems to be down.
    pub(super) fn is_suspected(&self, now: Instant) -> bool {
        self.micros(now) > self.overdue_at_us.load(Relaxed)
    }

    /// Time from one heartbeat to the next.
    pub(super) fn heartbeat_interval(&self) -> Duration {
        self.pace().heartbeat
    }

    /// Records a frame of the neighbour.
    pub(super) fn heard(&self, now: Instant) {
        self.overdue_at_us
            .store(self.micros(now + self.pace().suspect_after), Relaxed);
    }

    /// Records that the connection to the neighbour has failed.
    pub(super) fn lost(&self) {
        self.overdue_at_us.store(0, Relaxed);
    }

    /// Records a message to the neighbour. Returns true if it ends an idle time.
    pub(super) fn sent_message(&self, now: impl FnOnce() -> Instant) -> bool {
        self.quiet_heartbeats.store(0, Relaxed);
        if self.is_in_rounds.load(Relaxed) {
            return false;
        }
        self.is_in_rounds.store(true, Relaxed);
        self.overdue_at_us
            .fetch_min(self.micros(now() + IN_ROUNDS.suspect_after), Relaxed);
        true
    }

    /// Records a heartbeat to the neighbour.
    pub(super) fn sent_heartbeat(&self) {
        if self.quiet_heartbeats.fetch_add(1, Relaxed) >= QUIET_HEARTBEATS {
            self.is_in_rounds.store(false, Relaxed);
        }
    }

    fn pace(&self) -> &'static Pace {
        if self.is_in_rounds.load(Relaxed) {
            &IN_ROUNDS
        } else {
            &IDLE
        }
    }

    fn micros(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.began).as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_shorten_the_heartbeats_and_the_suspicion_timeout() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let neighbour = Liveness::new(began);
        neighbour.heard(at(5000));
        assert_eq!(neighbour.heartbeat_interval(), IDLE.heartbeat);
        assert!(!neighbour.is_suspected(at(6000)) && neighbour.is_suspected(at(6001)));

        assert!(neighbour.sent_message(|| at(5200)) && !neighbour.sent_message(|| at(5400)));
        assert_eq!(neighbour.heartbeat_interval(), IN_ROUNDS.heartbeat);
        assert!(!neighbour.is_suspected(at(5500)) && neighbour.is_suspected(at(5501)));

        for _ in 0..=QUIET_HEARTBEATS {
            neighbour.sent_heartbeat();
        }
        assert_eq!(neighbour.heartbeat_interval(), IDLE.heartbeat);
        assert!(neighbour.sent_message(|| at(9000)));
        assert!(
            neighbour.is_suspected(at(9000)),
            "a message to a dead server does not clear it"
        );
    }
}
