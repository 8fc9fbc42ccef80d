//! The secret and the certificates that a long-running process has accepted.
//!
//! Such a process needs them again and again: for each connection of a snapshot, and when a server
//! starts again inside its process. The files may be wrong by then. So the process [`set`]s their
//! contents at its start and after each accepted reload. A process that has set nothing reads the
//! files.
//!
//! A user's program sets nothing, so it takes no lock that a fork could inherit.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use crate::auth::{Keyring, SecretError};
use crate::tls::{Tls, TlsError};

/// Guards the contents. Taken alone, and never held during IO.
static IN_EFFECT: OnceLock<Mutex<Contents>> = OnceLock::new();

/// Contents of files, with their paths.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The secret.
    pub secret: Option<(PathBuf, Keyring)>,
    /// The TLS files, with the path of the certificate.
    pub tls: Option<(PathBuf, Tls)>,
}

/// Makes this process use `contents` in place of their files.
pub fn set(contents: Contents) {
    *lock(IN_EFFECT.get_or_init(Mutex::default)) = contents;
}

/// The secret in effect for `path`.
///
/// # Errors
/// Those of [`Keyring::load`], if none is set.
pub fn keyring(path: &Path) -> Result<Keyring, SecretError> {
    let secret = IN_EFFECT.get().and_then(|set| lock(set).secret.clone());
    match secret {
        Some((set_path, keyring)) if set_path == path => Ok(keyring),
        _ => Keyring::load(path),
    }
}

/// The certificates in effect for these files.
///
/// # Errors
/// Those of [`Tls::load`], if none are set.
pub fn tls(ca: &Path, cert: &Path, key: &Path) -> Result<Tls, TlsError> {
    let tls = IN_EFFECT.get().and_then(|set| lock(set).tls.clone());
    match tls {
        Some((set_path, tls)) if set_path == cert => Ok(tls),
        _ => Tls::load(ca, cert, key),
    }
}

impl Tls {
    /// Like [`tls`], for a process that listens on `address`. A certificate that peers will reject
    /// is only logged. The clock of this machine may be wrong, and Unix sockets need no
    /// certificate.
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
