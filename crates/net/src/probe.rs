//! Tests whether a running process accepts a secret and certificates, by performing a handshake and
//! disconnecting. A process uses this to try new credentials on its peers before it switches to
//! them.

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
    /// Both sides accepted each other's credentials.
    Accepted,
    /// One side rejected the other's credentials. The string explains why.
    Denied(String),
    /// The probe was inconclusive: the peer didn't respond, or the handshake failed for a reason
    /// that is unrelated to our credentials.
    Unknown,
}

/// Tests `credentials` by performing a handshake with the process at `host:port`. `timeout` applies
/// to each step separately. We always use TCP, because a Unix socket wouldn't test the
/// certificates.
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
        Err(error) if is_peer_certificate_invalid(&error) => Acceptance::Unknown,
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

/// Whether the handshake failed because the peer's certificate is invalid regardless of our
/// credentials, for example because it has expired or was issued for another host.
fn is_peer_certificate_invalid(error: &CallError) -> bool {
    let CallError::Lost(error) = error else {
        return false;
    };
    matches!(
        problem_of_peer(error),
        Some(CertificateProblem::Time(_) | CertificateProblem::Unfit(_))
    )
}
