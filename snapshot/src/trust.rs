//! Decides whether to believe a snapshot file.
//!
//! If we have a key, the signature decides. But whoever can replace a file can also delete the key
//! next to it, so without a key we accept only files that no other user can have written.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mcomp_client::snapshot::RequestError;
use mcomp_config::Config;
use mcomp_net::auth::SecretError;
use mcomp_net::own_user;

use crate::SnapshotError;
use crate::connect::file_keys;
use crate::file::{
    Chain, FileError, FileKeys, Mac, Ownership, SNAPSHOT_KEY_NAME, SnapshotFile, SnapshotKey,
    Unsigned,
};

const ROOT: u32 = 0;
const WRITABLE_FOR_OTHERS: u32 = 0o022;

/// Returns the keys for authenticating `file`: the [`file_keys`] of the cluster, if there is one,
/// and the caller's own [`SNAPSHOT_KEY_NAME`] next to a signed file, just as for a resume.
///
/// A long-lived cluster that has keys trusts only those. Otherwise, copying a forged backup along
/// with the forger's key would make that key the operator's own.
///
/// # Errors
///
/// The same as for [`file_keys`]. But a missing secret, as in a fresh clone of a project, doesn't
/// matter to a job's file that has its key next to it.
pub fn keys_for_file(
    config: Option<&Config>,
    file: &SnapshotFile,
) -> Result<Option<FileKeys>, SnapshotError> {
    let Some(config) = config else {
        return Ok(key_beside(file));
    };
    let keys = match file_keys(config) {
        Err(error) if is_missing_secret(&error) && file.meta().is_of_job() => {
            return key_beside(file).map(Some).ok_or(error);
        }
        keys => keys?,
    };
    let Some(mut keys) = keys else {
        return Ok(key_beside(file));
    };
    if config.is_scratch()
        && let Some(neighbor) = key_beside(file)
    {
        keys.extend(neighbor);
    }
    Ok(Some(keys))
}

fn is_missing_secret(error: &SnapshotError) -> bool {
    let SnapshotError::Request(RequestError::Secret(error)) = error else {
        return false;
    };
    matches!(&**error, SecretError::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

fn key_beside(file: &SnapshotFile) -> Option<FileKeys> {
    let is_local = file.ownership().is_some();
    if !is_local || !file.mac(None).is_signed() {
        return None;
    }
    let key = SnapshotKey::load(&file.path().with_file_name(SNAPSHOT_KEY_NAME)).ok()?;
    Some(key.file_keys())
}

/// Like [`Chain::authenticate`], with `keys` from [`keys_for_file`], but also checks who can have
/// written the files that have no valid signature.
///
/// # Errors
///
/// Those of [`Chain::authenticate`], and [`FileError::Unauthenticated`] if another user can have
/// written such a file, unless `unsigned` is [`Unsigned::Accept`].
pub fn check_origin(
    config: Option<&Config>,
    chain: &Chain,
    keys: Option<&FileKeys>,
    unsigned: Unsigned,
) -> Result<Vec<Mac>, FileError> {
    // This comes first even if we have keys, so that the user learns of the other writer before
    // deciding to accept the file.
    for file in chain.files() {
        check_writer(config, file, keys, unsigned)?;
    }
    chain.authenticate(keys, unsigned)
}

/// Fails if `file` has no valid signature and another user can have written it, unless `unsigned`
/// is [`Unsigned::Accept`]. A file in an object store passes, because the user's credentials guard
/// it. So does one that a snapshot process serves, which checks that itself.
pub(crate) fn check_writer(
    config: Option<&Config>,
    file: &SnapshotFile,
    keys: Option<&FileKeys>,
    unsigned: Unsigned,
) -> Result<(), FileError> {
    let mac = file.mac(keys);
    if unsigned == Unsigned::Reject
        && !matches!(mac, Mac::Valid | Mac::Wrong)
        && let Some(ownership) = file.ownership()
        && let Some(writer) = other_writer(config, file.path(), ownership)
    {
        return Err(FileError::Unauthenticated {
            path: file.path().to_owned(),
            why: format!("{writer}, and no key of yours vouches for it ({mac})"),
        });
    }
    Ok(())
}

/// Explains why an untrusted user can have written the file at `path`, or returns `None`.
pub(crate) fn other_writer(
    config: Option<&Config>,
    path: &Path,
    ownership: Ownership,
) -> Option<String> {
    let owner = ownership.owner;
    let mode = ownership.mode;
    if config.is_some_and(|config| is_from_cluster(config, path, owner)) {
        None
    } else if owner != own_user() && owner != ROOT {
        Some(format!("it belongs to user {owner}"))
    } else if mode & WRITABLE_FOR_OTHERS != 0 {
        Some(format!("its mode {mode:04o} lets other users change it"))
    } else {
        None
    }
}

/// Whether `path` is in the cluster's snapshot folder or backup, and has the same `owner` as that
/// folder. That might be a service account, or `nobody` if NFS squashes root.
fn is_from_cluster(config: &Config, path: &Path, owner: u32) -> bool {
    let Ok(parent) = path.with_file_name(".").metadata() else {
        return false;
    };
    let is_parent = |folder: Metadata| (folder.dev(), folder.ino()) == (parent.dev(), parent.ino());
    let settings = config.snapshot();
    let mut folders = std::iter::once(&settings.dir).chain(&settings.backup);
    parent.uid() == owner && folders.any(|folder| folder.metadata().is_ok_and(is_parent))
}
