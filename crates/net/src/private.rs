//! Files that other users must not control: those with secrets, and those that a server writes.
//!
//! Checks are made on the open file, so a path that changes meanwhile has no effect. A file that
//! replaces another one takes over its owner and mode.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

/// Mode of the files in a volume that Kubernetes or systemd hands over: they belong to root, and
/// the service reads them as a member of their group.
const HANDED_OVER: u32 = 0o440;

/// Mode bits of a folder such as /tmp: all users may add files, and remove only their own.
const SHARED_FOLDER: u32 = 0o1002;

/// Extended attribute with the access control list of a file, and the maximum size of an attribute:
/// see xattr(7).
const ACL: &str = "system.posix_acl_access";
const MAX_ACL_BYTES: usize = 64 << 10;

/// Reason not to trust a file.
#[derive(Debug, thiserror::Error)]
pub enum UnsafeFile {
    /// The file cannot be opened or read.
    #[error(transparent)]
    Io(io::Error),
    /// The path is a link, a folder, a pipe or something else that is no file.
    #[error("it is not a regular file")]
    NotAFile,
    /// The file has another name, so another user may have linked it here.
    #[error("it has {links} names (hard links): remove the others")]
    Linked {
        /// Number of names.
        links: u64,
    },
    /// The file belongs to another user.
    #[error(
        "it belongs to user {owner}, but this process runs as user {ours}: change the owner of \
         the file"
    )]
    Foreign {
        /// Owner of the file.
        owner: u32,
        /// User of this process.
        ours: u32,
    },
    /// Other users have access to the file.
    #[error("it has mode {mode:04o}, so other users have access: run `chmod 600`")]
    Exposed {
        /// Permission bits of the file.
        mode: u32,
    },
    /// The file is longer than any such file needs to be.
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

/// Reads a file with a secret, which may have at most `max_bytes`. The path may be a link. The file
/// must belong to this user or to root, and other users must have no access to it.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, UnsafeFile> {
    read_as(rustix::process::geteuid().as_raw(), path, max_bytes)
}

/// Like [`read`], for a file that belongs to the user `ours` or to root.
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

/// Opens a file for reading and writing, or creates it with access for this user only. An existing
/// one must be a regular file of this user with a single name, to which no other user can write. So
/// another user with access to the folder cannot direct the writes to a different file.
///
/// # Errors
/// The reason why the file cannot be opened or trusted.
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
    // Only now, because the name may be a hard link to another file.
    if truncates {
        file.set_len(0).map_err(UnsafeFile::Io)?;
    }
    Ok(file)
}

/// Checks whether [`open_own`] accepts an existing file.
///
/// # Errors
/// The reason why it does not.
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

/// Fails if another user has put `path`, or the target of that link, into a folder such as /tmp.
/// The kernel has the same rule as `fs.protected_regular`. A missing file passes.
///
/// # Errors
/// `PermissionDenied`, with the owner.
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

/// Gives `new` the owner, group, mode and access control list of the file at `old`, which it will
/// replace. Without such a file, nothing changes.
///
/// # Errors
/// Those of [`check_not_planted`], and `PermissionDenied` if this user cannot give a file to that
/// owner, or to a group with other rights than all users.
pub fn inherit_access(new: &File, old: &Path) -> io::Result<()> {
    let wanted = match old.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    check_not_planted(old)?;
    let owner = wanted.uid();
    let group = wanted.gid();
    let current = new.metadata()?;
    // After `chown USER FILE`, the owner is not in the group of the file. That matters only if the
    // group has its own rights.
    let needs_chown = current.uid() != owner || (wanted.mode() >> 3) & 0o7 != wanted.mode() & 0o7;
    if (current.uid(), current.gid()) != (owner, group)
        && let Err(error) = fchown(new, Some(owner), Some(group))
        && needs_chown
    {
        let message =
            format!("its owner {owner}:{group} cannot be kept: {error}; run this as root");
        return Err(io::Error::new(error.kind(), message));
    }
    inherit_acl(new, old)?;
    new.set_permissions(wanted.permissions())
}

fn inherit_acl(new: &File, old: &Path) -> io::Result<()> {
    let mut acl = vec![0; MAX_ACL_BYTES];
    let copied = match rustix::fs::getxattr(old, ACL, &mut acl[..]) {
        Ok(len) => rustix::fs::fsetxattr(new, ACL, &acl[..len], XattrFlags::empty()),
        // The new file may have got a list from its folder.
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
