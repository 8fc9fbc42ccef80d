//! Helpers for checking the metadata, snapshot and backup folders. They examine permissions and
//! free space, and build the commands that repair a folder.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat, statfs, statvfs};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::findings::as_root;
use crate::output::shell_quoted;

/// The mode bit that makes a folder world-writable.
pub(super) const OTHERS_WRITE: u32 = 0o002;

/// The `f_type` that statfs(2) reports for a tmpfs, from the kernel's magic.h.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// Information about the file system that contains a folder.
pub(super) struct Disk {
    pub(super) free_bytes: u64,
    /// Whether the file system is a tmpfs, whose files are lost on reboot.
    pub(super) is_memory: bool,
}

impl Disk {
    pub(super) fn of(folder: &Path) -> Result<Disk, Errno> {
        let space = statvfs(folder)?;
        Ok(Disk {
            free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            is_memory: u64::try_from(statfs(folder)?.f_type) == Ok(TMPFS_MAGIC),
        })
    }
}

/// Returns the closest ancestor of `dir` that exists, which is where `dir` would have to be
/// created.
pub(super) fn existing_parent(dir: &Path) -> &Path {
    dir.ancestors()
        .skip(1)
        .find(|folder| folder.symlink_metadata().is_ok())
        .unwrap_or(Path::new("/"))
}

/// Fails unless the current user can create, rename and delete files in `folder`.
pub(super) fn check_writable(folder: &Path) -> Result<(), Errno> {
    if !folder.is_dir() {
        return Err(Errno::NOTDIR);
    }
    check_access(folder, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
}

/// Fails unless the current user has this kind of access to `path`.
pub(super) fn check_access(path: &Path, access: Access) -> Result<(), Errno> {
    match accessat(CWD, path, access, AtFlags::EACCESS) {
        // Seccomp profiles that predate faccessat2(2) reject it with EPERM. Fall back to access(2),
        // which gives the same answer, except that it ignores a non-root user's capabilities.
        Err(Errno::PERM) => rustix::fs::access(path, access),
        result => result,
    }
}

/// Returns a shell command that creates a private folder for the current user, or transfers an
/// existing folder to that user.
pub(super) fn create_command(dir: &Path) -> String {
    let dir = shell_quoted(dir);
    let user = geteuid().as_raw();
    as_root(format_args!("install -d -m 700 -o {user} {dir}"))
}

/// Returns a shell command that makes a file private. That also hides the only sign that others had
/// access, so the command carries its condition as a comment.
pub(super) fn make_private(file: &Path) -> String {
    let file = shell_quoted(file);
    format!("chmod 600 {file}  # only if you trust everyone who can have read or written it")
}

/// Returns a shell command for an existing folder that we couldn't write to because of `error`. If
/// the folder seems to be in use by another user, we suggest rerunning `mcomp doctor` with `flags`
/// as that user, rather than changing the folder.
pub(super) fn repair_command(dir: &Path, error: Errno, flags: &str) -> String {
    match error {
        Errno::NOTDIR => format!("mv {0} {0}.old", shell_quoted(dir)),
        Errno::ROFS => as_root(format_args!(
            "mount -o remount,rw \"$(stat -c %m {})\"",
            shell_quoted(dir)
        )),
        _ => match other_owner(dir) {
            Some(owner) => doctor_as(owner, flags),
            None => create_command(dir),
        },
    }
}

/// Returns a shell command that reruns `mcomp doctor` as another user, who is probably the one that
/// the servers run as.
pub(super) fn doctor_as(user: u32, flags: &str) -> String {
    mcomp_monitor::as_user(user, &format!("mcomp doctor {flags}"))
}

/// Returns the folder's owner if that is another user and the folder isn't empty. That user's
/// servers may be using it, so we must not suggest changing its ownership.
fn other_owner(dir: &Path) -> Option<u32> {
    let owner = dir.metadata().ok()?.uid();
    let is_empty = dir
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_none());
    (owner != geteuid().as_raw() && !is_empty).then_some(owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_folder_of_another_user_has_an_owner() {
        assert!(
            other_owner(Path::new("/proc/self/fd")).is_none(),
            "this user is the owner"
        );
        let is_root = geteuid().as_raw() == 0;
        assert_eq!(other_owner(Path::new("/etc")), (!is_root).then_some(0));
    }
}
