//! Live picture of a cluster, for the web page and for `mcomp top`.
//!
//! Promises
//! - Each process is polled by a thread of its own, so a frozen one delays no news about the
//!   others.
//! - The load on the servers is the same for any number of viewers. Without a viewer, servers are
//!   polled once for each point of the history. Besides that, only the lists of servers and voters
//!   are requested.
//! - The health is that of `mcomp health`. The polls follow servers that are added, moved and
//!   removed.
//!
//! One lock guards all results. It is never held during a request. The threads end with the
//! process.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::meta::Allocation;
use mcomp_client::{Activity, Cluster, Error};
use mcomp_config::Config;
use mcomp_wire::control::SnapshotterStatus;
use parking_lot::{Condvar, Mutex};

use crate::catalog::Catalog;
use crate::health::votes;
use crate::history::History;
use crate::installation::Installation;
use crate::live::Live;
use crate::mapped::MappedRange;
use crate::present_servers::PresentServers;
use crate::process::{NoStatus, ProcessStatus};
use crate::results::{PollResults, slices};
use crate::server::WatchedServer;

/// Time between two requests to a process while there is a viewer.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the reply of a server. It is short, so that a frozen server is shown within two
/// seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a viewer waits for news.
const FRAME: Duration = Duration::from_secs(1);
/// Pause after the allocations were listed, for each of them. It keeps long lists to a few percent
/// of a server's time.
const PAUSE_PER_ALLOCATION: Duration = Duration::from_micros(100);
/// Age at which a list of snapshots is requested again, because other programs may remove files.
const LIST_MAX_AGE: Duration = Duration::from_secs(10);

/// Polls the processes of a cluster.
#[derive(Clone, Debug)]
pub struct Monitor(Arc<MonitorContext>);

#[derive(Debug)]
struct MonitorContext {
    results: Mutex<PollResults>,
    /// Signalled after each poll.
    polled: Condvar,
    /// Signalled when the first viewer arrives.
    viewer_arrived: Condvar,
}

impl Monitor {
    /// Starts the threads. The cluster may start later.
    pub fn start(config: Config) -> Result<Monitor, Error> {
        let present = PresentServers::listed(&config, POLL_TIMEOUT)?;
        let results = Mutex::new(PollResults::new(present, Cluster::connect(&config)?));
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

    /// The present state. Waits for at most a second while its version is `seen`, which is 0 in the
    /// first call.
    pub fn live(&self, seen: u64) -> Live {
        let mut results = self.0.results.lock();
        if !results.has_viewer() {
            self.0.viewer_arrived.notify_all();
        }
        results.viewed = Some(Instant::now());
        let has_no_news = |results: &mut PollResults| results.version == seen || results.is_stale();
        self.0
            .polled
            .wait_while_for(&mut results, has_no_news, FRAME);
        let mut live = Live::of(&results);
        if !live.health.problems.is_empty() {
            let servers: Vec<_> = results
                .servers
                .iter()
                .map(|server| server.process.clone())
                .collect();
            let installation = Installation::new(results.present.config(), &servers);
            drop(results);
            live.health.adapt_remedies(&installation);
        }
        live
    }

    /// Continues with the keys and settings of a reloaded mcomp.cfg, which lists the same servers.
    /// The history stays.
    pub fn reload(&self, config: &Config) -> Result<(), Error> {
        loop {
            let known = self.0.present();
            let present = known.reloaded(config, POLL_TIMEOUT)?;
            let cluster = Cluster::connect(present.config())?;
            let mut results = self.0.results.lock();
            // Otherwise the list has changed meanwhile.
            if Arc::ptr_eq(&results.present, &known) {
                results.set_present(present);
                results.cluster = cluster;
                return Ok(());
            }
        }
    }

    /// Allocations and locks. They are kept up to date while [`Monitor::live`] is called.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.0.results.lock().catalog)
    }

    /// Rates and events of the last hour.
    pub fn history(&self) -> History {
        self.0.results.lock().history.clone()
    }

    /// Reads at most `max` bytes from the start of an allocation. Fails if the allocation has ended
    /// since it was listed.
    ///
    /// Uses the monitor's own client. So it does not take the report of a restore from another
    /// client.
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

    /// Starts the threads of the servers that have none.
    fn start_polling(self: &Arc<Self>) -> io::Result<()> {
        let mut results = self.results.lock();
        let new = results.polled_servers..results.present.config().n();
        results.polled_servers = new.start.max(new.end);
        drop(results);
        for id in new {
            self.spawn(move |context| context.poll_snapshotter(id))?;
            self.spawn(move |context| context.poll_server(id))?;
            // Only servers without replicas have a pager.
            if self.present().config().replicas() == 1 {
                self.spawn(move |context| context.poll_mappings(id))?;
            }
        }
        Ok(())
    }

