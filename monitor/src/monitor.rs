//! Live picture of a cluster, for the web page and for `mcomp top`.
//!
//! Promises
//! - Each process is polled by a thread of its own, so a frozen one delays no news about the others.
//! - The load on the servers is the same for any number of viewers. Without a viewer, servers are polled once for each
//!   point of the history, and nothing else is requested.
//! - The health is that of `mcomp health`.
//!
//! One lock guards all results. It is never held during a request. The threads end with the process.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Error, Options};
use mcomp_config::Config;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::GetActivity;
use parking_lot::{Condvar, Mutex};

use crate::catalog::Catalog;
use crate::history::History;
use crate::live::Live;
use crate::mapped::MappedRange;
use crate::process::{NoStatus, ProcessStatus};
use crate::results::PollResults;
use crate::server::WatchedServer;

/// Time between two requests to a process while there is a viewer.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the reply of a server. It is short, so that a frozen server is shown within two seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a viewer waits for news.
const FRAME: Duration = Duration::from_secs(1);
/// Pause after the allocations were listed, for each of them. It keeps long lists to a few percent of a server's time.
const PAUSE_PER_ALLOCATION: Duration = Duration::from_micros(100);
/// Age at which a list of snapshots is requested again, because other programs may remove files.
const LIST_MAX_AGE: Duration = Duration::from_secs(10);
/// Number of slices of the whole address space in which writes are shown.
const SLICES: u32 = 25_600;

/// Polls the processes of a cluster.
#[derive(Clone, Debug)]
pub struct Monitor(Arc<MonitorContext>);

#[derive(Debug)]
struct MonitorContext {
    config: Config,
    cluster: Cluster,
    /// A second client, with [`POLL_TIMEOUT`].
    polling: Cluster,
    results: Mutex<PollResults>,
    /// Signalled after each poll.
    polled: Condvar,
    /// Signalled when the first viewer arrives.
    viewer_arrived: Condvar,
}

impl Monitor {
    /// Starts the threads. The cluster may start later.
    pub fn start(config: Config) -> anyhow::Result<Monitor> {
        let cluster = Cluster::connect(&config)?;
        let polling = Cluster::with_options(Options { timeout: POLL_TIMEOUT, ..Options::from_config(&config) })?;
        let slices = (config.k() / BLOCK_SIZE).min((SLICES / config.n()).min(GetActivity::MAX_SLICES).into()) as u32;
        let servers = (0..config.n()).map(|id| WatchedServer::new(id, cluster.address(id), slices)).collect();
        let results = Mutex::new(PollResults { version: 1, servers, ..PollResults::default() });
        let (polled, viewer_arrived) = Default::default();
        let monitor = Monitor(Arc::new(MonitorContext { config, cluster, polling, results, polled, viewer_arrived }));
        for (id, server) in (0..).zip(monitor.0.config.servers()) {
            monitor.spawn(move |context| context.poll_server(id, slices))?;
            // Only servers without replicas have a pager.
            if monitor.0.config.replicas() == 1 {
                monitor.spawn(move |context| context.poll_mappings(id))?;
            }
            if let Some(address) = server.snapshot.as_ref().map(ToString::to_string) {
                monitor.spawn(move |context| context.poll_snapshotter(id, &address))?;
            }
        }
        monitor.spawn(MonitorContext::poll_catalog)?;
        monitor.spawn(MonitorContext::record_history)?;
        Ok(monitor)
    }

    fn spawn(&self, main: impl FnOnce(&MonitorContext) + Send + 'static) -> std::io::Result<()> {
        let context = Arc::clone(&self.0);
        thread::Builder::new().name("monitor".into()).spawn(move || main(&context)).map(drop)
    }

    /// The present state. Waits for at most a second while its version is `seen`, which is 0 in the first call.
    pub fn live(&self, seen: u64) -> Live {
        let mut results = self.0.results.lock();
        if !results.has_viewer() {
            self.0.viewer_arrived.notify_all();
        }
        results.viewed = Some(Instant::now());
        let has_no_news = |results: &mut PollResults| {
            results.version == seen || results.servers.iter().any(WatchedServer::is_outdated)
        };
        self.0.polled.wait_while_for(&mut results, has_no_news, FRAME);
        Live::of(&self.0.config, &results)
    }

