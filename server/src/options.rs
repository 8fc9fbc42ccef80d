//! A server's options, including the callbacks through which it asks to be stopped or restarted.
//!
//! A server never exits the process itself, because it might be embedded in another program.
//! Callbacks must not block.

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

/// Options for starting one server.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// The server's ID, which is its zero-based position in mcomp.cfg.
    pub id: u32,
    /// The local address to listen on, if it differs from the address in mcomp.cfg that others
    /// connect to.
    pub listen: Option<SocketAddr>,
    /// The path of the operation log. Overrides the setting in mcomp.cfg.
    pub op_log: Option<PathBuf>,
    /// Whether this is a restart within a process that has already served the segment. If so, the
    /// server starts even if it can't open its HTTP monitoring endpoint.
    pub is_restart: bool,
    /// The cluster versions that the server accepts and advertises. Defaults to all that this build
    /// supports.
    pub versions: VersionRange,
    /// Listening sockets inherited from the previous server in this process. The server opens any
    /// that are missing.
    pub listeners: KeptListeners,
    /// Called when another process has replaced this server. If unset, the server keeps running but
    /// serves no clients.
    pub on_moved: Option<OnMoved>,
    /// Called when this server has been removed from the cluster and Raft no longer needs it. If
    /// unset, the server keeps running but serves no memory.
    pub on_removed: Option<OnRemoved>,
    /// Called when this server must restart because the cluster's size has changed. If unset, the
    /// server no longer takes part in the cluster.
    pub on_resized: Option<OnResized>,
    /// Called when an existing cluster wants to move its only server to this process. If unset, the
    /// server declines.
    pub on_invited: Option<OnInvited>,
    /// Whether this start was requested through [`OnInvited`]. If so, the server deletes its
    /// segment and its log, and waits to join the existing cluster instead of bootstrapping a new
    /// one.
    pub is_invited: bool,
}

/// A callback that must stop the server, because another process has replaced it. The argument is
/// that process's address. It can be called more than once.
pub type OnMoved = Callback<String>;

/// A callback that must stop the server and delete its segment and log, because it was removed from
/// the cluster. The argument is true if the server's own log records the removal, and false if it
/// missed the removal, for example because it was down. It can be called more than once.
pub type OnRemoved = Callback<bool>;

/// A callback that must restart the server with the same mcomp.cfg, because a server was added to
/// or removed from the cluster. It can be called more than once.
///
/// The number of servers and the placement of replicas are fixed while a server runs, and the next
/// start reads the new values from the log (`config_of_members`). Clients retry their requests, as
/// after any restart.
///
/// The callback is also called if the cluster is upgraded to a version that this server doesn't
/// support. The restart then fails with an error.
pub type OnResized = Callback<()>;

/// A callback that must restart the server with [`ServerOptions::is_invited`] set, so that it can
/// join an existing cluster. It can be called more than once.
pub type OnInvited = Callback<()>;

/// A function that the server calls with an argument of type `A`.
#[derive(Clone)]
pub struct Callback<A>(Arc<dyn Fn(A) + Send + Sync>);

impl<A> Callback<A> {
    /// Wraps a function as the callback.
    pub fn new(act: impl Fn(A) + Send + Sync + 'static) -> Callback<A> {
        Callback(Arc::new(act))
    }

    pub(crate) fn call(&self, argument: A) {
        (self.0)(argument);
    }
}

impl<A> fmt::Debug for Callback<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}

/// Returns `config` with its server list adjusted to match the metadata log. Servers that only the
/// log knows are added. Servers that only mcomp.cfg lists are dropped, except that we always keep
/// the IDs up to our own `id`.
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