    fn spawn(self: &Arc<Self>, main: impl FnOnce(Arc<Self>) + Send + 'static) -> io::Result<()> {
        let context = Arc::clone(self);
        thread::Builder::new()
            .name("monitor".into())
            .spawn(move || main(context))
            .map(drop)
    }

    fn present(&self) -> Arc<PresentServers> {
        Arc::clone(&self.results.lock().present)
    }

    /// The list, as soon as it has server `id`.
    fn wait_for_server(&self, id: u32) -> Arc<PresentServers> {
        let mut results = self.results.lock();
        self.polled
            .wait_while(&mut results, |results| id >= results.present.config().n());
        Arc::clone(&results.present)
    }

    fn cluster(&self) -> Cluster {
        self.results.lock().cluster.clone()
    }

    /// Stores a result. `change` returns whether viewers should see it at once.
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
            let present = self.wait_for_server(id);
            let reply = request_activity(&present, id);
            let reply = self.results.lock().check_cluster(id, reply);
            // The list comes first, because a viewer waits only for the replies of known servers.
            if reply.is_ok() && self.is_list_due() {
                self.renew_list(&present);
                if reply.as_ref().is_ok_and(|reply| votes(&reply.status)) {
                    self.renew_topology(id);
                }
            }
            self.store(|results| {
                let Some(server) = results.servers.get_mut(id as usize) else {
                    return false;
                };
                let state = server.state_word();
                let problems = server.problem_kinds();
                let is_first = server.is_new();
                server.update(present.cluster().address(id), slices(&present), reply);
                if !is_first && server.state_word() != state {
                    results
                        .history
                        .add_event(format!("server {id}: {}", server.state_word()));
                }
                (state, problems) != (server.state_word(), server.problem_kinds())
            });
            thread::sleep(POLL_INTERVAL);
            let rest = History::STEP - POLL_INTERVAL;
            self.viewer_arrived.wait_while_for(
                &mut self.results.lock(),
                |results| !results.has_viewer(),
                rest,
            );
        }
    }

    /// Whether the caller should request the list of servers. It is true for one thread in each
    /// interval.
    fn is_list_due(&self) -> bool {
        let mut results = self.results.lock();
        let is_due = results
            .present_requested
            .is_none_or(|at| at.elapsed() >= POLL_INTERVAL);
        if is_due {
            results.present_requested = Some(Instant::now());
        }
        is_due
    }

    /// Asks a server that has replied for the voters, and takes the zones from the list.
    fn renew_topology(&self, server: u32) {
        let present = self.present();
        let consensus = present.cluster().consensus(server).ok();
        self.store(|results| {
            let before = results.topology.clone();
            results.topology = before
                .clone()
                .with_reports(present.cluster().known_members().as_ref(), consensus);
            results.topology != before
        });
    }

    /// Asks for the present servers, and starts to poll the added ones. A later call repeats a
    /// failed request.
    fn renew_list(self: &Arc<Self>, known: &Arc<PresentServers>) {
        let Some(present) = known.renewed() else {
            return;
        };
        let mut results = self.results.lock();
        if !Arc::ptr_eq(&results.present, known) {
            // Another thread has renewed the list meanwhile.
            return;
        }
        results.set_present(present);
        drop(results);
        // The other client may stay idle until all addresses that it knows are gone.
        let _ = self.cluster().renew_servers();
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
                    .mappings(id)
                    .unwrap_or_default()
                    .mappings,
            );
            self.results.lock().mapped.insert(id, ranges);
            thread::sleep(FRAME);
        }
    }

    fn poll_snapshotter(&self, id: u32) {
        // Time of the last list, and the process with its number of snapshots at that time.
        let mut listed: Option<(Instant, (u32, u64))> = None;
        loop {
            self.wait_for_viewer();
            let present = self.wait_for_server(id);
            let Some(address) = &present.config().servers()[id as usize].snapshot else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            let status =
                mcomp_snapshot::snapshotter_status(present.config(), id).map_err(NoStatus::from);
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
                if let Ok(list) = mcomp_snapshot::list(present.config(), id) {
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

/// The part of a status that changes only with an event.
fn without_ages(process: ProcessStatus<SnapshotterStatus>) -> Option<SnapshotterStatus> {
    process.status.ok().map(|status| SnapshotterStatus {
        age_ms: None,
        unsaved_ms: 0,
        ..status
    })
}

fn request_activity(present: &PresentServers, id: u32) -> Result<(Activity, Option<u64>), Error> {
    let began = Instant::now();
    let request = || present.cluster().activity(id, slices(present));
    request().or_else(|error| match error {
        // A client gives a replica only half of the time to connect.
        Error::Timeout(_) if began.elapsed() < POLL_TIMEOUT * 3 / 4 => request(),
        error => Err(error),
    })
}
