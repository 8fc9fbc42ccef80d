//! The client's errors, classified by what the caller can do about them.
//!
//! [`Error::outcome`] says whether a failed call might have modified memory. We never use an error
//! to report a success.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use mcomp_net::{CallError, Cancelled, ConnectError};
use mcomp_pager::MapError;
use mcomp_wire::{FrameError, InvalidPattern, Mismatch, OutOfRange, Status};

use crate::records::Records;
use crate::request_error::RequestError;

/// The reason why a call failed. Each variant documents what the caller should do.
///
/// Variants that concern a particular server carry a [`ServerError`], which you can get with
/// [`Error::server`].
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// # let array = Array::<u8>::create(&cluster, "counter", &ArraySpec::new(&[4096]))?;
/// # let cluster = array.handle();
/// # use mcomp_client::Error;
/// # fn rebuild(cluster: &Cluster) -> Result<(), Error> { Ok(()) }
/// match cluster.fetch_add(0, 1) {
///     Ok(before) => println!("the counter was {before}"),
///     // The memory was restored. What this program computed from it may be wrong.
///     Err(Error::StaleEpoch(_)) => {
///         cluster.reconnect();
///         rebuild(cluster)?;
///     }
///     // The counter may have grown.
///     Err(error @ Error::Unknown(_)) => println!("read the counter: {error}"),
///     // The counter is unchanged.
///     Err(error) => return Err(error),
/// }
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The range lies outside the address space, or outside the allocation if the call was made on
    /// a handle for one allocation. Nothing was sent. Fix the address or the length.
    #[error(
        "address {addr} + {len} bytes is outside the address space of {size} bytes (0..{size})"
    )]
    OutOfRange {
        /// Requested address.
        addr: u64,
        /// Requested length in bytes.
        len: u64,
        /// Size of the address space or of the allocation in bytes.
        size: u64,
    },
    /// The address of an atomic operation is not a multiple of the operand's size. Nothing was
    /// sent. Fix the address.
    #[error("address {addr} is not a multiple of {align}, as an atomic of {align} bytes needs")]
    Unaligned {
        /// Requested address.
        addr: u64,
        /// Size of the atomic or of the element in bytes.
        align: u64,
    },
    /// The range is too large for one call. Nothing was sent. Use smaller ranges.
    #[error("{len} bytes are too many for one call (at most {max}): use smaller ranges")]
    TooLarge {
        /// Requested length in bytes.
        len: u64,
        /// Maximum in bytes.
        max: u64,
    },
    /// This machine has too little free memory for a copy that the call needs. Work on smaller
    /// parts, or map the memory.
    #[error("{0}")]
    NoMemory(String),
    /// There is no valid mcomp.cfg, or the [`Options`](crate::Options) contradict each other or
    /// don't match the cluster. Nothing was sent. Fix the configuration.
    #[error("{0}")]
    Options(String),
    /// A file named in the [`Options`](crate::Options) can't be read. Check its path and
    /// permissions.
    #[error("{0}")]
    File(String),
    /// The call or its arguments are invalid for this cluster. Nothing was sent. Fix the call.
    #[error("{0}")]
    Usage(String),
    /// The [idempotency key](crate::array::Key) belongs to a call with other arguments. Nothing was
    /// changed. Give each call its own key, or see
    /// [`check_values`](crate::array::Array::check_values).
    #[error("{message}")]
    KeyReused {
        /// Whether that other call has finished.
        is_complete: bool,
        /// The message for the user.
        message: String,
    },
    /// The memory can't be mapped, or an existing mapping is no longer valid. The message says what
    /// to do.
    #[error(transparent)]
    Map(Arc<MapError>),
    /// The server is unreachable or can't serve requests right now. The call had no effect. Retry
    /// later.
    #[error("server {} at {} is unavailable: {}", .0.server, .0.address, .0.message)]
    Unavailable(Box<ServerError>),
    /// No reply arrived in time. The call had no effect. Retry, or raise
    /// [`Options::timeout`](crate::Options::timeout).
    #[error("server {} at {} timed out: {}", .0.server, .0.address, .0.message)]
    Timeout(Box<ServerError>),
    /// The call might have been executed completely, partly or not at all. Read the memory before
    /// you retry. Once a later call of the same client on that memory has succeeded, the failed
    /// call can no longer take effect.
    ///
    /// Only this error and [`Error::Cancelled`] can have the outcome [`Outcome::Unknown`].
    #[error("outcome unknown at server {} at {}: {}", .0.server, .0.address, .0.message)]
    Unknown(Box<ServerError>),
    /// The program cancelled the call through
    /// [`Options::cancellation`](crate::Options::cancellation). The outcome says whether the call
    /// might have modified memory.
    #[error("the program has cancelled the call, which {}", match .0 {
        Outcome::Fail => "had no effect",
        Outcome::Unknown => "may have had an effect",
    })]
    Cancelled(Outcome),
    /// Since this client connected, the memory was restored from a snapshot or was lost with its
    /// server.
    ///
    /// Discard whatever the program computed from the old memory, call
    /// [`Cluster::reconnect`](crate::Cluster::reconnect), and start again. Until then, all calls
    /// fail.
    #[error("server {} at {}: {}", .0.server, .0.address, .0.message)]
    StaleEpoch(Box<ServerError>),
    /// [`Cluster::reconnect`](crate::Cluster::reconnect) was called during this call, or after the
    /// allocation that it accesses was opened. Open the allocation again, and retry the call if it
    /// still makes sense for the new memory.
    #[error(
        "the cluster was reconnected during this call, or after its allocation was opened: open \
         it again"
    )]
    Reconnected,
    /// The server has reached one of its limits. The call had no effect. Retry a little later.
    #[error("server {} at {} is busy: {}", .0.server, .0.address, .0.message)]
    Busy(Box<ServerError>),
    /// A snapshot is being restored, or a restore was interrupted and must be run again. The call
    /// had no effect. Retry when the restore has finished.
    #[error("server {} at {} is being restored: {}", .0.server, .0.address, .0.message)]
    Restoring(Box<ServerError>),
    /// The server has lost its memory, for example because its machine rebooted. The call had no
    /// effect. Restore a snapshot, or accept the loss with `mcomp member accept-loss`.
    #[error("server {} at {} has lost its memory: {}", .0.server, .0.address, .0.message)]
    MemoryLost(Box<ServerError>),
    /// A block is half written: its server was killed during a write and couldn't repair the block
    /// afterwards. Overwrite the whole block, or restore a snapshot.
    #[error("server {} at {}: {}", .0.server, .0.address, .0.message)]
    Torn(Box<ServerError>),
    /// Authentication failed, or this client's [`Role`](crate::Role) doesn't permit the request.
    /// Check the secret and the role.
    #[error("server {} at {} does not permit this: {}", .0.server, .0.address, .0.message)]
    Denied(Box<ServerError>),
    /// The server at this address belongs to a different cluster, or uses a different mcomp.cfg.
    /// Fix the configuration.
    #[error(
        "server {} at {} belongs to another cluster or configuration: {}",
        .0.server, .0.address, .0.message
    )]
    WrongCluster(Box<ServerError>),
    /// The process at this address doesn't speak our version of the protocol. Check the address,
    /// and the versions of the client and the server.
    #[error("server {} at {} breaks the protocol: {}", .0.server, .0.address, .0.message)]
    Protocol(Box<ServerError>),
    /// A checksum didn't match, so bytes were corrupted on the network. The call had no effect.
    /// Retry it.
    #[error("server {} at {}: damaged in transit: {}", .0.server, .0.address, .0.message)]
    Corrupt(Box<ServerError>),
    /// The server rejected the request for some other reason, which the status identifies. The call
    /// had no effect.
    ///
    /// [`Status::Fenced`] means that the memory is leased to another session, or that the lease or
    /// lock whose token was passed to [`Cluster::fenced`](crate::Cluster::fenced) is no longer
    /// held. Stop using the memory.
    #[error(
        "server {} at {} refused ({status}): {}",
        .1.server, .1.address, .1.message, status = .0
    )]
    Rejected(Status, Box<ServerError>),
    /// The servers rejected a command or query about allocations, sessions, leases or locks. The
    /// call had no effect. The status gives the reason, for example [`Status::Locked`] if the wait
    /// for a lock timed out.
    ///
    /// If a read or write on an [open allocation](crate::Cluster::open) fails with
    /// [`Status::NotFound`], the allocation no longer exists. Open the name again.
    #[error("{message}")]
    Metadata {
        /// The reason as a status code.
        status: Status,
        /// The reason as a message for the user.
        message: String,
    },
    /// A snapshot has failed. The memory is unchanged, and the message says what to do.
    #[error(transparent)]
    Snapshot(Box<RequestError>),
    /// A reader or writer that the caller supplied has failed, or we couldn't start a thread.
    #[error("{what}: {source}")]
    Io {
        /// What we were doing when the error occurred.
        what: &'static str,
        /// The underlying IO error.
        source: Arc<io::Error>,
    },
}

