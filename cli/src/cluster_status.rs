//! Status of every server and snapshot process, and what it says about the cluster.

mod health;

use std::collections::BTreeMap;
use std::thread;

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, ServerStatus};
use mcomp_config::{Config, HostPort};
use mcomp_snapshot::{SnapshotError, snapshotter_status};
use mcomp_wire::control::SnapshotterStatus;
use serde::Serialize;
use serde_json::{Map, Value};

pub(crate) use health::{ClusterHealth, Level, has_memory, replica_servers, unavailable};

/// State of a process that sent no status.
pub(crate) const UNREACHABLE: &str = "unreachable";

/// Status of all processes of a cluster.
#[derive(Debug, Serialize)]
pub(crate) struct ClusterStatus {
    pub(crate) cluster: String,
    pub(crate) k: u64,
    pub(crate) n: u32,
    pub(crate) replicas: u32,
    pub(crate) servers: Vec<ProcessStatus<ServerStatus>>,
    pub(crate) snapshotters: Vec<ProcessStatus<SnapshotterStatus>>,
    #[serde(flatten)]
    pub(crate) health: ClusterHealth,
}

/// Status of one process, or the reason why there is none.
#[derive(Clone, Debug, Serialize)]
#[serde(into = "Map<String, Value>", bound(serialize = "S: Clone + Serialize"))]
pub(crate) struct ProcessStatus<S> {
    pub(crate) id: u32,
    pub(crate) address: String,
    pub(crate) status: Result<S, NoStatus>,
}

/// Reason why a process sent no status.
#[derive(Clone, Debug)]
pub(crate) struct NoStatus {
    /// Stable word, such as `unavailable`.
    pub(crate) kind: &'static str,
    pub(crate) error: String,
}

impl NoStatus {
    /// The request was not sent, because the configuration is wrong.
    pub(crate) const NOT_SENT: &str = "config";

    /// The process rejected the secret or the certificate.
    pub(crate) const DENIED: &str = "denied";
}

impl ClusterStatus {
    /// Requests the status of all processes at the same time, also of servers that mcomp.cfg does not list yet.
    pub(crate) fn request(config: &Config, cluster: &Cluster) -> ClusterStatus {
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
    pub(crate) fn not_sent(config: &Config, error: &str) -> ClusterStatus {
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

impl<S: Serialize> From<ProcessStatus<S>> for Map<String, Value> {
    fn from(process: ProcessStatus<S>) -> Map<String, Value> {
        let mut map = Map::new();
        map.insert("state".into(), "running".into());
        match process.status.as_ref().map(serde_json::to_value) {
            // The status of a server has a state, which replaces the one above.
            Ok(Ok(Value::Object(status))) => map.extend(status),
            Ok(other) => unreachable!("a status is an object, not {other:?}"),
            Err(no_status) => {
                map.insert("state".into(), UNREACHABLE.into());
                map.insert("kind".into(), no_status.kind.into());
                map.insert("error".into(), no_status.error.clone().into());
            }
        }
        map.insert("id".into(), process.id.into());
        map.insert("address".into(), process.address.into());
        map
    }
}

/// mcomp.cfg with all present servers of the cluster.
pub(crate) fn with_present_servers(config: &Config, report: &MembersReport) -> anyhow::Result<Config> {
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
pub(crate) fn with_added_servers(
    config: &Config,
    cluster: &Cluster,
    servers: &[ProcessStatus<ServerStatus>],
) -> Option<Config> {
    let mut voters = servers.iter().filter(|server| health::votes(server));
    let report = voters.find_map(|server| cluster.members_known_to(server.id).ok())?;
    with_present_servers(config, &report).ok().filter(|present| present.n() > config.n())
}

pub(crate) fn request_from_servers(cluster: &Cluster) -> Vec<ProcessStatus<ServerStatus>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_status_or_error_of_each_process() {
        let server = ServerStatus { state: "serving".into(), ..ServerStatus::default() };
        let address = || "127.0.0.1:1".to_owned();
        let json = serde_json::to_value(ProcessStatus { id: 0, address: address(), status: Ok(server) }).unwrap();
        assert_eq!(json["state"], "serving");
        assert_eq!(json["address"], "127.0.0.1:1");
        assert_eq!(json["counters"]["bytes"]["read"], 0);

        let no_status = NoStatus { kind: "unavailable", error: "connection refused".into() };
        let server: ProcessStatus<ServerStatus> = ProcessStatus { id: 1, address: address(), status: Err(no_status) };
        let json = serde_json::to_value(server).unwrap();
        assert_eq!(json["state"], "unreachable");
        assert_eq!(json["kind"], "unavailable");
        assert!(json.get("pid").is_none());

        let master = SnapshotterStatus { master: true, ..Default::default() };
        let json = serde_json::to_value(ProcessStatus { id: 0, address: address(), status: Ok(master) }).unwrap();
        assert_eq!(json["state"], "running");
        assert_eq!(json["master"], true);
    }
}
