//! Options of a server, and callbacks through which it asks for its own stop or restart.
//!
//! A server never ends its own process, because it may be a part of another program. A callback
//! must return at once.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use mcomp_config::{Config, HostPort};
use mcomp_meta::CorruptState;
use mcomp_net::KeptListeners;
use mcomp_wire::meta::MembersReport;
use mcomp_wire::versions::VersionRange;

/// Options of one server.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// Position in mcomp.cfg.
    pub id: u32,
    /// Address to listen on, if it differs from the address in mcomp.cfg, at which others reach the
    /// server.
    pub listen: Option<SocketAddr>,
    /// File of the operation log, in place of the one in mcomp.cfg.
    pub op_log: Option<PathBuf>,
    /// Whether this process served the segment before. It then starts even if it cannot listen for
    /// monitors.
    pub serves_again: bool,
    /// Cluster versions that the server accepts and reports. The default are those of this build.
    pub versions: VersionRange,
    /// Sockets of the server before this one in the same process. Without them, the server opens
    /// its own.
    pub listeners: KeptListeners,
    /// Called when another server has replaced this one. Without it, the server runs on and serves
    /// no clients.
    pub on_moved: Option<OnMoved>,
    /// Called when this server was removed, and Raft does not need it. Without it, the server runs
    /// on and serves no memory.
    pub on_removed: Option<OnRemoved>,
    /// Called when a server was added or removed, because this one must restart then. Without it,
    /// the server takes no part any more.
    pub on_grown: Option<OnGrown>,
    /// Called when the only server of another cluster moves here. Without it, the server rejects
    /// that.
    pub on_invited: Option<OnInvited>,
    /// Whether this start follows [`OnInvited`]. The server then deletes its segment and its log,
    /// and founds no cluster.
    pub is_invited: bool,
}

/// Stops the server, because another one has replaced it. The argument is the address of that one.
/// May be called again.
#[derive(Clone)]
pub struct OnMoved(Arc<dyn Fn(&str) + Send + Sync>);

/// Stops the server, and deletes its segment and its log. The argument tells whether its own log
/// has the removal. Otherwise it was away at that time. May be called again.
#[derive(Clone)]
pub struct OnRemoved(Arc<dyn Fn(bool) + Send + Sync>);

/// Restarts the server with the same mcomp.cfg, because the cluster has another size. May be called
/// again.
///
/// The number of servers and the placement of replicas are fixed while a server runs. The next
/// start takes them from the log (`config_of_members`). Clients retry, as after any restart. The
/// callback is also called for a cluster version that the server cannot run. The next start then
/// fails.
#[derive(Clone)]
pub struct OnGrown(Arc<dyn Fn() + Send + Sync>);

/// Restarts the server with [`ServerOptions::is_invited`]. May be called again.
#[derive(Clone)]
pub struct OnInvited(Arc<dyn Fn() + Send + Sync>);

impl OnMoved {
    /// Makes a callback.
    pub fn new(act: impl Fn(&str) + Send + Sync + 'static) -> OnMoved {
        OnMoved(Arc::new(act))
    }

    pub(crate) fn call(&self, address: &str) {
        (self.0)(address);
    }
}

impl OnRemoved {
    /// Makes a callback.
    pub fn new(act: impl Fn(bool) + Send + Sync + 'static) -> OnRemoved {
        OnRemoved(Arc::new(act))
    }

    pub(crate) fn call(&self, was_there: bool) {
        (self.0)(was_there);
    }
}

impl OnGrown {
    /// Makes a callback.
    pub fn new(act: impl Fn() + Send + Sync + 'static) -> OnGrown {
        OnGrown(Arc::new(act))
    }

    pub(crate) fn call(&self) {
        (self.0)();
    }
}

impl OnInvited {
    /// Makes a callback.
    pub fn new(act: impl Fn() + Send + Sync + 'static) -> OnInvited {
        OnInvited(Arc::new(act))
    }

    pub(crate) fn call(&self) {
        (self.0)();
    }
}

impl fmt::Debug for OnInvited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnInvited")
    }
}

impl fmt::Debug for OnMoved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnMoved")
    }
}

impl fmt::Debug for OnRemoved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnRemoved")
    }
}

impl fmt::Debug for OnGrown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnGrown")
    }
}

/// Returns the configuration with exactly the servers that the log names. Servers that only the log
/// knows are added, and servers that only mcomp.cfg knows are left out, except for those up to
/// `id`.
pub(crate) fn config_of_members(
    config: &Config,
    id: u32,
    members: &MembersReport,
) -> Result<Config, CorruptState> {
    let servers = members.shape.servers();
    if config.n() > servers && members.removed.is_empty() {
        tracing::warn!(
            listed = config.n(),
            servers,
            "mcomp.cfg lists more servers than the cluster has: `mcomp member add ADDRESS` adds \
             one"
        );
    }
    let mut added = BTreeMap::<u32, HostPort>::new();
    for server in config.n()..servers {
        let Some(Ok(address)) = members.address(server).map(str::parse) else {
            let message = format!("server {server} has no valid address");
            return Err(CorruptState::Contradiction(message));
        };
        added.insert(server, address);
    }
    Ok(config.with_servers(servers.max(id + 1), &added))
}
