//! The automatic restore as a part of health: the reasons why it waits, and the last rollback.

use std::time::{Duration, SystemTime};

use mcomp_config::Config;
use mcomp_wire::Remedy;
use mcomp_wire::control::{RestoreBlocker, SnapshotterStatus};
use mcomp_wire::lineage::Rollback;

use crate::age::rounded;
use crate::process::ProcessStatus;

/// Time for which a rollback is shown, as in the alert `McompRolledBack`.
const SHOWN_FOR: Duration = Duration::from_secs(24 * 3600);

/// The reasons why lost memory is not restored yet, each with the id of the process that waits or
/// is missing.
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
                let remedy = Remedy::SkipUnavailable("bring it back").to_string();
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

/// The automatic restore of the last day, if there was one.
pub(crate) fn recent_rollback(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> Option<Rollback> {
    let mut rollbacks = snapshotters
        .iter()
        .filter_map(|process| process.status.as_ref().ok()?.recovery.rollback);
    rollbacks.find(|rollback| time_since(rollback) < SHOWN_FOR)
}

/// One line about a rollback.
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
