//! Errors that prevent a server from starting.

use std::io;
use std::path::PathBuf;

use mcomp_config::{Config, format_size};
use mcomp_meta::CorruptState;
use mcomp_net::auth::SecretError;
use mcomp_net::{Endpoint, ListenError};
use mcomp_shm::ShmError;
use mcomp_wire::versions::VersionRange;

/// An error that prevents a server from starting. A failed start leaves no threads or newly created
/// segment behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// mcomp.cfg doesn't list a server with this ID.
    #[error("server {id} does not exist: mcomp.cfg has servers 0 to {last}")]
    NoSuchServer {
        /// The requested server ID.
        id: u32,
        /// The highest server ID in mcomp.cfg.
        last: u32,
    },
    /// The shared memory segment can't be opened or created.
    #[error(transparent)]
    Segment(#[from] ShmError),
    /// The segment exceeds the free memory or the file size limit.
    #[error("{cause}{advice}")]
    TooLarge {
        /// The error that names the limit.
        cause: Box<StartError>,
        /// How the user can make the segment smaller, if at all.
        advice: &'static str,
    },
    /// Another process is already serving this server's shared memory segment.
    #[error(
        "server {id} is already running as process {pid}, which serves {path}: to restart it, \
         stop it with `kill {pid}`, wait for it to exit, and try again; its memory is kept; if \
         it is frozen, resume it with `kill -CONT {pid}`; if `mcomp up` has started it, run \
         `mcomp up --restart {id}` instead",
        path = path.display()
    )]
    AlreadyRunning {
        /// The server's ID.
        id: u32,
        /// The path of the shared memory segment.
        path: PathBuf,
        /// The ID of the process that is serving the segment.
        pid: u32,
    },
    /// The server cannot listen on its address.
    #[error(
        "server {id} cannot listen on {endpoint}: {source}{}",
        mcomp_net::listen_advice(source)
    )]
    Listen {
        /// The server's ID.
        id: u32,
        /// The address that the server tried to listen on.
        endpoint: Endpoint,
        /// The underlying operating system error.
        source: io::Error,
    },
    /// The segment would exceed this process's file size limit.
    #[error(
        "the segment needs a file of {needed} ({needed_bytes} bytes), and this process may create \
         files up to {limit} ({limit_bytes} bytes): raise the limit on file sizes \
         (`ulimit -f unlimited`, LimitFSIZE= of a service)",
        needed = format_size(*needed_bytes), limit = format_size(*limit_bytes)
    )]
    FileSize {
        /// The size of the segment's file, including the space reserved for snapshots.
        needed_bytes: u64,
        /// The process's file size limit (`RLIMIT_FSIZE`).
        limit_bytes: u64,
    },
    /// The operation log cannot be opened.
    #[error("the operation log {path} cannot be opened: {source}", path = path.display())]
    OpLog {
        /// The path of the operation log.
        path: PathBuf,
        /// The underlying operating system error.
        source: io::Error,
    },
    /// The metadata on disk can't be read.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The cluster's secret can't be loaded.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The secret is an export that lacks a key which this process needs.
    #[error("the secret {path} has no key for the role {role}: copy the whole secret")]
    MissingKey {
        /// Path of the secret file.
        path: PathBuf,
        /// The first role without a key.
        role: mcomp_wire::Role,
    },
    /// The server would be reachable from other machines, but has no secret to authenticate clients
    /// with.
    #[error(
        "server {id} listens on {address}, which is not a loopback address, and there is no \
         secret: every client that reaches it could read and change the memory. Make one with \
         `mcomp secret create`, and name it in mcomp.cfg on every machine: [security] secret_file \
         = \"mcomp.secret\""
    )]
    Exposed {
        /// The server's ID.
        id: u32,
        /// The non-loopback address.
        address: String,
    },
    /// The HTTP metrics endpoint would be reachable from other machines, but the server has no
    /// secret configured.
    #[error(
        "server {id} answers HTTP on {address}, which is not a loopback address, and there is no \
         secret: every client that reaches it could read the metrics. Write http = \
         \"127.0.0.1:PORT\", or make a secret with `mcomp secret create`"
    )]
    ExposedHttp {
        /// The server's ID.
        id: u32,
        /// The non-loopback HTTP address.
        address: String,
    },
    /// The home pager can't open its socket or start its threads.
    #[error("cannot start the pager for programs that map the memory: {0}")]
    Pager(io::Error),
    /// A thread cannot be started.
    #[error("a thread cannot be started: {0}")]
    Thread(io::Error),
}

impl StartError {
    /// Converts the failure of server `id` to listen on `endpoint`.
    pub(crate) fn listen(id: u32, endpoint: &Endpoint, error: ListenError) -> StartError {
        match error {
            ListenError::Exposed => StartError::Exposed {
                id,
                address: endpoint.to_string(),
            },
            ListenError::Io(source) => StartError::Listen {
                id,
                endpoint: endpoint.clone(),
                source,
            },
        }
    }
}

