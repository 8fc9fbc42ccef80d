//! Status of every server and snapshot process, and what it says about the cluster.

use std::collections::BTreeMap;
use std::thread;

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, ServerStatus};
use mcomp_config::{Config, HostPort};
use mcomp_snapshot::{SnapshotError, snapshotter_status};
use mcomp_wire::control::SnapshotterStatus;
use serde::Serialize;

use crate::health::{self, ClusterHealth};
use crate::process::{NoStatus, ProcessStatus};

/// Status of all processes of a cluster.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    /// Name of the cluster.
    pub cluster: String,
    /// Bytes of each server.
    pub k: u64,
    /// Number of servers.
    pub n: u32,
    /// Number of copies of each block.
    pub replicas: u32,
    /// All servers, by id.
    pub servers: Vec<ProcessStatus<ServerStatus>>,
    /// Snapshot processes of mcomp.cfg.
    pub snapshotters: Vec<ProcessStatus<SnapshotterStatus>>,
    /// Health that follows from the status of these processes.
    #[serde(flatten)]
    pub health: ClusterHealth,
}

impl ClusterStatus {
    /// Requests the status of all processes at the same time, also of servers that mcomp.cfg does not list yet.
    pub fn request(config: &Config, cluster: &Cluster) -> ClusterStatus {
        let (servers, snapshotters) = thread::scope(|scope| {
            let snapshotters = scope.spawn(|| request_from_snapshotters(config));
            let servers = request_from_servers(cluster);
            (servers, snapshotters.join().expect("a status request does not panic"))
        });
        if let Some(present) = with_added_servers(config, cluster, &servers)
            && let Ok(grown) = Cluster::connect(&present)
        {
            return ClusterStatus::new(&present, request_from_servers(&grown), snapshotters);
        }
        ClusterStatus::new(config, servers, snapshotters)
    }

    /// Status without replies, because the wrong configuration `error` prevents all requests.
    pub fn not_sent(config: &Config, error: &str) -> ClusterStatus {
        fn without_reply<S>(id: u32, address: &HostPort, error: &str) -> ProcessStatus<S> {
            let status = Err(NoStatus { kind: NoStatus::NOT_SENT, error: error.to_owned() });
            ProcessStatus { id, address: address.to_string(), status }
        }
        let servers = (0..).zip(config.servers()).map(|(id, server)| without_reply(id, &server.address, error));
        let snapshotters = snapshotters(config).map(|(id, address)| without_reply(id, address, error));
        ClusterStatus::new(config, servers.collect(), snapshotters.collect())
    }

    fn new(
        config: &Config,
        servers: Vec<ProcessStatus<ServerStatus>>,
        snapshotters: Vec<ProcessStatus<SnapshotterStatus>>,
    ) -> ClusterStatus {
        let health = ClusterHealth::of(config.replicas(), &servers, &snapshotters, config.snapshot().every.is_some());
        ClusterStatus {
            cluster: config.name().to_owned(),
            k: config.k(),
            n: config.n(),
            replicas: config.replicas(),
            servers,
            snapshotters,
            health,
        }
    }
}

/// mcomp.cfg with all present servers of the cluster.
pub fn with_present_servers(config: &Config, report: &MembersReport) -> anyhow::Result<Config> {
    let servers = report.shape.servers();
    let added = report.added.iter().filter(|(server, _)| (config.n()..servers).contains(*server));
    let parsed = added.map(|(server, address)| Ok((*server, address.parse()?)));
    let addresses: BTreeMap<u32, HostPort> = parsed.collect::<anyhow::Result<_>>()?;
    match (config.n()..servers).find(|server| !addresses.contains_key(server)) {
        None => Ok(config.with_servers(servers, &addresses)),
        Some(server) => Err(anyhow::anyhow!(
            "the address of server {server} is unknown: add the server to {}",
            config.path().display()
        )),
    }
}

/// mcomp.cfg with the servers that were added since it was written, if there are any.
pub fn with_added_servers(
    config: &Config,
    cluster: &Cluster,
    servers: &[ProcessStatus<ServerStatus>],
) -> Option<Config> {
    let mut voters = servers.iter().filter(|server| health::votes(server));
    let report = voters.find_map(|server| cluster.members_known_to(server.id).ok())?;
    with_present_servers(config, &report).ok().filter(|present| present.n() > config.n())
}

pub fn request_from_servers(cluster: &Cluster) -> Vec<ProcessStatus<ServerStatus>> {
    let servers = (0..).zip(cluster.statuses()).map(|(id, status)| ProcessStatus {
        id,
        address: cluster.address(id),
        status: status.map_err(|error: Error| NoStatus { kind: error.kind(), error: error.to_string() }),
    });
    servers.collect()
}

/// Snapshot processes of mcomp.cfg, with their addresses.
fn snapshotters(config: &Config) -> impl Iterator<Item = (u32, &HostPort)> {
    (0..).zip(config.servers()).filter_map(|(id, server)| Some((id, server.snapshot.as_ref()?)))
}

fn request_from_snapshotters(config: &Config) -> Vec<ProcessStatus<SnapshotterStatus>> {
    let no_status = |error: SnapshotError| NoStatus { kind: error.kind(), error: error.to_string() };
    thread::scope(|scope| {
        let requests: Vec<_> = snapshotters(config)
            .map(|(id, address)| (id, address, scope.spawn(move || snapshotter_status(config, id))))
            .collect();
        let replies = requests.into_iter().map(|(id, address, request)| {
            let status = request.join().expect("a status request does not panic");
            ProcessStatus { id, address: address.to_string(), status: status.map_err(no_status) }
        });
        replies.collect()
    })
}
