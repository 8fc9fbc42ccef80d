//! Safe access to files that other users must not control: files with secrets, and files that a
//! server writes to.
//!
//! We check ownership and permissions on the open file, so swapping the path between the check and
//! the use achieves nothing. When we replace a file, the new one inherits its owner and
//! permissions.

pub(crate) mod atomic_file;

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

/// The mode of secret files that Kubernetes or systemd provide to a service. They belong to root,
/// and the service reads them through its group, so we allow group access in this one case.
const HANDED_OVER: u32 = 0o440;

/// The mode bits of a shared directory such as `/tmp`: world-writable and sticky.
const SHARED_FOLDER: u32 = 0o1002;

/// The extended attribute that stores a file's access control list, and the maximum size of such an
/// attribute. See xattr(7).
const ACL: &str = "system.posix_acl_access";
const MAX_ACL_BYTES: usize = 64 << 10;

/// Why we can't use or trust a file.
#[derive(Debug, thiserror::Error)]
pub enum UnsafeFile {
    /// The file cannot be opened or read.
    #[error(transparent)]
    Io(io::Error),
    /// The path refers to something other than a regular file, such as a symlink, directory or
    /// pipe.
    #[error("it is not a regular file")]
    NotAFile,
    /// The file has several hard links, so another user might have linked an unrelated file to this
    /// path.
    #[error(
        "it has {links} names (hard links): remove the others if you made them, and otherwise \
         this one"
    )]
    Linked {
        /// Number of hard links to the file.
        links: u64,
    },
    /// The file belongs to another user.
    #[error(
        "it belongs to user {owner}, but this process runs as user {ours}: change its owner \
         only if you trust that user, who can have read or written it"
    )]
    Foreign {
        /// User ID of the file's owner.
        owner: u32,
        /// User ID that this process runs as.
        ours: u32,
    },
    /// The file's permissions give other users access.
    #[error(
        "it has mode {mode:04o}, so other users have access: run `chmod 600` only if you trust \
         everyone who can have read or written it"
    )]
    Exposed {
        /// The file's permission bits.
        mode: u32,
    },
    /// The file exceeds the caller's size limit.
    #[error("it is too long")]
    TooLong,
}

impl From<UnsafeFile> for io::Error {
    fn from(error: UnsafeFile) -> io::Error {
        match error {
            UnsafeFile::Io(error) => error,
            error => io::Error::new(io::ErrorKind::PermissionDenied, error),
        }
    }
}

/// Reads a file that contains a secret, following symlinks. The file must belong to this user or
/// root, must not be accessible to other users, and must not be longer than `max_bytes`.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, UnsafeFile> {
    read_as(rustix::process::geteuid().as_raw(), path, max_bytes)
}

/// Like [`read`], but requires the file to belong to the user `ours` or root.
pub(crate) fn read_as(ours: u32, path: &Path, max_bytes: u64) -> Result<Vec<u8>, UnsafeFile> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = File::from(
        rustix::fs::open(path, flags, Mode::empty())
            .map_err(|errno| UnsafeFile::Io(errno.into()))?,
    );
    let metadata = file.metadata().map_err(UnsafeFile::Io)?;
    let owner = metadata.uid();
    let mode = metadata.mode() & 0o7777;
    if !metadata.is_file() {
        return Err(UnsafeFile::NotAFile);
    }
    if owner != ours && owner != 0 {
        return Err(UnsafeFile::Foreign { owner, ours });
    }
    if mode & 0o077 != 0 && (owner, mode) != (0, HANDED_OVER) {
        return Err(UnsafeFile::Exposed { mode });
    }
    let mut bytes = Vec::new();
    file.take(max_bytes + 1)
        .read_to_end(&mut bytes)
        .map_err(UnsafeFile::Io)?;
    if bytes.len() as u64 > max_bytes {
        Err(UnsafeFile::TooLong)
    } else {
        Ok(bytes)
    }
}

