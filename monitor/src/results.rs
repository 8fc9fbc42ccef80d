//! The state that a monitor's polling threads share with its viewers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_client::admin::Activity;
use mcomp_client::{Cluster, Error};
use mcomp_config::HostPort;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::{GetActivity, ListedSnapshot, SnapshotterStatus};

use crate::catalog::Catalog;
use crate::current_members::CurrentMembers;
use crate::history::History;
use crate::mapped::MappedRange;
use crate::process::{NoStatus, ProcessStatus};
use crate::server::WatchedServer;
use crate::status::snapshotters;
use crate::topology::Topology;

/// We consider someone to be watching for this long after the last call to `Monitor::live`.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Resolution of the write heat map: the maximum number of slices across the whole address space.
const SLICES: u32 = 25_600;

/// The latest results of all polling threads. `servers` has one entry for each cluster member in
/// `members`.
#[derive(Debug)]
pub(crate) struct PollResults {
    /// Incremented on every change that viewers should see immediately.
    pub(crate) version: u64,
    pub(crate) viewed: Option<Instant>,
    /// The current cluster members, with the client that we use for polling. That client has a
    /// short timeout.
    pub(crate) members: Arc<CurrentMembers>,
    /// When we last requested the member list.
    pub(crate) members_requested: Option<Instant>,
    /// Number of servers for which we have spawned polling threads. It never decreases, because the
    /// threads of a removed server just wait until that server is added again.
    pub(crate) polled_servers: u32,
    /// A second client, with the normal timeout from mcomp.cfg. We use it to list and read
    /// allocations.
    pub(crate) cluster: Cluster,
    pub(crate) servers: Vec<WatchedServer>,
    pub(crate) topology: Topology,
    pub(crate) snapshotters: BTreeMap<u32, ProcessStatus<SnapshotterStatus>>,
    /// The snapshot listings, by ID of the snapshot process that returned them.
    pub(crate) snapshots: BTreeMap<u32, Vec<ListedSnapshot>>,
    /// The ranges that programs have mapped, by server ID.
    pub(crate) mapped: BTreeMap<u32, Vec<MappedRange>>,
    pub(crate) catalog: Arc<Catalog>,
    /// Whether `catalog` might be stale, because the last attempt to refresh it failed.
    pub(crate) is_catalog_old: bool,
    pub(crate) history: History,
}

impl PollResults {
    /// Creates the initial state, in which no process has replied yet.
    pub(crate) fn new(members: CurrentMembers, cluster: Cluster) -> PollResults {
        let mut results = PollResults {
            version: 1,
            viewed: None,
            topology: Topology::listed(members.config()),
            members: Arc::new(members),
            members_requested: None,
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

    /// Replaces the member list, and drops the results of any servers that were removed.
    pub(crate) fn set_members(&mut self, members: CurrentMembers) {
        let config = members.config();
        let has_process = |id: &u32| {
            config
                .server(*id)
                .is_ok_and(|server| server.snapshot.is_some())
        };
        self.servers.truncate(config.n() as usize);
        self.snapshotters.retain(|id, _| has_process(id));
        self.snapshots.retain(|id, _| has_process(id));
        self.mapped.retain(|id, _| *id < config.n());
        self.members = Arc::new(members);
        self.watch_new_servers();
        self.version += 1;
    }

    fn watch_new_servers(&mut self) {
        for id in self.servers.len() as u32..self.members.config().n() {
            let address = self.members.cluster().admin().address(id);
            self.servers
                .push(WatchedServer::new(id, address, slices(&self.members)));
        }
    }

    /// Records the cluster ID in a server's reply, and returns the rest of the reply. Returns an
    /// error instead if that ID isn't the most common one among the servers, since the server then
    /// belongs to a different cluster.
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
        self.members
            .cluster()
            .admin()
            .check_cluster_id(server, &ids)?;
        Ok(reply?.0)
    }

    /// Stores the result of polling server `id`, and adds any state change to the history.
    /// `members` is the member list that the poll used. Returns whether the server's state or its
    /// problems have changed.
    pub(crate) fn record_poll(
        &mut self,
        members: &CurrentMembers,
        id: u32,
        reply: Result<Activity, Error>,
    ) -> bool {
        let Some(server) = self.servers.get_mut(id as usize) else {
            return false;
        };
        let old_state = server.state_name().to_owned();
        let old_problems = server.problem_kinds();
        let is_first_poll = server.is_new();
        server.update(
            members.cluster().admin().address(id),
            slices(members),
            reply,
        );
        let state = server.state_name();
        if state != old_state && !is_first_poll {
            self.history.add_event(format!("server {id}: {state}"));
        }
        state != old_state || server.problem_kinds() != old_problems
    }

    pub(crate) fn has_viewer(&self) -> bool {
        self.viewed.is_some_and(|at| at.elapsed() < VIEWER_TIMEOUT)
    }

    /// Whether the results are too incomplete or old to show, because a process hasn't been polled
    /// yet or a server's last reply is outdated.
    pub(crate) fn is_stale(&self) -> bool {
        let has_all_snapshotters =
            snapshotters(self.members.config()).all(|(id, _)| self.snapshotters.contains_key(&id));
        !has_all_snapshotters || self.servers.iter().any(WatchedServer::is_stale)
    }

    /// Returns the status of every snapshot process, with a placeholder error for any that haven't
    /// replied yet.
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
        snapshotters(self.members.config()).map(status).collect()
    }
}

/// Returns the number of slices into which the write heat map divides each server's memory. A slice
/// is never smaller than a block.
pub(crate) fn slices(members: &CurrentMembers) -> u32 {
    let config = members.config();
    let share = (SLICES / config.n()).min(GetActivity::MAX_SLICES);
    (config.k() / BLOCK_SIZE).min(share.into()) as u32
}
