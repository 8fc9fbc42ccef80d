//! Summarizes the state of the backup, the second folder or object store to which snapshots are
//! copied. Each snapshot process reports only on the snapshots in its own folder, so we combine
//! their reports.

use std::time::Duration;

use jiff::Timestamp;
use mcomp_client::Cluster;
use mcomp_wire::Remedy;
use mcomp_wire::control::{BackupStatus, SnapshotterStatus};
use serde::Serialize;

use crate::age::rounded;
use crate::installation::Installation;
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
    /// Set if the backup holds snapshots of an earlier cluster with the same name, and this cluster
    /// has neither backed up a non-empty snapshot nor restored one. The operator may want to
    /// restore the earlier cluster's data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
}

/// The newest non-empty snapshot of an earlier cluster with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Predecessor {
    /// The ID of that cluster in hex, as `mcomp snapshot ls` prints it.
    pub cluster_id: String,
    /// Creation time of the snapshot, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// How to restore the snapshot.
    pub remedy: String,
}

impl Predecessor {
    /// Returns the earlier cluster's snapshot that the snapshot master has found in the backup, if
    /// any. The master's report can be a minute old, and the master may not have known our own
    /// cluster's ID at the time. So we check the cluster metadata to confirm that the snapshot is
    /// from another cluster, and that we haven't restored from that cluster since.
    pub(crate) fn request(
        cluster: &Cluster,
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
        installation: &Installation,
    ) -> Option<Predecessor> {
        let (master, origin) =
            statuses(snapshotters).find_map(|(id, backup)| Some((id, backup.predecessor?)))?;
        let records = cluster.admin().snapshot_records().ok()?;
        let own = records.newest.map(|newest| newest.position);
        let mut known = own.iter().chain(&records.ancestors);
        if known.any(|position| position.cluster_id == origin.cluster_id) {
            return None;
        }
        Some(Predecessor {
            cluster_id: format!("{:016x}", origin.cluster_id),
            created_us: origin.created_us,
            remedy: installation.advice(&Remedy::RestorePredecessor, master),
        })
    }

    /// Describes the snapshot in one line, without the remedy.
    pub fn line(&self) -> String {
        let time = Timestamp::from_microsecond(self.created_us).unwrap_or_default();
        format!(
            "this cluster has saved no memory yet, but the backup has snapshots of an earlier \
             cluster with this name (ID {}), the newest from {time:.0}",
            self.cluster_id
        )
    }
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
            predecessor: None,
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

fn statuses(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> impl Iterator<Item = (u32, &BackupStatus)> {
    snapshotters
        .iter()
        .filter_map(|process| Some((process.id, process.status.as_ref().ok()?.backup.as_ref()?)))
}
