//! The errors of the requests that make up a snapshot. The snapshot processes share this type,
//! because they call each other and the servers in the same way as a client calls the master.

use std::path::PathBuf;
use std::sync::Arc;

use mcomp_net::auth::SecretError;
use mcomp_net::{CallError, ConnectError};
use mcomp_wire::{Mismatch, Status};

/// The reason why a request for a snapshot has failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request is impossible with the settings in mcomp.cfg.
    #[error("{0}")]
    Config(String),
    /// A scratch cluster would delete the file when it ends, and the caller hasn't accepted that.
    /// Nothing was saved.
    #[error(
        "this scratch cluster has no snapshot folder, so it would delete the file when it ends: \
         start it with resume= (--resume). If you only want a consistent read, ask for a \
         temporary snapshot, as with temporary=True (--temporary)"
    )]
    NoFolder,
    /// The secret cannot be loaded.
    #[error(transparent)]
    Secret(Arc<SecretError>),
    /// A server or snapshot process does not respond. Nothing was changed.
    #[error("{name} is not available: {reason}")]
    Unavailable {
        /// The unavailable component, usually with its ID and address.
        name: String,
        /// Why it is unavailable.
        reason: String,
    },
    /// Nothing is listening on a snapshot process's address. Nothing was changed.
    #[error("snapshot process {id} ({address}) is not available: {reason}")]
    NotRunning {
        /// The ID of the server that the snapshot process belongs to.
        id: u32,
        /// The address we tried to connect to.
        address: String,
        /// The connection error.
        reason: String,
    },
    /// A server, a snapshot process or the master has rejected the request. Nothing was changed.
    #[error("{name} refused: {message}")]
    Rejected {
        /// The process that rejected the request, with its ID and address.
        name: String,
        /// The status code of the rejection.
        status: Status,
        /// The human-readable reason.
        message: String,
        /// The setting that differs, if that process has a different mcomp.cfg.
        mismatch: Option<Mismatch>,
    },
    /// The peer has violated the protocol.
    #[error(
        "{name} sent an invalid reply: {reason}; check that all machines run the same version of \
         mcomp"
    )]
    Protocol {
        /// The peer, with its ID and address.
        name: String,
        /// What was wrong with the reply.
        reason: String,
    },
    /// A stand-in for the master has saved a job's snapshot where a resume would not find it.
    #[error(
        "the master is not available, and {stand_in} has saved {path} in a folder that this \
         machine doesn't share: to resume from that file, copy its folder from that machine"
    )]
    NotShared {
        /// The snapshot process that wrote the file, with its ID and address.
        stand_in: String,
        /// The file's path on that process's machine.
        path: PathBuf,
    },
    /// A file was written, but it lacks the names or some blocks, so don't rely on it as a
    /// checkpoint. The message contains its path.
    #[error("{0}")]
    Incomplete(String),
}

#[doc(hidden)]
impl RequestError {
    pub fn unavailable(name: impl Into<String>, reason: impl Into<String>) -> RequestError {
        RequestError::Unavailable {
            name: name.into(),
            reason: reason.into(),
        }
    }

    pub fn rejected(
        name: impl Into<String>,
        status: Status,
        message: impl Into<String>,
    ) -> RequestError {
        RequestError::Rejected {
            name: name.into(),
            status,
            message: message.into(),
            mismatch: None,
        }
    }

    pub fn connect(name: impl Into<String>, error: ConnectError) -> RequestError {
        let name = name.into();
        match error {
            ConnectError::Rejected {
                status,
                message,
                mismatch,
                ..
            } => RequestError::Rejected {
                name,
                status,
                message,
                mismatch,
            },
            ConnectError::Protocol { message, .. } => RequestError::Protocol {
                name,
                reason: message,
            },
            error => RequestError::unavailable(name, error.to_string()),
        }
    }

    pub fn call(name: impl Into<String>, error: CallError) -> RequestError {
        let name = name.into();
        match error {
            CallError::Rejected { status, message } => {
                RequestError::rejected(name, status, message)
            }
            CallError::TimedOut(_) | CallError::Lost(_) => {
                RequestError::unavailable(name, error.to_string())
            }
            error => RequestError::Protocol {
                name,
                reason: error.to_string(),
            },
        }
    }

    /// Returns a machine-readable name for the kind of error.
    pub fn kind(&self) -> &'static str {
        match self {
            RequestError::Secret(error) if error.is_io() => "io",
            RequestError::Config(_) | RequestError::Secret(_) => "config",
            RequestError::NoFolder => "usage",
            RequestError::Unavailable { .. }
            | RequestError::NotRunning { .. }
            | RequestError::NotShared { .. } => "unavailable",
            RequestError::Rejected { status, .. } => status.word(),
            RequestError::Protocol { .. } => "protocol",
            RequestError::Incomplete(_) => "bad_data",
        }
    }

    /// Whether a server or a snapshot process is away, so that the next attempt might succeed.
    pub fn is_outage(&self) -> bool {
        match self {
            RequestError::Unavailable { .. } | RequestError::NotRunning { .. } => true,
            RequestError::Rejected { status, .. } => matches!(
                status,
                Status::Unavailable | Status::Busy | Status::Stopping | Status::CutAborted
            ),
            _ => false,
        }
    }

    /// Returns the exit code for a command that fails with this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            RequestError::Secret(error) if error.is_io() => 74,
            RequestError::Config(_) | RequestError::Secret(_) => 78,
            RequestError::NoFolder => 64,
            RequestError::Unavailable { .. }
            | RequestError::NotRunning { .. }
            | RequestError::NotShared { .. } => 69,
            RequestError::Rejected { status, .. } => rejected_exit_code(*status),
            RequestError::Protocol { .. } => 76,
            RequestError::Incomplete(_) => 65,
        }
    }

    /// Returns the status code with which a snapshot process reports this error to a peer.
    pub fn status(&self) -> Status {
        match self {
            RequestError::Unavailable { .. } | RequestError::NotRunning { .. } => {
                Status::Unavailable
            }
            RequestError::Rejected { status, .. } => *status,
            // This happens when a server has no snapshot process configured.
            RequestError::Config(_) => Status::Unavailable,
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
