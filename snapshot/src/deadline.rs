//! The master's time limit for one snapshot.
//!
//! The master aborts a snapshot when its process shuts down or the time limit expires. The limit
//! guards against servers and snapshot processes that are alive but never finish. The servers
//! enforce their own limit in case the master dies.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::SnapshotError;

/// Decides when to abort a snapshot: on shutdown, or when its time limit expires.
#[derive(Debug)]
pub(crate) struct Deadline<'a> {
    /// Set when the process shuts down. Relaxed ordering suffices, because we poll the flag and it
    /// guards no other data.
    stopping: &'a AtomicBool,
    began: Instant,
    time_limit: Duration,
}

impl Deadline<'_> {
    /// Starts the clock for a snapshot.
    pub(crate) fn new(stopping: &AtomicBool, time_limit: Duration) -> Deadline<'_> {
        Deadline {
            stopping,
            began: Instant::now(),
            time_limit,
        }
    }

    /// Time since the snapshot started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Fails if the process is shutting down or the time limit has expired.
    pub(crate) fn check(&self) -> Result<(), SnapshotError> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(SnapshotError::stopped());
        }
        if self.elapsed() >= self.time_limit {
            return Err(SnapshotError::time_limit_reached(self.time_limit));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_ends_at_its_time_limit_and_at_a_stop() {
        let going = AtomicBool::new(false);
        let stopping = AtomicBool::new(true);
        let long = Duration::from_secs(600);
        Deadline::new(&going, long).check().unwrap();
        let late = Deadline::new(&going, Duration::ZERO).check().unwrap_err();
        assert_eq!(
            (late.kind(), late.exit_code()),
            ("cut_aborted", 75),
            "{late}"
        );
        assert_eq!(
            Deadline::new(&stopping, long).check().unwrap_err().kind(),
            "unavailable"
        );
    }
}