    /// Allocations and locks. They are kept up to date while [`Monitor::live`] is called.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.0.results.lock().catalog)
    }

    /// Rates and events of the last hour.
    pub fn history(&self) -> History {
        self.0.results.lock().history.clone()
    }

    /// Reads memory with the monitor's own client. So it does not take the report of a restore from another client.
    pub fn read(&self, addr: u64, len: u64) -> Result<Vec<u8>, Error> {
        self.0.cluster.read_vec(addr, len).inspect_err(|error| {
            if matches!(error, Error::StaleEpoch(_)) {
                self.0.cluster.reconnect();
            }
        })
    }
}

impl MonitorContext {
    /// Stores a result. `change` returns whether viewers should see it at once.
    fn store(&self, change: impl FnOnce(&mut PollResults) -> bool) {
        let mut results = self.results.lock();
        if change(&mut results) {
            results.version += 1;
        }
        self.polled.notify_all();
    }

    fn wait_for_viewer(&self) {
        self.viewer_arrived.wait_while(&mut self.results.lock(), |results| !results.has_viewer());
    }

    fn poll_server(&self, id: u32, slices: u32) {
        loop {
            let began = Instant::now();
            let reply = self.polling.activity(id, slices).or_else(|error| match error {
                // A client gives a replica only half of the time to connect.
                Error::Timeout(_) if began.elapsed() < POLL_TIMEOUT * 3 / 4 => self.polling.activity(id, slices),
                error => Err(error),
            });
            self.store(|results| {
                let server = &mut results.servers[id as usize];
                let (state, problems) = (server.state_word(), server.problem_kinds());
                let is_first = server.is_new();
                server.update(self.polling.address(id), reply);
                if !is_first && server.state_word() != state {
                    results.history.add_event(format!("server {id}: {}", server.state_word()));
                }
                (state, problems) != (server.state_word(), server.problem_kinds())
            });
            thread::sleep(POLL_INTERVAL);
            let rest = History::STEP - POLL_INTERVAL;
            self.viewer_arrived.wait_while_for(&mut self.results.lock(), |results| !results.has_viewer(), rest);
        }
    }

    fn poll_mappings(&self, id: u32) {
        loop {
            self.wait_for_viewer();
            let ranges = MappedRange::join(self.polling.mappings(id).unwrap_or_default().mappings);
            self.results.lock().mapped.insert(id, ranges);
            thread::sleep(FRAME);
        }
    }

    fn poll_snapshotter(&self, id: u32, address: &str) {
        // Time of the last list, and the process with its number of snapshots at that time.
        let mut listed: Option<(Instant, (u32, u64))> = None;
        loop {
            self.wait_for_viewer();
            let status = mcomp_snapshot::snapshotter_status(&self.config, id);
            let status = status.map_err(|error| NoStatus { kind: error.kind(), error: error.to_string() });
            let progress = status.as_ref().ok().map(|status| (status.pid, status.ok));
            let process = ProcessStatus { id, address: address.to_owned(), status };
            self.store(|results| {
                let before = results.snapshotters.insert(id, process.clone());
                before.is_none_or(|before| before.status.ok() != process.status.ok())
            });
            if let Some(progress) = progress
                && listed.is_none_or(|(at, before)| before != progress || at.elapsed() > LIST_MAX_AGE)
            {
                listed = Some((Instant::now(), progress));
                if let Ok(list) = mcomp_snapshot::list(&self.config, id) {
                    self.store(|results| results.snapshots.insert(id, list.clone()).unwrap_or_default() != list);
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn poll_catalog(&self) {
        let mut fetched_at = None;
        loop {
            self.wait_for_viewer();
            let applied = self.results.lock().servers.iter().filter_map(WatchedServer::applied).max();
            if applied.is_none() || applied != fetched_at {
                // The move of a server is an entry of the log too.
                self.polling.update_addresses();
                let fetched = Catalog::fetch(&self.cluster).ok();
                fetched_at = applied.filter(|_| fetched.is_some());
                let count = fetched.as_ref().map_or(0, |catalog| catalog.allocations.len());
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
