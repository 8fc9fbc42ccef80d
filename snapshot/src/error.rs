//! Errors of snapshots and restores, sorted by what the caller does next.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mcomp_net::auth::SecretError;
use mcomp_net::tls::TlsError;
use mcomp_net::{CallError, ConnectError};
use mcomp_wire::Status;

use crate::file::FileError;
use crate::stats::MAX_WAITING;

/// Name of this process in errors that it causes itself.
const THIS_PROCESS: &str = "the master's snapshot process";

/// Error of a snapshot or a restore.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// mcomp.cfg does not permit the request.
    #[error("{0}")]
    Config(String),
    /// The secret cannot be loaded.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The certificates cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A snapshot process cannot listen on its address.
    #[error(
        "snapshot process {id} cannot listen on {address}: {source}{}",
        mcomp_net::listen_advice(source)
    )]
    Listen {
        /// Id of its server.
        id: u32,
        /// The address.
        address: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// A thread cannot be started.
    #[error("cannot start a thread (ulimit -u, or a limit on tasks): {0}: try again later")]
    Thread(io::Error),
    /// A server or snapshot process does not respond. Nothing was changed.
    #[error("{name} is not available: {reason}")]
    Unavailable {
        /// Its name, with id and address.
        name: String,
        /// Description of the error.
        reason: String,
    },
    /// No process listens on the address of a snapshot process. Nothing was changed.
    #[error("snapshot process {id} ({address}) is not available: {reason}")]
    NotRunning {
        /// Id of its server.
        id: u32,
        /// The address.
        address: String,
        /// Description of the error.
        reason: String,
    },
    /// A server, a snapshot process or the master has rejected the request. Nothing was changed.
    #[error("{name} refused: {message}")]
    Rejected {
        /// Its name, with id and address.
        name: String,
        /// Reason as a status.
        status: Status,
        /// Reason as a sentence.
        message: String,
    },
    /// The peer has violated the protocol.
    #[error(
        "{name} sent an invalid reply: {reason}; check that all machines run the same version of \
         mcomp"
    )]
    Protocol {
        /// Its name, with id and address.
        name: String,
        /// Description of the error.
        reason: String,
    },
    /// Error of a snapshot file.
    #[error(transparent)]
    File(#[from] FileError),
    /// Error of the cluster. Nothing was changed.
    #[error(transparent)]
    Cluster(#[from] mcomp_client::Error),
    /// The memory of the snapshot does not fit into this cluster. Nothing was changed.
    #[error(
        "the snapshot has data up to byte {end}, but this cluster has only {space} bytes: \
         increase k or the number of servers"
    )]
    DoesNotFit {
        /// Address after the last byte that is not zero, or is poisoned.
        end: u64,
        /// Bytes of the cluster.
        space: u64,
    },
    /// An allocation of the snapshot does not fit into this cluster. Nothing was changed.
    #[error(
        "the snapshot has an allocation up to byte {end}, but this cluster has only {space} \
         bytes: increase k or the number of servers"
    )]
    NoRoom {
        /// Address after the last allocated byte.
        end: u64,
        /// Bytes of the cluster.
        space: u64,
    },
    /// A place may have a newer snapshot than those that were found. Nothing was changed.
    #[error(
        "the newest snapshot is not known: {reason}; try again when all places reply, or restore \
         the newest one that is available with --skip-unavailable"
    )]
    NewestUnknown {
        /// The places, with their errors.
        reason: String,
    },
    /// No snapshot can be called the newest one. Nothing was changed.
    #[error("{reason}")]
    NoLatest {
        /// Description of the error, with the solution.
        reason: String,
    },
    /// The snapshot has no names. Nothing was changed.
    #[error(
        "{path} has no names, because the metadata was unavailable at its cut: use another \
         snapshot"
    )]
    NoTable {
        /// The file.
        path: PathBuf,
    },
    /// The snapshot lacks a name. Nothing was changed.
    #[error("{path} has no {wanted}: `mcomp snapshot show` lists its names")]
    NotSaved {
        /// The file.
        path: PathBuf,
        /// Description of the name: `name "grid"`.
        wanted: String,
    },
    /// A name has no value in the snapshot. Nothing was changed.
    #[error(
        "{name:?} was made, replaced or freed during the cut of {path}, so its bytes are unknown: \
         use another snapshot"
    )]
    Changed {
        /// The file.
        path: PathBuf,
        /// The name.
        name: String,
    },
    /// A restore of some names has no reply to its last command.
    #[error("the restore has replaced either all of its names or none, so run it again: {0}")]
    Undecided(mcomp_client::Error),
    /// The restore has failed, and could not open the memory again. The memory stays closed until a
    /// restore succeeds.
    #[error(
        "the restore has failed: {reason}; the memory stays closed until a restore succeeds: \
         run it again"
    )]
    CutOff {
        /// Description of the error.
        reason: String,
    },
}

