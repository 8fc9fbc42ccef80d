//! Polls a cluster in the background, for the web page and `mcomp top`. We call anyone who keeps
//! asking for the results through [`Monitor::live`] a *viewer*.
//!
//! - Each process is polled by its own thread, so a frozen process doesn't delay updates about the
//!   others.
//! - Viewers share the polling results, so the load on the servers doesn't depend on the number of
//!   viewers. When there are none, we only poll each server once every ten seconds for the history,
//!   and keep the member list and the Raft voters up to date.
//! - The health is computed in the same way as for `mcomp health`. Polling adapts automatically
//!   when servers are added, moved or removed.
//!
//! A single mutex guards all results, and we never hold it during a network request. The polling
//! threads run until the process exits.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::admin::Activity;
use mcomp_client::meta::Allocation;
use mcomp_client::{Cluster, Error};
use mcomp_config::Config;
use mcomp_process::spawn_thread;
use mcomp_wire::control::SnapshotterStatus;
use parking_lot::{Condvar, Mutex};

use crate::catalog::Catalog;
use crate::current_members::CurrentMembers;
use crate::health::can_vote;
use crate::history::History;
use crate::installation::Installation;
use crate::live::LiveState;
use crate::mapped::MappedRange;
use crate::process::{NoStatus, ProcessStatus};
use crate::results::{PollResults, slices};
use crate::server::WatchedServer;

/// How often we poll each process while someone is watching.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a server's reply to a poll. It is short so that a frozen server shows up as such
/// within two seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time that [`Monitor::live`] blocks waiting for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often we refresh the ranges that programs have mapped.
const MAPPINGS_INTERVAL: Duration = Duration::from_secs(1);
/// After listing the allocations, we pause this long per allocation. This limits the cost of long
/// listings to a few percent of a server's time.
const PAUSE_PER_ALLOCATION: Duration = Duration::from_micros(100);
/// We refetch a snapshot listing after this time even if no new snapshot was created, because other
/// programs can delete snapshot files.
const LIST_MAX_AGE: Duration = Duration::from_secs(10);

/// Polls all processes of a cluster in the background, and provides the latest results.
#[derive(Clone, Debug)]
pub struct Monitor(Arc<MonitorContext>);

#[derive(Debug)]
struct MonitorContext {
    results: Mutex<PollResults>,
    /// Notified whenever a polling thread has stored a result.
    polled: Condvar,
    /// Notified when someone starts watching after a period without viewers, to wake the idle
    /// polling threads.
    viewer_arrived: Condvar,
}

impl Monitor {
    /// Starts the polling threads. The cluster doesn't have to be running yet.
    pub fn start(config: Config) -> Result<Monitor, Error> {
        let members = CurrentMembers::listed(&config, POLL_TIMEOUT)?;
        let results = Mutex::new(PollResults::new(members, Cluster::for_command(&config)?));
        let context = Arc::new(MonitorContext {
            results,
            polled: Condvar::new(),
            viewer_arrived: Condvar::new(),
        });
        let started = context.start_threads();
        started.map_err(|source| Error::Io {
            what: "starting a thread of the monitor",
            source: Arc::new(source),
        })?;
        Ok(Monitor(context))
    }

    /// Returns the current state of the cluster. This is a long poll: it waits up to a second for
    /// the state's version to differ from `seen`, and for outdated polling results to be refreshed.
    /// Pass 0 in the first call.
    pub fn live(&self, seen: u64) -> LiveState {
        let mut results = self.0.results.lock();
        if !results.has_viewer() {
            self.0.viewer_arrived.notify_all();
        }
        results.viewed = Some(Instant::now());
        let has_no_news = |results: &mut PollResults| results.version == seen || results.is_stale();
        self.0
            .polled
            .wait_while_for(&mut results, has_no_news, LONG_POLL_TIMEOUT);
        let mut live = LiveState::of(&results);
        if !live.health.problems.is_empty() {
            let servers: Vec<_> = results
                .servers
                .iter()
                .map(|server| server.process.clone())
                .collect();
            let installation = Installation::new(results.members.config(), &servers);
            drop(results);
            live.health.adapt_remedies(&installation);
        }
        live
    }

    /// Switches to the keys and settings of a reloaded mcomp.cfg, which must list the same servers
    /// as before. The recorded history is kept.
    pub fn reload(&self, config: &Config) -> Result<(), Error> {
        loop {
            let known = self.0.members();
            let members = known.reloaded(config, POLL_TIMEOUT)?;
            let cluster = Cluster::for_command(members.config())?;
            let mut results = self.0.results.lock();
            // If a polling thread has replaced the member list in the meantime, our clients were
            // built from a stale list, so we go around again.
            if Arc::ptr_eq(&results.members, &known) {
                results.set_members(members);
                results.cluster = cluster;
                return Ok(());
            }
        }
    }

