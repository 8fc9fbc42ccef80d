//! Tracks the cluster's current servers and snapshot processes, and decides which process is
//! responsible for scheduled snapshots.

use std::sync::OnceLock;

use mcomp_client::snapshot::connect::{connect_snapshot_process, order};
use mcomp_client::{Cluster, Options};
use mcomp_config::{Config, ServerEntry};
use mcomp_net::Cancellation;
use mcomp_wire::control::SnapshotterStatus;
use mcomp_wire::{Kind, Role};

use crate::SnapshotError;
use crate::connect::connect_any_size;

/// Keeps the server list from mcomp.cfg up to date by asking the cluster. It remembers the latest
/// list, so it keeps working even after every server has moved away from its address in the file.
#[derive(Debug)]
pub(crate) struct Members {
    listed: Config,
    options: Options,
    /// Created on first use. It is `None` if the keys couldn't be loaded; the next connection
    /// attempt will report that error.
    cluster: OnceLock<Option<Cluster>>,
}

impl Members {
    pub(crate) fn new(listed: &Config, role: Role, cancellation: &Cancellation) -> Members {
        let options = Options {
            role,
            cancellation: cancellation.clone(),
            ..Options::for_command(listed)
        };
        Members {
            listed: listed.clone(),
            options,
            cluster: OnceLock::new(),
        }
    }

    /// Returns the configuration, updated with the cluster's current server list. If no server
    /// replies, it uses the last known list.
    pub(crate) fn current_config(&self) -> Config {
        let cluster = self
            .cluster
            .get_or_init(|| Cluster::with_options(self.options.clone()).ok());
        let Some(cluster) = cluster else {
            return self.listed.clone();
        };
        if let Err(error) = cluster.admin().renew_servers() {
            tracing::debug!(%error, "no list of servers");
            // The cluster may have been replaced by a new one at the same addresses, so start
            // afresh next time.
            cluster.reconnect();
        }
        cluster.admin().config_with_servers(&self.listed)
    }

    /// Whether server `id` was replaced by a process elsewhere that is running now, and no move is
    /// under way that could bring the server back here.
    pub(crate) fn is_replaced(&self, id: u32) -> bool {
        let current = self.current_config();
        let cluster = self.cluster.get().and_then(Option::as_ref);
        let Some(report) = cluster.and_then(|cluster| cluster.admin().known_members()) else {
            return false;
        };
        let is_moving = report.moving.is_some_and(|moving| moving.server == id);
        !is_moving
            && id < current.n()
            && has_departed(&self.listed, &current, id)
            && cluster_id(&current, id).is_some()
    }
}

/// A one-off [`Members::current_config`] for admin commands.
pub(crate) fn current_config(config: &Config) -> Config {
    Members::new(config, Role::Admin, &Cancellation::default()).current_config()
}

/// Returns the status of the first responding snapshot process that precedes process `id` in
/// failover order. If there is none, process `id` is responsible for scheduled snapshots.
///
/// If the cluster now lists a different address for `id` than mcomp.cfg (`listed`) does, we have
/// been replaced, and every other process takes precedence.
pub(crate) fn higher_priority_status(
    listed: &Config,
    current: &Config,
    id: u32,
) -> Option<SnapshotterStatus> {
    let snapshot_address = |config: &Config| config.server(id).ok()?.snapshot.clone();
    let has_left = snapshot_address(listed) != snapshot_address(current);
    order(current)
        .take_while(|other| *other != id || has_left)
        .find_map(|other| request_status(current, other).ok())
}

/// Whether the cluster's `current` membership has server `id` at the same address as our mcomp.cfg
/// (`listed`). If not, our server has been removed or replaced, or it is still waiting to join the
/// cluster or to take over from another machine.
pub(crate) fn is_member(listed: &Config, current: &Config, id: u32) -> bool {
    let Ok(own) = listed.server(id) else {
        return false;
    };
    let Ok(entry) = current.server(id) else {
        return false;
    };
    entry.address == own.address || entry.snapshot == own.snapshot
}

/// Whether server `id` has left this machine for good: the cluster no longer lists it at its
/// address in mcomp.cfg (`listed`), and nothing is listening there.
///
/// The second check is needed because a server that is waiting to be added or to take over in a
/// move isn't in the `current` list either.
pub(crate) fn has_departed(listed: &Config, current: &Config, id: u32) -> bool {
    !is_member(listed, current, id) && listed.server(id).is_ok_and(is_down)
}

/// Whether the server's machine refuses connections to it. A server that is slow or turns us away
/// doesn't count, because a stranger can cause that with a flood of connections.
pub(crate) fn is_down(server: &ServerEntry) -> bool {
    mcomp_net::refuses_connections(server.address.as_str())
}

/// Asks server `id` for the cluster's ID. Returns `None` if the server is unreachable or doesn't
/// know it yet.
pub(crate) fn cluster_id(config: &Config, id: u32) -> Option<u64> {
    connect_any_size(config, id)
        .ok()?
        .handshake()
        .welcome
        .cluster_id()
}

/// Asks the servers for the cluster's restore epoch, beginning with server `first`. Returns `None`
/// if none of them replies.
pub(crate) fn restore_epoch(config: &Config, first: u32) -> Option<u64> {
    let mut servers = (first..config.n()).chain(0..first);
    let connection = servers.find_map(|id| connect_any_size(config, id).ok())?;
    Some(connection.handshake().welcome.restore_epoch)
}

fn request_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, Role::Node)?;
    connection
        .call(Kind::SnapshotStatus, &())
        .map_err(|error| SnapshotError::call(name, error))
}