impl SnapshotError {
    /// A snapshot process would listen on an address that other machines can reach, without a
    /// secret.
    pub(crate) fn exposed(id: u32, address: &str) -> SnapshotError {
        SnapshotError::Config(format!(
            "snapshot process {id} cannot listen on {address} without a secret, because other \
             machines could read the memory there: create one with `mcomp secret create`, and \
             name it in mcomp.cfg on every machine: [security] secret_file = \"mcomp.secret\""
        ))
    }

    pub(crate) fn connect(name: impl Into<String>, error: ConnectError) -> SnapshotError {
        let name = name.into();
        match error {
            ConnectError::Rejected {
                status, message, ..
            } => SnapshotError::Rejected {
                name,
                status,
                message,
            },
            ConnectError::Protocol { message, .. } => SnapshotError::Protocol {
                name,
                reason: message,
            },
            error => SnapshotError::Unavailable {
                name,
                reason: error.to_string(),
            },
        }
    }

    /// The process of the master stops.
    pub(crate) fn stopped() -> SnapshotError {
        let name = THIS_PROCESS.to_owned();
        SnapshotError::Unavailable {
            name,
            reason: "it was stopped".to_owned(),
        }
    }

    /// The time limit of the master is over. The error looks like that of a server.
    pub(crate) fn time_limit_reached(time_limit: Duration) -> SnapshotError {
        let message = format!(
            "the snapshot took longer than {time_limit:?}: increase snapshot.time_limit in \
             mcomp.cfg"
        );
        SnapshotError::Rejected {
            name: THIS_PROCESS.to_owned(),
            status: Status::CutAborted,
            message,
        }
    }

    /// Too many snapshots are waiting.
    pub(crate) fn queue_full() -> SnapshotError {
        let message = format!("{MAX_WAITING} snapshots are waiting already: try again later");
        SnapshotError::Rejected {
            name: THIS_PROCESS.to_owned(),
            status: Status::Busy,
            message,
        }
    }

    pub(crate) fn call(name: impl Into<String>, error: CallError) -> SnapshotError {
        let name = name.into();
        match error {
            CallError::Rejected { status, message } => SnapshotError::Rejected {
                name,
                status,
                message,
            },
            CallError::TimedOut(_) | CallError::Lost(_) => SnapshotError::Unavailable {
                name,
                reason: error.to_string(),
            },
            error => SnapshotError::Protocol {
                name,
                reason: error.to_string(),
            },
        }
    }

