//! `snapshot.restore_on_loss`: the master restores the newest snapshot when the servers report lost memory.
//!
//! A restore takes back acknowledged writes, so it needs certainty. All servers must reply, and all replicas of the memory
//! must report the loss. They must still do so after a pause, and again when the restore begins. A dead server, or one
//! that the others can rebuild, never causes a restore.

use std::time::Duration;

use jiff::Timestamp;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_wire::control::ServerStatus;
use mcomp_wire::{ProblemKind, Role};

use crate::SnapshotError;
use crate::file::{Folder, SnapshotEntry, order_cuts};
use crate::members::present;
use crate::restore::{Restore, RestorePlan, count_with};

/// Time between two checks. A server learns the state of the others at least this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest delay after a failed restore. Each attempt may read all snapshots.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// State of the master's checks for lost memory.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    cluster: Option<Cluster>,
    /// Whether the last check has found a loss.
    was_lost: bool,
    /// Whether a restore of this process has failed and left the memory closed.
    is_interrupted: bool,
    retry_delay: Duration,
}

impl Recovery {
    /// Checks the servers, and restores if that is due. Returns the time until the next check.
    pub(crate) fn check(&mut self, config: &Config) -> Duration {
        match self.restore_if_lost(config) {
            Ok(()) => self.retry_delay = CHECK_INTERVAL,
            Err(error) => {
                self.is_interrupted |= error.outcome_unknown();
                self.retry_delay = (2 * self.retry_delay).clamp(CHECK_INTERVAL, MAX_RETRY_DELAY);
                tracing::error!(%error, retry_in = ?self.retry_delay, "lost memory cannot be restored");
            }
        }
        self.retry_delay
    }

    fn restore_if_lost(&mut self, config: &Config) -> Result<(), SnapshotError> {
        let config = present(config);
        let cluster = match self.cluster.take().filter(|cluster| cluster.space().n() == config.n()) {
            Some(cluster) => cluster,
            None => Cluster::with_options(Options { role: Role::Admin, ..Options::from_config(&config) })?,
        };
        let was_lost = std::mem::take(&mut self.was_lost);
        let Ok(statuses) = cluster.statuses().into_iter().collect::<Result<Vec<_>, _>>() else { return Ok(()) };
        self.cluster = Some(cluster.clone());
        self.was_lost = self.is_lost(&config, &statuses);
        self.is_interrupted &= self.was_lost;
        if was_lost && self.was_lost { self.restore(&config, &cluster) } else { Ok(()) }
    }

    fn is_lost(&self, config: &Config, statuses: &[ServerStatus]) -> bool {
        count_with(statuses, ProblemKind::MemoryLost) >= config.replicas() as usize
            || self.is_interrupted && count_with(statuses, ProblemKind::Restoring) > 0
    }

    fn restore(&self, config: &Config, cluster: &Cluster) -> Result<(), SnapshotError> {
        // Only an operator restores a snapshot of another cluster with the same name, such as a purged one.
        let cluster_id = cluster.dedicated(0)?.welcome().cluster_id();
        let is_ours = |entry: &SnapshotEntry| {
            entry.meta.as_ref().is_some_and(|meta| meta.cluster_id == 0 || Some(meta.cluster_id) == cluster_id)
        };
        let prepare = |entry: SnapshotEntry| {
            let restore = Restore::prepare(config, &entry.path, &mut |_, _| {});
            let restore = restore.inspect_err(|error| tracing::warn!(%error, "a snapshot is skipped"));
            Some((entry.path, restore.ok()?))
        };
        let unavailable =
            |name: &str, reason: &str| SnapshotError::Unavailable { name: name.into(), reason: reason.into() };
        let (path, restore) = newest_first(config).into_iter().filter(is_ours).find_map(prepare).ok_or_else(|| {
            unavailable("a valid snapshot", "put one into snapshot.dir, or see `mcomp health` for other cures")
        })?;
        let time = Timestamp::from_microsecond(restore.plan().created_us).unwrap_or_default();
        let is_still_lost = |statuses: &[ServerStatus]| match self.is_lost(config, statuses) {
            true => Ok(()),
            false => Err(unavailable("the automatic restore", "the servers no longer report a loss")),
        };
        let RestorePlan { missing, marked_blocks, newest_unmarked, .. } = restore.plan().clone();
        let restored = restore.run_if(is_still_lost, &mut |_, _| {})?;
        tracing::warn!(
            path = %path.display(),
            restore_epoch = restored.restore_epoch,
            ?missing,
            "memory was lost, and is restored as of {time:.0} ({} s ago): all later writes to all servers are lost, and all \
             leases and locks have ended",
            Timestamp::now().duration_since(time).as_secs()
        );
        if marked_blocks > 0 {
            tracing::warn!(
                marked_blocks,
                ?newest_unmarked,
                "the restored snapshot has marked blocks, which are lost now"
            );
        }
        Ok(())
    }
}

/// The snapshots of the cluster in the snapshot folder and in the backup. A local file comes before its copy.
fn newest_first(config: &Config) -> Vec<SnapshotEntry> {
    let list = |path| {
        let entries = Folder::open(path).and_then(|folder| folder.list());
        let entries = entries.inspect_err(|error| tracing::warn!(%error, "a folder of snapshots is skipped"));
        let is_ours = |entry: &SnapshotEntry| entry.meta.as_ref().is_some_and(|meta| meta.cluster == config.name());
        entries.unwrap_or_default().into_iter().rev().filter(is_ours)
    };
    // The local files keep their order, which does not depend on a clock.
    let mut entries: Vec<SnapshotEntry> = list(&config.snapshot().dir).collect();
    let copies: Vec<SnapshotEntry> = config.snapshot().backup.iter().flat_map(list).collect();
    let cuts = order_cuts(entries.iter().chain(&copies).filter_map(|entry| entry.meta.as_ref()));
    let time = |entry: &SnapshotEntry| entry.meta.as_ref().map(|meta| cuts[&meta.cut]);
    // After a restore, the memory is newer whatever the clocks say.
    let restores = |entry: &SnapshotEntry| entry.meta.as_ref().map(|meta| (meta.cluster_id, meta.restore_epoch));
    let is_restored_since = |entry: &SnapshotEntry, copy: &SnapshotEntry| {
        restores(entry).zip(restores(copy)).is_some_and(|(entry, copy)| entry.0 == copy.0 && entry.1 > copy.1)
    };
    for copy in copies {
        let after = entries.iter().rposition(|entry| time(entry) >= time(&copy) || is_restored_since(entry, &copy));
        entries.insert(after.map_or(0, |at| at + 1), copy);
    }
    entries
}
