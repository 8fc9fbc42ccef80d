//! Errors that prevent a gateway from starting.

use std::io;
use std::path::PathBuf;

use mcomp_net::private::UnsafeFile;

/// Minimum length of an access token, in bytes.
pub(crate) const TOKEN_LEN_MIN: usize = 16;

/// An error that prevents a gateway from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The gateway was asked to listen on a non-loopback address, but mcomp.cfg configures no
    /// cluster secret.
    #[error(
        "the gateway cannot listen on {address} without a secret, because it is not a loopback \
         address: make a secret with `mcomp secret create`, and name it in mcomp.cfg as \
         secret_file"
    )]
    NoSecret {
        /// The requested listen address.
        address: String,
    },
    /// The gateway was asked to listen on a non-loopback address, but has no access token with
    /// which to authenticate HTTP clients.
    #[error(
        "the gateway cannot listen on {address} without a token, because it is not a loopback \
         address: write a token to a private file, and add --token-file FILE"
    )]
    NoToken {
        /// The requested listen address.
        address: String,
    },
    /// The listening socket could not be opened, for example because the port is in use.
    #[error("the gateway cannot listen on {address}: {source}; pass another address to --listen")]
    Listen {
        /// The requested listen address.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The token file cannot be read.
    #[error("cannot read the token file {}: {source}", .path.display())]
    ReadToken {
        /// Path of the token file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The token file is not a private, regular file of a plausible size.
    #[error("cannot use the token file {}: {why}", .path.display())]
    UnsafeToken {
        /// Path of the token file.
        path: PathBuf,
        /// What is wrong with the file.
        why: UnsafeFile,
    },
    /// The token in the token file is too short or contains whitespace.
    #[error(
        "{} contains no valid token: write one word of at least {TOKEN_LEN_MIN} characters",
        .path.display()
    )]
    InvalidToken {
        /// Path of the token file.
        path: PathBuf,
    },
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}