    /// Stable word for the kind of error.
    pub fn kind(&self) -> &'static str {
        match self {
            SnapshotError::Config(_) => "config",
            SnapshotError::Secret(error) if error.is_io() => "io",
            SnapshotError::Tls(error) if error.is_io() => "io",
            SnapshotError::Secret(_) | SnapshotError::Tls(_) => "config",
            SnapshotError::Listen { .. } => "listen",
            SnapshotError::Thread(_) => "busy",
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => "unavailable",
            SnapshotError::Rejected { status, .. } => status.word(),
            SnapshotError::Protocol { .. } => "protocol",
            SnapshotError::File(FileError::Io { .. }) => "io",
            SnapshotError::File(FileError::Unproved { .. }) => "denied",
            SnapshotError::File(FileError::NotFound { .. }) => "not_found",
            SnapshotError::File(FileError::Bad { .. } | FileError::Chain { .. }) => "bad_data",
            SnapshotError::File(FileError::Poisoned { .. }) => Status::Torn.word(),
            SnapshotError::File(_) => "usage",
            SnapshotError::Cluster(error) => error.kind(),
            SnapshotError::DoesNotFit { .. } | SnapshotError::NoRoom { .. } => "full",
            SnapshotError::NewestUnknown { .. } => "unavailable",
            SnapshotError::NoLatest { .. } | SnapshotError::NotSaved { .. } => "not_found",
            SnapshotError::NoTable { .. } => "bad_data",
            SnapshotError::Changed { .. } => Status::Torn.word(),
            SnapshotError::CutOff { .. } | SnapshotError::Undecided(_) => "unknown",
        }
    }

    /// Whether memory may have been changed.
    pub fn outcome_unknown(&self) -> bool {
        matches!(
            self,
            SnapshotError::CutOff { .. } | SnapshotError::Undecided(_)
        )
    }

    /// Exit code of a command that ends with this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            SnapshotError::Config(_) => 78,
            SnapshotError::Secret(error) if error.is_io() => 74,
            SnapshotError::Tls(error) if error.is_io() => 74,
            SnapshotError::Secret(_) | SnapshotError::Tls(_) => 78,
            SnapshotError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => 75,
            SnapshotError::Listen { .. } => 78,
            SnapshotError::Thread(_) => 75,
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => 69,
            SnapshotError::Rejected { status, .. } => rejected_exit_code(*status),
            SnapshotError::Protocol { .. } => 76,
            SnapshotError::File(FileError::Io { .. }) => 74,
            SnapshotError::File(FileError::Unproved { .. }) => 77,
            SnapshotError::File(FileError::NotFound { .. }) => 1,
            SnapshotError::File(
                FileError::Bad { .. } | FileError::Chain { .. } | FileError::Poisoned { .. },
            ) => 65,
            SnapshotError::File(_) => 64,
            SnapshotError::Cluster(error) => error.exit_code(),
            SnapshotError::DoesNotFit { .. } | SnapshotError::NoRoom { .. } => 73,
            SnapshotError::NewestUnknown { .. } => 69,
            SnapshotError::NoLatest { .. } | SnapshotError::NotSaved { .. } => 1,
            SnapshotError::NoTable { .. } | SnapshotError::Changed { .. } => 65,
            SnapshotError::CutOff { .. } | SnapshotError::Undecided(_) => 2,
        }
    }

    /// Status that carries the error over the network.
    pub(crate) fn status(&self) -> Status {
        match self {
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => {
                Status::Unavailable
            }
            SnapshotError::Rejected { status, .. } => *status,
            SnapshotError::File(FileError::Io { .. }) => Status::LocalIo,
            SnapshotError::File(_) => Status::BadData,
            SnapshotError::Thread(_) => Status::Busy,
            // A server without a snapshot process.
            SnapshotError::Config(_) => Status::Unavailable,
            _ => Status::Internal,
        }
    }
}

fn rejected_exit_code(status: Status) -> u8 {
    match status {
        Status::Busy
        | Status::StaleEpoch
        | Status::Restoring
        | Status::CutAborted
        | Status::Moved => 75,
        Status::Unavailable | Status::Stopping | Status::MemoryLost => 69,
        Status::Full => 73,
        Status::LocalIo => 74,
        Status::BadData | Status::Torn | Status::Checksum => 65,
        Status::Denied => 77,
        Status::WrongCluster | Status::Version | Status::UnknownKind | Status::Malformed => 76,
        _ => 70,
    }
}
