//! Errors, sorted by what the caller can do about them.
//!
//! [`Error::outcome`] tells whether a failed call may have changed memory. An error never stands
//! for a success.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use mcomp_net::{CallError, Cancelled, ConnectError};
use mcomp_pager::MapError;
use mcomp_wire::{FrameError, NewMemory, OutOfRange, Status};

use crate::records::Records;

/// Reason for which a call failed. Each variant says what the caller should do.
///
/// Variants about one server carry a [`ServerError`], which [`Error::server`] returns for all of
/// them.
///
/// ```no_run
/// use mcomp_client::{Cluster, Error};
/// # fn rebuild(cluster: &Cluster) -> Result<(), Error> { Ok(()) }
/// # fn f(cluster: &Cluster) -> Result<(), Error> {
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
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The range is not in the address space, or not in the allocation of a handle. Fix the address
    /// or the length; nothing was sent.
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
    /// The address of an atomic is not a multiple of its size. Fix the address; nothing was sent.
    #[error("address {addr} is not a multiple of {align}, as an atomic of {align} bytes needs")]
    Unaligned {
        /// Requested address.
        addr: u64,
        /// Size of the atomic or of the element in bytes.
        align: u64,
    },
    /// The range is larger than this machine or the protocol allows in one call. Use smaller
    /// ranges; nothing was sent.
    #[error("{len} bytes are too many for one call (at most {max}): use smaller ranges")]
    TooLarge {
        /// Requested length in bytes.
        len: u64,
        /// Maximum in bytes.
        max: u64,
    },
    /// The [`Options`](crate::Options) are contradictory, or do not fit the cluster. Fix them;
    /// nothing was sent.
    #[error("{0}")]
    Options(String),
    /// A file that the [`Options`](crate::Options) name cannot be read. Check its path and
    /// permissions.
    #[error("{0}")]
    File(String),
    /// The call makes no sense for this cluster. Fix the call; nothing was sent.
    #[error("{0}")]
    Usage(String),
    /// The memory cannot be mapped, or its mapping has ended. The message says what to do.
    #[error(transparent)]
    Map(Arc<MapError>),
    /// The server cannot be reached, or cannot serve requests now. Retry later; the call had no
    /// effect.
    #[error("server {} at {} is unavailable: {}", .0.server, .0.address, .0.message)]
    Unavailable(Box<ServerError>),
    /// No reply arrived in time. Retry, or raise [`Options::timeout`](crate::Options::timeout); the
    /// call had no effect.
    #[error("server {} at {} timed out: {}", .0.server, .0.address, .0.message)]
    Timeout(Box<ServerError>),
    /// The call may have changed memory in whole, in part, or not at all. Read the memory before
    /// repeating the call.
    ///
    /// Only this error and [`Error::Cancelled`] can have [`Outcome::Unknown`].
    #[error("outcome unknown at server {} at {}: {}", .0.server, .0.address, .0.message)]
    Unknown(Box<ServerError>),
    /// The program cancelled the call with [`Options::cancellation`](crate::Options::cancellation).
    /// The outcome tells whether the call may have changed memory.
    #[error("the program has cancelled the call, which {}", match .0 {
        Outcome::Fail => "had no effect",
        Outcome::Unknown => "may have had an effect",
    })]
    Cancelled(Outcome),
    /// The memory was restored from a snapshot, or lost with its server, since this cluster
    /// connected.
    ///
    /// Discard what the program computed from the old memory, call
    /// [`Cluster::reconnect`](crate::Cluster::reconnect), and start again. All calls fail until
    /// then.
    #[error("server {} at {}: {}", .0.server, .0.address, .0.message)]
    StaleEpoch(Box<ServerError>),
    /// [`Cluster::reconnect`](crate::Cluster::reconnect) was called during the call, or after its
    /// handle was opened. Open the name again, and repeat the call if it still makes sense for the
    /// present memory.
    #[error(
        "the cluster was reconnected during this call, or after its allocation was opened: open \
         it again"
    )]
    Reconnected,
    /// A limit of the server is reached. Retry a little later; the call had no effect.
    #[error("server {} at {} is busy: {}", .0.server, .0.address, .0.message)]
    Busy(Box<ServerError>),
    /// A restore is in progress, or was interrupted and must be repeated. Retry after it; the call
    /// had no effect.
    #[error("server {} at {} is being restored: {}", .0.server, .0.address, .0.message)]
    Restoring(Box<ServerError>),
    /// The server has lost its memory, for example because its machine was restarted. Restore a
    /// snapshot, or accept the loss with `mcomp member accept-loss`; the call had no effect.
    #[error("server {} at {} has lost its memory: {}", .0.server, .0.address, .0.message)]
    MemoryLost(Box<ServerError>),
    /// A block is torn: its server was killed during a write, and could not repair it. Write the
    /// whole block, or restore a snapshot.
    #[error("server {} at {}: {}", .0.server, .0.address, .0.message)]
    Torn(Box<ServerError>),
    /// The [`Role`](crate::Role) of this client does not allow the request, or authentication
    /// failed. Check the role and the secret.
    #[error("server {} at {} does not permit this: {}", .0.server, .0.address, .0.message)]
    Denied(Box<ServerError>),
    /// The server at this address belongs to another cluster, or has another mcomp.cfg. Fix the
    /// configuration.
    #[error(
        "server {} at {} belongs to another cluster or configuration: {}",
        .0.server, .0.address, .0.message
    )]
    WrongCluster(Box<ServerError>),
    /// The process at this address does not speak this version of the protocol. Check the address
    /// and both versions.
    #[error("server {} at {} breaks the protocol: {}", .0.server, .0.address, .0.message)]
    Protocol(Box<ServerError>),
    /// A checksum did not match: bytes were damaged on the network. Retry; the call had no effect.
    #[error("server {} at {}: damaged in transit: {}", .0.server, .0.address, .0.message)]
    Corrupt(Box<ServerError>),
    /// The server rejected the request for another reason, which the status names. The call had no
    /// effect.
    ///
    /// [`Status::Fenced`]: the memory is leased to another session, or the lease or lock behind
    /// [`Cluster::fenced`](crate::Cluster::fenced) has ended. Stop using the memory.
    #[error(
        "server {} at {} refused ({status}): {}",
        .1.server, .1.address, .1.message, status = .0
    )]
    Rejected(Status, Box<ServerError>),
    /// The servers rejected a command or query about allocations, sessions, leases or locks. The
    /// status tells why: for example, [`Status::Locked`] after waiting for a lock in vain. The call
    /// had no effect.
    ///
    /// [`Status::NotFound`] from a [handle](crate::Cluster::open): its allocation has ended. Open
    /// the name again.
    #[error("{message}")]
    Metadata {
        /// Reason as a code.
        status: Status,
        /// Reason as a sentence.
        message: String,
    },
    /// The caller's own reader or writer failed, or this machine could not start a thread.
    #[error("{what}: {source}")]
    Io {
        /// Step that failed.
        what: &'static str,
        /// Error of the operating system.
        source: Arc<io::Error>,
    },
}

