//! What a request for a snapshot means: how urgent it is, what it makes way for, and what happens
//! to writers if memory runs short. These rules involve no IO.

use std::num::NonZeroU32;

use mcomp_wire::control::{Baseline, Occasion};
use mcomp_wire::lineage::Work;

use crate::cut_coordinator::OnShortage;
use crate::file::SnapshotKind;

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
    /// Whether it makes way for a checkpoint.
    pub(super) is_preemptible: bool,
    /// Whether a job is ending or has to hurry, so that the snapshot should use all cores.
    pub(super) is_urgent: bool,
    /// Whether the job might be killed at any moment.
    pub(super) expects_kill: bool,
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
                Occasion::Interrupted { .. } | Occasion::FinalChanges
            ),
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

#[cfg(test)]
mod tests {
    use super::*;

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
