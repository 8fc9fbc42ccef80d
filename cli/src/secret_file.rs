//! Writing a secret, for all commands that make one.
//!
//! A configuration can be published without its keys, because the first process of a new cluster on
//! one machine creates them.

use std::io::{self, ErrorKind};
use std::path::Path;

use mcomp_config::Config;
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::is_loopback;

use crate::exposed::endpoints;

/// Default name of the secret.
pub(crate) const NAME: &str = "mcomp.secret";

const HEAD: &str =
    "Keys of an mcomp cluster. With read access to this file, any user can use the cluster.";

/// Writes new keys for all roles. Fails if the file exists.
pub(crate) fn create(path: &Path) -> anyhow::Result<()> {
    Ok(write(&Keyring::random()?, path, false)?)
}

/// Writes `keyring` to a new file, or with `replace` in place of an existing one.
pub(crate) fn write(keyring: &Keyring, path: &Path, replace: bool) -> Result<(), SecretError> {
    keyring.store(path, HEAD, replace)
}

/// Creates the secret if it is [`pending`]. Of several processes that start together, all use that
/// of the first one.
pub(crate) fn create_pending(config: &Config) -> anyhow::Result<()> {
    let Some(path) = pending(config) else {
        return Ok(());
    };
    match write(&Keyring::random()?, path, false) {
        Err(SecretError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => Ok(()),
        written => Ok(written?),
    }
}

/// Path of the missing secret that the first process will create.
///
/// Other machines and an existing cluster need the keys that they know, and another name than the
/// default may be misspelled. In these cases, a missing secret stays an error.
pub(crate) fn pending(config: &Config) -> Option<&Path> {
    let path = config
        .secret_file()
        .filter(|path| path.ends_with(NAME) && is_missing(path))?;
    let has_folder = path.parent().is_some_and(Path::is_dir);
    let is_on_loopback = endpoints(config).all(|(_, endpoint)| is_loopback(endpoint.as_str()));
    (has_folder && is_on_loopback && is_new(config)).then_some(path)
}

/// Whether the cluster is known to have no running server, no metadata and no snapshots on this
/// machine.
fn is_new(config: &Config) -> bool {
    let is_stopped = mcomp_shm::list(config.name())
        .is_ok_and(|all| all.iter().all(|one| one.served_by.is_none()));
    let lacks_metadata = (0..config.n()).all(|id| is_missing(&config.metadata_file(id)));
    let lacks_snapshots = config
        .snapshot()
        .dir
        .read_dir()
        .map_or_else(is_not_found, |mut all| all.next().is_none());
    is_stopped && lacks_metadata && lacks_snapshots
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(is_not_found)
}

fn is_not_found(error: io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}
