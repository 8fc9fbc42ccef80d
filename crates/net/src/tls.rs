//! Encryption: TCP connections with mutual TLS 1.3, and the certificates that mcomp.cfg names.
//!
//! - Each side shows a certificate, which must come from an authority that the other side accepts.
//!   The server's certificate must also be for the host in its address.
//! - Sessions are not resumed, so each connection checks both certificates.
//! - A certificate only permits a connection. The keys of [`auth`](crate::auth) decide what a peer
//!   may do.
//! - Unix sockets do not use TLS, because the kernel lets no other process read them.
//!
//! Without the cargo feature `tls`, this module has the same names, but types without values. So
//! other code is the same with and without TLS, and the types cost nothing.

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

/// Reason why certificates cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// This build has no TLS.
    #[error(
        "mcomp.cfg names certificates, but this build has no TLS: build it with the feature \
         `tls`, or remove security.tls_ca, tls_cert and tls_key"
    )]
    Absent,
    /// A file cannot be read.
    #[error("the {what} {path} cannot be read: {source}", path = path.display())]
    Io {
        /// `authority`, `certificate` or `key`.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The content or the permissions of a file are wrong.
    #[error("the {what} {path} {why}", path = path.display())]
    Bad {
        /// `authority`, `certificate` or `key`.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Description of the error, to follow the path.
        why: String,
    },
}

impl TlsError {
    /// Whether the cause is an error of the operating system. Otherwise the configuration must be
    /// corrected.
    pub fn is_io(&self) -> bool {
        matches!(self, TlsError::Io { .. })
    }
}

/// Reason to reject a certificate. The text follows the words "the certificate", as in "expired 2
/// days ago".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    /// The certificate has expired, or is not valid yet.
    #[error("{0}")]
    Time(String),
    /// The certificate comes from an authority that this side does not accept. The other side may
    /// accept it.
    #[error("{0}")]
    Authority(String),
    /// The certificate is for another host or purpose, or breaks the rules.
    #[error("{0}")]
    Unfit(String),
}

/// Whether `error` is a TLS error: the peer broke the protocol, or one side rejected a certificate.
pub fn is_tls(error: &io::Error) -> bool {
    objection(error).is_some()
}
