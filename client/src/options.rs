//! Options of a client, set by a program or taken from mcomp.cfg.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mcomp_config::Config;
pub use mcomp_config::{Checksum, TlsFiles};
use mcomp_net::Cancellation;
use mcomp_wire::{BLOCK_SIZE, Role, Space, limits};

use crate::Error;

/// Maximum of both timeouts. Much longer ones would overflow when they are added to the present
/// time.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Addresses of the servers, and how the client uses them.
///
/// ```
/// use mcomp_client::{Options, Space};
/// let space = Space::new(64 << 20, 2).unwrap();
/// let mut options = Options::new("demo", space, ["127.0.0.1:7401", "127.0.0.1:7402"]);
/// options.max_connections = 4;
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the cluster. Servers of another cluster reject the client.
    pub cluster: String,
    /// Bytes per server, which must be those of the servers, and the number of `servers`.
    pub space: Space,
    /// `host:port` of each server, in the order of mcomp.cfg. One right address is enough, because
    /// the client asks for the others.
    pub servers: Vec<String>,
    /// Further addresses at which the client asks for the list if no server replies. Default: none.
    pub seeds: Vec<String>,
    /// Whether the client uses exactly `servers`, and never asks for the list. For tools that look
    /// at a process which may be no member. Default: false.
    pub has_fixed_servers: bool,
    /// Maximum time without progress of a request. Default: 5 s.
    pub timeout: Duration,
    /// Maximum time for opening a connection, at most `timeout`. Default: 2 s.
    pub connect_timeout: Duration,
    /// Maximum number of connections to one server. Further calls wait until one is free.
    /// Default: 64.
    pub max_connections: usize,
    /// Number of replicas of each block, as in the mcomp.cfg of the servers: 1, 3 or 5. Default: 1.
    pub replicas: u32,
    /// Whether to use the Unix sockets of servers on this machine, which are faster than TCP.
    /// Default: true.
    pub unix: bool,
    /// Whether to read the memory of servers on this machine directly, without a request. Default:
    /// true.
    pub segment: bool,
    /// Time for which a waiting thread polls its socket before it sleeps. Saves the cost of waking
    /// up, and keeps a core busy meanwhile. Default: zero.
    pub spin: Duration,
    /// Whether the contents of requests and replies carry a CRC-32. Default: on connections to
    /// other machines.
    pub checksum: Checksum,
    /// Role of this client, which determines what it may do. Default: [`Role::Client`].
    pub role: Role,
    /// File with the keys of the cluster, for authentication. With it, the client rejects servers
    /// without keys. Default: none.
    pub secret_file: Option<PathBuf>,
    /// Certificates, for encrypted connections. Needs the feature `tls`. Default: none.
    pub tls: Option<TlsFiles>,
    /// User id of the servers on this machine. They may also belong to root, to the user of this
    /// process, or to the owner of the server's segment. The client does not speak to processes of
    /// other users. Default: none.
    pub server_user: Option<u32>,
    /// Name of a pager through which all memory is mapped, also that of servers on this machine.
    /// Programs with different names behave like programs of different machines. Default:
    /// `$MCOMP_PAGER`, or none.
    pub pager: Option<String>,
    /// The command `mcomp`, which runs the pager of a job. Default: `$MCOMP_PROGRAM`, or `mcomp` on
    /// the `PATH`.
    pub pager_program: PathBuf,
    /// Limit for the cache of a pager that this client starts. It never takes more than half of the
    /// free memory. Default: none.
    pub cache_bytes: Option<u64>,
    /// Time after which an access to mapped memory that still waits for its page is a SIGBUS.
    /// Default: none.
    pub wait_max: Option<Duration>,
    /// Tag of all mappings, for [`Cluster::is_mapped`](crate::Cluster::is_mapped). The child of a
    /// fork keeps it. Default: 0, none.
    pub mapping_tag: u64,
    /// Ids of the users that servers let map their segments in place. Default: none.
    pub mapping_users: Vec<u32>,
    /// Cancels calls that wait; see [`Cancellation`]. They end within 200 ms with
    /// [`Error::Cancelled`]. Default: never.
    pub cancellation: Cancellation,
}

impl Options {
    /// Creates options with the default of each further field.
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
            has_fixed_servers: false,
            timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            max_connections: 64,
            replicas: 1,
            unix: true,
            segment: true,
            spin: Duration::ZERO,
            checksum: Checksum::Auto,
            role: Role::Client,
            secret_file: None,
            tls: None,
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

    /// Takes the options from mcomp.cfg.
    pub fn from_config(config: &Config) -> Options {
        let space = Space::new(config.k(), config.n())
            .expect("a checked configuration has a space that fits");
        let client = config.client();
        Options {
            seeds: config.seeds().iter().map(ToString::to_string).collect(),
            timeout: client.timeout,
            connect_timeout: client.connect_timeout,
            max_connections: client.max_connections as usize,
            replicas: config.replicas(),
            unix: client.unix,
            segment: client.segment,
            spin: config.spin().client,
            checksum: client.checksum,
            secret_file: config.secret_file().map(Path::to_path_buf),
            tls: config.tls().cloned(),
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