/// Opens a file for reading and writing, creating it with mode 0600 if it doesn't exist.
///
/// An existing file must be a regular file that belongs to this user, has only one hard link, and
/// isn't writable by others. This stops another user with write access to the directory from
/// redirecting our writes to a different file with a symlink or hard link.
///
/// # Errors
/// Fails if the file can't be opened or doesn't pass these checks.
pub fn open_own(path: &Path, flags: OFlags) -> Result<File, UnsafeFile> {
    let failed = |errno: Errno| match errno {
        Errno::LOOP | Errno::ISDIR | Errno::NXIO => UnsafeFile::NotAFile,
        errno => UnsafeFile::Io(errno.into()),
    };
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = path.file_name().ok_or(UnsafeFile::NotAFile)?;
    let folder_flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let folder = rustix::fs::openat(CWD, folder, folder_flags, Mode::empty()).map_err(failed)?;
    let truncates = flags.contains(OFlags::TRUNC);
    let flags = flags.difference(OFlags::TRUNC)
        | OFlags::RDWR
        | OFlags::CREATE
        | OFlags::NOFOLLOW
        | OFlags::CLOEXEC
        | OFlags::NONBLOCK;
    let file = File::from(
        rustix::fs::openat(&folder, name, flags, Mode::RUSR | Mode::WUSR).map_err(failed)?,
    );
    check_own(&file.metadata().map_err(UnsafeFile::Io)?)?;
    // Truncate only after the checks. With `O_TRUNC`, we could have destroyed an unrelated file
    // that someone had hard-linked to this path.
    if truncates {
        file.set_len(0).map_err(UnsafeFile::Io)?;
    }
    Ok(file)
}

/// Checks that an existing file is safe for [`open_own`] to write to.
///
/// # Errors
/// Fails unless it is a regular file that belongs to this user, has only one hard link, and isn't
/// writable by others.
pub fn check_own(metadata: &Metadata) -> Result<(), UnsafeFile> {
    let owner = metadata.uid();
    let ours = rustix::process::geteuid().as_raw();
    let mode = metadata.mode() & 0o7777;
    if !metadata.is_file() {
        return Err(UnsafeFile::NotAFile);
    }
    if owner != ours {
        return Err(UnsafeFile::Foreign { owner, ours });
    }
    let links = metadata.nlink();
    if links > 1 {
        return Err(UnsafeFile::Linked { links });
    }
    if mode & 0o022 != 0 {
        return Err(UnsafeFile::Exposed { mode });
    }
    Ok(())
}

