//! The cluster's shared secret: its keys, and the file that stores them.
//!
//! The secret contains separate keys for each role that a connecting peer can request (see
//! [`Keyring`]). The [`tls`](crate::tls) module authenticates and encrypts connections with them.

mod file;
mod keyring;

pub use file::SecretError;
pub use keyring::{BadSecret, Key, Keyring, MAX_KEYS, PublicKey, SecretProblem};
