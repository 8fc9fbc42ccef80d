//! State of the backup, from the status of all snapshot processes. Each one reports on the
//! snapshots in its own folder.

use std::time::Duration;

use jiff::Timestamp;
use mcomp_wire::control::{BackupStatus, SnapshotterStatus};
use serde::Serialize;

use crate::age::rounded;
use crate::process::ProcessStatus;

/// The copies of snapshots in the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupSummary {
    /// Time of the newest snapshot with a verified copy, in microseconds since 1970. None if there
    /// is no such copy.
    pub verified_us: Option<i64>,
}

impl BackupSummary {
    /// None if no snapshot process with a backup replies.
    pub(crate) fn of(snapshotters: &[ProcessStatus<SnapshotterStatus>]) -> Option<BackupSummary> {
        let verified_us = statuses(snapshotters)
            .map(|(_, backup)| backup.verified_us)
            .max()?;
        Some(BackupSummary { verified_us })
    }

    /// A sentence with the age of the newest verified copy.
    pub fn line(&self) -> String {
        let Some(verified_us) = self.verified_us else {
            return "the backup has no verified copy yet".to_owned();
        };
        let age_us = Timestamp::now()
            .as_microsecond()
            .saturating_sub(verified_us);
        let age = rounded(Duration::from_micros(age_us.try_into().unwrap_or(0)));
        format!("the newest verified copy in the backup is {age} old")
    }
}

/// Ids of the snapshot processes whose copies fail, each with a description.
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

fn statuses(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> impl Iterator<Item = (u32, &BackupStatus)> {
    snapshotters
        .iter()
        .filter_map(|process| Some((process.id, process.status.as_ref().ok()?.backup.as_ref()?)))
}
