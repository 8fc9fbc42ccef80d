//! The last snapshot of a permanent cluster, which a snapshot process takes or asks for as it
//! stops. Errors are only logged, because the stop goes ahead anyway.
//!
//! We pause writes only if the cluster can't go on serving. Hosts that shut down together then take
//! turns, and the first snapshot serves them all. It needs their snapshot processes, so nobody may
//! leave before it is saved.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use mcomp_client::snapshot::RequestError;
use mcomp_client::snapshot::connect::connect_snapshot_process;
use mcomp_client::snapshot::requests::{request_snapshot, snapshotter_status};
use mcomp_config::Config;
use mcomp_net::{CallError, Cancellation};
use mcomp_wire::control::SnapshotCreate;
use mcomp_wire::{Kind, Role};
use parking_lot::Mutex;

use super::Snapshotter;
use crate::cut_coordinator::final_pause::FinalPause;
use crate::master::SnapshotRequest;
use crate::parallel::{Effort, for_each};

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
        if !wants_last_snapshot(&service.config) {
            return;
        }
        on_start();
        service.is_leaving.store(true, SeqCst);
        // Servers that were added elsewhere go on serving.
        let is_whole = service.master.current_config().n() <= service.config.n();
        self.save_last(if is_whole {
            Pause::ForAllServers
        } else {
            Pause::None
        });
    }

    /// Saves the memory, if a reboot could follow this process's stop. We call `on_start` first.
    /// `are_needed` says whether a stop of some servers breaks a majority.
    pub fn save_for_reboot(
        &self,
        is_host_stopping: impl FnOnce() -> bool,
        are_needed: impl FnOnce(&[u32]) -> bool,
        on_start: impl FnOnce(),
    ) {
        let service = &self.shared.service;
        if !wants_last_snapshot(&service.config) || !self.shared.is_member() {
            return;
        }
        let restores = service.config.snapshot().restore_on_loss;
        let is_only_copy = service.config.replicas() == 1;
        let is_host_stopping = is_host_stopping();
        // Without systemd, we can't tell a shutdown from a restart of this process.
        let is_saving = is_host_stopping || (restores && is_only_copy && self.is_master());
        if !is_saving {
            return;
        }
        on_start();
        // This comes before we ask the others. So of hosts that stop together, the later ones know
        // of the earlier ones.
        service.is_leaving.store(true, SeqCst);
        let config = service.master.current_config();
        // Without replicas, the other servers go on unless a restore is going to roll them back.
        let ends_cluster = || {
            if is_only_copy {
                restores || config.n() == 1
            } else {
                are_needed(&leaving_servers(&config))
            }
        };
        let pause = if is_host_stopping && ends_cluster() {
            Pause::ForOwnServer
        } else {
            Pause::None
        };
        self.save_last(pause);
    }

    fn save_last(&self, pause: Pause) {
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
        // The copy can outlast the pause's time limit, so that starts only afterwards.
        if self.is_master()
            && let Some(created) = service.stats.counts().last
        {
            let _ = service
                .backups
                .copy(&created, LAST_COPY_TIMEOUT, &mut || true);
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
    }
}

fn wants_last_snapshot(config: &Config) -> bool {
    config.snapshot().every.is_some() || config.snapshot().restore_on_loss
}

/// Returns the servers that are about to stop, including ours: those whose snapshot process has
/// begun its last snapshot, or has exited.
fn leaving_servers(config: &Config) -> Vec<u32> {
    let is_leaving = |id| match connect_snapshot_process(config, id, Role::Node) {
        // A process that exits meanwhile closes the connection, but an older release rejects us.
        Ok((_, mut connection)) => connection
            .call(Kind::SnapshotLeaving, &())
            .unwrap_or_else(|error| !matches!(error, CallError::Rejected { .. })),
        Err(error) => matches!(error, RequestError::NotRunning { .. }),
    };
    let ids = Vec::from_iter(0..config.n());
    let leaving = Mutex::new(Vec::new());
    let Ok(()) = for_each(&ids, Effort::Threads(ids.len()), |&id, (): &mut ()| {
        if is_leaving(id) {
            leaving.lock().push(id);
        }
        Ok::<(), Infallible>(())
    });
    leaving.into_inner()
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