/// The details of an [`Error`] that concerns a particular server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// The server's ID, which is its zero-based position in mcomp.cfg.
    pub server: u32,
    /// The server's current network address.
    pub address: String,
    /// What went wrong, as reported by the server or the operating system.
    pub message: String,
    /// What went wrong, in a form that programs can match on. The text of `message` might change
    /// between releases.
    pub cause: Cause,
}

/// Distinguishes the causes of a [`ServerError`] that call for a specific remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// No process is listening on the address. Start the server.
    NoListener,
    /// The server started with empty memory, which hasn't been rebuilt from the other replicas yet.
    /// `mcomp health` shows whether a rebuild is possible.
    NewMemory,
    /// The server is being moved to another machine, and the move has been neither committed nor
    /// cancelled yet. `mcomp member ls` shows its progress.
    Moving,
    /// The server was removed from the cluster.
    Removed,
    /// A scratch cluster has lost this server and its memory for good. Close the cluster, and
    /// resume the job in a new one.
    ClusterLost,
    /// The server's mcomp.cfg differs from this client's. Use the same file on both sides.
    Mismatch(Mismatch),
    /// Any other reason.
    Other,
}

/// Whether a failed call may have changed memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call had no effect.
    Fail,
    /// The call may have had an effect.
    Unknown,
}

