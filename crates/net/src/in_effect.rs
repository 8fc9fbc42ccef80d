//! The secret and TLS certificates that are currently in effect in a long-running process.
//!
//! A server or snapshot process needs its credentials repeatedly, for example whenever it opens a
//! connection for a snapshot or restarts its service after a reload. By then, the files might have
//! been replaced with invalid ones, or with keys that its peers don't accept yet. The process
//! therefore validates the files at startup and on each reload, and caches their contents with
//! [`set`].
//!
//! If nothing has been set, we read the files. Applications that use the client library never call
//! [`set`], so they never acquire a lock here that a forked child could inherit.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use crate::auth::{Keyring, SecretError};
use crate::tls::{Tls, TlsError};

/// The credentials that this process has validated. The lock is never held together with another
/// lock, or during IO.
static IN_EFFECT: OnceLock<Mutex<Contents>> = OnceLock::new();

/// Loaded credentials, together with the paths that they were read from.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The secret file's path and its keys.
    pub secret: Option<(PathBuf, Keyring)>,
    /// The path of our TLS certificate, and the TLS configuration that was loaded with it.
    pub tls: Option<(PathBuf, Tls)>,
}

/// Makes this process use these credentials from now on, instead of rereading their files.
pub fn set(contents: Contents) {
    *lock(IN_EFFECT.get_or_init(Mutex::default)) = contents;
}

/// Returns the keys that [`set`] has cached for `path`, or otherwise loads them from that file.
///
/// # Errors
/// Fails like [`Keyring::load`] if the file has to be read.
pub fn keyring(path: &Path) -> Result<Keyring, SecretError> {
    let secret = IN_EFFECT.get().and_then(|set| lock(set).secret.clone());
    match secret {
        Some((set_path, keyring)) if set_path == path => Ok(keyring),
        _ => Keyring::load(path),
    }
}

/// Returns the TLS configuration that [`set`] has cached for `cert`, or otherwise loads it from
/// these files.
///
/// # Errors
/// Fails like [`Tls::load`] if the files have to be read.
pub fn tls(ca: &Path, cert: &Path, key: &Path) -> Result<Tls, TlsError> {
    let tls = IN_EFFECT.get().and_then(|set| lock(set).tls.clone());
    match tls {
        Some((set_path, tls)) if set_path == cert => Ok(tls),
        _ => Tls::load(ca, cert, key),
    }
}

impl Tls {
    /// Like [`tls`], but for a process that listens on `address`, and with a warning in the log if
    /// peers are likely to reject its certificate. That isn't an error, because this machine's
    /// clock might be wrong, and peers on Unix sockets don't check certificates.
    pub fn load_for(address: &str, ca: &Path, cert: &Path, key: &Path) -> Result<Tls, TlsError> {
        let tls = tls(ca, cert, key)?;
        if let Some(problem) = tls.doubt(Some(address), SystemTime::now()) {
            tracing::warn!("the certificate {} {problem}", cert.display());
        }
        Ok(tls)
    }
}

fn lock(contents: &Mutex<Contents>) -> MutexGuard<'_, Contents> {
    contents.lock().unwrap_or_else(PoisonError::into_inner)
}
