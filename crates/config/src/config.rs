//! The checked configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::endpoint::HostPort;
use crate::error::ConfigError;
use crate::origin::EffectiveValue;
use crate::ownership::{PassReason, PassedFile};
use crate::scalar::Scalar;
use crate::store::StoreEndpoint;

/// A checked configuration.
///
/// - `k` is a positive multiple of 4 KiB, and `n * k` is at most 2^60.
/// - `n` is 1 to 256 and equals the number of servers; `snapshot.master` is below it.
/// - No two processes share an endpoint, except a loopback one for HTTP on different machines.
/// - If snapshots are scheduled, all servers have a snapshot process.
/// - Either all TLS files are set, or none.
/// - The name has 1 to 40 characters of `a-z`, `0-9`, `_` and `-`.
/// - All durations are positive and at most a year, so they can be added to the present time.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) path: PathBuf,
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) k: u64,
    pub(crate) replicas: u32,
    pub(crate) servers: Vec<ServerEntry>,
    pub(crate) snapshot: SnapshotConfig,
    pub(crate) metadata: MetadataConfig,
    pub(crate) limits: LimitsConfig,
    pub(crate) client: ClientConfig,
    pub(crate) mapping: MappingConfig,
    pub(crate) spin: Spin,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) server_user: Option<u32>,
    pub(crate) log_level: &'static str,
    pub(crate) op_log: Option<PathBuf>,
    pub(crate) slow_request: Option<Duration>,
    pub(crate) shown: Vec<EffectiveValue>,
    pub(crate) passed: Vec<PassedFile>,
    /// Values of the file itself, as they were typed.
    pub(crate) typed: BTreeMap<&'static str, Scalar>,
    pub(crate) is_bundle: bool,
    pub(crate) seeds: Vec<HostPort>,
}

/// Addresses of a server and of the snapshot process on its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerEntry {
    /// Address of the memory server.
    pub address: HostPort,
    /// Address of the snapshot process. Optional if snapshots are not scheduled.
    pub snapshot: Option<HostPort>,
    /// Address of the HTTP endpoint for monitors, if any.
    pub http: Option<HostPort>,
    /// Address of the HTTP endpoint of the snapshot process, if any.
    pub snapshot_http: Option<HostPort>,
    /// Name of the machines that may fail together with this one. By default,
    /// [`HostPort::default_zone`].
    pub zone: String,
}

/// Settings of snapshots.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotConfig {
    /// Server whose snapshot process is the master.
    pub master: u32,
    /// Time between scheduled snapshots; `None` for snapshots on request only.
    pub every: Option<Duration>,
    /// Absolute path of the folder for snapshots. It need not exist yet.
    pub dir: PathBuf,
    /// Number of scheduled snapshots that are kept, at least 1.
    pub keep: u32,
    /// Maximum number of files in a chain of scheduled snapshots; 1 makes all of them full.
    pub full_every: u32,
    /// Compression level of zstd; 0 for no compression.
    pub level: i32,
    /// Maximum duration of the hold during a cut.
    pub hold_max: Duration,
    /// Maximum duration of a snapshot. A longer one is aborted.
    pub time_limit: Duration,
    /// Second place for snapshots: the absolute path of a folder, or `s3://BUCKET/PREFIX`.
    pub backup: Option<PathBuf>,
    /// Address of the object store; `None` for that of `$AWS_ENDPOINT_URL`, or Amazon's.
    pub s3_endpoint: Option<StoreEndpoint>,
    /// Region of the bucket; `None` for that of `$AWS_REGION`.
    pub s3_region: Option<String>,
    /// Whether the master restores the newest snapshot when memory is lost.
    pub restore_on_loss: bool,
}

impl SnapshotConfig {
    /// Whether the snapshot processes have work without a request: a schedule, or copies that were
    /// missed.
    pub fn needs_processes(&self) -> bool {
        self.every.is_some() || self.backup.is_some()
    }
}

