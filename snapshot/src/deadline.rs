//! Time limit of a snapshot in the master.
//!
//! The master aborts a snapshot when its process stops, or when the time is over. The time is for
//! servers and snapshot processes that are alive but never finish. The servers have a limit of
//! their own, for a master that is dead.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::SnapshotError;

/// Reasons to abort a snapshot: a stop, or the time.
#[derive(Debug)]
pub(crate) struct Deadline<'a> {
    /// Relaxed: a flag that is read again soon.
    stopping: &'a AtomicBool,
    began: Instant,
    time_limit: Duration,
}

impl Deadline<'_> {
    /// Starts the time limit of a snapshot.
    pub(crate) fn new(stopping: &AtomicBool, time_limit: Duration) -> Deadline<'_> {
        Deadline {
            stopping,
            began: Instant::now(),
            time_limit,
        }
    }

    /// Time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Fails when the snapshot must be aborted.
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
