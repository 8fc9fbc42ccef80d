//! Folders of the metadata and of the snapshots: permissions, free space, and the commands that
//! repair them.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat, statfs, statvfs};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::findings::as_root;
use crate::output::shell_quoted;

/// Mode bit that lets other users change a folder.
pub(super) const OTHERS_WRITE: u32 = 0o002;

/// `f_type` of a tmpfs, from the kernel's magic.h.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// The file system of a folder.
pub(super) struct Disk {
    pub(super) free_bytes: u64,
    /// Whether it is a tmpfs, whose files are lost when the machine restarts.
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

/// The nearest existing folder above `dir`, in which `dir` would be created.
pub(super) fn existing_parent(dir: &Path) -> &Path {
    dir.ancestors()
        .skip(1)
        .find(|folder| folder.symlink_metadata().is_ok())
        .unwrap_or(Path::new("/"))
}

/// Fails unless this user can create, rename and delete files in a folder.
pub(super) fn check_writable(folder: &Path) -> Result<(), Errno> {
    if !folder.is_dir() {
        return Err(Errno::NOTDIR);
    }
    accessat(
        CWD,
        folder,
        Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK,
        AtFlags::EACCESS,
    )
}

/// The command that creates a folder for this user, or gives it to this user.
pub(super) fn create_command(dir: &Path) -> String {
    let dir = shell_quoted(dir);
    let user = geteuid().as_raw();
    as_root(format_args!("install -d -m 700 -o {user} {dir}"))
}

/// The command that makes an existing folder writable after `error`. `flags` are those of this
/// command.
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

/// The command that runs these checks as another user. That user may own the cluster.
pub(super) fn doctor_as(user: u32, flags: &str) -> String {
    mcomp_monitor::as_user(user, &format!("mcomp doctor {flags}"))
}

/// The owner of a folder that another user may be using. Taking it away could stop the servers of
/// that user.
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
