//! Decides whether to trust a configuration file that we found by searching. We trust it only if no
//! other user can control it.
//!
//! mcomp.cfg determines which servers receive the data, and which folders get written to and
//! purged. Any user can plant such a file in a shared working directory like /tmp. So the file, and
//! any symlink to it, must be owned by the current user or by root, and must not be writable by
//! others.
//!
//! We don't check a file named by `--config` or `$MCOMP_CONFIG`, or the one in /etc/mcomp, because
//! the user or root chose it deliberately. A scratch cluster's folder has its own rule, in
//! `scratch.rs`.

use std::fmt;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::{getegid, geteuid};

const ROOT: u32 = 0;

/// A possible configuration file that the search skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedFile {
    /// The skipped path.
    pub path: PathBuf,
    /// Why it was skipped.
    pub reason: SkipReason,
}

/// Why the search skipped a possible configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    /// The current user has no permission to enter the file's folder.
    #[error("this user may not enter its folder")]
    ClosedFolder,
    /// The file or its symlink is owned by another user, with this UID.
    #[error("it belongs to user {0}: name it with --config or $MCOMP_CONFIG if you trust it")]
    Foreign(u32),
    /// A scratch cluster's folder, or the file in it, is owned by another user, with this UID.
    #[error("it belongs to user {0}, and only your own scratch clusters are trusted")]
    ForeignScratch(u32),
    /// Other users can write to the file. The value is its permission bits.
    #[error(
        "it has mode {0:04o}, so other users can change it: run `chmod go-w` on it, and check its \
         contents before you use it"
    )]
    Writable(u32),
    /// The file has several hard links, and other users can write to its folder, so one of them
    /// could have linked it there.
    #[error(
        "another user may have created it as a hard link: name it with --config or $MCOMP_CONFIG \
         if you trust it"
    )]
    Linked,
}

impl fmt::Display for SkippedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is not used, because {}",
            self.path.display(),
            self.reason
        )
    }
}

/// Checks that a file or symlink is owned by a user that we trust.
pub(crate) fn check_owner(entry: &Metadata) -> Result<(), SkipReason> {
    if is_trusted(entry.uid()) {
        Ok(())
    } else {
        Err(SkipReason::Foreign(entry.uid()))
    }
}

/// Checks that no other user can modify the opened file, or could have hard-linked it to `path`.
pub(crate) fn check_file(file: &Metadata, path: &Path) -> Result<(), SkipReason> {
    check_owner(file)?;
    if is_writable_for_others(file) {
        return Err(SkipReason::Writable(file.mode() & 0o7777));
    }
    let is_own = |folder: Metadata| is_trusted(folder.uid()) && !is_writable_for_others(&folder);
    if file.is_file() && file.nlink() > 1 && !path.with_file_name(".").metadata().is_ok_and(is_own)
    {
        return Err(SkipReason::Linked);
    }
    Ok(())
}

/// Whether we trust files owned by this UID: root, the current user, and under sudo also the user
/// who invoked it.
fn is_trusted(user: u32) -> bool {
    if user == ROOT || user == geteuid().as_raw() {
        return true;
    }
    geteuid().is_root() && std::env::var("SUDO_UID").is_ok_and(|caller| caller.parse() == Ok(user))
}

/// Whether other users can write to the file or folder. Group write permission doesn't count if the
/// group is root's or our own primary group, because many systems give each user a private group
/// and a umask of 002.
fn is_writable_for_others(entry: &Metadata) -> bool {
    let is_own_group = entry.gid() == ROOT || entry.gid() == getegid().as_raw();
    let others = if is_own_group { 0o002 } else { 0o022 };
    entry.mode() & others != 0
}
