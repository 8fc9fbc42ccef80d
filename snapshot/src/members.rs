//! The servers and snapshot processes of the cluster at present. `mcomp member add` may have added some since this process
//! started, and a process that has failed is replaced by another one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mcomp_config::{Config, HostPort, Search};
use mcomp_wire::control::SnapshotterStatus;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, Role};

use crate::SnapshotError;
use crate::connect::{connect_any_size, connect_snapshot_process};

/// mcomp.cfg with the present servers. Servers that this process does not know are read from the file again. Without a
/// reply of any server, the number of servers is that of the start.
pub(crate) fn present(config: &Config) -> Config {
    let Some(report) = (0..config.n()).find_map(|id| request_members(config, id)) else { return config.clone() };
    let servers = report.shape.servers();
    let listed = listed_again(config).filter(|listed| listed.n() >= servers.min(config.n()));
    let config = listed.map_or_else(|| config.clone(), |listed| config.with_servers_of(&listed));
    let address = |id: u32| Some((id, report.added.get(&id)?.parse().ok()?));
    let added: BTreeMap<u32, HostPort> = (config.n()..servers).filter_map(address).collect();
    if added.len() < servers.saturating_sub(config.n()) as usize {
        // The servers reject the cut, and say that mcomp.cfg is too old.
        return config;
    }
    config.with_servers(servers, &added)
}

/// The membership as one server knows it, which needs no Raft leader.
fn request_members(config: &Config, id: u32) -> Option<MembersReport> {
    let mut connection = connect_any_size(config, id).ok()?;
    match connection.call(Kind::Query, &Query::LocalMembers) {
        Ok(QueryResult::Members(report)) if report.shape.is_sound() => Some(report),
        _ => None,
    }
}

/// The file of `config` as it is now, if it still describes this cluster.
fn listed_again(config: &Config) -> Option<Config> {
    let listed = Config::load(&Search::of_process(Some(PathBuf::from(config.path()))));
    let error =
        |error: &_| tracing::debug!(%error, "mcomp.cfg cannot be read again: its servers are those of the start");
    listed.inspect_err(error).ok().filter(|listed| (listed.name(), listed.k()) == (config.name(), config.k()))
}

/// Ids of the snapshot processes in the order in which they make snapshots: the master, then the others.
pub(crate) fn order(config: &Config) -> impl Iterator<Item = u32> {
    let (n, master) = (config.n(), config.snapshot().master);
    (0..n).map(move |next| (master + next) % n)
}

/// Status of the first process that responds, of those before the process of server `id`. Without one, this process makes
/// the scheduled snapshots.
pub(crate) fn superior(config: &Config, id: u32) -> Option<SnapshotterStatus> {
    order(config).take_while(|other| *other != id).find_map(|other| request_status(config, other).ok())
}

/// Id of the cluster, as server `id` names it.
pub(crate) fn cluster_id(config: &Config, id: u32) -> Option<u64> {
    connect_any_size(config, id).ok()?.handshake().welcome.cluster_id()
}

fn request_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, Role::Node)?;
    connection.call(Kind::SnapshotStatus, &()).map_err(|error| SnapshotError::call(name, error))
}