/// Settings of the metadata.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MetadataConfig {
    /// Absolute path of the folder for the Raft log. It need not exist yet.
    pub dir: PathBuf,
    /// Whether the obsolete key `metadata.quarantine` is set. It has no effect.
    pub has_quarantine: bool,
    /// Placement of allocations.
    pub placement: AllocationPolicy,
}

/// Placement of allocations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocationPolicy {
    /// Small gaps and low addresses first, so that large free ranges remain.
    Pack,
    /// The server with the most free memory.
    Spread,
}

/// Limits of a memory server for its clients.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LimitsConfig {
    /// Maximum number of connections. Further ones get BUSY.
    pub max_connections: u32,
    /// Maximum number of connections of one address, or of one local user; `None` for no such
    /// limit.
    pub max_connections_per_address: Option<u32>,
    /// Maximum duration of a handshake.
    pub handshake_timeout: Duration,
    /// Maximum time between the first and the last byte of a frame.
    pub frame_timeout: Duration,
    /// Maximum time that a reply waits for a client that does not read.
    pub write_timeout: Duration,
    /// Time for which the stored replies of a session are kept after its connection has broken.
    pub retry_window: Duration,
    /// Maximum size of all large connection buffers together.
    pub buffer_budget_bytes: u64,
}

/// Settings of clients.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientConfig {
    /// Timeout of a request.
    pub timeout: Duration,
    /// Timeout of a connection attempt with its handshake.
    pub connect_timeout: Duration,
    /// Maximum number of connections of a client to one server.
    pub max_connections: u32,
    /// Whether to use the Unix socket of a server on the same machine.
    pub unix: bool,
    /// Whether to read the segment of a server on the same machine directly.
    pub segment: bool,
    /// Whether messages have a CRC-32.
    pub checksum: Checksum,
}

/// Time that a thread polls its socket before it sleeps. Zero means no polling.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Spin {
    /// In a server, for the next request.
    pub server: Duration,
    /// In a client, for a reply.
    pub client: Duration,
}

/// Memory that programs map.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MappingConfig {
    /// Time without an exchange after which a pager is silent.
    pub lease: Duration,
    /// Time without an exchange after which a server gives a pager up. A shorter time than the
    /// lease counts as the lease.
    pub give_up: Duration,
    /// Whether the writable blocks of such a pager have the bytes of their last write-back.
    /// Otherwise they are lost.
    pub accepts_loss: bool,
    /// Time after which a page fault that still waits ends its mapping.
    pub wait_max: Option<Duration>,
    /// Limit for the cache of a pager.
    pub cache_bytes: Option<u64>,
    /// Ids of the users that may map a segment in place, besides its owner.
    pub users: Vec<u32>,
}

/// Absolute paths of the TLS files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificates of the accepted authorities.
    pub ca: PathBuf,
    /// Certificate of this machine.
    pub cert: PathBuf,
    /// Private key of this machine.
    pub key: PathBuf,
}

/// Whether messages have a CRC-32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// Only between machines.
    Auto,
    /// Always.
    On,
    /// Never.
    Off,
}

impl Config {
    /// Path of the file, as it was found.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Absolute path of the folder in which relative paths begin: that of the file, or that of
    /// `--base-dir`.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The absolute values of `--config` and `--base-dir` that give this configuration in any
    /// folder.
    pub fn location(&self) -> (PathBuf, Option<PathBuf>) {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = absolute(self.path());
        let folder = absolute(self.folder());
        let base_dir = (file.parent() != Some(&folder)).then_some(folder);
        (file, base_dir)
    }

    /// Whether the file is a bundle, which contains its secret and its TLS files.
    pub fn is_bundle(&self) -> bool {
        self.is_bundle
    }

    /// Name of the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Bytes that each server contributes.
    pub fn k(&self) -> u64 {
        self.k
    }

    /// Number of servers. Their ids are 0 to n - 1.
    pub fn n(&self) -> u32 {
        u32::try_from(self.servers.len()).expect("n is at most 256")
    }

