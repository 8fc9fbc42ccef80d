//! The rule for a file that the search finds by itself: no other user may control it.
//!
//! mcomp.cfg names the servers that get the data, and the folders that are written and purged. Any
//! user can put such a file into /tmp. So a file in the working folder must belong to this user or
//! to root, and so must a link to it.
//!
//! Leaves out the files of `--config` and `$MCOMP_CONFIG`, and that in /etc/mcomp, which the user
//! or root has chosen.

use std::fmt;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::{getegid, geteuid};

const ROOT: u32 = 0;

/// A path that the search has passed over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassedFile {
    /// The path.
    pub path: PathBuf,
    /// The reason.
    pub reason: PassReason,
}

/// Reason why the search does not use a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PassReason {
    /// This user may not enter the folder.
    #[error("this user may not enter its folder")]
    ClosedFolder,
    /// The file, or the link to it, belongs to this other user.
    #[error("it belongs to user {0}: name it with --config or $MCOMP_CONFIG if you trust it")]
    Foreign(u32),
    /// Other users may write to the file, which has this mode.
    #[error("it has mode {0:04o}, so other users can change it: run `chmod go-w` on it")]
    Writable(u32),
    /// The file has a second name, and other users may write to the folder.
    #[error(
        "another user may have created it as a hard link: name it with --config or $MCOMP_CONFIG \
         if you trust it"
    )]
    Linked,
}

impl fmt::Display for PassedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is not used, because {}",
            self.path.display(),
            self.reason
        )
    }
}

/// Checks the owner of a file or link.
pub(crate) fn check_owner(entry: &Metadata) -> Result<(), PassReason> {
    if is_trusted(entry.uid()) {
        Ok(())
    } else {
        Err(PassReason::Foreign(entry.uid()))
    }
}

/// Checks the open file that was found at `path`.
pub(crate) fn check_file(file: &Metadata, path: &Path) -> Result<(), PassReason> {
    check_owner(file)?;
    if is_writable_for_others(file) {
        return Err(PassReason::Writable(file.mode() & 0o7777));
    }
    let is_own = |folder: Metadata| is_trusted(folder.uid()) && !is_writable_for_others(&folder);
    if file.is_file() && file.nlink() > 1 && !path.with_file_name(".").metadata().is_ok_and(is_own)
    {
        return Err(PassReason::Linked);
    }
    Ok(())
}

/// Under sudo, root also trusts the user that has called it.
fn is_trusted(user: u32) -> bool {
    if user == ROOT || user == geteuid().as_raw() {
        return true;
    }
    geteuid().is_root() && std::env::var("SUDO_UID").is_ok_and(|caller| caller.parse() == Ok(user))
}

/// The primary group does not count. Many systems give each user a group of its own, and the
/// umask 002.
fn is_writable_for_others(entry: &Metadata) -> bool {
    let is_own_group = entry.gid() == ROOT || entry.gid() == getegid().as_raw();
    let others = if is_own_group { 0o002 } else { 0o022 };
    entry.mode() & others != 0
}
