//! Opens a segment's file, checks who owns it, and locks it.
//!
//! A segment is the POSIX shared memory object `/mcomp.<cluster>.<id>`, which on Linux is a file in
//! `/dev/shm`.
//!
//! An exclusive flock(2) ensures that only one server uses a segment. Such a lock belongs to the
//! open file description, which has three advantages:
//! - A second attempt to open and lock the file fails even within the same process.
//! - Closing another descriptor for the file doesn't release the lock, as it would with a POSIX
//!   record lock.
//! - The kernel releases the lock when its last holder exits or is killed, so it never goes stale.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};

use crate::error::ShmError;
use crate::file::preflight::{self, Capacity};
use crate::file::{anonymous, identity};

/// The folder in which Linux keeps POSIX shared memory objects.
pub(crate) const FOLDER: &str = "/dev/shm";

/// How long we wait for the lock on a segment's file. A server that was just killed holds the lock
/// until the kernel has freed its memory, and `list` and `probe` also take it briefly.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay between attempts to lock the file. We have to poll because flock(2) has no timeout.
pub(crate) const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// An open segment file. We have checked that it is a regular file, that the effective user owns
/// it, and that no other user has access to it.
pub(crate) struct SegmentFile {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    /// Whether `path` is only a link to the file, which is [`anonymous`].
    pub(crate) is_anonymous: bool,
}

/// Uniquely identifies a file on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The device number of the file system.
    pub device: u64,
    /// The inode number within that file system.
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

/// How to open a segment's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// Open an existing file for reading.
    ReadOnly,
    /// Open an existing file in order to serve or remove it.
    ReadWrite,
    /// Create a new file, and fail if it already exists.
    New,
}

/// Returns the path of the segment file for server `id`.
pub(crate) fn path(cluster: &str, id: u32) -> PathBuf {
    Path::new(FOLDER).join(format!("mcomp.{cluster}.{id}"))
}

/// Extracts the server ID from the name of one of this cluster's segment files. Returns `None` for
/// any other name. Leading zeros and signs are rejected, so that each ID has exactly one name.
pub(crate) fn parse_id(name: &str, cluster: &str) -> Option<u32> {
    let digits = name
        .strip_prefix("mcomp.")?
        .strip_prefix(cluster)?
        .strip_prefix('.')?;
    let id: u32 = digits.parse().ok()?;
    (id.to_string() == digits).then_some(id)
}

impl SegmentFile {
    /// Opens a segment's file and checks its owner and permissions. We follow no symbolic link
    /// except our own to an anonymous file, because any user can create them in `/dev/shm`.
    pub(crate) fn open(cluster: &str, id: u32, how: OpenMode) -> Result<SegmentFile, ShmError> {
        let file = SegmentFile::open_any_mode(cluster, id, how)?;
        file.check_mode()?;
        Ok(file)
    }

