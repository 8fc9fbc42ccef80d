//! Fetches the status of every server and snapshot process once, and derives the cluster's health
//! from the replies.

use std::collections::BTreeMap;
use std::thread;

use mcomp_client::Cluster;
use mcomp_client::admin::ServerStatus;
use mcomp_config::{Config, HostPort};
use mcomp_snapshot::snapshotter_status;
use mcomp_wire::control::SnapshotterStatus;
use mcomp_wire::control::memory::{MemoryReport, room_of_each};
use serde::Serialize;

use crate::current_members::CurrentMembers;
use crate::health::{ClusterHealth, Level};
use crate::installation::{Installation, is_operator_config};
use crate::predecessor::Predecessor;
use crate::process::{NoStatus, ProcessStatus};
use crate::topology::Topology;

/// The status of all processes in a cluster, as `mcomp status` reports it.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    /// Name of the cluster.
    pub cluster: String,
    /// The size of each server's address range.
    pub k: u64,
    /// Number of servers.
    pub n: u32,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// The status of each server, indexed by server ID.
    pub servers: Vec<ProcessStatus<ServerStatus>>,
    /// The status of each snapshot process.
    pub snapshotters: Vec<ProcessStatus<SnapshotterStatus>>,
    /// The servers' memory, if they take it on demand. Otherwise each has `k` bytes.
    #[serde(skip)]
    pub on_demand: Option<OnDemandMemory>,
    /// The servers' zones and the Raft voters.
    #[serde(skip)]
    pub topology: Topology,
    /// The cluster's health, derived from the statuses of its processes.
    #[serde(flatten)]
    pub health: ClusterHealth,
}

/// The total memory of those on-demand servers that have replied.
#[derive(Clone, Copy, Debug)]
pub struct OnDemandMemory {
    /// The bytes that they have taken for data.
    pub reserved_bytes: u64,
    /// How many more bytes their machines have room for.
    pub room_bytes: u64,
}

impl OnDemandMemory {
    pub(crate) fn of(
        config: &Config,
        servers: &[ProcessStatus<ServerStatus>],
    ) -> Option<OnDemandMemory> {
        let reports: Vec<MemoryReport> = servers
            .iter()
            .filter_map(|server| server.status.as_ref().ok()?.memory.clone())
            .collect();
        if reports.is_empty() && !config.is_on_demand() {
            return None;
        }
        let reserved = reports.iter().map(|report| report.reserved_bytes);
        Some(OnDemandMemory {
            reserved_bytes: reserved.fold(0, u64::saturating_add),
            room_bytes: room_of_each(&reports)
                .into_iter()
                .fold(0, u64::saturating_add),
        })
    }
}

/// Returns how many bytes each on-demand server could hold, by ID: the memory that it has taken,
/// plus its share of the room on its machine. Servers that didn't reply are left out.
pub(crate) fn on_demand_capacities(servers: &[ProcessStatus<ServerStatus>]) -> BTreeMap<u32, u64> {
    let (ids, reports): (Vec<u32>, Vec<MemoryReport>) = servers
        .iter()
        .filter_map(|server| Some((server.id, server.status.as_ref().ok()?.memory.clone()?)))
        .unzip();
    let capacities = reports
        .iter()
        .zip(room_of_each(&reports))
        .map(|(report, room)| report.reserved_bytes.saturating_add(room));
    ids.into_iter().zip(capacities).collect()
}

