//! Keys and certificates with which the client authenticates itself.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::in_effect;
use mcomp_net::tls::{Tls, TlsError};

use crate::{Error, Options};

/// Contents of the files that the options name. They are read again when a server rejects them.
#[derive(Debug)]
pub(crate) struct ClientCredentials(ArcSwap<Loaded>);

/// Contents of the files at one time.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) keyring: Option<Keyring>,
    pub(crate) tls: Option<Tls>,
}

impl ClientCredentials {
    /// Reads the files. Inside a snapshot process or a gateway, it takes the contents that this
    /// process has accepted.
    pub(crate) fn load(options: &Options) -> Result<ClientCredentials, Error> {
        let loaded = read(options, in_effect::keyring, in_effect::tls)?;
        Ok(ClientCredentials(ArcSwap::from_pointee(loaded)))
    }

    pub(crate) fn current(&self) -> Arc<Loaded> {
        self.0.load_full()
    }

    /// Reads the files again. `None` if they cannot be used, or still have the `rejected` contents.
    pub(crate) fn read_changed(options: &Options, rejected: &Loaded) -> Option<Loaded> {
        let new = read(options, Keyring::load, Tls::load).ok()?;
        let has_same_certificates = rejected
            .tls
            .iter()
            .zip(&new.tls)
            .all(|(old, new)| old.is_same_as(new));
        (rejected.keyring != new.keyring || !has_same_certificates).then_some(new)
    }

    /// Replaces the contents with those that a server has accepted.
    pub(crate) fn replace(&self, accepted: Loaded) {
        self.0.store(accepted.into());
    }
}

fn read(
    options: &Options,
    read_secret: fn(&Path) -> Result<Keyring, SecretError>,
    read_tls: fn(&Path, &Path, &Path) -> Result<Tls, TlsError>,
) -> Result<Loaded, Error> {
    let keyring = options.secret_file.as_deref().map(read_secret).transpose();
    let keyring = keyring.map_err(|error| unusable(&error, error.is_io()))?;
    let tls = options
        .tls
        .as_ref()
        .map(|files| read_tls(&files.ca, &files.cert, &files.key))
        .transpose();
    let tls = tls.map_err(|error| unusable(&error, error.is_io()))?;
    Ok(Loaded { keyring, tls })
}

fn unusable(error: &impl ToString, is_io: bool) -> Error {
    if is_io {
        Error::File(error.to_string())
    } else {
        Error::Options(error.to_string())
    }
}
