//! Failures of a request, or of a step of the handshake. Each one tells whether the request may
//! have been executed.

use std::io;
use std::time::Duration;

use mcomp_wire::{FrameError, Malformed, Status};

use crate::Cancelled;

/// Reason why a request has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The deadline has passed. The request may have been executed.
    #[error("no reply within {0:?}")]
    TimedOut(Duration),
    /// The connection has failed. The request may have been executed.
    #[error("connection lost: {0}")]
    Lost(#[from] io::Error),
    /// The program has cancelled the wait. The request may have been executed.
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    /// The reply is not a frame of this protocol. The request may have been executed.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The reply is malformed. The request may have been executed.
    #[error("unexpected reply: {0}")]
    BadReply(String),
    /// The server rejected the request. It had no effect.
    #[error("{message}")]
    Rejected {
        /// Reason as a status.
        status: Status,
        /// Reason as a sentence.
        message: String,
    },
}

impl From<Malformed> for CallError {
    fn from(error: Malformed) -> CallError {
        CallError::BadReply(error.to_string())
    }
}

pub(crate) fn denied(message: impl Into<String>) -> CallError {
    CallError::Rejected {
        status: Status::Denied,
        message: message.into(),
    }
}

pub(crate) fn closed() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the peer closed the connection",
    )
}
