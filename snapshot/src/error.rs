//! Errors from snapshots and restores. Two errors get separate variants if the caller should react
//! to them differently.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mcomp_client::Cause;
use mcomp_client::snapshot::RequestError;
use mcomp_net::CallError;
use mcomp_wire::Status;

use crate::file::FileError;
use crate::stats::MAX_WAITING;

/// How error messages refer to this process when the error originates here rather than at a peer.
const THIS_PROCESS: &str = "the master's snapshot process";

/// The remedy for a snapshot whose addresses the cluster doesn't have.
const FIT_ADVICE: &str = "to copy its named values to new addresses, run `mcomp restore FILE` with \
                          `--prefix ''`; to keep the addresses, use larger or more servers";

/// An error from creating, reading or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// A request to a server or a snapshot process has failed. Nothing was changed.
    #[error(transparent)]
    Request(#[from] RequestError),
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
    /// A snapshot file could not be read or written, or is invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// A request to the cluster failed. Nothing was changed.
    #[error(transparent)]
    Cluster(mcomp_client::Error),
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
    /// The newest snapshot lacks something that an older one has, so an operator has to name the
    /// file to restore. Nothing was changed.
    #[error("{reason}")]
    NeedsChoice {
        /// The files to choose from, and how they differ.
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
    /// A job cannot resume from a snapshot file or folder.
    #[error("cannot resume from {path}: {reason}")]
    CannotResume {
        /// The snapshot file or folder.
        path: PathBuf,
        /// What is wrong, and what to do about it.
        reason: String,
    },
    /// A job's folder holds only mid-step and stale snapshots, of which this is the newest.
    #[error(
        "cannot resume, because the job's checkpoints are gone, and {0} might show the middle of a \
         step, or an earlier run: put a checkpoint back, name that file to resume from it anyway, \
         or empty the folder"
    )]
    OnlyPassedOver(PathBuf),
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

impl From<mcomp_client::Error> for SnapshotError {
    fn from(error: mcomp_client::Error) -> SnapshotError {
        match error {
            mcomp_client::Error::Snapshot(error) => SnapshotError::Request(*error),
            error => SnapshotError::Cluster(error),
        }
    }
}

impl SnapshotError {
    pub(crate) fn unavailable(name: impl Into<String>, reason: impl Into<String>) -> SnapshotError {
        RequestError::unavailable(name, reason).into()
    }

    pub(crate) fn rejected(
        name: impl Into<String>,
        status: Status,
        message: impl Into<String>,
    ) -> SnapshotError {
        RequestError::rejected(name, status, message).into()
    }

    /// The error for a snapshot process that has no secret but would listen on an address reachable
    /// from other machines.
    pub(crate) fn exposed(id: u32, address: &str) -> SnapshotError {
        SnapshotError::config(format!(
            "snapshot process {id} cannot listen on {address} without a secret, because other \
             machines could read the memory there: create one with `mcomp secret create`, and \
             name it in mcomp.cfg on every machine: [security] secret_file = \"mcomp.secret\""
        ))
    }

    /// The error for something that is impossible with the settings in mcomp.cfg.
    pub fn config(message: String) -> SnapshotError {
        RequestError::Config(message).into()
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

    /// The error for a snapshot that we abort because its job's folder now belongs to another run.
    pub(crate) fn taken_over(folder: &std::path::Path) -> SnapshotError {
        let message = format!(
            "a later run of the job has taken over {}: stop this run, or give each job its own \
             folder",
            folder.display()
        );
        SnapshotError::rejected(THIS_PROCESS, Status::CutAborted, message)
    }

    /// The error for a request that arrives while too many snapshots are already queued.
    pub(crate) fn queue_full() -> SnapshotError {
        let message = format!("{MAX_WAITING} snapshots are waiting already: try again later");
        SnapshotError::rejected(THIS_PROCESS, Status::Busy, message)
    }

    pub(crate) fn call(name: impl Into<String>, error: CallError) -> SnapshotError {
        RequestError::call(name, error).into()
    }

    /// Returns a machine-readable name for the kind of error.
    pub fn kind(&self) -> &'static str {
        match self {
            SnapshotError::Request(error) => error.kind(),
            SnapshotError::Listen { .. } => "listen",
            SnapshotError::Thread(_) => "busy",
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
            SnapshotError::NewestUnknown { .. } => "unavailable",
            SnapshotError::NothingToRestore { .. } | SnapshotError::NotSaved { .. } => "not_found",
            SnapshotError::NoTable { .. }
            | SnapshotError::CannotResume { .. }
            | SnapshotError::NeedsChoice { .. }
            | SnapshotError::OnlyPassedOver(_) => "bad_data",
            SnapshotError::LeftClosed { .. } | SnapshotError::Undecided(_) => "unknown",
        }
    }

    /// Whether a snapshot has failed because a server or a snapshot process is away, so that the
    /// next attempt might succeed.
    pub fn is_outage(&self) -> bool {
        match self {
            SnapshotError::Request(error) => error.is_outage(),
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
            SnapshotError::Request(error) => error.exit_code(),
            SnapshotError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => 75,
            SnapshotError::Listen { .. } => 78,
            SnapshotError::Thread(_) => 75,
            SnapshotError::File(FileError::Io { .. }) => 74,
            SnapshotError::File(FileError::Unauthenticated { .. } | FileError::Key { .. }) => 77,
            SnapshotError::File(FileError::NotFound { .. }) => 1,
            SnapshotError::File(
                FileError::Bad { .. } | FileError::Chain { .. } | FileError::Poisoned { .. },
            ) => 65,
            SnapshotError::File(_) => 64,
            SnapshotError::Cluster(error) => error.exit_code(),
            SnapshotError::DoesNotFit { .. } | SnapshotError::NoRoom { .. } => 73,
            SnapshotError::NewestUnknown { .. } => 69,
            SnapshotError::NothingToRestore { .. } | SnapshotError::NotSaved { .. } => 1,
            SnapshotError::NoTable { .. }
            | SnapshotError::CannotResume { .. }
            | SnapshotError::NeedsChoice { .. }
            | SnapshotError::OnlyPassedOver(_) => 65,
            SnapshotError::LeftClosed { .. } | SnapshotError::Undecided(_) => 2,
        }
    }

    /// Returns the status code with which we report this error to a peer.
    pub(crate) fn status(&self) -> Status {
        match self {
            SnapshotError::Request(error) => error.status(),
            SnapshotError::File(FileError::Io { .. } | FileError::Key { .. }) => Status::LocalIo,
            SnapshotError::File(_) => Status::BadData,
            SnapshotError::Thread(_) => Status::Busy,
            _ => Status::Internal,
        }
    }

    /// Whether the peer has rejected the request with the given status.
    pub(crate) fn is_rejected(&self, status: Status) -> bool {
        matches!(
            self,
            SnapshotError::Request(RequestError::Rejected { status: actual, .. })
                if *actual == status
        )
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