impl ClusterStatus {
    /// Fetches the status of all processes concurrently. This covers the cluster's current members,
    /// even if mcomp.cfg is out of date.
    pub fn request(config: &Config, cluster: &Cluster) -> ClusterStatus {
        let mut members = CurrentMembers::with_client(config, cluster.clone());
        let known = members.config().clone();
        let (servers, mut replies) = thread::scope(|scope| {
            let snapshotters = scope.spawn(|| request_from_snapshotters(&known));
            let servers = members.request_statuses();
            (
                servers,
                snapshotters
                    .join()
                    .expect("a status request does not panic"),
            )
        });
        if !snapshotters(&known).eq(snapshotters(members.config())) {
            replies = request_from_snapshotters(members.config());
        }
        let topology = members.request_topology(&servers);
        let mut status = ClusterStatus::new(members.config(), topology, servers, replies);
        // This needs a Raft leader, so we skip it if the cluster is down, where it would only time
        // out.
        if status.health.health != Level::Down {
            status.health.predecessor = Predecessor::request(
                members.config(),
                cluster,
                &status.servers,
                &status.snapshotters,
            );
        }
        status
    }

    /// Builds the status for when an invalid configuration prevents us from sending any request.
    /// Every process is reported as unreachable, with `error` as the reason.
    pub fn not_sent(config: &Config, error: &str) -> ClusterStatus {
        fn without_reply<S>(id: u32, address: &HostPort, error: &str) -> ProcessStatus<S> {
            let status = Err(NoStatus::new(NoStatus::NOT_SENT, error));
            ProcessStatus {
                id,
                address: address.to_string(),
                status,
            }
        }
        let servers = (0..)
            .zip(config.servers())
            .map(|(id, server)| without_reply(id, &server.address, error));
        let snapshotters =
            snapshotters(config).map(|(id, address)| without_reply(id, address, error));
        ClusterStatus::new(
            config,
            Topology::listed(config),
            servers.collect(),
            snapshotters.collect(),
        )
    }

    /// Returns the IDs of the servers that allow unencrypted connections, and of those that don't.
    /// A server that didn't reply is in neither list.
    pub fn servers_by_encryption(&self) -> (Vec<u32>, Vec<u32>) {
        let mut plain = Vec::new();
        let mut encrypting = Vec::new();
        for server in &self.servers {
            match &server.status {
                Ok(status) if status.allows_plaintext => plain.push(server.id),
                Ok(_) => encrypting.push(server.id),
                Err(_) => {}
            }
        }
        (plain, encrypting)
    }

    fn new(
        config: &Config,
        topology: Topology,
        servers: Vec<ProcessStatus<ServerStatus>>,
        snapshotters: Vec<ProcessStatus<SnapshotterStatus>>,
    ) -> ClusterStatus {
        let mut health = ClusterHealth::of(
            &topology,
            &servers,
            &snapshotters,
            config.snapshot().needs_processes(),
        );
        health.add_blockers(config, &snapshotters);
        let operator = is_operator_config(config).then_some(config);
        health.compare_settings(operator, &servers, &snapshotters);
        health.adapt_remedies(&Installation::new(config, &servers));
        ClusterStatus {
            cluster: config.name().to_owned(),
            k: config.k(),
            n: config.n(),
            replicas: config.replicas(),
            on_demand: OnDemandMemory::of(config, &servers),
            servers,
            snapshotters,
            topology,
            health,
        }
    }
}

/// Returns the ID and address of each snapshot process in `config`.
pub(crate) fn snapshotters(config: &Config) -> impl Iterator<Item = (u32, &HostPort)> {
    (0..)
        .zip(config.servers())
        .filter_map(|(id, server)| Some((id, server.snapshot.as_ref()?)))
}

fn request_from_snapshotters(config: &Config) -> Vec<ProcessStatus<SnapshotterStatus>> {
    thread::scope(|scope| {
        let requests: Vec<_> = snapshotters(config)
            .map(|(id, address)| {
                (
                    id,
                    address,
                    scope.spawn(move || snapshotter_status(config, id)),
                )
            })
            .collect();
        let replies = requests.into_iter().map(|(id, address, request)| {
            let status = request.join().expect("a status request does not panic");
            ProcessStatus {
                id,
                address: address.to_string(),
                status: status.map_err(NoStatus::from),
            }
        });
        replies.collect()
    })
}