    /// Returns the cached listing of allocations and locks. It is only refreshed as long as someone
    /// keeps calling [`Monitor::live`].
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.0.results.lock().catalog)
    }

    /// Returns the request rates and server state changes of the last hour.
    pub fn history(&self) -> History {
        self.0.results.lock().history.clone()
    }

    /// Reads up to `max` bytes from the start of an allocation. Fails if the allocation has been
    /// freed since it was listed.
    ///
    /// After a restore from a snapshot, a client's calls fail until it reconnects. We use the
    /// monitor's own client here, so that reconnecting doesn't hide the restore from other users of
    /// the cluster in this process.
    pub fn first_bytes(&self, allocation: &Allocation, max: u64) -> Result<Vec<u8>, Error> {
        let cluster = self.0.cluster();
        let bytes = cluster
            .open_allocation(allocation)
            .and_then(|memory| memory.read_vec(0, max.min(allocation.size)));
        if matches!(bytes, Err(Error::StaleEpoch(_))) {
            cluster.reconnect();
        }
        bytes
    }
}

impl MonitorContext {
    fn start_threads(self: &Arc<Self>) -> io::Result<()> {
        self.start_polling()?;
        self.spawn(|context| context.poll_catalog())?;
        self.spawn(|context| context.record_history())
    }

    /// Spawns polling threads for any servers that don't have them yet.
    fn start_polling(self: &Arc<Self>) -> io::Result<()> {
        let mut results = self.results.lock();
        let new = results.polled_servers..results.members.config().n();
        results.polled_servers = new.start.max(new.end);
        drop(results);
        for id in new {
            self.spawn(move |context| context.poll_snapshotter(id))?;
            self.spawn(move |context| context.poll_server(id))?;
            // Servers only track mappings in a cluster without replication.
            if self.members().config().replicas() == 1 {
                self.spawn(move |context| context.poll_mappings(id))?;
            }
        }
        Ok(())
    }

    fn spawn(self: &Arc<Self>, main: impl FnOnce(Arc<Self>) + Send + 'static) -> io::Result<()> {
        let context = Arc::clone(self);
        spawn_thread("monitor", move || main(context)).map(drop)
    }

    fn members(&self) -> Arc<CurrentMembers> {
        Arc::clone(&self.results.lock().members)
    }

    /// Blocks until server `id` is a member of the cluster, and returns the member list. This parks
    /// the polling threads of a removed server until it is added again.
    fn wait_for_server(&self, id: u32) -> Arc<CurrentMembers> {
        let mut results = self.results.lock();
        self.polled
            .wait_while(&mut results, |results| id >= results.members.config().n());
        Arc::clone(&results.members)
    }

    fn cluster(&self) -> Cluster {
        self.results.lock().cluster.clone()
    }

    /// Applies `change` to the shared results and wakes the waiting threads. `change` returns
    /// whether viewers should see the update immediately, in which case we bump the version.
    fn store(&self, change: impl FnOnce(&mut PollResults) -> bool) {
        let mut results = self.results.lock();
        if change(&mut results) {
            results.version += 1;
        }
        self.polled.notify_all();
    }

    fn wait_for_viewer(&self) {
        self.viewer_arrived
            .wait_while(&mut self.results.lock(), |results| !results.has_viewer());
    }

    fn poll_server(self: &Arc<Self>, id: u32) {
        loop {
            let members = self.wait_for_server(id);
            let reply = request_activity(&members, id);
            let reply = self.results.lock().check_cluster(id, reply);
            // Refresh the member list before we store the reply. Viewers only wait for the servers
            // that we know about, so they could otherwise be shown a cluster with missing members.
            if reply.is_ok() && self.claim_members_refresh() {
                self.refresh_members(&members);
                if reply.as_ref().is_ok_and(|reply| can_vote(&reply.status)) {
                    self.refresh_topology(id);
                }
            }
            self.store(|results| results.record_poll(&members, id, reply));
            thread::sleep(POLL_INTERVAL);
            let rest = History::STEP - POLL_INTERVAL;
            self.viewer_arrived.wait_while_for(
                &mut self.results.lock(),
                |results| !results.has_viewer(),
                rest,
            );
        }
    }

    /// Whether the calling thread should refresh the member list now. This returns true at most
    /// once per polling interval across all threads.
    fn claim_members_refresh(&self) -> bool {
        let mut results = self.results.lock();
        let is_due = results
            .members_requested
            .is_none_or(|at| at.elapsed() >= POLL_INTERVAL);
        if is_due {
            results.members_requested = Some(Instant::now());
        }
        is_due
    }

