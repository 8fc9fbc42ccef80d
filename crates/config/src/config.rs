//! The validated configuration, with one struct for each section of mcomp.cfg.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::endpoint::HostPort;
use crate::error::ConfigError;
use crate::origin::EffectiveValue;
use crate::ownership::{SkipReason, SkippedFile};
use crate::scalar::Scalar;
use crate::scratch::is_scratch_name;
use crate::store::StoreEndpoint;

/// A validated cluster configuration. Parsing guarantees that:
///
/// - `k`, the memory per server, is a positive multiple of 4 KiB, and `n * k` is at most 2^60.
/// - `n` is between 1 and 256 and equals the number of servers, and `snapshot.master` is less than
///   `n`.
/// - No two processes share an endpoint, except for loopback HTTP endpoints on different machines.
/// - If snapshots are scheduled, every server has a snapshot process.
/// - The cluster name consists of 1 to 40 characters from `a-z`, `0-9`, `_` and `-`.
/// - All timeouts and intervals are positive and at most a year, so adding one to the current time
///   can't overflow.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) path: PathBuf,
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) k: u64,
    pub(crate) replicas: u32,
    pub(crate) is_on_demand: bool,
    pub(crate) servers: Vec<ServerEntry>,
    pub(crate) snapshot: SnapshotConfig,
    pub(crate) metadata: MetadataConfig,
    pub(crate) limits: LimitsConfig,
    pub(crate) client: ClientConfig,
    pub(crate) mapping: MappingConfig,
    pub(crate) spin: Spin,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) encrypt: bool,
    pub(crate) server_user: Option<u32>,
    pub(crate) log_level: &'static str,
    pub(crate) op_log: Option<PathBuf>,
    pub(crate) slow_request: Option<Duration>,
    pub(crate) shown: Vec<EffectiveValue>,
    pub(crate) skipped: Vec<SkippedFile>,
    /// The values as written in the file, without defaults or overrides.
    pub(crate) file_values: BTreeMap<&'static str, Scalar>,
    pub(crate) is_bundle: bool,
    pub(crate) seeds: Vec<HostPort>,
}

/// One `[[server]]` entry: the addresses of a memory server and of the snapshot process on its
/// machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerEntry {
    /// Address of the memory server.
    pub address: HostPort,
    /// Address of the snapshot process. Required only if snapshots are scheduled.
    pub snapshot: Option<HostPort>,
    /// Address on which the memory server serves metrics and health checks over HTTP, if any.
    pub http: Option<HostPort>,
    /// Address on which the snapshot process serves metrics and health checks over HTTP, if any.
    pub snapshot_http: Option<HostPort>,
    /// The server's failure domain, such as its rack. Defaults to [`HostPort::default_zone`].
    pub zone: String,
}

/// The `[snapshot]` section of mcomp.cfg.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotConfig {
    /// ID of the server whose snapshot process is the master, which coordinates each snapshot and
    /// writes the file.
    pub master: u32,
    /// Interval between scheduled snapshots, or `None` to take snapshots only on request.
    pub every: Option<Duration>,
    /// Absolute path of the snapshot folder, which might not exist yet.
    pub dir: PathBuf,
    /// How many scheduled snapshots to keep, at least 1.
    pub keep: u32,
    /// Maximum length of a chain of scheduled snapshots, counting the full snapshot and the
    /// incremental ones that build on it. With 1, every snapshot is full.
    pub full_every: u32,
    /// The zstd compression level, or 0 for no compression.
    pub level: i32,
    /// How long the servers can withhold replies while they all switch to a new snapshot. After
    /// this time they abort the snapshot and resume.
    pub hold_max: Duration,
    /// A snapshot that makes no progress for this long is aborted.
    pub time_limit: Duration,
    /// Where to store a second copy of each snapshot: an absolute folder path, or
    /// `s3://BUCKET/PREFIX`.
    pub backup: Option<PathBuf>,
    /// URL of the S3-compatible object store. If `None`, we use `$AWS_ENDPOINT_URL`, or else Amazon
    /// S3.
    pub s3_endpoint: Option<StoreEndpoint>,
    /// The bucket's region. If `None`, we use `$AWS_REGION`.
    pub s3_region: Option<String>,
    /// Whether to restore the newest snapshot automatically when the servers have lost their
    /// memory, for example in a reboot.
    pub restore_on_loss: bool,
    /// Absolute path of a key that only signs and authenticates snapshot files. If `None`, the node
    /// key in the cluster's secret does that.
    pub key_file: Option<PathBuf>,
}

