//! The final snapshot when a host other than the master's shuts down.
//!
//! Without replicas, the reboot of any host returns the whole cluster to its newest snapshot. The
//! master can't see that coming, so the snapshot process of that host asks it for one.

use mcomp_client::snapshot::requests::request_snapshot;
use mcomp_net::Cancellation;
use mcomp_wire::control::SnapshotCreate;

use super::{REBOOT_TIMEOUT, Snapshotter};
use crate::cut_coordinator::final_pause::FinalPause;

impl Snapshotter {
    /// The counterpart of [`Snapshotter::save_for_reboot`] for a process that isn't the master. If
    /// the host `is_stopping`, we pause all writes, and wait for as long as the master makes
    /// progress with a snapshot. Errors are only logged.
    pub fn ask_master_to_save(&self, is_stopping: impl FnOnce() -> bool) {
        let config = &self.shared.service.config;
        let causes_rollback = config.snapshot().restore_on_loss && config.replicas() == 1;
        if self.is_master() || !causes_rollback || !self.shared.is_member() || !is_stopping() {
            return;
        }
        let config = self.shared.service.master.current_config();
        let pause = FinalPause::begin(&config);
        pause.start().wait();
        let request = SnapshotCreate::Scheduled;
        let cancellation = Cancellation::default();
        match request_snapshot(&config, &request, &cancellation, &mut drop, &mut drop) {
            Ok(_) => pause.keep_for(REBOOT_TIMEOUT).log(),
            Err(error) => tracing::warn!(%error, "the final snapshot has failed"),
        }
    }
}
