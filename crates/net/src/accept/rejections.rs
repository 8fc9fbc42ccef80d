//! Error replies to peers, and the counters that report rejections in the metrics.
//!
//! Each rejection is counted exactly once, normally under the status code of the reply. If that
//! status is too vague, or if no reply was sent, it is counted under a [`RejectionCause`] instead.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_wire::{FrameError, Header, Mismatch, Status, control};

use crate::frame::error_frame_with;
use crate::tls::TlsFailure;
use crate::{PeerOrigin, Phase};

const STATUSES: usize = Status::ALL.len();

/// An error reply to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The status code of the reply.
    pub status: Status,
    /// The human-readable explanation.
    pub message: String,
    /// The cause to count this rejection under, if the status code is too vague.
    cause: Option<RejectionCause>,
    mismatch: Option<Mismatch>,
}

impl Rejection {
    /// Creates a rejection that is counted under its status code.
    pub fn new(status: Status, message: impl Into<String>) -> Rejection {
        Rejection {
            status,
            message: message.into(),
            cause: None,
            mismatch: None,
        }
    }

    /// Creates the rejection of a HELLO from a peer that has a different mcomp.cfg.
    pub fn wrong_cluster(mismatch: Mismatch, message: String) -> Rejection {
        Rejection {
            mismatch: Some(mismatch),
            ..Rejection::new(Status::WrongCluster, message)
        }
    }

    /// Appends this rejection to `out`, as the reply to `request`.
    pub fn emit(&self, out: &mut Vec<u8>, request: Header) {
        let values = self
            .mismatch
            .as_ref()
            .map(control::encode)
            .unwrap_or_default();
        error_frame_with(
            out,
            request.kind,
            request.request_id,
            self.status,
            &values,
            &self.message,
        );
    }

    /// Creates a rejection with status DENIED that is counted under `cause`.
    pub(crate) fn denied(cause: RejectionCause, message: impl Into<String>) -> Rejection {
        Rejection {
            cause: Some(cause),
            ..Rejection::new(Status::Denied, message)
        }
    }

    /// Creates a rejection with status BUSY, for a shortage that the handshake has run into.
    pub(crate) fn busy(why: &AcceptError) -> Rejection {
        Rejection {
            cause: Some(why.cause()),
            ..Rejection::new(Status::Busy, why.to_string())
        }
    }

    /// Creates the rejection for an invalid frame.
    pub fn of_frame(error: &FrameError) -> Rejection {
        let cause = (error.status() == Status::Malformed).then_some(RejectionCause::BadFrame);
        Rejection {
            status: error.status(),
            message: error.to_string(),
            cause,
            mismatch: None,
        }
    }
}

/// Why the accept loop rejected a connection.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The process has reached its connection limit.
    #[error("all {max} connections of this process are in use: try again later")]
    Full {
        /// Maximum number of connections to this process.
        max: usize,
    },
    /// The peer's address or local user has reached the per-origin connection limit.
    #[error(
        "{origin} has {max} connections to this process, which is the limit: close some of them"
    )]
    FullForOrigin {
        /// The network address or local user that has too many connections.
        origin: PeerOrigin,
        /// Maximum number of connections from one address or local user.
        max: usize,
    },
    /// The peer's address or local user has started too many TLS handshakes that didn't succeed.
    #[error(
        "{origin} has started too many handshakes that failed or are unfinished: try again later"
    )]
    FailedHandshakes {
        /// The network address or local user that started the handshakes.
        origin: PeerOrigin,
    },
    /// The process has run out of file descriptors.
    #[error("this process is out of file descriptors (ulimit -n): try again later")]
    OpenFiles,
    /// The process cannot start a thread for the connection.
    #[error(
        "this process cannot start another thread: {}: try again later",
        mcomp_process::explain_thread_error(.0)
    )]
    Thread(#[source] io::Error),
}

impl AcceptError {
    /// Returns the cause under which this rejection is counted in the metrics.
    pub fn cause(&self) -> RejectionCause {
        match self {
            AcceptError::Full { .. } => RejectionCause::MaxConnections,
            AcceptError::FullForOrigin { .. } => RejectionCause::MaxConnectionsPerAddress,
            AcceptError::FailedHandshakes { .. } => RejectionCause::FailedHandshakes,
            AcceptError::OpenFiles => RejectionCause::OpenFiles,
            AcceptError::Thread(_) => RejectionCause::Threads,
        }
    }
}

