//! The latest results of all threads of a monitor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_client::{Activity, Cluster, Error};
use mcomp_config::HostPort;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::{GetActivity, ListedSnapshot, SnapshotterStatus};

use crate::catalog::Catalog;
use crate::history::History;
use crate::mapped::MappedRange;
use crate::present_servers::PresentServers;
use crate::process::{NoStatus, ProcessStatus};
use crate::server::WatchedServer;
use crate::status::snapshotters;
use crate::topology::Topology;

/// Time after its last call for which a viewer counts as present.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of slices of the whole address space in which writes are shown.
const SLICES: u32 = 25_600;

/// Everything that a monitor knows. `servers` has one entry for each server of `present`.
#[derive(Debug)]
pub(crate) struct PollResults {
    /// Grows with each change that a viewer should see at once.
    pub(crate) version: u64,
    pub(crate) viewed: Option<Instant>,
    /// Its client has a short time limit.
    pub(crate) present: Arc<PresentServers>,
    /// Time of the last request for the list of servers.
    pub(crate) present_requested: Option<Instant>,
    /// Number of servers that have threads. Those of a removed server wait for its return.
    pub(crate) polled_servers: u32,
    /// A second client of these servers, with the time limit of mcomp.cfg.
    pub(crate) cluster: Cluster,
    pub(crate) servers: Vec<WatchedServer>,
    pub(crate) topology: Topology,
    pub(crate) snapshotters: BTreeMap<u32, ProcessStatus<SnapshotterStatus>>,
    /// Snapshots by the process that has listed them.
    pub(crate) snapshots: BTreeMap<u32, Vec<ListedSnapshot>>,
    /// Mapped memory by server.
    pub(crate) mapped: BTreeMap<u32, Vec<MappedRange>>,
    pub(crate) catalog: Arc<Catalog>,
    /// Whether the last attempt to renew the catalog failed.
    pub(crate) is_catalog_old: bool,
    pub(crate) history: History,
}

impl PollResults {
    /// Results before the first reply.
    pub(crate) fn new(present: PresentServers, cluster: Cluster) -> PollResults {
        let mut results = PollResults {
            version: 1,
            viewed: None,
            topology: Topology::listed(present.config()),
            present: Arc::new(present),
            present_requested: None,
            polled_servers: 0,
            cluster,
            servers: Vec::new(),
            snapshotters: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            mapped: BTreeMap::new(),
            catalog: Arc::default(),
            is_catalog_old: false,
            history: History::default(),
        };
        results.watch_new_servers();
        results
    }

    /// Replaces the list of servers. The results of the remaining servers stay.
    pub(crate) fn set_present(&mut self, present: PresentServers) {
        let config = present.config();
        let has_process = |id: &u32| {
            config
                .server(*id)
                .is_ok_and(|server| server.snapshot.is_some())
        };
        self.servers.truncate(config.n() as usize);
        self.snapshotters.retain(|id, _| has_process(id));
        self.snapshots.retain(|id, _| has_process(id));
        self.mapped.retain(|id, _| *id < config.n());
        self.present = Arc::new(present);
        self.watch_new_servers();
        self.version += 1;
    }

    fn watch_new_servers(&mut self) {
        for id in self.servers.len() as u32..self.present.config().n() {
            let address = self.present.cluster().address(id);
            self.servers
                .push(WatchedServer::new(id, address, slices(&self.present)));
        }
    }

    /// Records the cluster that a server has named. Its reply becomes an error if most servers
    /// belong to another one.
    pub(crate) fn check_cluster(
        &mut self,
        server: u32,
        reply: Result<(Activity, Option<u64>), Error>,
    ) -> Result<Activity, Error> {
        let Some(watched) = self.servers.get_mut(server as usize) else {
            return Ok(reply?.0);
        };
        watched.cluster_id = reply.as_ref().ok().and_then(|(_, cluster_id)| *cluster_id);
        let ids: Vec<Option<u64>> = self
            .servers
            .iter()
            .map(|server| server.cluster_id)
            .collect();
        self.present.cluster().check_cluster_id(server, &ids)?;
        Ok(reply?.0)
    }

    pub(crate) fn has_viewer(&self) -> bool {
        self.viewed.is_some_and(|at| at.elapsed() < VIEWER_TIMEOUT)
    }

    /// Whether a reply is due without which the picture may be wrong.
    pub(crate) fn is_stale(&self) -> bool {
        let has_all_snapshotters =
            snapshotters(self.present.config()).all(|(id, _)| self.snapshotters.contains_key(&id));
        !has_all_snapshotters || self.servers.iter().any(WatchedServer::is_stale)
    }

    /// Status of each snapshot process, also of those that have not replied yet.
    pub(crate) fn snapshotter_statuses(&self) -> Vec<ProcessStatus<SnapshotterStatus>> {
        let status = |(id, address): (u32, &HostPort)| {
            self.snapshotters.get(&id).cloned().unwrap_or_else(|| {
                let status = Err(NoStatus::not_yet(&format!("snapshot process {id}")));
                ProcessStatus {
                    id,
                    address: address.to_string(),
                    status,
                }
            })
        };
        snapshotters(self.present.config()).map(status).collect()
    }
}

/// Number of slices of the memory of one server.
pub(crate) fn slices(present: &PresentServers) -> u32 {
    let config = present.config();
    let share = (SLICES / config.n()).min(GetActivity::MAX_SLICES);
    (config.k() / BLOCK_SIZE).min(share.into()) as u32
}
