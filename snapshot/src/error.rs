//! Errors from snapshots and restores. Two errors get separate variants if the caller should react
//! to them differently.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mcomp_client::Cause;
use mcomp_net::auth::SecretError;
use mcomp_net::{CallError, ConnectError};
use mcomp_wire::{Mismatch, Status};

use crate::file::FileError;
use crate::stats::MAX_WAITING;

/// How error messages refer to this process when the error originates here rather than at a peer.
const THIS_PROCESS: &str = "the master's snapshot process";

/// The remedy for a snapshot whose addresses the cluster doesn't have.
const FIT_ADVICE: &str = "to copy its named values to new addresses, run `mcomp restore FILE` with \
                          `--prefix ''`; to keep the addresses, increase k or add servers";

/// An error from creating, reading or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The request is impossible with the settings in mcomp.cfg.
    #[error("{0}")]
    Config(String),
    /// The secret cannot be loaded.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A snapshot process cannot listen on its address.
    #[error(
        "snapshot process {id} cannot listen on {address}: {source}{}",
        mcomp_net::listen_advice(source)
    )]
    Listen {
        /// The ID of the server that the snapshot process belongs to.
        id: u32,
        /// The address it tried to listen on.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// A thread cannot be started.
    #[error(
        "cannot start a thread: {}: try again later",
        mcomp_process::explain_thread_error(.0)
    )]
    Thread(io::Error),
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
    /// A snapshot file could not be read or written, or is invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// A request to the cluster failed. Nothing was changed.
    #[error(transparent)]
    Cluster(#[from] mcomp_client::Error),
    /// The snapshot contains data beyond the end of this cluster's address space. Nothing was
    /// changed.
    #[error(
        "the snapshot has data up to byte {end}, but this cluster has only {space} bytes: \
         {FIT_ADVICE}"
    )]
    DoesNotFit {
        /// The address just past the snapshot's last non-zero or poisoned byte.
        end: u64,
        /// The size of the cluster's address space in bytes.
        space: u64,
    },
    /// An allocation in the snapshot extends beyond this cluster's address space. Nothing was
    /// changed.
    #[error(
        "the snapshot has an allocation up to byte {end}, but this cluster has only {space} \
         bytes: {FIT_ADVICE}"
    )]
    NoRoom {
        /// The address just past the last allocated byte.
        end: u64,
        /// The size of the cluster's address space in bytes.
        space: u64,
    },
    /// We can't be sure which snapshot is the newest, because a snapshot folder or the backup might
    /// hold a newer one than we found. Nothing was changed.
    #[error(
        "the newest snapshot is not known, so nothing was restored: {reason}; try again when all \
         places can be read{}",
        skip_advice(fallback.as_deref())
    )]
    NewestUnknown {
        /// Which folders or files could not be checked, and why.
        reason: String,
        /// The cluster and time of the snapshot that `--skip-unavailable` would restore, or `None`
        /// if we shouldn't suggest that flag to the user.
        fallback: Option<String>,
    },
    /// There is no valid snapshot to restore, or the candidates come from several different
    /// clusters. Nothing was changed.
    #[error("{reason}")]
    NothingToRestore {
        /// What went wrong and what to do about it.
        reason: String,
    },
    /// The snapshot has no allocation table, so allocations can't be looked up by name. Nothing was
    /// changed.
    #[error(
        "{path} has no names, because the metadata was unavailable at its cut: use another \
         snapshot"
    )]
    NoTable {
        /// The snapshot file.
        path: PathBuf,
    },
    /// The snapshot contains no allocation with the requested name or prefix. Nothing was changed.
    #[error("{path} has no {wanted}: `mcomp snapshot show` lists its names")]
    NotSaved {
        /// The snapshot file.
        path: PathBuf,
        /// What we looked for, such as `name "grid"`.
        wanted: String,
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
    /// A job cannot resume from a snapshot file or folder.
    #[error("cannot resume from {path}: {reason}")]
    CannotResume {
        /// The snapshot file or folder.
        path: PathBuf,
        /// What is wrong, and what to do about it.
        reason: String,
    },
    /// A job's folder holds only mid-step snapshots, of which this is the newest.
    #[error(
        "cannot resume, because the job's checkpoints are gone, and {0} might show the middle of a \
         step: put a checkpoint back, name that file to resume from it anyway, or empty the folder"
    )]
    OnlyMidStep(PathBuf),
    /// A prefix restore got no reply to its final, atomic command, so it replaced either all of its
    /// named allocations or none.
    #[error("the restore has replaced either all of its names or none, so run it again: {0}")]
    Undecided(mcomp_client::Error),
    /// The restore failed partway and could not reopen the memory. Clients stay locked out until a
    /// restore succeeds.
    #[error(
        "the restore has failed: {reason}; the memory stays closed until a restore succeeds: \
         run it again"
    )]
    LeftClosed {
        /// Why the restore failed.
        reason: String,
    },
}