mcomp_wire::numbered! {
    /// Why a peer was rejected, for cases that no status code describes. Either no reply was sent,
    /// or its status is too vague: BUSY, for example, has several causes.
    ///
    /// If a setting in the configuration's `[limits]` section controls the exceeded limit, the
    /// cause has the name of that setting.
    RejectionCause {
        /// The process had reached its connection limit.
        MaxConnections = 0 "max_connections",
        /// The peer's network address or local user had reached its connection limit.
        MaxConnectionsPerAddress = 1 "max_connections_per_address",
        /// The peer's network address or local user had started too many handshakes that didn't
        /// succeed.
        FailedHandshakes = 2 "failed_handshakes",
        /// The process had run out of file descriptors.
        OpenFiles = 3 "open_files",
        /// The process could not start a thread for a connection.
        Threads = 4 "threads",
        /// The memory budget for large connection buffers was exhausted.
        BufferBudget = 5 "buffer_budget",
        /// The handshake took too long.
        HandshakeTimeout = 6 "handshake_timeout",
        /// The peer started a frame but didn't finish it in time.
        FrameTimeout = 7 "frame_timeout",
        /// The peer didn't send its next request in time.
        RequestTimeout = 8 "request_timeout",
        /// The peer did not read its replies in time.
        WriteTimeout = 9 "write_timeout",
        /// The peer sent bytes that aren't a valid frame.
        BadFrame = 10 "bad_frame",
        /// Authentication was required, but the peer didn't use TLS or presented no key.
        NoKey = 11 "no_key",
        /// One side rejected the other's key, or the peer requested a role that its key doesn't
        /// grant.
        WrongKey = 12 "wrong_key",
        /// The peer violated the TLS protocol, or a record was modified in transit.
        BadTls = 13 "bad_tls",
    }
}

impl RejectionCause {
    /// Returns the cause to count for a connection that failed with `error`, or `None` if the error
    /// didn't come from the TLS layer.
    pub fn of_tls_error(error: &io::Error) -> Option<RejectionCause> {
        Some(match TlsFailure::of(error)? {
            TlsFailure::NoKey => RejectionCause::NoKey,
            TlsFailure::PeerKeyRejected | TlsFailure::OwnKeyRejected => RejectionCause::WrongKey,
            TlsFailure::Protocol => RejectionCause::BadTls,
        })
    }

    /// Returns the cause to count when the watchdog disconnects a peer that timed out in `phase`,
    /// or `None` if that phase has no timeout.
    pub fn of_overdue(phase: Phase) -> Option<RejectionCause> {
        match phase {
            Phase::Handshake => Some(RejectionCause::HandshakeTimeout),
            Phase::Frame => Some(RejectionCause::FrameTimeout),
            Phase::Request => Some(RejectionCause::RequestTimeout),
            Phase::Write => Some(RejectionCause::WriteTimeout),
            Phase::Idle => None,
        }
    }
}

/// Counts rejections since the process started. All accesses use relaxed ordering, because the
/// counters synchronize nothing.
#[derive(Debug)]
pub struct RejectionCounters {
    statuses: [AtomicU64; STATUSES],
    causes: [AtomicU64; RejectionCause::ALL.len()],
}

impl Default for RejectionCounters {
    fn default() -> RejectionCounters {
        RejectionCounters {
            statuses: [const { AtomicU64::new(0) }; STATUSES],
            causes: [const { AtomicU64::new(0) }; RejectionCause::ALL.len()],
        }
    }
}

impl RejectionCounters {
    /// Counts a rejection under its specific cause if it has one, and otherwise under its status
    /// code.
    pub fn count(&self, rejection: &Rejection) {
        match rejection.cause {
            Some(cause) => self.count_cause(cause),
            None => self.count_status(rejection.status),
        }
    }

    /// Counts a rejection under the status of its reply.
    pub fn count_status(&self, status: Status) {
        self.statuses[status as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a rejection under its cause.
    pub fn count_cause(&self, cause: RejectionCause) {
        self.causes[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the nonzero counts by name, for the reply to a STATUS request.
    pub fn report(&self) -> BTreeMap<String, u64> {
        self.counts()
            .filter(|&(_, count)| count > 0)
            .map(|(word, count)| (word.to_owned(), count))
            .collect()
    }

    /// Returns the name and count of every error status and every cause, including zero counts.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let errors = Status::ALL.iter().filter(|&&status| status != Status::Ok);
        let statuses =
            errors.map(move |&status| (status.word(), load(&self.statuses[status as usize])));
        statuses.chain(
            RejectionCause::ALL
                .iter()
                .map(move |&cause| (cause.word(), load(&self.causes[cause as usize]))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_has_its_own_counter_and_word() {
        let counters = RejectionCounters::default();
        assert!(counters.report().is_empty());
        for (at, &cause) in RejectionCause::ALL.iter().enumerate() {
            assert_eq!(cause as usize, at, "{cause:?}");
            counters.count_cause(cause);
        }
        for &status in Status::ALL {
            counters.count_status(status);
        }
        let words: Vec<_> = counters.counts().collect();
        assert!(words.iter().all(|&(_, count)| count == 1), "{words:?}");
        assert_eq!(
            (words.len(), counters.report().len()),
            (STATUSES - 1 + RejectionCause::ALL.len(), words.len())
        );
    }
}
