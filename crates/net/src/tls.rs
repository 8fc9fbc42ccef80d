//! Encrypts TCP connections with mutual TLS 1.3, using the certificates configured in `mcomp.cfg`.
//!
//! - Each side presents a certificate, which must be issued by an authority that the other side
//!   trusts. The server's certificate must also match the host in its address.
//! - Session resumption is disabled, so every connection verifies both certificates.
//! - A certificate only allows a peer to connect. The keys in [`auth`](crate::auth) determine what
//!   it is allowed to do.
//! - Unix sockets don't use TLS, because the kernel already prevents other processes from reading
//!   them.
//!
//! Without the `tls` cargo feature, this module exports the same names as uninhabited types. Other
//! code therefore compiles unchanged, and its TLS branches are optimized away.

use std::io;
use std::path::PathBuf;

#[cfg(not(feature = "tls"))]
mod absent;
#[cfg(feature = "tls")]
mod certificates;
#[cfg(feature = "tls")]
mod objection;
#[cfg(feature = "tls")]
mod session;
#[cfg(all(test, feature = "tls"))]
mod tests;

#[cfg(not(feature = "tls"))]
pub use absent::{Tls, TlsStream};
#[cfg(not(feature = "tls"))]
pub(crate) use absent::{objection, problem_of_peer};
#[cfg(feature = "tls")]
pub use certificates::{Tls, crypto_provider};
#[cfg(feature = "tls")]
pub(crate) use objection::{objection, problem_of_peer};
#[cfg(feature = "tls")]
pub use session::TlsStream;

/// Why the TLS certificates couldn't be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// This binary was built without TLS support.
    #[error(
        "mcomp.cfg names certificates, but this build has no TLS: build it with the feature \
         `tls`, or remove security.tls_ca, tls_cert and tls_key"
    )]
    Absent,
    /// A certificate or key file couldn't be read.
    #[error("the {what} {path} cannot be read: {source}", path = path.display())]
    Io {
        /// Which file this is: `authority`, `certificate` or `key`.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The underlying IO error.
        source: io::Error,
    },
    /// A certificate or key file has invalid contents or unsafe permissions.
    #[error("the {what} {path} {why}", path = path.display())]
    Bad {
        /// Which file this is: `authority`, `certificate` or `key`.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// What is wrong, phrased so that it can follow the path in the error message.
        why: String,
    },
}

impl TlsError {
    /// Whether this is an IO error, as opposed to a configuration mistake.
    pub fn is_io(&self) -> bool {
        matches!(self, TlsError::Io { .. })
    }
}

/// Why a certificate was rejected. The message is phrased to follow the words "the certificate", as
/// in "expired 2 days ago".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    /// The certificate has expired, or is not valid yet.
    #[error("{0}")]
    Time(String),
    /// The certificate was issued by an authority that we don't trust, although our peers might.
    #[error("{0}")]
    Authority(String),
    /// The certificate was issued for another host or purpose, or is otherwise invalid.
    #[error("{0}")]
    Unfit(String),
}

/// Whether `error` came from the TLS layer, because the peer violated the protocol or one side
/// rejected the other's certificate.
pub fn is_tls(error: &io::Error) -> bool {
    objection(error).is_some()
}
