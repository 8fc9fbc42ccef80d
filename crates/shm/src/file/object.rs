//! The file of a segment: its name, its owner and its lock.
//!
//! A segment is the POSIX shared memory object `/mcomp.<cluster>.<id>`, on Linux a file in
//! /dev/shm.
//!
//! An exclusive flock(2) ensures that a segment has one server. Such a lock belongs to the open
//! file description:
//! - A second open fails even in the same process.
//! - Closing another descriptor of the file keeps the lock, unlike a POSIX record lock.
//! - The lock ends with its last holder, also after a kill, so there are no stale locks.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::error::ShmError;
use crate::file::identity;

/// Folder of POSIX shared memory objects on Linux.
pub(crate) const FOLDER: &str = "/dev/shm";

/// Maximum wait for the file lock. A server that was just killed holds it until the kernel has
/// freed its memory, and `list` and `probe` hold it for an instant.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval between two tries to lock the file. flock(2) has no timeout.
pub(crate) const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// An open segment file of this user.
///
/// * It is a regular file of the effective user, and other users have no access to it.
pub(crate) struct SegmentFile {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
}

/// Identity of a file on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// Its file system.
    pub device: u64,
    /// Its number there.
    pub inode: u64,
}

impl FileId {
    pub(crate) fn of(metadata: &std::fs::Metadata) -> FileId {
        FileId {
            device: metadata.dev(),
            inode: metadata.ino(),
        }
    }
}

/// Mode of opening a segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// An existing file, to read.
    ReadOnly,
    /// An existing file, to serve or remove.
    ReadWrite,
    /// A new file; fails if it exists.
    New,
}

/// Path of a segment's file.
pub(crate) fn path(cluster: &str, id: u32) -> PathBuf {
    Path::new(FOLDER).join(format!("mcomp.{cluster}.{id}"))
}

/// Server id in a file name of this cluster, `None` for any other name. Each id has one name,
/// without leading zeros or sign.
pub(crate) fn parse_id(name: &str, cluster: &str) -> Option<u32> {
    let digits = name
        .strip_prefix("mcomp.")?
        .strip_prefix(cluster)?
        .strip_prefix('.')?;
    let id: u32 = digits.parse().ok()?;
    (id.to_string() == digits).then_some(id)
}

impl SegmentFile {
    /// Opens a segment's file and checks its owner and mode. Symbolic links are not followed,
    /// because every user can create them in /dev/shm.
    pub(crate) fn open(cluster: &str, id: u32, how: OpenMode) -> Result<SegmentFile, ShmError> {
        let path = path(cluster, id);
        let flags = match how {
            OpenMode::ReadOnly => OFlags::RDONLY,
            OpenMode::ReadWrite => OFlags::RDWR,
            OpenMode::New => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
        };
        let name = format!("/mcomp.{cluster}.{id}");
        // NONBLOCK: the path may lead to a pipe, and opening it must not wait.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let flags = rustix::shm::OFlags::from_bits_retain(flags.bits());
        match rustix::shm::open(name, flags, Mode::RUSR | Mode::WUSR) {
            Ok(fd) => {
                let file = SegmentFile {
                    file: fd.into(),
                    path,
                };
                file.check_owner()?;
                Ok(file)
            }
            Err(Errno::NOENT) => Err(ShmError::Missing { path }),
            Err(Errno::LOOP | Errno::ISDIR | Errno::NXIO) => Err(ShmError::NotAFile { path }),
            Err(Errno::ACCESS) => Err(foreign(path)),
            Err(errno) => Err(ShmError::io("open", path, errno)),
        }
    }

    /// Opens a file outside of /dev/shm to read it, with the same checks. Returns `None` if it does
    /// not exist.
    pub(crate) fn open_path(path: &Path) -> Result<Option<SegmentFile>, ShmError> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::open(path, flags, Mode::empty()) {
            Ok(fd) => SegmentFile {
                file: fd.into(),
                path: path.into(),
            },
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            Err(errno) => return Err(ShmError::io("open", path, errno)),
        };
        file.check_owner()?;
        Ok(Some(file))
    }

    fn check_owner(&self) -> Result<(), ShmError> {
        let stat = self.stat()?;
        let path = || self.path.clone();
        if !stat.is_file() {
            return Err(ShmError::NotAFile { path: path() });
        }
        if stat.uid() != identity::user_id() {
            return Err(ShmError::Foreign {
                path: path(),
                owner: stat.uid(),
                ours: identity::user_id(),
            });
        }
        if stat.mode() & 0o077 != 0 {
            return Err(ShmError::Exposed {
                path: path(),
                mode: stat.mode() & 0o7777,
            });
        }
        Ok(())
    }

    pub(crate) fn stat(&self) -> Result<std::fs::Metadata, ShmError> {
        self.file.metadata().map_err(|source| ShmError::Io {
            action: "stat",
            path: self.path.clone(),
            source,
        })
    }

    /// Size of the file.
    pub(crate) fn file_bytes(&self) -> Result<u64, ShmError> {
        Ok(self.stat()?.len())
    }

    /// Takes the server's lock. Returns `false` if another open file holds it.
    pub(crate) fn lock(&self) -> Result<bool, ShmError> {
        match rustix::fs::flock(&self.file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(ShmError::io("lock", &self.path, errno)),
        }
    }

    /// Takes the server's lock of a new file, which other processes hold only for an instant.
    pub(crate) fn wait_for_lock(&self) -> Result<(), ShmError> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while !self.lock()? {
            if Instant::now() >= deadline {
                return Err(ShmError::io("lock", &self.path, Errno::WOULDBLOCK));
            }
            std::thread::sleep(LOCK_RETRY_DELAY);
        }
        Ok(())
    }

    /// Whether the path still leads to this file. Another process may have replaced the file
    /// between its open and its lock.
    pub(crate) fn is_current(&self) -> Result<bool, ShmError> {
        let mine = self.stat()?;
        match std::fs::symlink_metadata(&self.path) {
            Ok(named) => Ok((named.dev(), named.ino()) == (mine.dev(), mine.ino())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(ShmError::Io {
                action: "stat",
                path: self.path.clone(),
                source,
            }),
        }
    }

    /// Removes the path. Processes that have the file open keep it. The caller has the lock, and
    /// the file is current.
    pub(crate) fn unlink(&self) -> Result<(), ShmError> {
        match rustix::fs::unlink(&self.path) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(ShmError::io("remove", &self.path, errno)),
        }
    }
}

/// Error for a file that this user may not open, with its owner.
fn foreign(path: PathBuf) -> ShmError {
    match std::fs::symlink_metadata(&path) {
        Ok(stat) => ShmError::Foreign {
            owner: stat.uid(),
            ours: identity::user_id(),
            path,
        },
        Err(source) => ShmError::Io {
            action: "open",
            path,
            source,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_have_an_id() {
        assert_eq!(parse_id("mcomp.demo.0", "demo"), Some(0));
        assert_eq!(parse_id("mcomp.demo.4294967295", "demo"), Some(u32::MAX));
        for name in [
            "mcomp.demo.",
            "mcomp.demo.00",
            "mcomp.demo.+1",
            "mcomp.demo.-1",
            "mcomp.demo.1 ",
            "mcomp.demo.1.2",
            "mcomp.demo.4294967296",
            "mcomp.demo2.1",
            "mcomp.dem.1",
            "xmcomp.demo.1",
            "mcomp.demo",
            "demo.1",
        ] {
            assert_eq!(parse_id(name, "demo"), None, "{name}");
        }
        assert_eq!(path("demo", 3), Path::new("/dev/shm/mcomp.demo.3"));
    }
}
