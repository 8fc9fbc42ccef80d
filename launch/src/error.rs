//! This crate's errors. Like those of the client, they have an exit code and a kind, which
//! `mcomp up` also sends over its control socket.

use std::ffi::OsString;
use std::fmt::Display;
use std::io;

use mcomp_config::ConfigError;
use mcomp_net::auth::SecretError;
use mcomp_shm::ShmError;
use mcomp_snapshot::SnapshotError;

/// Why a cluster or one of its processes could not be started, controlled or saved.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Error {
    /// An option or a request is invalid.
    #[error("{0}")]
    Usage(String),
    /// A process or a machine is dead or unreachable.
    #[error("{0}")]
    Unavailable(String),
    /// A scratch cluster has lost a machine or its memory for good. A new cluster can succeed.
    #[error("{0}")]
    Lost(String),
    /// A process or a folder is busy. A later attempt may succeed.
    #[error("{0}")]
    Busy(String),
    /// The peer runs as another user.
    #[error("{0}")]
    Denied(String),
    /// The peer runs another version of mcomp.
    #[error("{0}")]
    Version(String),
    /// A control request got no valid reply, so it may or may not have taken effect.
    #[error("{0}")]
    Unknown(String),
    /// An error with the exit code and kind of its cause, such as a child's exit or a signal.
    #[error("{text}")]
    Caused {
        exit_code: u8,
        kind: &'static str,
        text: String,
    },
    /// The work was cancelled, or we are shutting down.
    #[error("{0}")]
    Interrupted(String),
    /// The program that the user asked us to run could not be started.
    #[error("cannot run {}: {source}", program.display())]
    CannotRun {
        program: OsString,
        source: io::Error,
    },
    /// A system call failed during `action`, which is a phrase like "run scontrol".
    #[error("cannot {action}: {source}")]
    System { action: String, source: io::Error },
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Secret(#[from] SecretError),
    #[error("{0}")]
    Shm(#[from] ShmError),
    #[error("{0}")]
    Snapshot(#[from] SnapshotError),
}

impl Error {
    pub(crate) fn system(action: impl Display, source: io::Error) -> Error {
        let action = action.to_string();
        Error::System { action, source }
    }

    /// Returns an error with the same exit code and kind, but another message.
    pub(crate) fn with_text(&self, text: String) -> Error {
        let (exit_code, kind) = self.exit_code_and_kind();
        Error::Caused {
            exit_code,
            kind,
            text,
        }
    }

    /// Returns the exit code of the `mcomp` command for this error, and the keyword that scripts
    /// match on. Most codes follow sysexits(3); 126 and 127 follow env(1).
    pub fn exit_code_and_kind(&self) -> (u8, &'static str) {
        match self {
            Error::Usage(_) => (64, "usage"),
            Error::Unavailable(_) => (69, "unavailable"),
            Error::Lost(_) => (69, "cluster_lost"),
            Error::Busy(_) => (75, "busy"),
            Error::Denied(_) => (77, "denied"),
            Error::Version(_) => (76, "version"),
            Error::Unknown(_) => (2, "unknown"),
            Error::Caused {
                exit_code, kind, ..
            } => (*exit_code, kind),
            Error::Interrupted(_) => (75, "interrupted"),
            Error::CannotRun { source, .. } if source.kind() == io::ErrorKind::NotFound => {
                (127, "io")
            }
            Error::CannotRun { .. } => (126, "io"),
            Error::Secret(error) if error.is_io() => (74, "io"),
            Error::Config(_) | Error::Secret(_) => (78, "config"),
            Error::System { .. } | Error::Io(_) => (74, "io"),
            Error::Shm(error) => error.exit_code_and_kind(),
            Error::Snapshot(error) => (error.exit_code(), error.kind()),
        }
    }
}
