//! Loads the keys and certificates with which the client authenticates itself, and reloads them
//! after they have been rotated.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::in_effect;
use mcomp_net::tls::{Tls, TlsError};

use crate::{Error, Options};

/// The keys and certificates that the client currently uses. They come from the files named in the
/// options, which we reread if a server rejects them.
#[derive(Debug)]
pub(crate) struct ClientCredentials(ArcSwap<CredentialSet>);

/// The keys and certificates as they were read from their files at one point in time.
#[derive(Debug)]
pub(crate) struct CredentialSet {
    pub(crate) keyring: Option<Keyring>,
    pub(crate) tls: Option<Tls>,
}

impl ClientCredentials {
    /// Loads the credentials from the files named in the options. If this client runs inside one of
    /// mcomp's own daemons, such as the gateway, we use the credentials that the daemon has already
    /// loaded instead.
    pub(crate) fn load(options: &Options) -> Result<ClientCredentials, Error> {
        let loaded = read(options, in_effect::keyring, in_effect::tls)?;
        Ok(ClientCredentials(ArcSwap::from_pointee(loaded)))
    }

    pub(crate) fn current(&self) -> Arc<CredentialSet> {
        self.0.load_full()
    }

    /// Rereads the credential files after a server has rejected their previous contents. Returns
    /// `None` if the files are unchanged, unreadable or invalid.
    pub(crate) fn read_changed(
        options: &Options,
        rejected: &CredentialSet,
    ) -> Option<CredentialSet> {
        let new = read(options, Keyring::load, Tls::load).ok()?;
        let has_same_certificates = rejected
            .tls
            .iter()
            .zip(&new.tls)
            .all(|(old, new)| old.is_same_as(new));
        (rejected.keyring != new.keyring || !has_same_certificates).then_some(new)
    }

    /// Switches to new credentials, after a server has accepted them.
    pub(crate) fn replace(&self, accepted: CredentialSet) {
        self.0.store(accepted.into());
    }
}

fn read(
    options: &Options,
    read_secret: fn(&Path) -> Result<Keyring, SecretError>,
    read_tls: fn(&Path, &Path, &Path) -> Result<Tls, TlsError>,
) -> Result<CredentialSet, Error> {
    let keyring = options.secret_file.as_deref().map(read_secret).transpose();
    let keyring = keyring.map_err(|error| unusable(&error, error.is_io()))?;
    let tls = options
        .tls
        .as_ref()
        .map(|files| read_tls(&files.ca, &files.cert, &files.key))
        .transpose();
    let tls = tls.map_err(|error| unusable(&error, error.is_io()))?;
    Ok(CredentialSet { keyring, tls })
}

fn unusable(error: &impl ToString, is_io: bool) -> Error {
    if is_io {
        Error::File(error.to_string())
    } else {
        Error::Options(error.to_string())
    }
}
