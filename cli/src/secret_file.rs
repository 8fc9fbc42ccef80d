//! Writing a secret, for all commands that make one.

use std::path::Path;

use mcomp_net::auth::{Keyring, SecretError};

/// Default name of the secret.
pub(crate) const NAME: &str = "mcomp.secret";

const HEAD: &str = "Keys of an mcomp cluster. With read access to this file, any user can use the cluster.";

/// Writes new keys for all roles. Fails if the file exists.
pub(crate) fn create(path: &Path) -> anyhow::Result<()> {
    Ok(write(&Keyring::random()?, path, false)?)
}

/// Writes `keyring` to a new file, or with `replace` in place of an existing one.
pub(crate) fn write(keyring: &Keyring, path: &Path, replace: bool) -> Result<(), SecretError> {
    keyring.store(path, HEAD, replace)
}
