//! The last snapshot of a permanent cluster, which a snapshot process takes or asks for as it
//! stops. Errors are only logged, because the stop goes ahead anyway.
//!
//! We pause writes only if the cluster can't go on serving. Hosts that shut down together then take
//! turns, and the first snapshot serves them all. It needs their snapshot processes, so nobody may
//! leave before it is saved.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_client::snapshot::requests::{request_snapshot, snapshotter_status};
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::control::SnapshotCreate;

use super::Snapshotter;
use crate::cut_coordinator::final_pause::FinalPause;
use crate::master::SnapshotRequest;

/// How long the master waits for a stalled backup copy. After that, the copy is left for the next
/// start.
const LAST_COPY_TIMEOUT: Duration = Duration::from_secs(3);

/// For how long servers without replicas stay paused after the snapshot, at most. Once the host is
/// back, the automatic restore would discard what they have accepted.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The same with replicas, where the pause only has to last until our server has stopped. From then
/// on, the lack of a majority prevents writes.
const SERVER_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often we check whether another host has finished its snapshot.
const TURN_INTERVAL: Duration = Duration::from_millis(100);

/// Whether we pause writes, and for whose stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    None,
    ForOwnServer,
    ForAllServers,
}

impl Snapshotter {
    /// Saves the memory before all servers in mcomp.cfg stop, if the cluster takes snapshots or
    /// restores them. We call `on_start` first.
    pub fn save_for_cluster_stop(&self, on_start: impl FnOnce()) {
        let service = &self.shared.service;
        let settings = service.config.snapshot();
        if settings.every.is_none() && !settings.restore_on_loss {
            return;
        }
        on_start();
        // Servers that were added elsewhere go on serving.
        let is_whole = service.master.current_config().n() <= service.config.n();
        self.save_last(if is_whole {
            Pause::ForAllServers
        } else {
            Pause::None
        });
    }

    /// Saves the memory for the automatic restore, if a reboot could follow this process's stop. We
    /// call `on_start` first. `is_needed` says whether our server's stop would break a majority.
    pub fn save_for_reboot(
        &self,
        is_host_stopping: impl FnOnce() -> bool,
        is_needed: impl FnOnce() -> bool,
        on_start: impl FnOnce(),
    ) {
        let config = &self.shared.service.config;
        if !config.snapshot().restore_on_loss || !self.shared.is_member() {
            return;
        }
        let is_only_copy = config.replicas() == 1;
        let pause = match is_host_stopping() {
            true if is_only_copy || is_needed() => Pause::ForOwnServer,
            true => Pause::None,
            // Without systemd, we can't tell a shutdown from a restart of this process.
            false if is_only_copy && self.is_master() => Pause::None,
            false => return,
        };
        on_start();
        self.save_last(pause);
    }

    fn save_last(&self, pause: Pause) {
        self.shared.is_saving_last.store(true, Relaxed);
        let service = &self.shared.service;
        let config = service.master.current_config();
        let held = (pause != Pause::None).then(|| FinalPause::begin(&config));
        let is_saved = if held
            .as_ref()
            .is_some_and(|held| await_others(held, &config))
        {
            true
        } else if self.is_master() {
            // The master logs its own errors.
            let request = SnapshotRequest::Scheduled;
            service
                .master
                .create(request, &service.stats, &mut |_| {})
                .is_ok()
        } else {
            ask_master(&config)
        };
        if !is_saved {
            return;
        }
        if let Some(held) = held {
            let time = if config.replicas() == 1 {
                REBOOT_TIMEOUT
            } else {
                SERVER_STOP_TIMEOUT
            };
            let stops = |id| pause == Pause::ForAllServers || id == service.id;
            held.keep_for_reboot(time, stops).log();
        }
        if self.is_master()
            && let Some(created) = service.stats.counts().last
        {
            let _ = service
                .backups
                .copy(&created, LAST_COPY_TIMEOUT, &mut || true);
        }
    }
}

/// Waits for the servers to pause, and for the hosts that have paused them before us, unless the
/// master stalls. Returns whether one of those hosts has saved the snapshot.
fn await_others(pause: &FinalPause, config: &Config) -> bool {
    pause.start().wait();
    let settings = config.snapshot();
    let mut advanced_at = Instant::now();
    while !pause.is_first() && advanced_at.elapsed() < settings.time_limit {
        if snapshotter_status(config, settings.master).is_ok_and(|status| status.is_advancing) {
            advanced_at = Instant::now();
        }
        std::thread::sleep(TURN_INTERVAL);
    }
    pause.is_saved()
}

/// Asks the master for a scheduled snapshot, because a checkpoint would never be pruned. Returns
/// whether the file exists. We don't wait for its backup copy, which doesn't need this host.
fn ask_master(config: &Config) -> bool {
    let request = SnapshotCreate::Scheduled;
    let has_file = Arc::new(AtomicBool::new(false));
    let mut published = |_| has_file.store(true, Relaxed);
    let is_done = Arc::clone(&has_file);
    let cancellation = Cancellation::when(move || is_done.load(Relaxed));
    match request_snapshot(config, &request, &cancellation, &mut drop, &mut published) {
        Err(error) if !has_file.load(Relaxed) => {
            tracing::warn!(%error, "the final snapshot has failed");
            false
        }
        _ => true,
    }
}
