//! Writes the secret file, which holds a cluster's authentication keys.
//!
//! For a new single-machine cluster, the first process to start creates the secret if it is
//! missing. This lets people publish a working mcomp.cfg without publishing their keys.

use std::io::{self, ErrorKind};
use std::path::Path;

use mcomp_config::Config;
use mcomp_net::auth::{Keyring, SecretError};
use mcomp_net::is_loopback;
use mcomp_wire::Role;

use crate::exposed::endpoints;

/// The default file name of the secret.
pub(crate) const NAME: &str = "mcomp.secret";

const HEAD: &str =
    "Keys of an mcomp cluster. With read access to this file, any user can use the cluster.";

/// Creates a secret file with new random keys for all roles. Fails if the file exists.
pub(crate) fn create(path: &Path) -> anyhow::Result<()> {
    Ok(write(&Keyring::random()?, path, false)?)
}

/// Writes `keyring` to `path`. An existing file is an error unless `replace` is set.
pub(crate) fn write(keyring: &Keyring, path: &Path, replace: bool) -> Result<(), SecretError> {
    keyring.store(path, HEAD, replace)
}

/// Returns the first of `roles` for which `keyring` has no key.
pub(crate) fn missing_role(keyring: &Keyring, roles: &[Role]) -> Option<Role> {
    let lacks_key = |role: &Role| keyring.of(*role).next().is_none();
    roles.iter().copied().find(lacks_key)
}

/// Creates the secret file if it is missing and [`pending`] says that this is safe. If several
/// processes race to create it, the first one wins and the others use its keys.
pub(crate) fn create_pending(config: &Config) -> anyhow::Result<()> {
    let Some(path) = pending(config) else {
        return Ok(());
    };
    match write(&Keyring::random()?, path, false) {
        Err(SecretError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => Ok(()),
        written => Ok(written?),
    }
}

/// Returns the path of the configured secret if the file is missing and can safely be generated at
/// startup.
///
/// That is only the case for a brand-new cluster on loopback addresses, because other machines or
/// an existing cluster would need the original keys. The file must also have the default name,
/// since any other missing name might be a typo.
pub(crate) fn pending(config: &Config) -> Option<&Path> {
    let path = config
        .secret_file()
        .filter(|path| path.ends_with(NAME) && is_missing(path))?;
    let has_folder = path.parent().is_some_and(Path::is_dir);
    let is_on_loopback = endpoints(config).all(|(_, endpoint)| is_loopback(endpoint.as_str()));
    (has_folder && is_on_loopback && is_new(config)).then_some(path)
}

/// Returns whether we are sure that the cluster has no running server, no metadata and no snapshots
/// on this machine. If we cannot tell, the answer is no.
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
