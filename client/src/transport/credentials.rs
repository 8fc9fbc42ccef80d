//! Keeps the client's keys in step with its secret file.
//!
//! The file alone decides whom we take for a server. We can't wait for a server to reject our keys
//! before we reread it, because an impostor who holds a retired key would never do that. So every
//! new connection rereads the file, and open connections regularly check whether it has changed.
//!
//! If this client runs inside one of mcomp's own daemons, such as the gateway, we use the keys that
//! the daemon has validated at its last reload instead of the file (see [`in_effect`]).

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use mcomp_config::is_missing_scratch_file;
use mcomp_net::auth::{Keyring, PublicKey};
use mcomp_net::tls::Tls;
use mcomp_net::{ServerTrust, in_effect};

use crate::Error;
use crate::transport::outage::warn;

/// The keys of a client whose cluster has a secret.
#[derive(Debug)]
pub(crate) struct ClientCredentials {
    /// The secret file. The path is absolute, because the program might change its directory.
    path: PathBuf,
    latest: ArcSwap<CredentialSet>,
    /// The last version of the file that we have reported as unusable.
    reported: ArcSwapOption<FileVersion>,
}

/// The contents of the secret file at one point in time.
#[derive(Debug)]
struct CredentialSet {
    /// The version of the file just before we read it.
    version: Option<FileVersion>,
    keyring: Keyring,
    server_keys: Vec<PublicKey>,
    tls: Tls,
}

/// Changes whenever a file is written or replaced. We compare versions to avoid opening the file,
/// which takes a round trip on a network file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    len: u64,
    changed_at: (i64, i64),
}

impl ClientCredentials {
    /// Loads the secret file at `path`. `encrypt` is the setting `security.encrypt`.
    pub(crate) fn load(path: &Path, encrypt: bool) -> Result<ClientCredentials, Error> {
        let version = FileVersion::of(path);
        let keyring = match in_effect::keyring(path) {
            Ok(keyring) => keyring,
            Err(error) if error.is_io() => return Err(Error::File(error.to_string())),
            Err(error) => return Err(Error::Options(error.to_string())),
        };
        Ok(ClientCredentials {
            path: absolute(path).unwrap_or_else(|_| path.to_owned()),
            latest: ArcSwap::from_pointee(CredentialSet::new(version, keyring, encrypt)),
            reported: ArcSwapOption::empty(),
        })
    }

    /// Rereads the secret file, and returns the TLS configuration for a new connection.
    pub(crate) fn current_tls(&self) -> Tls {
        self.reload().tls.clone()
    }

    /// Rereads the secret file. If it can't be loaded, we keep the keys that it last contained. The
    /// file might be in the middle of being copied, or the program might have deleted it or dropped
    /// its privileges, and none of that retires a key.
    fn reload(&self) -> Arc<CredentialSet> {
        let previous = self.latest.load_full();
        let version = FileVersion::of(&self.path);
        let keyring = match in_effect::keyring(&self.path) {
            Ok(keyring) => keyring,
            Err(error) => {
                // An operator who has replaced the file believes that the old keys are gone.
                let is_replaced = version.is_some() && version != previous.version;
                if is_replaced
                    && self.reported.swap(version.map(Arc::new)).as_deref() != version.as_ref()
                {
                    warn(&format!("still using the previous keys, because {error}"));
                }
                return previous;
            }
        };
        if version == previous.version && keyring == previous.keyring {
            return previous;
        }
        // A stranger who has recreated an ended cluster's folder can put a symlink there, to one of
        // our own secrets whose keys they know.
        if is_missing_scratch_file(&self.path) {
            return previous;
        }
        let loaded = Arc::new(CredentialSet::new(
            version,
            keyring,
            previous.tls.encrypts(),
        ));
        // This can overwrite newer keys that another thread has just stored. That is harmless,
        // because every user of `latest` first compares it with the file.
        self.latest.store(Arc::clone(&loaded));
        loaded
    }
}

impl ServerTrust for ClientCredentials {
    fn accepts(&self, key: PublicKey) -> bool {
        let mut keys = self.latest.load_full();
        if FileVersion::of(&self.path) != keys.version {
            keys = self.reload();
        }
        keys.server_keys.contains(&key)
    }
}

impl CredentialSet {
    fn new(version: Option<FileVersion>, keyring: Keyring, encrypt: bool) -> CredentialSet {
        CredentialSet {
            version,
            server_keys: keyring.server_keys(),
            tls: Tls::new(&keyring, encrypt),
            keyring,
        }
    }
}

impl FileVersion {
    fn of(path: &Path) -> Option<FileVersion> {
        let file = path.metadata().ok()?;
        Some(FileVersion {
            inode: file.ino(),
            len: file.len(),
            changed_at: (file.ctime(), file.ctime_nsec()),
        })
    }
}
