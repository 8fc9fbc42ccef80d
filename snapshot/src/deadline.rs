//! Decides when the master aborts a snapshot.
//!
//! A snapshot can take any time, as long as it makes progress. The time limit guards against
//! servers and snapshot processes that are alive but stuck. The servers enforce the same limit in
//! case the master itself is stuck.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::SnapshotError;

/// How long a job that is about to be killed waits for another machine's mount of the folder.
pub(crate) const MOUNT_TIMEOUT: Duration = Duration::from_secs(4);

/// Lets other threads observe and abort the master's running snapshot. Relaxed ordering suffices
/// for the flags, because we poll them and they guard no other data.
#[derive(Debug, Default)]
pub(crate) struct SnapshotControl {
    is_stopping: AtomicBool,
    is_cancelled: AtomicBool,
    /// The checkpoints that are waiting for their turn. They abort a preemptible snapshot.
    pub(crate) waiting_checkpoints: RequestCount,
    /// The waiting and running requests of a job that might be killed at any moment.
    pub(crate) expecting_kill: RequestCount,
    /// When a snapshot last made progress.
    advanced_at: Mutex<Option<Instant>>,
}

/// The number of requests that are in some state.
#[derive(Debug, Default)]
pub(crate) struct RequestCount(Arc<()>);

impl RequestCount {
    /// If `condition` holds, counts a request until the result is dropped.
    pub(crate) fn include_if(&self, condition: bool) -> Option<Arc<()>> {
        condition.then(|| Arc::clone(&self.0))
    }

    fn any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl SnapshotControl {
    /// Aborts the running snapshot and any later ones, because the process is shutting down.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Aborts the running snapshot as soon as it [allows that](Deadline::allow_cancelling).
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the flag that [`SnapshotControl::cancel`] sets.
    pub(crate) fn take_cancellation(&self) -> bool {
        self.is_cancelled.swap(false, Ordering::Relaxed)
    }

    /// Records that the master isn't stuck.
    pub(crate) fn advance(&self) {
        *self.advanced_at.lock() = Some(Instant::now());
    }

    pub(crate) fn advanced_at(&self) -> Option<Instant> {
        *self.advanced_at.lock()
    }
}

/// The time limit of one snapshot.
#[derive(Debug)]
pub(crate) struct Deadline<'a> {
    control: &'a SnapshotControl,
    began: Instant,
    time_limit: Duration,
    is_preemptible: bool,
    /// How much memory the snapshot has saved so far.
    saved_bytes: AtomicU64,
    /// A cancellation aborts the snapshot as long as `saved_bytes` is below this.
    cancellable_bytes: AtomicU64,
}

impl Deadline<'_> {
    /// Starts the clock for a snapshot.
    pub(crate) fn new(control: &SnapshotControl, time_limit: Duration) -> Deadline<'_> {
        control.take_cancellation();
        let deadline = Deadline {
            control,
            began: Instant::now(),
            time_limit,
            is_preemptible: false,
            saved_bytes: AtomicU64::new(0),
            cancellable_bytes: AtomicU64::new(0),
        };
        deadline.advance();
        deadline
    }

    /// Sets whether the snapshot makes way for a checkpoint.
    pub(crate) fn preemptible(mut self, is_preemptible: bool) -> Self {
        self.is_preemptible = is_preemptible;
        self
    }

    /// Time since the snapshot started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn time_limit(&self) -> Duration {
        self.time_limit
    }

    /// Records progress, which restarts the time limit.
    pub(crate) fn advance(&self) {
        self.control.advance();
    }

    pub(crate) fn count_saved(&self, bytes: u64) {
        self.saved_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets whether a cancellation aborts the snapshot, and returns the previous setting.
    pub(crate) fn allow_cancelling(&self, is_allowed: bool) -> bool {
        let was_allowed = self.can_be_cancelled();
        self.allow_cancelling_for(if is_allowed { u64::MAX } else { 0 });
        was_allowed
    }

    /// Lets a cancellation abort the snapshot until it has saved another `bytes` of memory.
    pub(crate) fn allow_cancelling_for(&self, bytes: u64) {
        let saved = self.saved_bytes.load(Ordering::Relaxed);
        self.cancellable_bytes
            .store(saved.saturating_add(bytes), Ordering::Relaxed);
    }

    fn can_be_cancelled(&self) -> bool {
        self.saved_bytes.load(Ordering::Relaxed) < self.cancellable_bytes.load(Ordering::Relaxed)
    }

    /// Whether the snapshot must make way for a checkpoint.
    pub(crate) fn is_preempted(&self) -> bool {
        self.is_preemptible && self.control.waiting_checkpoints.any()
    }

    /// Whether a more urgent snapshot is waiting.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.control.is_cancelled.load(Ordering::Relaxed)
    }

    pub(crate) fn has_advanced_since(&self, instant: Instant) -> bool {
        self.control.advanced_at() >= Some(instant)
    }

    pub(crate) fn has_expired(&self) -> bool {
        let advanced_at = self.control.advanced_at();
        advanced_at.is_none_or(|at| at.elapsed() >= self.time_limit)
    }

    /// Fails if we are short of time, and should stop waiting for the other machines' mounts.
    ///
    /// A busy file server looks just like a hung mount, and doing without the other machines means
    /// repeating their work. So we wait at least as long as the snapshot has taken so far.
    pub(crate) fn check_mounts(&self) -> Result<(), SnapshotError> {
        let advanced_at = self.control.advanced_at().unwrap_or(self.began);
        let timeout = MOUNT_TIMEOUT.max(advanced_at - self.began);
        let is_short_of_time = self.control.expecting_kill.any() || self.is_cancelled();
        if is_short_of_time && advanced_at.elapsed() >= timeout {
            return Err(SnapshotError::mount_hangs(timeout));
        }
        Ok(())
    }

    /// Fails if the snapshot must be aborted.
    pub(crate) fn check(&self) -> Result<(), SnapshotError> {
        if self.control.is_stopping() {
            return Err(SnapshotError::stopped());
        }
        if self.is_preempted() || (self.can_be_cancelled() && self.is_cancelled()) {
            return Err(SnapshotError::cancelled());
        }
        if self.has_expired() {
            return Err(SnapshotError::time_limit_reached(self.time_limit));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(600);

    #[test]
    fn a_snapshot_ends_without_progress_and_at_a_stop() {
        let control = SnapshotControl::default();
        let limit = Deadline::new(&control, LIMIT);
        *control.advanced_at.lock() = Some(Instant::now() - LIMIT);
        let late = limit.check().unwrap_err();
        assert_eq!((late.kind(), late.exit_code()), ("cut_aborted", 75));
        limit.advance();
        limit.check().unwrap();
        control.stop();
        assert_eq!(limit.check().unwrap_err().kind(), "unavailable");
    }

    #[test]
    fn a_cancellation_needs_consent_and_spares_the_next_snapshot() {
        let control = SnapshotControl::default();
        for _ in 0..2 {
            let limit = Deadline::new(&control, LIMIT);
            control.cancel();
            limit.check().unwrap();
            limit.allow_cancelling(true);
            assert_eq!(limit.check().unwrap_err().kind(), "cut_aborted");
        }
        let next = Deadline::new(&control, LIMIT);
        next.allow_cancelling(true);
        next.check().unwrap();
    }
}