/// Every call returns a `Result` with this error type, so it has to stay small.
const _: () = assert!(size_of::<Error>() <= 32);

impl Error {
    pub(crate) fn not_found(message: String) -> Error {
        Error::Metadata {
            status: Status::NotFound,
            message,
        }
    }

    /// Builds the error for a read whose destination buffer lies in a read-only mapping.
    pub(crate) fn read_only_buffer() -> Error {
        Error::Usage(
            "the buffer lies in a read-only mapping: map the memory for writing".to_owned(),
        )
    }

    /// Returns a keyword for the kind of error, for use in JSON output and logs.
    pub fn kind(&self) -> &'static str {
        if self.server_cause() == Cause::ClusterLost {
            return "cluster_lost";
        }
        match self {
            Error::OutOfRange { .. } => "out_of_range",
            Error::Unaligned { .. } => "unaligned",
            Error::TooLarge { .. } => "too_large",
            Error::NoMemory(_) => "full",
            Error::Options(_) => "config",
            Error::Usage(_) => "usage",
            Error::KeyReused { .. } => "key_reused",
            Error::Map(_) => "map",
            Error::Snapshot(error) => error.kind(),
            Error::Unavailable(_) => "unavailable",
            Error::Timeout(_) => "timeout",
            Error::Unknown(_) => "unknown",
            Error::Cancelled(_) => "cancelled",
            Error::StaleEpoch(_) | Error::Reconnected => "stale_epoch",
            Error::Busy(_) => "busy",
            Error::Restoring(_) => "restoring",
            Error::MemoryLost(_) => "memory_lost",
            Error::Torn(_) => "torn",
            Error::Denied(_) => "denied",
            Error::WrongCluster(_) => "wrong_cluster",
            Error::Protocol(_) => "protocol",
            Error::Corrupt(_) => "checksum",
            Error::Metadata {
                status: Status::ExceedsCluster,
                ..
            } => "full",
            Error::Metadata { status, .. } | Error::Rejected(status, _) => status.word(),
            Error::Io { .. } | Error::File(_) => "io",
        }
    }

    /// Whether this is an [`Error::Metadata`] with the given status.
    pub fn is_metadata(&self, status: Status) -> bool {
        matches!(self, Error::Metadata { status: actual, .. } if *actual == status)
    }

    /// Whether the failed call may have changed memory.
    pub fn outcome(&self) -> Outcome {
        match self {
            Error::Unknown(_) => Outcome::Unknown,
            Error::Cancelled(outcome) => *outcome,
            _ => Outcome::Fail,
        }
    }

    /// Whether the call had no effect and failed for a reason that might go away by itself, for
    /// example because the server is restarting.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Error::Unavailable(error) => {
                !matches!(error.cause, Cause::Removed | Cause::ClusterLost)
            }
            error => matches!(error, Error::Busy(_) | Error::Timeout(_)),
        }
    }

    /// Converts this error into one with an unknown outcome, because the call might already have
    /// taken effect.
    pub(crate) fn into_unknown(self, label: &ServerLabel) -> Error {
        match self {
            Error::Cancelled(_) => Error::Cancelled(Outcome::Unknown),
            unknown @ Error::Unknown(_) => unknown,
            Error::Unavailable(error) if error.server == label.server => Error::Unknown(error),
            error => Error::Unknown(label.error_with(error.server_cause(), error.to_string())),
        }
    }

    /// Converts the failure of a call into the error for one of its requests that can't have
    /// modified memory, for example because it was never sent.
    pub(crate) fn of_unsent_request(self) -> Error {
        match self {
            Error::Unknown(error) => Error::Unavailable(error),
            Error::Cancelled(_) => Error::Cancelled(Outcome::Fail),
            error => error,
        }
    }

    /// Returns the cause of an error that concerns a server, or [`Cause::Other`] for any other
    /// error.
    pub fn server_cause(&self) -> Cause {
        self.server().map_or(Cause::Other, |error| error.cause)
    }

    /// Returns the server and the details, if this error concerns a particular server.
    pub fn server(&self) -> Option<&ServerError> {
        match self {
            Error::Unavailable(error)
            | Error::Timeout(error)
            | Error::Unknown(error)
            | Error::StaleEpoch(error)
            | Error::Busy(error)
            | Error::Restoring(error)
            | Error::MemoryLost(error)
            | Error::Torn(error)
            | Error::Denied(error)
            | Error::WrongCluster(error)
            | Error::Protocol(error)
            | Error::Corrupt(error)
            | Error::Rejected(_, error) => Some(error),
            _ => None,
        }
    }

    /// Returns the exit code that the `mcomp` command uses for this error. Most codes come from
    /// sysexits.h.
    #[doc(hidden)]
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Unknown(_) | Error::Cancelled(Outcome::Unknown) => 2,
            Error::Cancelled(Outcome::Fail) => 130,
            Error::OutOfRange { .. }
            | Error::Unaligned { .. }
            | Error::TooLarge { .. }
            | Error::KeyReused { .. }
            | Error::Usage(_) => 64,
            Error::Torn(_) | Error::Corrupt(_) => 65,
            Error::Unavailable(_) | Error::MemoryLost(_) => 69,
            Error::NoMemory(_) => 73,
            Error::Io { .. } | Error::File(_) => 74,
            Error::StaleEpoch(_) | Error::Reconnected | Error::Busy(_) | Error::Restoring(_) => 75,
            Error::Protocol(_) | Error::WrongCluster(_) => 76,
            Error::Denied(_) => 77,
            Error::Map(error) => match **error {
                MapError::Place(_) => 64,
                MapError::NotPermitted(_) | MapError::Rejected(_) => 77,
                MapError::Ended(_) | MapError::Unconfirmed | MapError::NotPinned(_) => 75,
                _ => 74,
            },
            Error::Snapshot(error) => error.exit_code(),
            Error::Options(_) => 78,
            Error::Timeout(_) => 124,
            Error::Metadata { status, .. } | Error::Rejected(status, _) => match status {
                Status::NotFound | Status::Exists | Status::Locked => 1,
                Status::Invalid | Status::OutOfRange | Status::TooLarge => 64,
                Status::BadData => 65,
                Status::Unavailable | Status::MemoryLost => 69,
                Status::Full | Status::ExceedsCluster => 73,
                Status::LocalIo => 74,
                Status::CutAborted
                | Status::Fenced
                | Status::StaleEpoch
                | Status::NoLease
                | Status::NoSession => 75,
                Status::Restoring => 75,
                Status::Malformed | Status::UnknownKind | Status::Version => 76,
                Status::Denied => 77,
                _ => 70,
            },
        }
    }
}