/// Checks that another user hasn't planted `path`, or the file that it links to, in a shared
/// directory such as `/tmp`. This mirrors the kernel's `fs.protected_regular` rule. A missing file
/// passes the check.
///
/// # Errors
/// `PermissionDenied`, with a message that names the file's owner.
pub fn check_not_planted(path: &Path) -> io::Result<()> {
    let ours = rustix::process::geteuid().as_raw();
    for path in [std::path::absolute(path), path.canonicalize()]
        .into_iter()
        .flatten()
    {
        let Ok(file) = path.symlink_metadata() else {
            continue;
        };
        let Some(Ok(folder)) = path.parent().map(Path::metadata) else {
            continue;
        };
        let owner = file.uid();
        if folder.mode() & SHARED_FOLDER == SHARED_FOLDER
            && ![0, ours, folder.uid()].contains(&owner)
        {
            let message = format!(
                "it belongs to user {owner}, and all users may write to its folder: use another \
                 path"
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
    }
    Ok(())
}

/// Copies the owner, group, mode and access control list of the file at `old` to its replacement
/// `new`. Does nothing if `old` doesn't exist.
///
/// # Errors
/// Fails if [`check_not_planted`] rejects `old`, and with `PermissionDenied` if we aren't allowed
/// to set the owner. Being unable to set the group is an error only if the group's permissions
/// differ from everyone else's.
pub fn inherit_access(new: &File, old: &Path) -> io::Result<()> {
    let wanted = match old.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    check_not_planted(old)?;
    let owner = wanted.uid();
    let group = wanted.gid();
    let current = new.metadata()?;
    // After `chown USER FILE`, the owner typically isn't a member of the file's group, and so can't
    // assign that group to the new file. This is harmless as long as the group has the same
    // permissions as everyone else.
    let needs_chown = current.uid() != owner || (wanted.mode() >> 3) & 0o7 != wanted.mode() & 0o7;
    if (current.uid(), current.gid()) != (owner, group)
        && let Err(error) = fchown(new, Some(owner), Some(group))
        && needs_chown
    {
        let message = format!(
            "its owner {owner}:{group} cannot be kept: {error}; run this as root if that user \
             should get the new contents"
        );
        return Err(io::Error::new(error.kind(), message));
    }
    inherit_acl(new, old)?;
    new.set_permissions(wanted.permissions())
}

fn inherit_acl(new: &File, old: &Path) -> io::Result<()> {
    let mut acl = vec![0; MAX_ACL_BYTES];
    let copied = match rustix::fs::getxattr(old, ACL, &mut acl[..]) {
        Ok(len) => rustix::fs::fsetxattr(new, ACL, &acl[..len], XattrFlags::empty()),
        // The old file has no ACL. Remove any default ACL that the new file has inherited from its
        // directory.
        Err(Errno::NODATA) => rustix::fs::fremovexattr(new, ACL),
        Err(errno) => Err(errno),
    };
    match copied {
        Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, hard_link, set_permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use mcomp_test_support::skip::is_root_or_skip;

    use super::*;

    #[test]
    fn a_server_writes_only_to_files_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let [own, link, other, pipe] =
            ["own", "link", "other", "pipe"].map(|name| folder.path().join(name));
        let open = |path: &Path| open_own(path, OFlags::empty());
        assert_eq!(
            open(&own).unwrap().metadata().unwrap().mode() & 0o7777,
            0o600
        );
        open(&own).expect("the same file again");
        symlink(&own, &link).unwrap();
        assert!(matches!(open(&link), Err(UnsafeFile::NotAFile)), "a link");
        assert!(
            matches!(open(folder.path()), Err(UnsafeFile::NotAFile)),
            "a folder"
        );
        rustix::fs::mkfifoat(CWD, &pipe, Mode::RUSR | Mode::WUSR).unwrap();
        assert!(matches!(open(&pipe), Err(UnsafeFile::NotAFile)), "a pipe");
        hard_link(&own, &other).unwrap();
        assert!(matches!(open(&own), Err(UnsafeFile::Linked { links: 2 })));
        std::fs::write(&own, "data").unwrap();
        assert!(open_own(&other, OFlags::TRUNC).is_err());
        assert_eq!(
            own.metadata().unwrap().len(),
            4,
            "a rejected file keeps its bytes"
        );
        std::fs::remove_file(&other).unwrap();
        assert_eq!(
            open_own(&own, OFlags::TRUNC)
                .unwrap()
                .metadata()
                .unwrap()
                .len(),
            0
        );
        set_permissions(&own, Permissions::from_mode(0o620)).unwrap();
        assert!(matches!(
            open(&own),
            Err(UnsafeFile::Exposed { mode: 0o620 })
        ));
        set_permissions(&own, Permissions::from_mode(0o640)).unwrap();
        open(&own).expect("others may read it if its owner allows that");
        if is_root_or_skip("only root can give a file to another user") {
            chown(&own, Some(65534), None).unwrap();
            assert!(matches!(
                open(&own),
                Err(UnsafeFile::Foreign { owner: 65534, .. })
            ));
        }
    }

    #[test]
    fn a_secret_may_be_a_link_and_belong_to_root() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| folder.path().join(name));
        std::fs::write(&file, "secret").unwrap();
        symlink("file", &link).unwrap();
        let read_with = |mode: u32| {
            set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            read(&link, 6)
        };
        assert_eq!(read_with(0o400).unwrap(), b"secret");
        assert!(matches!(read_with(0o640), Err(UnsafeFile::Exposed { .. })));
        let is_root = is_root_or_skip("only root can give a file to another user");
        assert_eq!(
            read_with(0o440).is_ok(),
            is_root,
            "only root hands files over"
        );
        if is_root {
            chown(&file, Some(65534), None).unwrap();
            assert!(matches!(
                read_with(0o400),
                Err(UnsafeFile::Foreign { owner: 65534, .. })
            ));
        }
    }
}