/// An error in opening or reading a server's on-disk copy of the cluster metadata.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The database that stores the metadata reported an error.
    #[error("the metadata in {path} cannot be read or written: {source}", path = path.display())]
    Store {
        /// The path of the metadata database.
        path: PathBuf,
        /// The underlying database error.
        source: redb::Error,
    },
    /// The database file is physically damaged: it doesn't contain the bytes that were written.
    #[error(
        "{path} is damaged: {source}; move it away and start the server again: if most of the \
         other servers still have their metadata, they send it to this one. Otherwise \
         `mcomp member recover` continues with the best log that is left",
        path = path.display()
    )]
    Damaged {
        /// The path of the metadata database.
        path: PathBuf,
        /// The underlying database error.
        source: redb::Error,
    },
    /// The metadata folder, or a file in it, can't be accessed.
    #[error(
        "{path} is needed for the metadata, but cannot be used: {source}; repair that, or choose \
         another folder with `dir` in [metadata]",
        path = path.display()
    )]
    Folder {
        /// The path of that folder or file.
        path: PathBuf,
        /// The underlying operating system error.
        source: io::Error,
    },
    /// The stored metadata is inconsistent with itself or with the configuration.
    #[error("{path}: {source}", path = path.display())]
    Corrupt {
        /// The path of the metadata database.
        path: PathBuf,
        /// The inconsistency that was found.
        source: CorruptState,
    },
    /// This build doesn't support the format version that the cluster currently uses.
    #[error(
        "the cluster has version {active}, and this release runs only {versions}: {}",
        version_remedy(*active, *versions)
    )]
    Version {
        /// The cluster's active version.
        active: u16,
        /// The cluster versions that this build supports.
        versions: VersionRange,
    },
    /// The server at this address used to have a different ID, and its memory still exists under
    /// that ID.
    #[error(
        "{address} is server {id} in mcomp.cfg, and was server {former} before: put the servers \
         back into their order, or discard the memory of server {former} on this machine with \
         `mcomp purge {former}`"
    )]
    OtherServer {
        /// The server's ID according to mcomp.cfg.
        id: u32,
        /// The ID that the server was previously started with.
        former: u32,
        /// The server's address.
        address: String,
    },
    /// The metadata database and the server's memory belong to different clusters.
    #[error(
        "{path} belongs to another cluster than the memory of this server: start with the \
         mcomp.cfg of that cluster, or delete the memory with `mcomp purge`",
        path = path.display()
    )]
    OtherCluster {
        /// The path of the metadata database.
        path: PathBuf,
    },
    /// The metadata database was copied from a server that is still running at another address, for
    /// example by cloning its machine.
    #[error(
        "{path} is a copy of the metadata of the server that runs at {address}: to move that \
         server here, run `mcomp purge` on this machine first",
        path = path.display()
    )]
    Copy {
        /// The path of the metadata database.
        path: PathBuf,
        /// The address where the original server is running.
        address: String,
    },
    /// The configured metadata database doesn't exist, but the one that belongs to the server's
    /// memory was found in another folder.
    #[error(
        "there is no {path}, and the metadata of the existing memory is in {found}: start with the \
         previous mcomp.cfg, or move that file here, with its .journal; or delete the memory with \
         `mcomp purge`",
        path = path.display(), found = found.display()
    )]
    Elsewhere {
        /// The database path according to mcomp.cfg.
        path: PathBuf,
        /// The path of the database that belongs to the existing memory.
        found: PathBuf,
    },
}

impl StartError {
    /// Adds [`size_advice`] if a smaller segment would have avoided this error.
    pub(crate) fn with_size_advice(self, config: &Config) -> StartError {
        match self {
            StartError::FileSize { .. } | StartError::Segment(ShmError::Full { .. }) => {
                StartError::TooLarge {
                    cause: Box::new(self),
                    advice: size_advice(config),
                }
            }
            other => other,
        }
    }
}

/// Returns the end of an error message, which says how to make this cluster's segments smaller. A
/// job has no mcomp.cfg to edit, and without a size it only takes the memory that it uses.
pub(crate) fn size_advice(config: &Config) -> &'static str {
    if config.is_on_demand() {
        ""
    } else if config.is_scratch() {
        "; or pass a smaller size= (--size)"
    } else {
        "; or choose a smaller k"
    }
}

fn version_remedy(active: u16, versions: VersionRange) -> &'static str {
    if active > versions.max {
        "install the release of the other servers, because `mcomp member upgrade` cannot be \
             undone"
    } else {
        "run the releases in between on all servers, each followed by `mcomp member upgrade`"
    }
}
