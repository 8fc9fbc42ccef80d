//! A handshake that only finds out whether a process accepts a secret and certificates.

use std::time::Duration;

use mcomp_wire::Status;
use mcomp_wire::control::Hello;

use crate::connection::handshake_error;
use crate::tls::{CertificateProblem, problem_of_peer};
use crate::{
    CallError, Cancellation, ConnectError, Connection, Credentials, Endpoint, Stream, Timeouts,
};

/// Result of a [`probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// Both sides accept each other.
    Accepted,
    /// One side rejects the credentials of the other, for this reason.
    Denied(String),
    /// The process does not reply, or the handshake fails for a reason that other credentials would
    /// not change.
    Unknown,
}

/// Performs a handshake with the process at `host:port`. `timeout` applies to each of its steps.
/// The connection uses TCP, because a Unix socket needs no certificate.
pub fn probe(
    address: &str,
    hello: &Hello,
    credentials: Credentials<'_>,
    timeout: Duration,
) -> Acceptance {
    let endpoint = Endpoint::Tcp(address.to_owned());
    let timeouts = Timeouts {
        connect: timeout,
        request: timeout,
    };
    let Ok(stream) = Stream::connect(&endpoint, timeout) else {
        return Acceptance::Unknown;
    };
    match Connection::over(
        stream,
        &endpoint,
        hello,
        timeouts,
        credentials,
        &Cancellation::default(),
    ) {
        Ok(connection) => {
            connection.close();
            Acceptance::Accepted
        }
        Err(error) if is_invalid_for_all(&error) => Acceptance::Unknown,
        Err(error) => match handshake_error(&endpoint, error, timeouts) {
            ConnectError::Rejected {
                status: Status::Denied,
                message,
                ..
            } => Acceptance::Denied(message),
            _ => Acceptance::Unknown,
        },
    }
}

/// Whether the certificate of the peer has expired, or is for another host.
fn is_invalid_for_all(error: &CallError) -> bool {
    let CallError::Lost(error) = error else {
        return false;
    };
    matches!(
        problem_of_peer(error),
        Some(CertificateProblem::Time(_) | CertificateProblem::Unfit(_))
    )
}
