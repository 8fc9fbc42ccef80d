//! Notices snapshots of an earlier cluster with the same name. Servers that have lost both their
//! memory and their metadata form a new cluster, which is healthy but empty, so these files are the
//! only sign that there is something to restore.

use jiff::Timestamp;
use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_wire::Remedy;
use mcomp_wire::control::{ServerStatus, SnapshotOrigin, SnapshotterStatus};
use serde::Serialize;

use crate::backup;
use crate::installation::Installation;
use crate::process::ProcessStatus;

/// The newest non-empty snapshot of an earlier cluster with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Predecessor {
    /// Where the snapshot is: "backup" or "snapshot folder".
    pub place: &'static str,
    /// The ID of that cluster in hex, as `mcomp snapshot ls` prints it.
    pub cluster_id: String,
    /// Creation time of the snapshot, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// How to restore the snapshot.
    pub remedy: String,
}

impl Predecessor {
    /// Returns an earlier cluster's snapshot from the backup or a snapshot folder, as long as this
    /// cluster has saved no memory there.
    ///
    /// The master's report on the backup can be a minute old, and the master may not have known our
    /// own cluster's ID at the time. So we check the cluster metadata to confirm that the snapshot
    /// is from another cluster, and that we haven't restored from that cluster since.
    pub(crate) fn request(
        config: &Config,
        cluster: &Cluster,
        servers: &[ProcessStatus<ServerStatus>],
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
    ) -> Option<Predecessor> {
        let in_backup =
            backup::statuses(snapshotters).find_map(|(id, backup)| Some((id, backup.predecessor?)));
        let (place, (id, origin)) = match in_backup {
            Some(found) => ("backup", found),
            None => (
                "snapshot folder",
                in_folder(config, cluster, servers, snapshotters)?,
            ),
        };
        let records = cluster.admin().snapshot_records().ok()?;
        let own = records.newest.map(|newest| newest.position);
        let mut known = own.iter().chain(&records.ancestors);
        if known.any(|position| position.cluster_id == origin.cluster_id) {
            return None;
        }
        Some(Predecessor {
            place,
            cluster_id: format!("{:016x}", origin.cluster_id),
            created_us: origin.created_us,
            remedy: Installation::new(config, servers).advice(&Remedy::RestorePredecessor, id),
        })
    }

    /// Describes the snapshot in one line, without the remedy.
    pub fn line(&self) -> String {
        let time = Timestamp::from_microsecond(self.created_us).unwrap_or_default();
        format!(
            "this cluster has saved no memory yet, but the {} has snapshots of an earlier cluster \
             with this name (ID {}), the newest from {time:.0}",
            self.place, self.cluster_id
        )
    }
}

/// Asks the snapshot process with the newest snapshot about its folder, and returns its ID with the
/// answer. We ask only one, because hundreds of processes can share that folder.
fn in_folder(
    config: &Config,
    cluster: &Cluster,
    servers: &[ProcessStatus<ServerStatus>],
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> Option<(u32, SnapshotOrigin)> {
    // Each scratch cluster has a name of its own.
    if config.is_scratch() {
        return None;
    }
    let ages = snapshotters
        .iter()
        .filter_map(|process| Some((process.status.as_ref().ok()?.age_ms?, process.id)));
    let (_, id) = ages.min()?;
    let server = servers.iter().find(|server| server.status.is_ok())?;
    let connection = cluster.admin().dedicated(server.id).ok()?;
    let cluster_id = connection.welcome().cluster_id()?;
    let origin = mcomp_snapshot::predecessor(config, id, cluster_id).ok()??;
    Some((id, origin))
}