impl From<OutOfRange> for Error {
    fn from(OutOfRange { addr, len, size }: OutOfRange) -> Error {
        Error::OutOfRange { addr, len, size }
    }
}

impl From<InvalidPattern> for Error {
    fn from(error: InvalidPattern) -> Error {
        Error::Usage(error.to_string())
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        Error::Snapshot(Box::new(error))
    }
}

impl From<Cancelled> for Error {
    fn from(_: Cancelled) -> Error {
        Error::Cancelled(Outcome::Fail)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match &error {
            Error::OutOfRange { .. } | Error::Unaligned { .. } | Error::TooLarge { .. } => {
                io::ErrorKind::InvalidInput
            }
            Error::Options(_) | Error::Usage(_) => io::ErrorKind::InvalidInput,
            Error::NoMemory(_) => io::ErrorKind::OutOfMemory,
            Error::Unavailable(_) => io::ErrorKind::NotConnected,
            Error::Timeout(_) => io::ErrorKind::TimedOut,
            Error::Denied(_) => io::ErrorKind::PermissionDenied,
            Error::Torn(_) | Error::Corrupt(_) | Error::Protocol(_) => io::ErrorKind::InvalidData,
            Error::Metadata {
                status: Status::NotFound,
                ..
            } => io::ErrorKind::NotFound,
            Error::Io { source, .. } => source.kind(),
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

/// Identifies a server in error messages, and builds the errors that concern this server.
#[derive(Clone, Debug)]
pub(crate) struct ServerLabel {
    pub(crate) server: u32,
    address: LabelAddress,
}

#[derive(Clone, Debug)]
enum LabelAddress {
    /// The address is looked up in the current server list each time, so errors stay accurate after
    /// the server moves.
    Listed(Arc<ArcSwap<Records>>),
    Fixed(String),
}

impl ServerLabel {
    pub(crate) fn new(server: u32, records: Arc<ArcSwap<Records>>) -> ServerLabel {
        ServerLabel {
            server,
            address: LabelAddress::Listed(records),
        }
    }

    /// Creates a label that always shows `address`, instead of looking it up in the server list.
    pub(crate) fn fixed(server: u32, address: &str) -> ServerLabel {
        ServerLabel {
            server,
            address: LabelAddress::Fixed(address.to_owned()),
        }
    }

    pub(crate) fn address(&self) -> String {
        match &self.address {
            LabelAddress::Listed(records) => records.load().last_address(self.server).to_owned(),
            LabelAddress::Fixed(address) => address.clone(),
        }
    }

    fn error(&self, message: impl Into<String>) -> Box<ServerError> {
        self.error_with(Cause::Other, message)
    }

    /// Builds the details of an error about this server, with a specific cause.
    pub(crate) fn error_with(&self, cause: Cause, message: impl Into<String>) -> Box<ServerError> {
        Box::new(ServerError {
            server: self.server,
            address: self.address(),
            message: message.into(),
            cause,
        })
    }

    /// Converts the status with which the server rejected a request into an error.
    pub(crate) fn rejected(&self, status: Status, message: impl Into<String>) -> Error {
        let cause = match status {
            Status::Moved => Cause::Moving,
            Status::NewMemory => Cause::NewMemory,
            _ => Cause::Other,
        };
        let error = self.error_with(cause, message);
        match status {
            Status::Busy | Status::Paused => Error::Busy(error),
            Status::StaleEpoch => self.stale_epoch(),
            Status::Restoring => Error::Restoring(error),
            Status::MemoryLost => Error::MemoryLost(error),
            Status::Torn => Error::Torn(error),
            Status::WrongCluster => Error::WrongCluster(error),
            Status::Denied => Error::Denied(error),
            Status::Unavailable | Status::Stopping | Status::Moved | Status::NewMemory => {
                Error::Unavailable(error)
            }
            Status::Checksum => Error::Corrupt(error),
            // A missing allocation isn't specific to this server, so we leave the server out of the
            // message.
            Status::NotFound => Error::Metadata {
                status,
                message: error.message,
            },
            Status::ResultLost | Status::Unknown | Status::RetryExpired => Error::Unknown(error),
            // We validate and split every request before sending it. If the server still finds a
            // request invalid, the two sides must disagree about the protocol.
            Status::Malformed
            | Status::OutOfRange
            | Status::Unaligned
            | Status::TooLarge
            | Status::UnknownKind
            | Status::Version => self.protocol(format!("{status}: {}", error.message)),
            _ => Error::Rejected(status, error),
        }
    }

    /// Builds the error for a request that got no successful reply. If `may_be_done` is true, a
    /// request that modifies memory was already sent, so the outcome is unknown.
    pub(crate) fn no_reply(&self, error: CallError, may_be_done: bool, timeout: Duration) -> Error {
        match error {
            CallError::Cancelled(_) if may_be_done => Error::Cancelled(Outcome::Unknown),
            CallError::Cancelled(cancelled) => cancelled.into(),
            CallError::TimedOut(_) if may_be_done => {
                self.unknown(format!("no reply within {timeout:?}"))
            }
            error if may_be_done => self.unknown(error.to_string()),
            CallError::TimedOut(_) => self.timeout(format!("no reply within {timeout:?}")),
            CallError::Lost(source) => self.unavailable(source.to_string()),
            CallError::Frame(error @ FrameError::BodyChecksum { .. }) => {
                Error::Corrupt(self.error(error.to_string()))
            }
            CallError::Rejected { status, message } => self.rejected(status, message),
            error => self.protocol(error.to_string()),
        }
    }

    /// Builds the error for a failed attempt to connect.
    pub(crate) fn not_connected(&self, error: ConnectError, timeout: Duration) -> Error {
        match error {
            ConnectError::Unreachable { source, .. } => match source.kind() {
                io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => {
                    self.timeout(format!("no connection within {timeout:?}"))
                }
                io::ErrorKind::ConnectionRefused => {
                    Error::Unavailable(self.error_with(Cause::NoListener, source.to_string()))
                }
                _ => self.unavailable(source.to_string()),
            },
            ConnectError::Rejected {
                mismatch: Some(mismatch),
                message,
                ..
            } => Error::WrongCluster(self.error_with(Cause::Mismatch(mismatch), message)),
            ConnectError::Rejected {
                status, message, ..
            } => self.rejected(status, message),
            ConnectError::Cancelled(cancelled) => cancelled.into(),
            error => self.protocol(error.to_string()),
        }
    }

    /// Builds the error for a call that couldn't reach the server.
    pub(crate) fn unavailable(&self, message: impl Into<String>) -> Error {
        Error::Unavailable(self.error(message))
    }

    /// Builds the error for a server that was removed from the cluster.
    pub(crate) fn removed(&self) -> Error {
        Error::Unavailable(self.error_with(
            Cause::Removed,
            "it is not a member of the cluster: see `mcomp member ls`",
        ))
    }

    /// Builds the error for a server that a scratch cluster has lost.
    pub(crate) fn lost(&self) -> Error {
        Error::Unavailable(self.error_with(
            Cause::ClusterLost,
            "the scratch cluster has lost it and its memory for good: run the job again in a new \
             cluster, which can resume from the last snapshot",
        ))
    }

    /// Builds the error for finding that this server and `other` belong to different clusters.
    pub(crate) fn other_cluster_than(&self, other: &ServerLabel) -> Error {
        let server = other.server;
        let address = other.address();
        let message = format!(
            "server {server} at {address} is in a different cluster with the same name: \
             correct the addresses in mcomp.cfg"
        );
        self.rejected(Status::WrongCluster, message)
    }

    /// Builds the error for a call that timed out without any effect.
    pub(crate) fn timeout(&self, message: impl Into<String>) -> Error {
        Error::Timeout(self.error(message))
    }

    /// Builds the error for a call that might have taken effect.
    pub(crate) fn unknown(&self, message: impl Into<String>) -> Error {
        Error::Unknown(self.error(message))
    }

    /// Builds the error for a malformed or unexpected reply.
    pub(crate) fn protocol(&self, message: impl Into<String>) -> Error {
        Error::Protocol(self.error(message))
    }

    /// Builds the error for a call made after a restore, or after the server lost its memory.
    pub(crate) fn stale_epoch(&self) -> Error {
        let message =
            "the memory was restored or lost since this program connected: reconnect to continue";
        Error::StaleEpoch(self.error(message))
    }

    /// Converts the failure of one part of a call into the error for the whole call. Another part
    /// has already modified memory, so the overall outcome is unknown.
    pub(crate) fn partly_done(&self, error: Error) -> Error {
        match error {
            error @ (Error::Unknown(_) | Error::Cancelled(_)) => error.into_unknown(self),
            error => {
                let message = format!("{error}; another part of the same call was done");
                match error.server_cause() {
                    cause @ Cause::ClusterLost => Error::Unknown(self.error_with(cause, message)),
                    _ => self.unknown(message),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label() -> ServerLabel {
        ServerLabel::fixed(3, "10.0.0.3:7401")
    }

    #[test]
    fn errors_name_the_server_and_its_address() {
        // An allocation ends for all servers.
        for &status in Status::ALL
            .iter()
            .filter(|status| **status != Status::NotFound)
        {
            let error = label().rejected(status, "because");
            let text = error.to_string();
            assert!(
                text.contains("server 3 at 10.0.0.3:7401"),
                "{status}: {text}"
            );
            assert_eq!(error.server().map(|error| error.server), Some(3));
            let is_unknown = matches!(
                status,
                Status::ResultLost | Status::Unknown | Status::RetryExpired
            );
            assert_eq!(error.outcome() == Outcome::Unknown, is_unknown, "{status}");
        }
    }

    #[test]
    fn a_rejection_has_the_cause_that_its_server_wrote() {
        let cause = |status| label().rejected(status, "because").server_cause();
        assert_eq!(cause(Status::NewMemory), Cause::NewMemory);
        assert_eq!(cause(Status::Unavailable), Cause::Other);
    }

    #[test]
    fn exit_codes_follow_the_status() {
        let code = |status| label().rejected(status, "").exit_code();
        assert_eq!(code(Status::Busy), 75);
        assert_eq!(code(Status::StaleEpoch), 75);
        assert_eq!(code(Status::Restoring), 75);
        assert_eq!(code(Status::MemoryLost), 69);
        assert_eq!(code(Status::Torn), 65);
        assert_eq!(code(Status::Denied), 77);
        assert_eq!(code(Status::WrongCluster), 76);
        assert_eq!(code(Status::Full), 73);
        assert_eq!(code(Status::ResultLost), 2);
        assert_eq!(
            Error::from(OutOfRange {
                addr: 1,
                len: 2,
                size: 3
            })
            .exit_code(),
            64
        );
    }

    #[test]
    fn a_cancelled_call_keeps_its_kind() {
        let cancelled =
            |may_be_done| label().no_reply(Cancelled.into(), may_be_done, Duration::ZERO);
        for (error, outcome, code) in [
            (cancelled(false), Outcome::Fail, 130),
            (cancelled(true), Outcome::Unknown, 2),
            (label().partly_done(cancelled(false)), Outcome::Unknown, 2),
        ] {
            assert_eq!(
                (error.kind(), error.outcome(), error.exit_code()),
                ("cancelled", outcome, code)
            );
        }
    }

    #[test]
    fn a_timeout_is_unknown_if_a_change_was_sent() {
        let second = Duration::from_secs(1);
        let timeout =
            |may_be_done| label().no_reply(CallError::TimedOut(second), may_be_done, second);
        assert_eq!(
            (timeout(false).kind(), timeout(false).exit_code()),
            ("timeout", 124)
        );
        assert_eq!(
            (timeout(true).kind(), timeout(true).exit_code()),
            ("unknown", 2)
        );
        let busy = label().rejected(Status::Busy, "cap");
        assert_eq!(label().partly_done(busy).outcome(), Outcome::Unknown);
    }
}
