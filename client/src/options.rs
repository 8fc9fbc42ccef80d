//! Client options, which a program sets directly or reads from mcomp.cfg.

use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::Duration;

pub use mcomp_config::Checksum;
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::{BLOCK_SIZE, Role, Space, limits};

use crate::Error;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Upper limit for `timeout` and `connect_timeout`. Much larger values would overflow when added to
/// the current time.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Addresses of the servers, and how the client uses them.
///
/// ```
/// use mcomp_client::{Cluster, Options};
///
/// let mut options = Options::from_env()?;
/// options.timeout = std::time::Duration::from_secs(300);
/// let cluster = Cluster::with_options(options)?;
/// # cluster.present_size()?;
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name. Servers that belong to a different cluster reject the client.
    pub cluster: String,
    /// The bytes per server, which must match the servers' own configuration, and the number of
    /// entries in `servers`.
    pub space: Space,
    /// The `host:port` of each server, in the order of mcomp.cfg. One correct address is enough,
    /// because the client asks that server for the others.
    pub servers: Vec<String>,
    /// Additional addresses to ask for the server list if none of the known servers replies.
    /// Default: none.
    pub seeds: Vec<String>,
    /// The mcomp.cfg or bundle that these options came from. If no server replies at any known
    /// address, we read it again for new addresses, because all servers might have moved while the
    /// program was idle. Default: none.
    pub config_file: Option<PathBuf>,
    /// The configuration that these options came from, which has the settings for snapshots.
    #[doc(hidden)]
    pub config: Option<Arc<Config>>,
    /// Whether to use exactly the addresses in `servers` and never fetch the server list. This is
    /// for tools that inspect a process which might not be a member of the cluster. Default: false.
    #[doc(hidden)]
    pub has_fixed_servers: bool,
    /// How long a call waits for a server that is away, busy or makes no progress. A large transfer
    /// can take longer in total. Default: 30 s, which covers a restart of the server. A scratch
    /// cluster's mcomp.cfg makes it 6 minutes, which covers a network outage.
    pub timeout: Duration,
    /// The initial value of `timeout`, unless mcomp.cfg has set it. As long as the two are equal, a
    /// write that a job's snapshot has paused waits for as long as that snapshot advances. Set this
    /// to `None` to apply even an unchanged `timeout` to such writes.
    pub default_timeout: Option<Duration>,
    /// Whether a call fails at once if its server is down or busy when it begins. This suits tools
    /// that report the state of a cluster. A call still waits for up to `timeout` if it is under
    /// way, or for a majority of replicas. Default: false.
    pub fail_fast: bool,
    /// How long opening a connection can take. It is capped at `timeout`. Default: 2 s.
    pub connect_timeout: Duration,
    /// Maximum number of connections to one server. Further calls wait until one is free.
    /// Default: 64.
    pub max_connections: usize,
    /// The number of replicas of each block: 1, 3 or 5. It must match the servers' mcomp.cfg.
    /// Default: 1.
    pub replicas: u32,
    /// Whether to use the Unix sockets of servers on this machine, which are faster than TCP.
    /// Default: true.
    pub unix: bool,
    /// Whether to read the memory of servers on this machine directly, without a request. Default:
    /// true.
    pub segment: bool,
    /// How long a thread busy-polls its socket for a reply before it sleeps. Polling avoids the
    /// wakeup latency, but keeps a core busy. Default: zero.
    pub spin: Duration,
    /// Whether the bodies of requests and replies carry a CRC-32. Default: only on unencrypted
    /// connections to other machines.
    pub checksum: Checksum,
    /// The client's role, which determines the requests that it is allowed to make. Default:
    /// [`Role::Client`].
    pub role: Role,
    /// The file that contains the cluster's authentication keys. If it is set, the client refuses
    /// servers that don't authenticate. The client follows changes of the file, so it needs no
    /// restart when the keys are rotated. Snapshots always use the file that mcomp.cfg names.
    /// Default: none.
    pub secret_file: Option<PathBuf>,
    /// Whether to insist on encrypting TCP connections. If this is false and a server has
    /// `security.encrypt = false` too, only the handshake is protected, and anyone on the network
    /// path can read or modify the traffic. Has no effect without a secret. Default: true.
    pub encrypt: bool,
    /// The user ID under which the servers on this machine run. The client also trusts local
    /// servers that run as root, as this process's user, or as the owner of the server's shared
    /// memory segment, and refuses all others. Default: none.
    pub server_user: Option<u32>,
    /// Routes all mappings through the pager process (the machine's cache of remote memory) with
    /// this name, even for servers on this machine. Programs that use different names behave as if
    /// they ran on different machines. Default: `$MCOMP_PAGER`, or none.
    pub pager: Option<String>,
    /// The `mcomp` executable that we run when a mapping needs a pager process. Default:
    /// `$MCOMP_PROGRAM`, or `mcomp` on the `PATH`.
    pub pager_program: PathBuf,
    /// Size limit for the cache of a pager process that this client starts. With or without a
    /// limit, the cache takes at most half of the machine's available memory. Default: none.
    pub cache_bytes: Option<u64>,
    /// How long an access to mapped memory can wait for its page before it raises SIGBUS. Default:
    /// no limit.
    pub wait_max: Option<Duration>,
    /// A number that is attached to all of this client's mappings, so that others can ask whether
    /// they still exist with [`Admin::is_mapped`](crate::admin::Admin::is_mapped). A forked child
    /// keeps the tag. Default: 0, which means no tag.
    #[doc(hidden)]
    pub mapping_tag: u64,
    /// The IDs of other users that the servers allow to map their shared memory segments directly.
    /// Default: none.
    pub mapping_users: Vec<u32>,
    /// Lets the program cancel blocked calls; see [`Cancellation`]. They return
    /// [`Error::Cancelled`] within 200 ms. Default: calls are never cancelled.
    pub cancellation: Cancellation,
}

