//! Loads the keys with which the client authenticates itself, and reloads them after they have been
//! rotated.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mcomp_net::auth::Keyring;
use mcomp_net::in_effect;
use mcomp_net::tls::Tls;

use crate::{Error, Options};

/// The keys that the client currently uses. They come from the secret file named in the options,
/// which we reread if a server rejects them.
#[derive(Debug)]
pub(crate) struct ClientCredentials(ArcSwap<CredentialSet>);

/// The contents of the secret file at one point in time. Both fields are `None` without a secret.
#[derive(Debug)]
pub(crate) struct CredentialSet {
    keyring: Option<Keyring>,
    pub(crate) tls: Option<Tls>,
}

impl ClientCredentials {
    /// Loads the secret file named in the options. If this client runs inside one of mcomp's own
    /// daemons, such as the gateway, we use the keys that the daemon has already loaded instead.
    pub(crate) fn load(options: &Options) -> Result<ClientCredentials, Error> {
        let keyring = match options.secret_file.as_deref().map(in_effect::keyring) {
            None => None,
            Some(Ok(keyring)) => Some(keyring),
            Some(Err(error)) if error.is_io() => return Err(Error::File(error.to_string())),
            Some(Err(error)) => return Err(Error::Options(error.to_string())),
        };
        let loaded = CredentialSet::new(keyring, options);
        Ok(ClientCredentials(ArcSwap::from_pointee(loaded)))
    }

    pub(crate) fn current(&self) -> Arc<CredentialSet> {
        self.0.load_full()
    }

    /// Rereads the secret file after a server has rejected its previous contents. Returns `None` if
    /// the file is unchanged, unreadable or invalid.
    pub(crate) fn read_changed(
        options: &Options,
        rejected: &CredentialSet,
    ) -> Option<CredentialSet> {
        let keyring = Keyring::load(options.secret_file.as_deref()?).ok()?;
        if rejected.keyring.as_ref() == Some(&keyring) {
            return None;
        }
        Some(CredentialSet::new(Some(keyring), options))
    }

    /// Switches to new credentials, after a server has accepted them.
    pub(crate) fn replace(&self, accepted: CredentialSet) {
        self.0.store(accepted.into());
    }
}

impl CredentialSet {
    fn new(keyring: Option<Keyring>, options: &Options) -> CredentialSet {
        let tls = keyring
            .as_ref()
            .map(|keyring| Tls::new(keyring, options.encrypt));
        CredentialSet { keyring, tls }
    }
}
