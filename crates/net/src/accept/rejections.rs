//! Rejections, and their counters by cause.
//!
//! The cause is the status of the reply. Where that is not precise enough, or there was no reply,
//! it is a [`RejectionCause`]. Each rejection is counted once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_wire::{FrameError, Status};

use crate::Phase;

const STATUSES: usize = Status::ALL.len();

/// An error reply to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Reason as a status.
    pub status: Status,
    /// Reason as a sentence.
    pub message: String,
    /// Cause under which it is counted, if the status is not precise enough.
    cause: Option<RejectionCause>,
}

impl Rejection {
    /// A rejection that is counted under its status.
    pub fn new(status: Status, message: impl Into<String>) -> Rejection {
        Rejection {
            status,
            message: message.into(),
            cause: None,
        }
    }

    /// DENIED, counted under `cause`.
    pub(crate) fn denied(cause: RejectionCause, message: impl Into<String>) -> Rejection {
        Rejection {
            cause: Some(cause),
            ..Rejection::new(Status::Denied, message)
        }
    }

    /// Rejection of an invalid frame.
    pub fn of_frame(error: &FrameError) -> Rejection {
        let cause = match error {
            FrameError::Mac(_) => Some(RejectionCause::BadMac),
            _ if error.status() == Status::Malformed => Some(RejectionCause::BadFrame),
            _ => None,
        };
        Rejection {
            status: error.status(),
            message: error.to_string(),
            cause,
        }
    }
}

/// Causes for which the status of a reply is missing, or not precise enough: BUSY has several
/// reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionCause {
    /// The process had reached its connection limit.
    MaxConnections,
    /// The address or user had reached its connection limit.
    MaxConnectionsPerAddress,
    /// The process had no file descriptor for a connection.
    OpenFiles,
    /// The process could not start a thread for a connection.
    Threads,
    /// The memory for large buffers was used up.
    BufferBudget,
    /// The handshake took too long.
    HandshakeTimeout,
    /// A frame was not complete in time.
    FrameTimeout,
    /// A request was due and did not arrive in time.
    RequestTimeout,
    /// The peer did not read its replies in time.
    WriteTimeout,
    /// The bytes were no frame of this protocol.
    BadFrame,
    /// The MAC of a frame was missing or wrong.
    BadMac,
    /// The handshake contained no proof, but one is required.
    NoProof,
    /// The handshake contained a proof with another key.
    BadProof,
    /// TLS was missing, or one side did not accept the certificate of the other.
    BadTls,
}

impl RejectionCause {
    const ALL: [RejectionCause; 14] = [
        RejectionCause::MaxConnections,
        RejectionCause::MaxConnectionsPerAddress,
        RejectionCause::OpenFiles,
        RejectionCause::Threads,
        RejectionCause::BufferBudget,
        RejectionCause::HandshakeTimeout,
        RejectionCause::FrameTimeout,
        RejectionCause::RequestTimeout,
        RejectionCause::WriteTimeout,
        RejectionCause::BadFrame,
        RejectionCause::BadMac,
        RejectionCause::NoProof,
        RejectionCause::BadProof,
        RejectionCause::BadTls,
    ];

    /// Stable word for the cause. It is the name of the setting that limits it, if there is one.
    pub fn word(self) -> &'static str {
        match self {
            RejectionCause::MaxConnections => "max_connections",
            RejectionCause::MaxConnectionsPerAddress => "max_connections_per_address",
            RejectionCause::OpenFiles => "open_files",
            RejectionCause::Threads => "threads",
            RejectionCause::BufferBudget => "buffer_budget",
            RejectionCause::HandshakeTimeout => "handshake_timeout",
            RejectionCause::FrameTimeout => "frame_timeout",
            RejectionCause::RequestTimeout => "request_timeout",
            RejectionCause::WriteTimeout => "write_timeout",
            RejectionCause::BadFrame => "bad_frame",
            RejectionCause::BadMac => "bad_mac",
            RejectionCause::NoProof => "no_proof",
            RejectionCause::BadProof => "bad_proof",
            RejectionCause::BadTls => "bad_tls",
        }
    }

    /// Cause for a connection that the watchdog has cut off in `phase`. None for a phase without a
    /// limit.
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

/// Totals since the start of the process. Relaxed everywhere, because the counts order nothing.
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
    /// Counts a rejection under its cause, or else under its status.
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

    /// All counts above zero, as in the reply to STATUS.
    pub fn report(&self) -> BTreeMap<String, u64> {
        self.counts()
            .filter(|&(_, count)| count > 0)
            .map(|(word, count)| (word.to_owned(), count))
            .collect()
    }

    /// All statuses and causes with their counts, zeros included.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let errors = Status::ALL.iter().filter(|&&status| status != Status::Ok);
        let statuses =
            errors.map(move |&status| (status.word(), load(&self.statuses[status as usize])));
        statuses.chain(
            RejectionCause::ALL
                .into_iter()
                .map(move |cause| (cause.word(), load(&self.causes[cause as usize]))),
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
        for (at, cause) in RejectionCause::ALL.into_iter().enumerate() {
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