impl Options {
    /// Creates options for a cluster, with defaults for all other fields.
    pub fn new<S: Into<String>>(
        cluster: impl Into<String>,
        space: Space,
        servers: impl IntoIterator<Item = S>,
    ) -> Options {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        Options {
            cluster: cluster.into(),
            space,
            servers: servers.into_iter().map(Into::into).collect(),
            seeds: Vec::new(),
            config_file: None,
            config: None,
            has_fixed_servers: false,
            timeout: DEFAULT_TIMEOUT,
            default_timeout: Some(DEFAULT_TIMEOUT),
            fail_fast: false,
            connect_timeout: Duration::from_secs(2),
            max_connections: 64,
            replicas: 1,
            unix: true,
            segment: true,
            spin: Duration::ZERO,
            checksum: Checksum::Auto,
            role: Role::Client,
            secret_file: None,
            encrypt: true,
            server_user: None,
            pager: variable("MCOMP_PAGER").map(|name| name.to_string_lossy().into_owned()),
            pager_program: variable("MCOMP_PROGRAM")
                .unwrap_or_else(|| "mcomp".into())
                .into(),
            cache_bytes: None,
            wait_max: None,
            mapping_tag: 0,
            mapping_users: Vec::new(),
            cancellation: Cancellation::default(),
        }
    }

    /// Creates options from a parsed mcomp.cfg.
    #[doc(hidden)]
    pub fn from_config(config: &Config) -> Options {
        let space = Space::new(config.k(), config.n())
            .expect("a checked configuration has a space that fits");
        let client = config.client();
        let config_file = if config.seeds().is_empty() {
            absolute(config.path()).ok()
        } else {
            None
        };
        Options {
            seeds: config.seeds().iter().map(ToString::to_string).collect(),
            config_file,
            config: Some(Arc::new(config.clone())),
            timeout: client.timeout,
            default_timeout: client.has_default_timeout.then_some(client.timeout),
            connect_timeout: client.connect_timeout,
            max_connections: client.max_connections as usize,
            replicas: config.replicas(),
            unix: client.unix,
            segment: client.segment,
            spin: config.spin().client,
            checksum: client.checksum,
            secret_file: config.secret_file().map(Path::to_path_buf),
            encrypt: config.encrypt(),
            server_user: config.server_user(),
            cache_bytes: config.mapping().cache_bytes,
            wait_max: config.mapping().wait_max,
            mapping_users: config.mapping().users.clone(),
            ..Options::new(
                config.name(),
                space,
                config
                    .servers()
                    .iter()
                    .map(|server| server.address.to_string()),
            )
        }
    }

    /// Creates the options of mcomp's own commands and processes from a parsed mcomp.cfg. They
    /// [fail fast](Options::fail_fast), and their default timeout is 5 s.
    #[doc(hidden)]
    pub fn for_command(config: &Config) -> Options {
        let client = config.client();
        Options {
            timeout: client.command_timeout,
            default_timeout: client.has_default_timeout.then_some(client.command_timeout),
            fail_fast: true,
            ..Options::from_config(config)
        }
    }

    /// Rejects contradictory options.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let listed = self.servers.len();
        let n = self.space.n();
        let problem = if listed != n as usize {
            format!("{listed} server addresses for {n} servers: list one address for each server")
        } else if n > limits::MAX_SERVERS {
            format!("{n} servers: a cluster has at most {}", limits::MAX_SERVERS)
        } else if self.cluster.is_empty() || self.cluster.len() > limits::MAX_CLUSTER_NAME {
            let max = limits::MAX_CLUSTER_NAME;
            format!(
                "the cluster name {:?} must have 1 to {max} bytes",
                self.cluster
            )
        } else if !self.space.k().is_multiple_of(BLOCK_SIZE) {
            format!(
                "{} bytes per server: use a multiple of {BLOCK_SIZE}",
                self.space.k()
            )
        } else if !matches!(self.replicas, 1 | 3 | 5) || self.replicas > n {
            format!(
                "{} replicas on {n} servers: use 1, 3 or 5 replicas, and at least as many servers",
                self.replicas
            )
        } else if self.max_connections == 0 {
            "max_connections is 0: use at least 1".to_owned()
        } else if [self.timeout, self.connect_timeout]
            .iter()
            .any(|time| time.is_zero() || *time > MAX_TIMEOUT)
        {
            let Options {
                timeout,
                connect_timeout,
                ..
            } = self;
            format!(
                "timeout is {timeout:?} and connect_timeout is {connect_timeout:?}: use more than \
                 zero and at most {MAX_TIMEOUT:?} for both"
            )
        } else {
            return Ok(());
        };
        Err(Error::Options(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_options_are_rejected_with_their_values() {
        let space = Space::new(4096, 2).unwrap();
        let good = Options::new("demo", space, ["a:1", "b:2"]);
        assert!(good.check().is_ok());
        let text = |options: Options| options.check().unwrap_err().to_string();
        assert!(
            text(Options {
                servers: vec!["a:1".into()],
                ..good.clone()
            })
            .contains("1 server addresses")
        );
        assert!(
            text(Options {
                cluster: String::new(),
                ..good.clone()
            })
            .contains("\"\"")
        );
        assert!(
            text(Options {
                max_connections: 0,
                ..good.clone()
            })
            .contains("max_connections")
        );
        assert!(
            text(Options {
                timeout: Duration::ZERO,
                ..good
            })
            .contains("timeout")
        );
    }
}