impl SnapshotConfig {
    /// Whether the snapshot processes need to run even if nobody requests a snapshot, either to
    /// follow the schedule or to catch up on missed backup copies.
    pub fn needs_processes(&self) -> bool {
        self.every.is_some() || self.backup.is_some()
    }
}

/// The `[metadata]` section of mcomp.cfg.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MetadataConfig {
    /// Absolute path of the folder for the Raft log, which might not exist yet.
    pub dir: PathBuf,
    /// Where new allocations are placed.
    pub placement: AllocationPolicy,
}

/// How the cluster chooses the address of a new allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocationPolicy {
    /// Fill small gaps and low addresses first, which preserves large free ranges.
    Pack,
    /// Use the server with the most free memory.
    Spread,
}

/// The `[limits]` section of mcomp.cfg: the limits that a memory server imposes on its clients.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LimitsConfig {
    /// Maximum number of client connections. Additional connections are rejected with BUSY.
    /// `None` means as many as the system's limits allow.
    pub max_connections: Option<u32>,
    /// Maximum number of connections from one IP address, or from one local user over Unix sockets.
    /// `None` means no separate limit.
    pub max_connections_per_address: Option<u32>,
    /// How long a new connection has to complete its handshake.
    pub handshake_timeout: Duration,
    /// How long a client has to finish sending a frame once its first byte has arrived.
    pub frame_timeout: Duration,
    /// How long the server waits to send a reply to a client that isn't reading.
    pub write_timeout: Duration,
    /// How long the server keeps a disconnected client's cached replies, which it needs to
    /// deduplicate retries.
    pub retry_window: Duration,
    /// Maximum total size of the large buffers of all connections.
    pub buffer_budget_bytes: u64,
}

/// The `[client]` section of mcomp.cfg.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientConfig {
    /// How long a program's call waits for a server that is away or makes no progress.
    pub timeout: Duration,
    /// The same for mcomp's own commands and processes, which report an outage instead of sitting
    /// it out. It equals `timeout` if that key is set, and has a shorter default.
    pub command_timeout: Duration,
    /// Whether those two are defaults, because nobody has set a timeout.
    pub has_default_timeout: bool,
    /// Timeout for establishing a connection, including the handshake.
    pub connect_timeout: Duration,
    /// Maximum number of connections that one client opens to each server.
    pub max_connections: u32,
    /// Whether to connect to servers on the same machine through Unix sockets instead of TCP.
    pub unix: bool,
    /// Whether to read directly from the shared memory of servers on the same machine, instead of
    /// sending requests.
    pub segment: bool,
    /// When to protect messages with a CRC-32.
    pub checksum: Checksum,
}

/// The `[spin]` section of mcomp.cfg: how long a thread busy-polls its socket before it blocks.
/// Zero disables polling.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Spin {
    /// How long a server polls for the next request.
    pub server: Duration,
    /// How long a client polls for a reply.
    pub client: Duration,
}

/// The `[mapping]` section of mcomp.cfg: settings for memory-mapped access, and for the pagers that
/// cache mapped blocks on other machines.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MappingConfig {
    /// A pager's lease on its cached blocks expires if the server doesn't hear from it for this
    /// long.
    pub lease: Duration,
    /// A server permanently expels a pager that it hasn't heard from for this long. Values shorter
    /// than `lease` are raised to `lease`.
    pub give_up: Duration,
    /// What happens to the blocks that an expelled pager might have modified. If `true`, they
    /// revert to their last written-back contents. If `false`, reading them is an error.
    pub accepts_loss: bool,
    /// If a page fault is still unresolved after this long, the mapping is terminated and the
    /// program gets SIGBUS. `None` means that it waits indefinitely.
    pub wait_max: Option<Duration>,
    /// Maximum size of a pager's cache, or `None` to limit it only by the machine's free memory.
    pub cache_bytes: Option<u64>,
    /// The UIDs, besides the server's own, whose programs are allowed to map a local server's
    /// shared memory directly.
    pub users: Vec<u32>,
}