    /// Size of the address space in bytes, n * k.
    pub fn space(&self) -> u64 {
        u64::from(self.n()) * self.k
    }

    /// Number of replicas of each block.
    pub fn replicas(&self) -> u32 {
        self.replicas
    }

    /// The servers by id.
    pub fn servers(&self) -> &[ServerEntry] {
        &self.servers
    }

    /// Returns the server with this id, or an error for an unknown id.
    pub fn server(&self, id: u32) -> Result<&ServerEntry, ConfigError> {
        self.servers
            .get(id as usize)
            .ok_or_else(|| ConfigError::NoSuchServer {
                path: self.path.clone(),
                id,
                n: self.n(),
            })
    }

    /// Returns the configuration with `n` servers, because mcomp.cfg may have fewer or more than
    /// the cluster. `addresses` has the addresses of the servers that it does not list, by id.
    ///
    /// # Panics
    /// If `n` is 0, or if the address of a server is missing.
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

    /// The same with the servers of a later version of its file.
    #[must_use]
    pub fn with_servers_of(&self, later: &Config) -> Config {
        Config {
            servers: later.servers.clone(),
            ..self.clone()
        }
    }

    /// The same with the servers of the cluster's records. The master is server 0 if its server is
    /// not among them.
    ///
    /// # Panics
    /// If there are no servers.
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

    /// Settings of snapshots.
    pub fn snapshot(&self) -> &SnapshotConfig {
        &self.snapshot
    }

    /// Settings of the metadata.
    pub fn metadata(&self) -> &MetadataConfig {
        &self.metadata
    }

    /// Absolute path of the file with the metadata of server `id`.
    pub fn metadata_file(&self, id: u32) -> PathBuf {
        self.metadata.dir.join(format!("{}.{id}.redb", self.name))
    }

    /// Absolute path of the file in which a stopped server of replicated memory leaves the results
    /// of its last operations.
    pub fn history_file(&self, id: u32) -> PathBuf {
        self.metadata_file(id).with_extension("history")
    }

    /// Limits of a memory server for its clients.
    pub fn limits(&self) -> &LimitsConfig {
        &self.limits
    }

    /// Settings of clients.
    pub fn client(&self) -> &ClientConfig {
        &self.client
    }

    /// Settings of pagers.
    pub fn mapping(&self) -> &MappingConfig {
        &self.mapping
    }

    /// Polling times.
    pub fn spin(&self) -> Spin {
        self.spin
    }

    /// Absolute path of the file with the secret keys, if clients must authenticate.
    pub fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// TLS files, if connections over TCP use TLS.
    pub fn tls(&self) -> Option<&TlsFiles> {
        self.tls.as_ref()
    }

    /// User id of the servers, if mcomp.cfg names it.
    pub fn server_user(&self) -> Option<u32> {
        self.server_user
    }

    /// Duration from which a server logs a data request as slow, if any.
    pub fn slow_request(&self) -> Option<Duration> {
        self.slow_request
    }

    /// Least severe events that servers, snapshot processes and gateways log, such as `warn`.
    pub fn log_level(&self) -> &'static str {
        self.log_level
    }

    /// Absolute path of the operation log of server `id`, if any. The id is appended to the
    /// configured path, because mcomp.cfg is the same for all servers.
    pub fn op_log(&self, id: u32) -> Option<PathBuf> {
        let mut path = self.op_log.clone()?.into_os_string();
        path.push(format!(".{id}"));
        Some(path.into())
    }

    /// Files that the search has found before this one, and does not trust. The user may have meant
    /// one of them.
    pub fn distrusted(&self) -> impl Iterator<Item = &PassedFile> {
        self.passed
            .iter()
            .filter(|file| file.reason != PassReason::ClosedFolder)
    }

    /// All effective values with their origins, in the order of the file.
    pub fn shown(&self) -> &[EffectiveValue] {
        &self.shown
    }
}
