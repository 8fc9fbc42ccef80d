//! Errors from a request or a handshake step. Each variant documents whether the server might have
//! executed the request, which determines whether it is safe to retry.

use std::io;
use std::time::Duration;

use mcomp_wire::{FrameError, Malformed, Mismatch, Status};

use crate::Cancelled;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No reply arrived before the deadline. The server might have executed the request.
    #[error("no reply within {0:?}")]
    TimedOut(Duration),
    /// The connection was lost. The server might have executed the request.
    #[error("connection lost: {0}")]
    Lost(#[from] io::Error),
    /// The program cancelled the wait for the reply. The server might have executed the request.
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    /// The reply isn't a valid frame. The server might have executed the request.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The reply is a valid frame, but its contents are malformed or unexpected. The server might
    /// have executed the request.
    #[error("unexpected reply: {0}")]
    BadReply(String),
    /// The server replied with an error status. Most statuses mean that the request had no effect,
    /// but some, such as [`Status::Unknown`] and [`Status::ResultLost`], mean that it might have
    /// been or was executed. Check the status before retrying.
    #[error("{message}")]
    Rejected {
        /// The status code of the server's reply.
        status: Status,
        /// The human-readable explanation.
        message: String,
    },
    /// The server rejected our HELLO, because its mcomp.cfg differs from ours.
    #[error("{1}")]
    Mismatch(Mismatch, String),
}

impl CallError {
    /// Whether the peer has rejected the request with the given status.
    pub fn is_rejected(&self, status: Status) -> bool {
        matches!(self, CallError::Rejected { status: actual, .. } if *actual == status)
    }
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