impl SnapshotError {
    pub(crate) fn unavailable(name: impl Into<String>, reason: impl Into<String>) -> SnapshotError {
        SnapshotError::Unavailable {
            name: name.into(),
            reason: reason.into(),
        }
    }

    pub(crate) fn rejected(
        name: impl Into<String>,
        status: Status,
        message: impl Into<String>,
    ) -> SnapshotError {
        SnapshotError::Rejected {
            name: name.into(),
            status,
            message: message.into(),
            mismatch: None,
        }
    }

    /// The error for a snapshot process that has no secret but would listen on an address reachable
    /// from other machines.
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
                status,
                message,
                mismatch,
                ..
            } => SnapshotError::Rejected {
                name,
                status,
                message,
                mismatch,
            },
            ConnectError::Protocol { message, .. } => SnapshotError::Protocol {
                name,
                reason: message,
            },
            error => SnapshotError::unavailable(name, error.to_string()),
        }
    }

    /// The error for a snapshot that was aborted because this process is shutting down.
    pub(crate) fn stopped() -> SnapshotError {
        SnapshotError::unavailable(THIS_PROCESS, "it was stopped")
    }

    /// The error for a snapshot that exceeded the master's time limit. It uses the same status as a
    /// server that times out, so callers see no difference.
    pub(crate) fn time_limit_reached(time_limit: Duration) -> SnapshotError {
        let message = format!(
            "the snapshot made no progress for {time_limit:?} (snapshot.time_limit): check the \
             disk of the snapshot folder"
        );
        SnapshotError::rejected(THIS_PROCESS, Status::CutAborted, message)
    }

    /// The error for a snapshot process that is stuck in its part of a shared file.
    pub(crate) fn mount_hangs(waited: Duration) -> SnapshotError {
        let message = format!(
            "a machine's access to the file has hung for {} s",
            waited.as_secs()
        );
        SnapshotError::rejected(THIS_PROCESS, Status::LocalIo, message)
    }

    /// The error for a snapshot or a pruning that has made way for a more urgent snapshot.
    pub(crate) fn cancelled() -> SnapshotError {
        let message = "it was cancelled in favor of a more urgent snapshot";
        SnapshotError::rejected(THIS_PROCESS, Status::CutAborted, message)
    }

    /// The error for a request that arrives while too many snapshots are already queued.
    pub(crate) fn queue_full() -> SnapshotError {
        let message = format!("{MAX_WAITING} snapshots are waiting already: try again later");
        SnapshotError::rejected(THIS_PROCESS, Status::Busy, message)
    }

    pub(crate) fn call(name: impl Into<String>, error: CallError) -> SnapshotError {
        let name = name.into();
        match error {
            CallError::Rejected { status, message } => {
                SnapshotError::rejected(name, status, message)
            }
            CallError::TimedOut(_) | CallError::Lost(_) => {
                SnapshotError::unavailable(name, error.to_string())
            }
            error => SnapshotError::Protocol {
                name,
                reason: error.to_string(),
            },
        }
    }

    /// Returns a machine-readable name for the kind of error.
    pub fn kind(&self) -> &'static str {
        match self {
            SnapshotError::Config(_) => "config",
            SnapshotError::Secret(error) if error.is_io() => "io",
            SnapshotError::Secret(_) => "config",
            SnapshotError::Listen { .. } => "listen",
            SnapshotError::Thread(_) => "busy",
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => "unavailable",
            SnapshotError::Rejected { status, .. } => status.word(),
            SnapshotError::Protocol { .. } => "protocol",
            SnapshotError::File(FileError::Io { .. }) => "io",
            SnapshotError::File(FileError::Unauthenticated { .. } | FileError::Key { .. }) => {
                "denied"
            }
            SnapshotError::File(FileError::NotFound { .. }) => "not_found",
            SnapshotError::File(FileError::Bad { .. } | FileError::Chain { .. }) => "bad_data",
            SnapshotError::File(FileError::Poisoned { .. }) => Status::Torn.word(),
            SnapshotError::File(_) => "usage",
            SnapshotError::Cluster(error) => error.kind(),
            SnapshotError::DoesNotFit { .. } | SnapshotError::NoRoom { .. } => "full",
            SnapshotError::NewestUnknown { .. } | SnapshotError::NotShared { .. } => "unavailable",
            SnapshotError::NothingToRestore { .. } | SnapshotError::NotSaved { .. } => "not_found",
            SnapshotError::NoTable { .. }
            | SnapshotError::CannotResume { .. }
            | SnapshotError::OnlyMidStep(_) => "bad_data",
            SnapshotError::LeftClosed { .. } | SnapshotError::Undecided(_) => "unknown",
        }
    }

    /// Whether a snapshot has failed because a server or a snapshot process is away, so that the
    /// next attempt might succeed.
    pub fn is_outage(&self) -> bool {
        match self {
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => true,
            SnapshotError::Rejected { status, .. } => matches!(
                status,
                Status::Unavailable | Status::Busy | Status::Stopping | Status::CutAborted
            ),
            SnapshotError::Cluster(error) if error.server_cause() == Cause::ClusterLost => false,
            SnapshotError::Cluster(error) => {
                matches!(
                    error,
                    mcomp_client::Error::Unavailable(_) | mcomp_client::Error::Timeout(_)
                )
            }
            _ => false,
        }
    }

    /// Whether the failed operation may have changed the cluster's memory.
    pub fn outcome_unknown(&self) -> bool {
        matches!(
            self,
            SnapshotError::LeftClosed { .. } | SnapshotError::Undecided(_)
        )
    }

    /// Returns the exit code for a command that fails with this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            SnapshotError::Config(_) => 78,
            SnapshotError::Secret(error) if error.is_io() => 74,
            SnapshotError::Secret(_) => 78,
            SnapshotError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => 75,
            SnapshotError::Listen { .. } => 78,
            SnapshotError::Thread(_) => 75,
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => 69,
            SnapshotError::Rejected { status, .. } => rejected_exit_code(*status),
            SnapshotError::Protocol { .. } => 76,
            SnapshotError::File(FileError::Io { .. }) => 74,
            SnapshotError::File(FileError::Unauthenticated { .. } | FileError::Key { .. }) => 77,
            SnapshotError::File(FileError::NotFound { .. }) => 1,
            SnapshotError::File(
                FileError::Bad { .. } | FileError::Chain { .. } | FileError::Poisoned { .. },
            ) => 65,
            SnapshotError::File(_) => 64,
            SnapshotError::Cluster(error) => error.exit_code(),
            SnapshotError::DoesNotFit { .. } | SnapshotError::NoRoom { .. } => 73,
            SnapshotError::NewestUnknown { .. } | SnapshotError::NotShared { .. } => 69,
            SnapshotError::NothingToRestore { .. } | SnapshotError::NotSaved { .. } => 1,
            SnapshotError::NoTable { .. }
            | SnapshotError::CannotResume { .. }
            | SnapshotError::OnlyMidStep(_) => 65,
            SnapshotError::LeftClosed { .. } | SnapshotError::Undecided(_) => 2,
        }
    }

    /// Returns the status code with which we report this error to a peer.
    pub(crate) fn status(&self) -> Status {
        match self {
            SnapshotError::Unavailable { .. } | SnapshotError::NotRunning { .. } => {
                Status::Unavailable
            }
            SnapshotError::Rejected { status, .. } => *status,
            SnapshotError::File(FileError::Io { .. } | FileError::Key { .. }) => Status::LocalIo,
            SnapshotError::File(_) => Status::BadData,
            SnapshotError::Thread(_) => Status::Busy,
            // This happens when a server has no snapshot process configured.
            SnapshotError::Config(_) => Status::Unavailable,
            _ => Status::Internal,
        }
    }

    /// Whether the peer has rejected the request with the given status.
    pub(crate) fn is_rejected(&self, status: Status) -> bool {
        matches!(self, SnapshotError::Rejected { status: actual, .. } if *actual == status)
    }
}

fn skip_advice(fallback: Option<&str>) -> String {
    match fallback {
        Some(origin) => format!(
            ". If the missing snapshots are gone for good, --skip-unavailable goes back to a \
             snapshot {origin}"
        ),
        None => String::new(),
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
