//! The present servers and snapshot processes, from the records of the cluster, and the process
//! that is in charge.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::OnceLock;
use std::time::Duration;

use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::control::SnapshotterStatus;
use mcomp_wire::{Kind, Role};

use crate::SnapshotError;
use crate::connect::{connect_any_size, connect_snapshot_process};

/// Source of mcomp.cfg with the present servers. It remembers them, so it outlasts the moves of all
/// servers of the file.
#[derive(Debug)]
pub(crate) struct Members {
    listed: Config,
    options: Options,
    /// `None` if the keys cannot be read. The next connection reports that.
    cluster: OnceLock<Option<Cluster>>,
}

impl Members {
    pub(crate) fn new(listed: &Config, role: Role, cancellation: &Cancellation) -> Members {
        let options = Options {
            role,
            cancellation: cancellation.clone(),
            ..Options::from_config(listed)
        };
        Members {
            listed: listed.clone(),
            options,
            cluster: OnceLock::new(),
        }
    }

    /// mcomp.cfg with the present servers. Without a reply, they are the last known ones.
    pub(crate) fn current_config(&self) -> Config {
        let cluster = self
            .cluster
            .get_or_init(|| Cluster::with_options(self.options.clone()).ok());
        let Some(cluster) = cluster else {
            return self.listed.clone();
        };
        if let Err(error) = cluster.renew_servers() {
            tracing::debug!(%error, "no list of servers");
            // A new cluster may have replaced the old one.
            cluster.reconnect();
        }
        cluster.config_with_servers(&self.listed)
    }
}

/// [`Members::current_config`] for one command of an admin.
pub(crate) fn current_config(config: &Config) -> Config {
    Members::new(config, Role::Admin, &Cancellation::default()).current_config()
}

/// Ids of the snapshot processes in the order in which they make snapshots: the master, then the
/// others.
pub(crate) fn order(config: &Config) -> impl Iterator<Item = u32> {
    let n = config.n();
    let master = config.snapshot().master;
    (0..n).map(move |next| (master + next) % n)
}

/// Status of the first process that responds, of those before the process of server `id`. Without
/// one, this process makes the scheduled snapshots. It comes last if its server has left the
/// address in `listed`.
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

/// Whether server `id` was removed or has moved away from its address in `listed`, and its process
/// there has ended. A process that waits for an addition or a move is not in `present` either, but
/// it listens.
pub(crate) fn has_departed(listed: &Config, current: &Config, id: u32) -> bool {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
    let Ok(own) = listed.server(id) else {
        return false;
    };
    let is_present = current
        .server(id)
        .is_ok_and(|entry| entry.address == own.address || entry.snapshot == own.snapshot);
    let is_refused = |address| {
        TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    !is_present
        && own
            .address
            .resolve()
            .is_ok_and(|addresses| addresses.into_iter().all(is_refused))
}

/// Id of the cluster, as server `id` names it.
pub(crate) fn cluster_id(config: &Config, id: u32) -> Option<u64> {
    connect_any_size(config, id)
        .ok()?
        .handshake()
        .welcome
        .cluster_id()
}

fn request_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, Role::Node)?;
    connection
        .call(Kind::SnapshotStatus, &())
        .map_err(|error| SnapshotError::call(name, error))
}
