//! Summarizes the state of the backup, the second folder or object store to which snapshots are
//! copied. Each snapshot process reports only on the snapshots in its own folder, so we combine
//! their reports.

use std::time::Duration;

use jiff::Timestamp;
use mcomp_wire::control::{BackupStatus, SnapshotterStatus};
use serde::Serialize;

use crate::age::rounded;
use crate::process::ProcessStatus;

/// How up to date the backup of the cluster's snapshots is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupSummary {
    /// Creation time of the newest snapshot whose backup copy has been verified, in microseconds
    /// since the Unix epoch. `None` if no process that replied has verified a copy. The backup may
    /// still have copies from other processes.
    pub verified_us: Option<i64>,
    /// Whether any snapshot still lacks a verified copy in the backup. That is normal while copying
    /// is in progress, so we report it as a problem only once a copy has failed.
    pub is_behind: bool,
}

impl BackupSummary {
    /// Combines the reports of the snapshot processes. Returns `None` if none of the processes that
    /// replied has a backup configured.
    pub(crate) fn of(snapshotters: &[ProcessStatus<SnapshotterStatus>]) -> Option<BackupSummary> {
        let verified_us = statuses(snapshotters)
            .map(|(_, backup)| backup.verified_us)
            .max()?;
        Some(BackupSummary {
            verified_us,
            is_behind: statuses(snapshotters).any(|(_, backup)| backup.missing > 0),
        })
    }

    /// Returns a line of text that gives the age of the newest verified backup copy.
    pub fn line(&self) -> String {
        let Some(verified_us) = self.verified_us else {
            return "the running snapshot processes know of no verified copy in the backup"
                .to_owned();
        };
        let age_us = Timestamp::now()
            .as_microsecond()
            .saturating_sub(verified_us);
        let age = rounded(Duration::from_micros(age_us.try_into().unwrap_or(0)));
        let mut line = format!("the newest verified copy in the backup is {age} old");
        if self.is_behind {
            line += ", but not every snapshot has a copy yet";
        }
        line
    }
}

/// Returns an ID and an error message for each snapshot process that is failing to copy its
/// snapshots to the backup.
pub(crate) fn failures(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> impl Iterator<Item = (u32, String)> {
    let failing = statuses(snapshotters).filter(|(_, backup)| !backup.error.is_empty());
    failing.map(|(id, BackupStatus { missing, error, .. })| match missing {
        0 => (id, format!("the backup is not available: {error}")),
        1 => (
            id,
            format!("1 snapshot has no verified copy in the backup: {error}"),
        ),
        _ => (
            id,
            format!("{missing} snapshots have no verified copy in the backup: {error}"),
        ),
    })
}

/// Yields the ID and the backup status of each snapshot process that has reported one.
pub(crate) fn statuses(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> impl Iterator<Item = (u32, &BackupStatus)> {
    snapshotters
        .iter()
        .filter_map(|process| Some((process.id, process.status.as_ref().ok()?.backup.as_ref()?)))
}
