//! Reasons why a gateway does not start.

use std::io;
use std::path::PathBuf;

/// Minimum length of a token in bytes.
pub(crate) const TOKEN_LEN_MIN: usize = 16;

/// Reason why a gateway does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The address is not a loopback address, and the cluster has no secret.
    #[error(
        "the gateway cannot listen on {address} without a secret, because it is not a loopback \
         address: make a secret with `mcomp secret create`, and name it in mcomp.cfg as \
         secret_file"
    )]
    NoSecret {
        /// Address to listen on.
        address: String,
    },
    /// The address is not a loopback address, and the gateway has no token.
    #[error(
        "the gateway cannot listen on {address} without a token, because it is not a loopback \
         address: write a token to a file, and add --token-file FILE"
    )]
    NoToken {
        /// Address to listen on.
        address: String,
    },
    /// The operating system rejects the address.
    #[error("the gateway cannot listen on {address}: {source}")]
    Listen {
        /// Address to listen on.
        address: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The token file cannot be read.
    #[error("cannot read the token file {}: {source}", .path.display())]
    ReadToken {
        /// Path of the token file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The token file does not contain a valid token.
    #[error(
        "{} contains no valid token: write one word of at least {TOKEN_LEN_MIN} characters",
        .path.display()
    )]
    InvalidToken {
        /// Path of the token file.
        path: PathBuf,
    },
    /// The operating system starts no further thread.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}