/// Server that an [`Error`] is about, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// Id of the server: its position in mcomp.cfg, from 0.
    pub server: u32,
    /// Present address of the server.
    pub address: String,
    /// Reason, as the server or the operating system reported it.
    pub message: String,
    /// Reason as a value. Programs decide by it, because the message may change.
    pub cause: Cause,
}

/// Reason of a [`ServerError`], if it needs a remedy of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// No process listens on the address. Start it.
    NoListener,
    /// The memory of the server is new, and the other replicas have not rebuilt it. `mcomp health`
    /// tells whether they can.
    NewMemory,
    /// The server is being moved to another machine, and the move is not decided yet.
    /// `mcomp member ls` shows it.
    Moving,
    /// The server was removed from the cluster.
    Removed,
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

/// Results pass through every call, so an error has to stay small.
const _: () = assert!(size_of::<Error>() <= 32);

impl Error {
    /// Error of a read into a read-only mapping.
    pub(crate) fn read_only_buffer() -> Error {
        Error::Usage(
            "the buffer lies in a read-only mapping: map the memory for writing".to_owned(),
        )
    }

    /// Stable name of the error, for JSON and logs.
    pub fn kind(&self) -> &'static str {
        match self {
            Error::OutOfRange { .. } => "out_of_range",
            Error::Unaligned { .. } => "unaligned",
            Error::TooLarge { .. } => "too_large",
            Error::Options(_) => "config",
            Error::Usage(_) => "usage",
            Error::Map(_) => "map",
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
            Error::Metadata { status, .. } | Error::Rejected(status, _) => status.word(),
            Error::Io { .. } | Error::File(_) => "io",
        }
    }

    /// Whether the failed call may have changed memory.
    pub fn outcome(&self) -> Outcome {
        match self {
            Error::Unknown(_) => Outcome::Unknown,
            Error::Cancelled(outcome) => *outcome,
            _ => Outcome::Fail,
        }
    }

    /// Whether the call had no effect, for a reason that ends when a server has started.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Error::Unavailable(_) | Error::Busy(_) | Error::Timeout(_)
        )
    }

    /// The same error for a call that may have had an effect.
    pub(crate) fn into_unknown(self, label: &ServerLabel) -> Error {
        match self {
            Error::Cancelled(_) => Error::Cancelled(Outcome::Unknown),
            unknown @ Error::Unknown(_) => unknown,
            error => Error::Unknown(label.error_with(error.server_cause(), error.to_string())),
        }
    }

    /// Cause of an error about a server. Other errors have [`Cause::Other`].
    pub fn server_cause(&self) -> Cause {
        self.server().map_or(Cause::Other, |error| error.cause)
    }

    /// Server that the error is about, if it is about one.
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

    /// Exit code for a program that ends with this error, as `mcomp` does: mostly from sysexits.h.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Unknown(_) | Error::Cancelled(Outcome::Unknown) => 2,
            Error::Cancelled(Outcome::Fail) => 130,
            Error::OutOfRange { .. }
            | Error::Unaligned { .. }
            | Error::TooLarge { .. }
            | Error::Usage(_) => 64,
            Error::Torn(_) | Error::Corrupt(_) => 65,
            Error::Unavailable(_) | Error::MemoryLost(_) => 69,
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
            Error::Options(_) => 78,
            Error::Timeout(_) => 124,
            Error::Metadata { status, .. } | Error::Rejected(status, _) => match status {
                Status::NotFound | Status::Exists | Status::Locked => 1,
                Status::Invalid | Status::OutOfRange | Status::TooLarge => 64,
                Status::BadData => 65,
                Status::Unavailable | Status::MemoryLost => 69,
                Status::Full => 73,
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

/// Server as errors name it. Makes the errors about this server.
#[derive(Clone, Debug)]
pub(crate) struct ServerLabel {
    pub(crate) server: u32,
    address: LabelAddress,
}

#[derive(Clone, Debug)]
enum LabelAddress {
    /// The present one in this list.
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

    /// A label whose address never changes.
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

    /// Contents of an error with a known cause.
    pub(crate) fn error_with(&self, cause: Cause, message: impl Into<String>) -> Box<ServerError> {
        Box::new(ServerError {
            server: self.server,
            address: self.address(),
            message: message.into(),
            cause,
        })
    }

    /// Error for a request that the server rejected with a status.
    pub(crate) fn rejected(&self, status: Status, message: impl Into<String>) -> Error {
        let message = message.into();
        let cause = match status {
            Status::Moved => Cause::Moving,
            _ if NewMemory::parse(&message).is_some() => Cause::NewMemory,
            _ => Cause::Other,
        };
        let error = self.error_with(cause, message);
        match status {
            Status::Busy => Error::Busy(error),
            Status::StaleEpoch => self.stale_epoch(),
            Status::Restoring => Error::Restoring(error),
            Status::MemoryLost => Error::MemoryLost(error),
            Status::Torn => Error::Torn(error),
            Status::WrongCluster => Error::WrongCluster(error),
            Status::Denied => Error::Denied(error),
            Status::Unavailable | Status::Stopping | Status::Moved => Error::Unavailable(error),
            Status::Checksum => Error::Corrupt(error),
            // All servers would say the same, so the text does not name this one.
            Status::NotFound => Error::Metadata {
                status,
                message: error.message,
            },
            Status::ResultLost | Status::Unknown | Status::RetryExpired => Error::Unknown(error),
            // The client checks and splits each request before sending it, so the two sides
            // disagree about the rules.
            Status::Malformed
            | Status::OutOfRange
            | Status::Unaligned
            | Status::TooLarge
            | Status::UnknownKind
            | Status::Version => self.protocol(format!("{status}: {}", error.message)),
            _ => Error::Rejected(status, error),
        }
    }

    /// Error for a request without a reply. `may_be_done`: a request that changes memory was sent.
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

    /// Error for a connection that could not be opened.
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
                status, message, ..
            } => self.rejected(status, message),
            ConnectError::Cancelled(cancelled) => cancelled.into(),
            error => self.protocol(error.to_string()),
        }
    }

    /// Error for a call that could not reach the server.
    pub(crate) fn unavailable(&self, message: impl Into<String>) -> Error {
        Error::Unavailable(self.error(message))
    }

    /// Error for a server that is no longer on the list.
    pub(crate) fn removed(&self) -> Error {
        Error::Unavailable(self.error_with(
            Cause::Removed,
            "it is not a member of the cluster: see `mcomp member ls`",
        ))
    }

    /// Error for a server whose cluster is not that of `other`.
    pub(crate) fn other_cluster_than(&self, other: &ServerLabel) -> Error {
        let server = other.server;
        let address = other.address();
        let message = format!(
            "server {server} at {address} is in a different cluster with the same name: \
             correct the addresses in mcomp.cfg"
        );
        self.rejected(Status::WrongCluster, message)
    }

    /// Error for a call that ended with its timeout.
    pub(crate) fn timeout(&self, message: impl Into<String>) -> Error {
        Error::Timeout(self.error(message))
    }

    /// Error for a call that may have had an effect.
    pub(crate) fn unknown(&self, message: impl Into<String>) -> Error {
        Error::Unknown(self.error(message))
    }

    /// Error for a reply of the wrong shape.
    pub(crate) fn protocol(&self, message: impl Into<String>) -> Error {
        Error::Protocol(self.error(message))
    }

    /// Error for a call after a restore, or after the server lost its memory.
    pub(crate) fn stale_epoch(&self) -> Error {
        let message =
            "the memory was restored or lost since this program connected: reconnect to continue";
        Error::StaleEpoch(self.error(message))
    }

    /// Turns the failure of one part of a call into that of the whole call, of which another part
    /// changed memory.
    pub(crate) fn partly_done(&self, error: Error) -> Error {
        match error {
            error @ (Error::Unknown(_) | Error::Cancelled(_)) => error.into_unknown(self),
            error => self.unknown(format!("{error}; another part of the same call was done")),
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
        let cause = |message| {
            label()
                .rejected(Status::Unavailable, message)
                .server_cause()
        };
        assert_eq!(cause(NewMemory::NotJoined.message()), Cause::NewMemory);
        assert_eq!(cause(NewMemory::NotRebuilt.message()), Cause::NewMemory);
        assert_eq!(cause("Connection refused"), Cause::Other);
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
