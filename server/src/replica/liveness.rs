//! The failure detector for replicas, which also decides how often we send heartbeats.
//!
//! Two servers that share blocks (*neighbours*) exchange heartbeats slowly while idle, and quickly
//! while they run Paxos rounds. We suspect a neighbour after it has missed several heartbeats.
//! Suspicion only affects which replicas we prefer to ask, never correctness, so all atomics are
//! `Relaxed`.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// How often we send heartbeats, and how long we go without hearing from a server before suspecting
/// that it is down.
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
/// After this many heartbeats without any other message, we switch to the idle pace.
const QUIET_HEARTBEATS: u64 = 10;

/// The failure detector's state for one other server.
#[derive(Debug)]
pub(super) struct Liveness {
    began: Instant,
    /// When we start suspecting the server unless we hear from it again, in microseconds since
    /// `began`.
    overdue_at_us: AtomicU64,
    is_in_rounds: AtomicBool,
    /// Whether the server's latest frame said that our frames reach it.
    hears_us: AtomicBool,
    /// Number of heartbeats that we have sent since our last real message.
    quiet_heartbeats: AtomicU64,
}

impl Liveness {
    /// Starts out idle, as if we had just heard from the server.
    pub(super) fn new(now: Instant) -> Liveness {
        let overdue_at_us = AtomicU64::new(IDLE.suspect_after.as_micros() as u64);
        Liveness {
            began: now,
            overdue_at_us,
            is_in_rounds: false.into(),
            hears_us: false.into(),
            quiet_heartbeats: 0.into(),
        }
    }

    /// Returns whether the server seems to be down.
    pub(super) fn is_suspected(&self, now: Instant) -> bool {
        self.micros(now) > self.overdue_at_us.load(Relaxed)
    }

    /// Returns whether we have heard from the server lately. This tolerates longer gaps than
    /// [`Liveness::is_suspected`], because the answer goes into frames that can be queued for long.
    pub(super) fn has_heard_lately(&self, now: Instant) -> bool {
        !self.is_suspected(now - IDLE.suspect_after)
    }

    /// Returns whether frames move in both directions.
    pub(super) fn is_in_contact(&self, now: Instant) -> bool {
        !self.is_suspected(now) && self.hears_us.load(Relaxed)
    }

    pub(super) fn set_hears_us(&self, hears_us: bool) {
        self.hears_us.store(hears_us, Relaxed);
    }

    /// Returns the current interval between heartbeats.
    pub(super) fn heartbeat_interval(&self) -> Duration {
        self.pace().heartbeat
    }

    /// Records that we have received a frame from the server.
    pub(super) fn heard(&self, now: Instant) {
        self.overdue_at_us
            .store(self.micros(now + self.pace().suspect_after), Relaxed);
    }

    /// Records that the connection has failed, which makes the server suspect immediately.
    pub(super) fn lost(&self) {
        self.overdue_at_us.store(0, Relaxed);
    }

    /// Records that we have sent the server a real message. Returns true if this switches from the
    /// idle pace to the fast one.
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

    /// Records that we have sent the server a heartbeat.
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
