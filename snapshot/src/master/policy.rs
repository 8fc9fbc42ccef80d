//! What a request for a snapshot means: how urgent it is, what it makes way for, and what happens
//! to writers if memory runs short. These rules involve no IO.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use mcomp_wire::control::{Baseline, Occasion};
use mcomp_wire::lineage::Work;

use crate::cut_coordinator::OnShortage;
use crate::file::SnapshotKind;

/// A shorter pause of writes is not worth a warning.
const NOTICEABLE_PAUSE: Duration = Duration::from_secs(1);

/// The kind of snapshot to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotRequest {
    /// Save all blocks.
    Full,
    /// Save only the blocks that have changed since the newest snapshot. Falls back to a full
    /// snapshot if there is no suitable parent.
    Incremental,
    /// A periodic snapshot. It is incremental, except for an occasional full one that keeps chains
    /// short, and is subject to automatic pruning.
    Scheduled,
    /// Save all blocks, in a file that this many later ones of its kind replace.
    Rotating(NonZeroU32),
    /// Like `Rotating`, but incremental in the same way as `Scheduled`.
    RotatingIncremental(NonZeroU32),
    /// Save the memory for a scratch cluster's controller, unless it still matches the baseline.
    Job(Occasion, Option<Baseline>),
}

impl SnapshotRequest {
    pub(super) fn kind(self, work: Work) -> SnapshotKind {
        match self {
            SnapshotRequest::Full | SnapshotRequest::Incremental => SnapshotKind::Checkpoint,
            SnapshotRequest::Rotating(keep) | SnapshotRequest::RotatingIncremental(keep) => {
                SnapshotKind::Rotating(keep)
            }
            SnapshotRequest::Scheduled => SnapshotKind::Scheduled,
            SnapshotRequest::Job(occasion, _) => SnapshotKind::of_job(occasion, work),
        }
    }
}

/// How the master treats one request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SavePolicy {
    /// Whether the snapshot belongs to a job, whose successor will load it unattended.
    pub(super) is_for_job: bool,
    /// Whether a program or a user has asked for it.
    pub(super) is_checkpoint: bool,
    /// Whether it is a job's periodic snapshot, which nobody is waiting for.
    pub(super) is_periodic: bool,
    /// Whether it makes way for a checkpoint.
    pub(super) is_preemptible: bool,
    /// Whether a job is ending or has to hurry, so that the snapshot should use all cores.
    pub(super) is_urgent: bool,
    /// Whether the job might be killed at any moment.
    pub(super) expects_kill: bool,
    /// Whether another run might be using the folder by now, so that we must delete nothing.
    pub(super) is_late: bool,
}

impl SavePolicy {
    pub(super) fn of(request: SnapshotRequest, is_scratch: bool) -> SavePolicy {
        let SnapshotRequest::Job(occasion, _) = request else {
            return SavePolicy {
                is_for_job: is_scratch,
                is_checkpoint: request != SnapshotRequest::Scheduled,
                ..SavePolicy::default()
            };
        };
        SavePolicy {
            is_for_job: true,
            is_checkpoint: false,
            is_periodic: occasion == Occasion::Periodic,
            is_preemptible: matches!(
                occasion,
                Occasion::Interrupted {
                    is_preemptible: true,
                    ..
                }
            ),
            is_urgent: occasion != Occasion::Periodic,
            expects_kill: matches!(
                occasion,
                Occasion::Interrupted { .. } | Occasion::FinalChanges | Occasion::Orphaned { .. }
            ),
            is_late: matches!(occasion, Occasion::Orphaned { .. }),
        }
    }

    /// A write that blocks can stall its server's metadata, so we only allow that if the job might
    /// get no other chance to save. A checkpoint counts as such once the job was told to end.
    pub(super) fn on_shortage(self, is_job_ending: bool) -> OnShortage {
        if self.is_urgent || (self.is_checkpoint && is_job_ending) {
            OnShortage::BlockAllWrites
        } else if self.is_for_job {
            OnShortage::PauseRequests
        } else {
            OnShortage::Abort
        }
    }
}

/// What we remember about the pauses that a job's snapshots have caused its writers.
#[derive(Debug, Default)]
pub(super) struct WritePauses {
    /// Until then, no periodic snapshot starts, so that a job can write for half of its time.
    writers_turn_until: Option<Instant>,
    has_warned: bool,
}

impl WritePauses {
    /// Records a pause that has ended `now`.
    pub(super) fn record(&mut self, paused: Duration, now: Instant) {
        self.writers_turn_until = self.writers_turn_until.max(Some(now + paused));
    }

    pub(super) fn delays(&self, policy: SavePolicy, now: Instant) -> bool {
        policy.is_periodic && self.writers_turn_until > Some(now)
    }

    /// Explains a pause to the user, if it is the first that they might have noticed.
    pub(super) fn warning_for(&mut self, paused: Duration) -> Option<String> {
        if paused < NOTICEABLE_PAUSE || self.has_warned {
            return None;
        }
        self.has_warned = true;
        Some(format!(
            "writes waited {paused:.1?} for a snapshot, because too little memory is free to keep \
             the old values while it is saved. Later snapshots can do the same: to wait less, give \
             the job more memory or a faster disk, or save less often"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_periodic_snapshot_waits_for_as_long_as_the_writers_have() {
        let job = |occasion| SavePolicy::of(SnapshotRequest::Job(occasion, None), true);
        let now = Instant::now();
        let paused = Duration::from_secs(90);
        let mut pauses = WritePauses::default();
        assert!(!pauses.delays(job(Occasion::Periodic), now));
        pauses.record(paused, now);
        pauses.record(Duration::ZERO, now);
        assert!(pauses.delays(job(Occasion::Periodic), now + paused / 2));
        assert!(!pauses.delays(job(Occasion::Periodic), now + paused));
        assert!(!pauses.delays(job(Occasion::Finished), now));
        assert!(!pauses.delays(SavePolicy::of(SnapshotRequest::Full, true), now));
    }

    #[test]
    fn only_the_first_noticeable_pause_is_reported() {
        let mut pauses = WritePauses::default();
        let pauses_ms = [10, 2000, 9000];
        let warned = pauses_ms.map(|ms| pauses.warning_for(Duration::from_millis(ms)).is_some());
        assert_eq!(warned, [false, true, false]);
    }

    #[test]
    fn only_a_job_waits_for_its_snapshots() {
        use OnShortage::{Abort, BlockAllWrites, PauseRequests};
        use SnapshotRequest::{Full, Job, Scheduled};
        for (request, is_scratch, is_job_ending, expected) in [
            (Full, false, false, Abort),
            (Scheduled, false, false, Abort),
            (Full, true, false, PauseRequests),
            (Full, true, true, BlockAllWrites),
            (Job(Occasion::Periodic, None), true, true, PauseRequests),
            (Job(Occasion::Finished, None), true, false, BlockAllWrites),
        ] {
            let policy = SavePolicy::of(request, is_scratch);
            assert_eq!(policy.on_shortage(is_job_ending), expected, "{request:?}");
        }
    }
}