    /// Like [`SegmentFile::open`], but also accepts a file that other users have access to. Its
    /// contents can't be trusted, but we can still find out whether it is in use.
    pub(crate) fn open_any_mode(
        cluster: &str,
        id: u32,
        how: OpenMode,
    ) -> Result<SegmentFile, ShmError> {
        let path = path(cluster, id);
        let flags = match how {
            OpenMode::ReadOnly => OFlags::RDONLY,
            OpenMode::ReadWrite => OFlags::RDWR,
            OpenMode::New => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
        };
        if how != OpenMode::New && anonymous::is_link(&path) {
            return SegmentFile::open_anonymous(path, flags);
        }
        let name = format!("/mcomp.{cluster}.{id}");
        // Someone could have put a named pipe at this path. NONBLOCK keeps us from hanging on it.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let flags = rustix::shm::OFlags::from_bits_retain(flags.bits());
        match rustix::shm::open(name, flags, Mode::RUSR | Mode::WUSR) {
            Ok(fd) => {
                let file = SegmentFile {
                    file: fd.into(),
                    path,
                    is_anonymous: false,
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

    fn open_anonymous(path: PathBuf, access: OFlags) -> Result<SegmentFile, ShmError> {
        let file = anonymous::open(&path, access).map_err(|source| {
            ShmError::io("reach the process that holds the memory of", &path, source)
        })?;
        Ok(SegmentFile {
            file,
            path,
            is_anonymous: true,
        })
    }

    /// Returns the limits on this file's growth.
    pub(crate) fn capacities(&self) -> Vec<Capacity> {
        if self.is_anonymous {
            preflight::memory_capacities()
        } else {
            preflight::capacities()
        }
    }

    /// Reserves memory for a range of the file, either completely or not at all. `ftruncate` alone
    /// would succeed on a full `/dev/shm`, and the first access would then raise SIGBUS.
    pub(crate) fn allocate(&self, bytes: Range<u64>) -> Result<(), ShmError> {
        let len_bytes = bytes.end - bytes.start;
        let mode = FallocateFlags::empty();
        match retry_on_intr(|| fallocate(&self.file, mode, bytes.start, len_bytes)) {
            Ok(()) => Ok(()),
            Err(Errno::NOSPC | Errno::NOMEM) => Err(preflight::full(len_bytes, &self.capacities())),
            Err(errno) => Err(ShmError::io("allocate", &self.path, errno)),
        }
    }

    /// Frees a range of the file, which then reads as zeros. The file's size doesn't change.
    pub(crate) fn punch(&self, bytes: Range<u64>) -> Result<(), Errno> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        retry_on_intr(|| fallocate(&self.file, mode, bytes.start, bytes.end - bytes.start))
    }

    /// Opens a file outside `/dev/shm` for reading, with the same owner and permission checks as
    /// for a segment. Returns `None` if the file doesn't exist.
    pub(crate) fn open_path(path: &Path) -> Result<Option<SegmentFile>, ShmError> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::open(path, flags, Mode::empty()) {
            Ok(fd) => SegmentFile {
                file: fd.into(),
                path: path.into(),
                is_anonymous: false,
            },
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            Err(errno) => return Err(ShmError::io("open", path, errno)),
        };
        file.check_owner()?;
        file.check_mode()?;
        Ok(Some(file))
    }

    /// Opens a regular file through another process's descriptor `link` in `/proc`, and checks its
    /// owner. Memory that a server is serving must be saved even if other users have access to it.
    pub(crate) fn reopen(link: PathBuf) -> Option<SegmentFile> {
        if !link.is_file() {
            return None;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = SegmentFile {
            file: rustix::fs::open(&link, flags, Mode::empty()).ok()?.into(),
            path: link,
            is_anonymous: false,
        };
        file.check_owner().ok()?;
        Some(file)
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
        Ok(())
    }

    fn check_mode(&self) -> Result<(), ShmError> {
        let stat = self.stat()?;
        if stat.mode() & 0o077 != 0 {
            return Err(ShmError::Exposed {
                path: self.path.clone(),
                mode: stat.mode() & 0o7777,
            });
        }
        Ok(())
    }

    pub(crate) fn stat(&self) -> Result<std::fs::Metadata, ShmError> {
        self.file
            .metadata()
            .map_err(|source| ShmError::io("stat", &self.path, source))
    }

    /// Returns the current size of the file.
    pub(crate) fn file_bytes(&self) -> Result<u64, ShmError> {
        Ok(self.stat()?.len())
    }

    /// Tries to take the exclusive lock that marks us as the segment's server. Returns `false` if
    /// someone else holds a lock on the file.
    pub(crate) fn lock(&self) -> Result<bool, ShmError> {
        self.lock_as(FlockOperation::NonBlockingLockExclusive)
    }

    /// Tries to take a shared lock, which is the only kind that NFS grants on a file that is open
    /// for reading. Returns `false` if someone else holds the exclusive lock.
    pub(crate) fn lock_shared(&self) -> Result<bool, ShmError> {
        self.lock_as(FlockOperation::NonBlockingLockShared)
    }

    fn lock_as(&self, how: FlockOperation) -> Result<bool, ShmError> {
        match rustix::fs::flock(&self.file, how) {
            Ok(()) => Ok(true),
            Err(Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(ShmError::io("lock", &self.path, errno)),
        }
    }

    /// Takes the exclusive file lock, retrying for up to [`LOCK_TIMEOUT`]. This is meant for new
    /// files, which other processes lock only briefly to inspect them.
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

    /// Whether the path still refers to this file. Another process may have replaced the file after
    /// we opened it but before we locked it.
    pub(crate) fn is_current(&self) -> Result<bool, ShmError> {
        let mine = self.stat()?;
        match anonymous::metadata(&self.path) {
            Ok(named) => Ok((named.dev(), named.ino()) == (mine.dev(), mine.ino())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(ShmError::io("stat", &self.path, source)),
        }
    }

    /// Unlinks the file. Processes that have it open can keep using it. The caller must hold the
    /// file lock and know that the path still refers to this file.
    pub(crate) fn unlink(&self) -> Result<(), ShmError> {
        match rustix::fs::unlink(&self.path) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(ShmError::io("remove", &self.path, errno)),
        }
    }
}

/// Builds the error for a file that we aren't permitted to open, naming its owner.
fn foreign(path: PathBuf) -> ShmError {
    match std::fs::symlink_metadata(&path) {
        Ok(stat) => ShmError::Foreign {
            owner: stat.uid(),
            ours: identity::user_id(),
            path,
        },
        Err(source) => ShmError::io("open", path, source),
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
