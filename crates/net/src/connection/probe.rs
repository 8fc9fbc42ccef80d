//! Tests whether a running process accepts a secret, by performing a handshake and disconnecting. A
//! process uses this to try a new secret on its peers before it switches to it.

use std::time::Duration;

use mcomp_wire::Status;
use mcomp_wire::control::Hello;

use crate::{ConnectError, Connection, Credentials, Endpoint, Timeouts};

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
/// to each step separately.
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
    match Connection::open(&endpoint, hello, timeouts, credentials) {
        Ok(connection) => {
            connection.close();
            Acceptance::Accepted
        }
        Err(ConnectError::Rejected {
            status: Status::Denied,
            message,
            ..
        }) => Acceptance::Denied(message),
        Err(_) => Acceptance::Unknown,
    }
}
