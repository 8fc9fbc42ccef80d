//! The part of the health report that covers the automatic restore of lost memory from a snapshot:
//! what is blocking it, and whether one has recently rolled the memory back.

use std::time::{Duration, SystemTime};

use mcomp_config::Config;
use mcomp_wire::Remedy;
use mcomp_wire::control::{RestoreBlocker, SnapshotterStatus};
use mcomp_wire::lineage::Rollback;

use crate::age::rounded;
use crate::process::ProcessStatus;

/// How long we keep reporting an automatic restore. The Prometheus alert `McompRolledBack` uses the
/// same period.
const SHOWN_FOR: Duration = Duration::from_secs(24 * 3600);

/// Collects the reasons why lost memory hasn't been restored automatically yet. Each comes with the
/// ID of the snapshot process that reported it, or of the master if that is unreachable.
pub(crate) fn blockers(
    config: &Config,
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> Vec<(u32, RestoreBlocker)> {
    let mut blockers = Vec::new();
    for process in snapshotters {
        let id = process.id;
        match &process.status {
            Ok(status) => blockers.extend(
                status
                    .recovery
                    .blockers
                    .iter()
                    .map(|blocker| (id, blocker.clone())),
            ),
            Err(_) if config.snapshot().restore_on_loss && id == config.snapshot().master => {
                let text = format!(
                    "the restore of lost memory waits for snapshot process {id}, which is the \
                     master"
                );
                let remedy = Remedy::AwaitSnapshots("bring it back".to_owned());
                blockers.push((
                    id,
                    RestoreBlocker {
                        text,
                        remedy,
                        is_waiting: true,
                    },
                ));
            }
            Err(_) => {}
        }
    }
    blockers
}

/// Returns the automatic restore from a snapshot that happened in the last 24 hours, if any.
pub(crate) fn recent_rollback(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> Option<Rollback> {
    let mut rollbacks = snapshotters
        .iter()
        .filter_map(|process| process.status.as_ref().ok()?.recovery.rollback);
    rollbacks.find(|rollback| time_since(rollback) < SHOWN_FOR)
}

/// Describes an automatic restore in one line: when it happened, and how many seconds of writes it
/// discarded.
pub fn rollback_line(rollback: &Rollback) -> String {
    format!(
        "lost memory was rolled back {} ago, to a snapshot with an age of {} s: the writes of \
         that time are lost",
        rounded(time_since(rollback)),
        rollback.age_seconds
    )
}

fn time_since(rollback: &Rollback) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_micros(
        rollback.time_us.try_into().unwrap_or(0),
    ))
}
