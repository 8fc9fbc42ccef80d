//! Checks that `snapshot.backup` is usable, if this machine has a snapshot process. We write, read,
//! list and delete a small test file there, as the user who runs this command. For an object store,
//! we use the credentials from our own environment or from the systemd units' environment file.

use std::path::Path;

use mcomp_snapshot::file::FileError;
use mcomp_snapshot::{
    had_copies, has_store_credentials, is_in_object_store, probe_backup, unreadable_credentials,
};
use rustix::process::geteuid;

use super::environment::Environment;
use super::findings::Finding;
use super::folders::{check_writable, create_command, existing_parent, repair_command};
use crate::output::shell_quoted;

const BACKUP: &str = "backup";

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    let Some(backup) = &environment.config.snapshot().backup else {
        return Vec::new();
    };
    // When root runs this command, the servers usually run as another user (`is_guest`), so root's
    // file permissions prove nothing. We can still test an object store, because access depends
    // only on the credentials, and root can read the systemd units' credentials.
    let is_root_on_host = environment.is_guest && geteuid().is_root();
    let finding = if is_root_on_host && is_in_object_store(backup) {
        existing(environment, backup)
    } else if environment
        .locals
        .iter()
        .all(|local| local.entry.snapshot.is_none())
    {
        Finding::skipped(
            BACKUP,
            backup.display(),
            "no snapshot process on this machine runs as this user",
        )
    } else if is_in_object_store(backup)
        && let Some(reason) = unreadable_credentials()
    {
        // systemd reads the credentials on behalf of the servers' user, so the backup may work.
        Finding::skipped(BACKUP, backup.display(), reason)
    } else if is_in_object_store(backup) || backup.symlink_metadata().is_ok() {
        existing(environment, backup)
    } else if had_copies(&environment.config, backup) {
        let fix = format!(
            "mount its disk; or begin a new backup: {}",
            create_command(backup)
        );
        Finding::fail(
            BACKUP,
            backup.display(),
            "it held backups, but no longer exists",
            fix,
        )
    } else {
        missing(backup)
    };
    vec![finding]
}

/// Checks that a backup folder that doesn't exist yet could be created. We don't create it
/// ourselves, because it would then belong to whoever ran `mcomp doctor`.
fn missing(backup: &Path) -> Finding {
    let parent = existing_parent(backup);
    match check_writable(parent) {
        Ok(()) => Finding::ok(
            BACKUP,
            backup.display(),
            "it does not exist, and the first copy creates it",
        ),
        Err(error) => {
            let what = format!("it cannot be created in {}: {error}", parent.display());
            Finding::fail(BACKUP, backup.display(), what, create_command(backup))
        }
    }
}

fn existing(environment: &Environment, backup: &Path) -> Finding {
    match probe_backup(&environment.config, backup) {
        Ok(Ok(())) => Finding::ok(
            BACKUP,
            backup.display(),
            "a file was written, read, listed and removed",
        ),
        Ok(Err(error)) => {
            let what = format!(
                "copies can be made, but old ones and this check's test file cannot be deleted: \
                 {error}"
            );
            Finding::warn(
                BACKUP,
                backup.display(),
                what,
                "permit removals, or let the bucket expire old objects",
            )
        }
        Err(error) if is_in_object_store(backup) => failed_store(environment, backup, &error),
        Err(error) => {
            let fix = match check_writable(backup) {
                Err(errno) if errno != rustix::io::Errno::NOENT => {
                    repair_command(backup, errno, &environment.flags)
                }
                _ => format!("df -h {}", shell_quoted(backup)),
            };
            Finding::fail(BACKUP, backup.display(), error, fix)
        }
    }
}

fn failed_store(environment: &Environment, backup: &Path, error: &FileError) -> Finding {
    let keys = format!(
        "backup, s3_endpoint and s3_region in [snapshot] of {}",
        shell_quoted(environment.config.path())
    );
    if has_store_credentials() {
        return Finding::fail(
            BACKUP,
            backup.display(),
            error,
            format!("check the store, and {keys}"),
        );
    }
    let what = format!("this command has no credentials: {error}");
    let fix = format!(
        "set $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY as they are set for the snapshot \
         process, and check {keys}"
    );
    // If backups are working, this is only a warning. The snapshot process can have credentials
    // that this command's user is not allowed to read.
    if environment.status.health.has_working_backup() {
        Finding::warn(BACKUP, backup.display(), what, fix)
    } else {
        Finding::fail(BACKUP, backup.display(), what, fix)
    }
}
