//! Renews the snapshot from which lost memory comes back, when a change of the servers would leave
//! the cluster without a usable one.

use mcomp_client::{Cluster, Error};
use mcomp_config::Config;

use crate::globals::Globals;
use crate::output::progress;

/// Whether the cluster is set up for snapshots, or has been given one by hand.
pub(super) fn takes_snapshots(config: &Config, cluster: &Cluster) -> Result<bool, Error> {
    if config.servers().iter().all(|one| one.snapshot.is_none()) {
        return Ok(false);
    }
    let settings = config.snapshot();
    Ok(settings.needs_processes()
        || settings.restore_on_loss
        || cluster.admin().snapshot_records()?.newest.is_some())
}

/// Takes a snapshot that later scheduled ones replace.
pub(super) fn save(globals: &Globals, config: &Config) -> anyhow::Result<()> {
    let mut bar = progress::bar("Saving", globals);
    let created = mcomp_snapshot::create_scheduled(config, &mut |progress| {
        bar(progress.done, progress.total);
    })?;
    drop(bar);
    globals.note(format_args!("saved {}", created.path));
    Ok(())
}
