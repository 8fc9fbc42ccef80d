//! The secret that is currently in effect in a long-running process.
//!
//! A server or snapshot process needs the secret repeatedly, for example whenever it opens a
//! connection for a snapshot or restarts its service after a reload. By then, the file might have
//! been replaced with an invalid one, or with keys that its peers don't accept yet. The process
//! therefore validates the file at startup and on each reload, and caches its keys with [`set`].
//!
//! If nothing has been set, we read the file. Applications that use the client library never call
//! [`set`], so they never acquire a lock here that a forked child could inherit.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use crate::auth::{Keyring, SecretError};

/// The path and the keys of the secret that this process has validated. The lock is never held
/// together with another lock, or during IO.
static IN_EFFECT: OnceLock<Mutex<Option<(PathBuf, Keyring)>>> = OnceLock::new();

/// Makes this process use these keys from now on, instead of rereading the file at that path.
pub fn set(secret: Option<(PathBuf, Keyring)>) {
    *IN_EFFECT.get_or_init(Mutex::default).lock() = secret;
}

/// Returns the keys that [`set`] has cached for `path`, or otherwise loads them from that file.
///
/// # Errors
/// Fails like [`Keyring::load`] if the file has to be read.
pub fn keyring(path: &Path) -> Result<Keyring, SecretError> {
    let secret = IN_EFFECT.get().and_then(|secret| secret.lock().clone());
    match secret {
        Some((set_path, keyring)) if set_path == path => Ok(keyring),
        _ => Keyring::load(path),
    }
}
