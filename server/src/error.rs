//! Errors that keep a server from starting.

use std::io;
use std::path::PathBuf;

use mcomp_config::format_size;
use mcomp_meta::CorruptState;
use mcomp_net::auth::SecretError;
use mcomp_net::tls::TlsError;
use mcomp_net::{Endpoint, ListenError};
use mcomp_shm::ShmError;
use mcomp_wire::versions::VersionRange;

/// Error that keeps a server from starting. Such a start leaves nothing behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The id is not in mcomp.cfg.
    #[error("server {id} does not exist: mcomp.cfg has servers 0 to {last}")]
    NoSuchServer {
        /// Requested id.
        id: u32,
        /// Highest id in mcomp.cfg.
        last: u32,
    },
    /// The segment cannot be opened or created.
    #[error(transparent)]
    Segment(#[from] ShmError),
    /// Another process serves the segment.
    #[error(
        "server {id} is already running as process {pid}, which serves {path}: to restart it, \
         stop it with `kill {pid}`, wait for it to exit, and try again; its memory is kept",
        path = path.display()
    )]
    AlreadyRunning {
        /// The server.
        id: u32,
        /// File of the segment.
        path: PathBuf,
        /// Process that serves it.
        pid: u32,
    },
    /// The server cannot listen on its address.
    #[error(
        "server {id} cannot listen on {endpoint}: {source}{}",
        mcomp_net::listen_advice(source)
    )]
    Listen {
        /// The server.
        id: u32,
        /// The address.
        endpoint: Endpoint,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The segment is larger than the largest file that this process may create.
    #[error(
        "the segment needs a file of {needed} ({needed_bytes} bytes), and this process may create \
         files up to {limit} ({limit_bytes} bytes): raise the limit on file sizes \
         (`ulimit -f unlimited`, LimitFSIZE= of a service), or choose a smaller k",
        needed = format_size(*needed_bytes), limit = format_size(*limit_bytes)
    )]
    FileSize {
        /// Size of the segment with its shadow area.
        needed_bytes: u64,
        /// Limit of the process.
        limit_bytes: u64,
    },
    /// The operation log cannot be opened.
    #[error("the operation log {path} cannot be opened: {source}", path = path.display())]
    OpLog {
        /// File of the log.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The metadata cannot be read.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The secret cannot be read.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The certificates cannot be read.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Other machines could reach the server, and it has no secret to authenticate clients.
    #[error(
        "server {id} listens on {address}, which is not a loopback address, and there is no \
         secret: every client that reaches it could read and change the memory. Make one with \
         `mcomp secret create`, and name it in mcomp.cfg on every machine: [security] secret_file \
         = \"mcomp.secret\""
    )]
    Exposed {
        /// The server.
        id: u32,
        /// The address.
        address: String,
    },
    /// Other machines could read the metrics of the server, and it has no secret.
    #[error(
        "server {id} answers HTTP on {address}, which is not a loopback address, and there is no \
         secret: every client that reaches it could read the metrics. Write http = \
         \"127.0.0.1:PORT\", or make a secret with `mcomp secret create`"
    )]
    ExposedHttp {
        /// The server.
        id: u32,
        /// The address.
        address: String,
    },
    /// Programs cannot map the memory.
    #[error("the socket for programs that map the memory cannot be opened: {0}")]
    Pager(io::Error),
    /// A thread cannot be started.
    #[error("a thread cannot be started: {0}")]
    Thread(io::Error),
}

impl StartError {
    /// Error of server `id`, which does not listen on `endpoint`.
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

/// Error of the metadata on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The database reports an error.
    #[error("the metadata in {path} cannot be opened: {source}", path = path.display())]
    Store {
        /// File of the database.
        path: PathBuf,
        /// Error of the database.
        source: redb::Error,
    },
    /// The bytes of the file are not those that were written.
    #[error(
        "{path} is damaged: {source}; move it away and start the server again: if most of the \
         other servers still have their metadata, they send it to this one. Otherwise \
         `mcomp member recover` continues with the best log that is left",
        path = path.display()
    )]
    Damaged {
        /// File of the database.
        path: PathBuf,
        /// Error of the database.
        source: redb::Error,
    },
    /// The folder, or a file in it, cannot be used.
    #[error(
        "{path} is needed for the metadata, but cannot be used: {source}; repair that, or choose \
         another folder with `dir` in [metadata]",
        path = path.display()
    )]
    Folder {
        /// The folder or file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The contents of the file contradict each other or the configuration.
    #[error("{path}: {source}", path = path.display())]
    Corrupt {
        /// File of the database.
        path: PathBuf,
        /// The contradiction.
        source: CorruptState,
    },
    /// This build cannot run the active cluster version.
    #[error(
        "the cluster has version {active}, and this release runs only {versions}: {}",
        version_remedy(*active, *versions)
    )]
    Version {
        /// The active version.
        active: u16,
        /// The versions of this build.
        versions: VersionRange,
    },
    /// The server had another id before, which its memory has still.
    #[error(
        "{address} is server {id} in mcomp.cfg, and was server {former} before: put the servers \
         back into their order, or discard the memory of server {former} on this machine with \
         `mcomp purge {former}`"
    )]
    OtherServer {
        /// Id of the server.
        id: u32,
        /// Id with which it was started before.
        former: u32,
        /// Its address.
        address: String,
    },
    /// The file belongs to another cluster than the memory.
    #[error(
        "{path} belongs to another cluster than the memory of this server: start with the \
         mcomp.cfg of that cluster, or delete the memory with `mcomp purge`",
        path = path.display()
    )]
    OtherCluster {
        /// File of the database.
        path: PathBuf,
    },
    /// The log has another address for this server, and a process of it runs there.
    #[error(
        "{path} is a copy of the metadata of the server that runs at {address}: to move that \
         server here, run `mcomp purge` on this machine first",
        path = path.display()
    )]
    Copy {
        /// File of the database.
        path: PathBuf,
        /// The recorded address.
        address: String,
    },
    /// The file is missing, and the one that belongs to the memory is in another folder.
    #[error(
        "there is no {path}, and the metadata of the existing memory is in {found}: start with the \
         previous mcomp.cfg, or move that file here, with its .journal; or delete the memory with \
         `mcomp purge`",
        path = path.display(), found = found.display()
    )]
    Elsewhere {
        /// File that mcomp.cfg names.
        path: PathBuf,
        /// File that belongs to the memory.
        found: PathBuf,
    },
}

fn version_remedy(active: u16, versions: VersionRange) -> &'static str {
    if active > versions.max {
        "install the release of the other servers, because `mcomp member upgrade` cannot be \
             undone"
    } else {
        "run the releases in between on all servers, each followed by `mcomp member upgrade`"
    }
}