    /// Refreshes the topology: asks `server`, which has just replied to a poll, for the Raft
    /// voters, and reads the zones from the cached member list.
    fn refresh_topology(&self, server: u32) {
        let members = self.members();
        let consensus = members.cluster().admin().consensus(server).ok();
        self.store(|results| {
            let before = results.topology.clone();
            results.topology = before.clone().with_reports(
                members.cluster().admin().known_members().as_ref(),
                consensus,
            );
            results.topology != before
        });
    }

    /// Fetches the current member list, and starts polling any servers that were added. Errors are
    /// ignored, because a later poll will try again.
    fn refresh_members(self: &Arc<Self>, known: &Arc<CurrentMembers>) {
        let Some(members) = known.refreshed() else {
            return;
        };
        let mut results = self.results.lock();
        if !Arc::ptr_eq(&results.members, known) {
            // Another thread has replaced the member list in the meantime.
            return;
        }
        results.set_members(members);
        drop(results);
        // Update our second client too. It can be idle for so long that none of the server
        // addresses it knows remain valid.
        let _ = self.cluster().admin().renew_servers();
        if let Err(error) = self.start_polling() {
            tracing::warn!(
                "cannot start a thread that polls an added server: {error}: start this process \
                 again"
            );
        }
    }

    fn poll_mappings(&self, id: u32) {
        loop {
            self.wait_for_viewer();
            let ranges = MappedRange::join(
                self.wait_for_server(id)
                    .cluster()
                    .admin()
                    .mappings(id)
                    .unwrap_or_default()
                    .mappings,
            );
            self.results.lock().mapped.insert(id, ranges);
            thread::sleep(MAPPINGS_INTERVAL);
        }
    }

    fn poll_snapshotter(&self, id: u32) {
        // When we last listed this process's snapshots, with its PID and its count of successful
        // snapshots at that time. If either changes, we list them again.
        let mut listed: Option<(Instant, (u32, u64))> = None;
        loop {
            self.wait_for_viewer();
            let members = self.wait_for_server(id);
            let Some(address) = &members.config().servers()[id as usize].snapshot else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            let status =
                mcomp_snapshot::snapshotter_status(members.config(), id).map_err(NoStatus::from);
            let progress = status.as_ref().ok().map(|status| (status.pid, status.ok));
            let process = ProcessStatus {
                id,
                address: address.to_string(),
                status,
            };
            self.store(|results| {
                let before = results.snapshotters.insert(id, process.clone());
                before.is_none_or(|before| without_ages(before) != without_ages(process))
            });
            if let Some(progress) = progress
                && listed
                    .is_none_or(|(at, before)| before != progress || at.elapsed() > LIST_MAX_AGE)
            {
                listed = Some((Instant::now(), progress));
                if let Ok(list) = mcomp_snapshot::list(members.config(), id) {
                    self.store(|results| {
                        let before = results.snapshots.insert(id, list.clone());
                        before.unwrap_or_default() != list
                    });
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn poll_catalog(&self) {
        let mut fetched_at = None;
        loop {
            self.wait_for_viewer();
            let applied = self
                .results
                .lock()
                .servers
                .iter()
                .filter_map(WatchedServer::applied)
                .max();
            if applied.is_none() || applied != fetched_at {
                let fetched = Catalog::fetch(&self.cluster()).ok();
                fetched_at = if fetched.is_some() { applied } else { None };
                let count = fetched
                    .as_ref()
                    .map_or(0, |catalog| catalog.allocations.len());
                self.store(|results| {
                    let before = results.catalog.revision;
                    results.is_catalog_old = fetched.is_none();
                    if let Some(catalog) = fetched {
                        results.catalog = Arc::new(catalog);
                    }
                    results.catalog.revision != before
                });
                thread::sleep(PAUSE_PER_ALLOCATION * count as u32);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn record_history(&self) {
        loop {
            thread::sleep(History::SAMPLE_INTERVAL);
            let mut results = self.results.lock();
            let rates = results.servers.iter().map(|server| server.rates).sum();
            results.history.add_sample(rates);
        }
    }
}

/// Returns a snapshot process's status without the fields that change merely because time passes,
/// so that comparing two statuses detects only real changes.
fn without_ages(process: ProcessStatus<SnapshotterStatus>) -> Option<SnapshotterStatus> {
    process.status.ok().map(|status| SnapshotterStatus {
        age_ms: None,
        unsaved_ms: 0,
        ..status
    })
}

fn request_activity(members: &CurrentMembers, id: u32) -> Result<(Activity, Option<u64>), Error> {
    let began = Instant::now();
    let request = || members.cluster().admin().activity(id, slices(members));
    request().or_else(|error| match error {
        // In a replicated cluster, the client gives up connecting to a server after only half of
        // our polling timeout. If it timed out that early, we try once more.
        Error::Timeout(_) if began.elapsed() < POLL_TIMEOUT * 3 / 4 => request(),
        error => Err(error),
    })
}