/// When to protect messages with a CRC-32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// Only between different machines, and only if the client has no secret or has
    /// `security.encrypt = false`. Otherwise TLS already detects corruption.
    Auto,
    /// On all connections.
    On,
    /// Don't use a CRC on any connection.
    Off,
}

impl Config {
    /// Returns a copy in which mcomp's own commands wait for a reply as long as programs do. This
    /// is for unattended work, which nobody would run again after a timeout.
    #[must_use]
    pub fn with_program_timeout(&self) -> Config {
        self.with_timeout(self.client.timeout)
    }

    /// Returns a copy in which programs and commands wait only this long for a reply.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Config {
        let mut config = self.clone();
        config.client.timeout = timeout;
        config.client.command_timeout = timeout;
        config.client.has_default_timeout = false;
        config
    }

    /// The path from which the file was loaded, which can be relative.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The absolute path against which relative paths are resolved. This is `--base-dir` if given,
    /// and otherwise the folder that contains the file.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns absolute paths for `--config` and, if needed, `--base-dir` that load this same
    /// configuration from any working directory.
    pub fn location(&self) -> (PathBuf, Option<PathBuf>) {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = absolute(self.path());
        let folder = absolute(self.folder());
        let base_dir = (file.parent() != Some(&folder)).then_some(folder);
        (file, base_dir)
    }

    /// Whether the file is a bundle: a configuration with the secret embedded in it.
    pub fn is_bundle(&self) -> bool {
        self.is_bundle
    }

    /// Name of the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether `mcomp scratch` has started this cluster for a job. Such a cluster has a controller
    /// and fixed servers, and shares its machines' memory with the job's programs.
    pub fn is_scratch(&self) -> bool {
        is_scratch_name(&self.name)
    }

    /// The folder in which a job saves its results for the next run, if the user has given its
    /// scratch cluster one. Other scratch clusters have a temporary snapshot folder that is deleted
    /// with them. Always `None` for a permanent cluster.
    pub fn job_folder(&self) -> Option<&Path> {
        // Only snapshots that outlive the cluster and its secret need a key of their own.
        let saves = self.is_scratch() && self.snapshot.key_file.is_some();
        saves.then_some(&self.snapshot.dir)
    }

    /// The number of bytes of memory that each server contributes.
    pub fn k(&self) -> u64 {
        self.k
    }

    /// The number of servers. Their IDs range from 0 to n - 1.
    pub fn n(&self) -> u32 {
        u32::try_from(self.servers.len()).expect("n is at most 256")
    }

    /// The size of the cluster's address space in bytes, which is `n * k`.
    pub fn space(&self) -> u64 {
        u64::from(self.n()) * self.k
    }

    /// How many servers store a copy of each block: 1, 3 or 5.
    pub fn replicas(&self) -> u32 {
        self.replicas
    }

    /// Whether `k` is only a range of addresses, and the servers take memory as allocations need
    /// it. That is how a scratch cluster without a size runs.
    pub fn is_on_demand(&self) -> bool {
        self.is_on_demand
    }

    /// The servers, indexed by ID.
    pub fn servers(&self) -> &[ServerEntry] {
        &self.servers
    }

    /// Returns the server with this ID, or an error if there is none.
    pub fn server(&self, id: u32) -> Result<&ServerEntry, ConfigError> {
        self.servers
            .get(id as usize)
            .ok_or_else(|| ConfigError::NoSuchServer {
                path: self.path.clone(),
                id,
                n: self.n(),
            })
    }

    /// Returns a copy with exactly `n` servers, for when the running cluster has more or fewer
    /// servers than mcomp.cfg lists. `addresses` supplies the addresses of the unlisted servers, by
    /// ID.
    ///
    /// # Panics
    /// If `n` is 0, or if an unlisted server is missing from `addresses`.
    #[must_use]
    pub fn with_servers(&self, n: u32, addresses: &BTreeMap<u32, HostPort>) -> Config {
        assert!(n > 0, "a cluster has servers");
        let entry = |id: u32| match self.servers.get(id as usize) {
            Some(entry) => entry.clone(),
            None => {
                let address = addresses
                    .get(&id)
                    .unwrap_or_else(|| panic!("server {id} has no address"));
                let zone = address.default_zone();
                ServerEntry {
                    address: address.clone(),
                    snapshot: None,
                    http: None,
                    snapshot_http: None,
                    zone,
                }
            }
        };
        Config {
            servers: (0..n).map(entry).collect(),
            ..self.clone()
        }
    }

    /// Returns a copy that uses the server list of `later`, a newer version of the same file.
    #[must_use]
    pub fn with_servers_of(&self, later: &Config) -> Config {
        Config {
            servers: later.servers.clone(),
            ..self.clone()
        }
    }

    /// Returns a copy that uses the server list reported by the cluster itself. If the configured
    /// snapshot master isn't in that list, server 0 becomes the master.
    ///
    /// # Panics
    /// If `servers` is empty.
    #[must_use]
    pub fn with_server_list(&self, servers: Vec<ServerEntry>) -> Config {
        assert!(!servers.is_empty(), "a cluster has servers");
        let master = if (self.snapshot.master as usize) < servers.len() {
            self.snapshot.master
        } else {
            0
        };
        Config {
            servers,
            snapshot: SnapshotConfig {
                master,
                ..self.snapshot.clone()
            },
            ..self.clone()
        }
    }

    /// The `[snapshot]` section.
    pub fn snapshot(&self) -> &SnapshotConfig {
        &self.snapshot
    }

    /// The `[metadata]` section.
    pub fn metadata(&self) -> &MetadataConfig {
        &self.metadata
    }

    /// Absolute path of the database file in which server `id` stores its Raft log and metadata.
    pub fn metadata_file(&self, id: u32) -> PathBuf {
        self.metadata.dir.join(format!("{}.{id}.redb", self.name))
    }

    /// Absolute path of the file in which a server of a replicated cluster saves the results of
    /// recent operations when it shuts down.
    pub fn history_file(&self, id: u32) -> PathBuf {
        self.metadata_file(id).with_extension("history")
    }

    /// The `[limits]` section.
    pub fn limits(&self) -> &LimitsConfig {
        &self.limits
    }

    /// The `[client]` section.
    pub fn client(&self) -> &ClientConfig {
        &self.client
    }

    /// The `[mapping]` section.
    pub fn mapping(&self) -> &MappingConfig {
        &self.mapping
    }

    /// The `[spin]` section, which configures busy polling.
    pub fn spin(&self) -> Spin {
        self.spin
    }

    /// Absolute path of the file with the cluster's secret keys, or `None` if authentication is
    /// disabled.
    pub fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// Whether this process requires TCP connections to stay encrypted after the TLS handshake. A
    /// connection switches to plaintext only if this is `false` on both sides. Without a secret
    /// there is no TLS, and this has no effect.
    pub fn encrypt(&self) -> bool {
        self.encrypt
    }

    /// The UID that the servers run as, if `security.server_user` is set.
    pub fn server_user(&self) -> Option<u32> {
        self.server_user
    }

    /// Servers log data requests that take at least this long. `None` disables that log.
    pub fn slow_request(&self) -> Option<Duration> {
        self.slow_request
    }

    /// The minimum log level for servers, snapshot processes and gateways, such as `warn`.
    pub fn log_level(&self) -> &'static str {
        self.log_level
    }

    /// Absolute path of server `id`'s operation log, if that log is enabled. We append the ID to
    /// the configured path, because all servers share the same mcomp.cfg.
    pub fn op_log(&self, id: u32) -> Option<PathBuf> {
        let mut path = self.op_log.clone()?.into_os_string();
        path.push(format!(".{id}"));
        Some(path.into())
    }

    /// The files that the search found before this one, but skipped because another user could
    /// control them. The user might have intended one of those instead.
    pub fn distrusted(&self) -> impl Iterator<Item = &SkippedFile> {
        self.skipped
            .iter()
            .filter(|file| file.reason != SkipReason::ClosedFolder)
    }

    /// All effective values with their origins, as `mcomp config show` prints them.
    pub fn shown(&self) -> &[EffectiveValue] {
        &self.shown
    }
}
