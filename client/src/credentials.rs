//! Keys and certificates with which the client authenticates itself.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;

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
    pub(crate) fn load(options: &Options) -> Result<ClientCredentials, Error> {
        Ok(ClientCredentials(ArcSwap::from_pointee(read(options)?)))
    }

    pub(crate) fn current(&self) -> Arc<Loaded> {
        self.0.load_full()
    }

    /// Reads the files again. `None` if they cannot be used, or still have the `rejected` contents.
    pub(crate) fn read_changed(options: &Options, rejected: &Loaded) -> Option<Loaded> {
        let new = read(options).ok()?;
        let has_same_certificates = rejected.tls.iter().zip(&new.tls).all(|(old, new)| old.is_same_as(new));
        (rejected.keyring != new.keyring || !has_same_certificates).then_some(new)
    }

    /// Replaces the contents with those that a server has accepted.
    pub(crate) fn replace(&self, accepted: Loaded) {
        self.0.store(accepted.into());
    }
}

fn read(options: &Options) -> Result<Loaded, Error> {
    let keyring = options.secret_file.as_deref().map(Keyring::load).transpose();
    let keyring = keyring.map_err(|error| unusable(&error, error.is_io()))?;
    let tls = options.tls.as_ref().map(|files| Tls::load(&files.ca, &files.cert, &files.key)).transpose();
    let tls = tls.map_err(|error| unusable(&error, error.is_io()))?;
    Ok(Loaded { keyring, tls })
}

fn unusable(error: &impl ToString, is_io: bool) -> Error {
    if is_io { Error::File(error.to_string()) } else { Error::Options(error.to_string()) }
}
