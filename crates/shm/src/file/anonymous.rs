//! Anonymous files, which hold a scratch cluster's metadata, and also its segments on machines
//! whose `/dev/shm` is too small.
//!
//! A file from memfd_create(2) is the same kind of memory as one in `/dev/shm`, but doesn't count
//! against the size of that mount. It has no name, and vanishes with its last descriptor. So a
//! process that outlives the server, the *holder*, keeps the file open, and puts a symbolic link to
//! `/proc/PID/fd/N` at the file's usual path. Only the holder's user can follow that link
//! (proc(5)). Opening it creates a new open file description, so file locks work as usual.
//!
//! A client that can't see the holder, as from another PID namespace, finds no segment. It then
//! reaches the memory as if it were on another machine.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{
    FlockOperation, MemfdFlags, Mode, OFlags, fchmod, fcntl_lock, fstat, memfd_create,
};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, dumpable_behavior};

use crate::error::ShmError;
use crate::file::{identity, preflight};
use crate::layout::{SegmentHeader, SegmentState};

/// Keeps an anonymous file alive while its server is killed and restarted.
#[derive(Debug)]
pub struct AnonymousFile {
    file: File,
    path: PathBuf,
}

impl AnonymousFile {
    /// Whether new segments of this total size should be anonymous, because `/dev/shm` can't hold
    /// them along with the second copy that a snapshot might need.
    pub fn is_needed(total_bytes: u64) -> bool {
        preflight::shm_capacity().is_some_and(|shm| shm.free_bytes / 2 < total_bytes)
    }

    /// Whether our children could open a file that we hold. That takes a working `/proc`, which
    /// hides the descriptors of a process that isn't dumpable, such as one with file capabilities.
    pub fn is_supported() -> bool {
        let name = Path::new("probe");
        let reopen = |file| open_named(&descriptor_path(&file)?, name, OFlags::RDWR);
        dumpable_behavior() == Ok(DumpableBehavior::Dumpable)
            && create(name).and_then(reopen).is_ok()
    }

    /// Creates an empty file for the next server to fill, and links to it from `path`. The caller
    /// must eventually delete that link.
    pub fn hold(path: PathBuf) -> Result<AnonymousFile, ShmError> {
        let failure = |source| ShmError::io("create anonymous memory for", &path, source);
        let file = create(&path).map_err(failure)?;
        link(&file, &path).map_err(failure)?;
        Ok(AnonymousFile { file, path })
    }

    /// If the file holds a segment that was discarded on purpose, releases its memory and provides
    /// a new empty file.
    pub fn renew_if_retired(&mut self) -> io::Result<()> {
        let mut state = [0; 4];
        let offset = std::mem::offset_of!(SegmentHeader, state) as u64;
        self.file.read_at(&mut state, offset)?;
        if u32::from_le_bytes(state) != SegmentState::RETIRED || is_link(&self.path) {
            return Ok(());
        }
        self.file = create(&self.path)?;
        if self.path.symlink_metadata().is_err() {
            link(&self.file, &self.path)?;
        }
        Ok(())
    }

    /// Whether anything exists at the file's path.
    pub fn is_path_taken(&self) -> bool {
        self.path.symlink_metadata().is_ok()
    }

    /// Creates the link again if it was deleted, provided that `is_locked` finds a server's lock
    /// on this file, or on one that the server only uses together with it.
    ///
    /// Without that lock, the deletion might have been deliberate, and the contents outdated. A
    /// server that can't write its metadata, for example, closes it, deletes the link and goes on.
    pub fn restore_link(&self, is_locked: impl Fn() -> io::Result<bool>) -> io::Result<()> {
        if self.is_path_taken() || !is_locked()? {
            return Ok(());
        }
        link(&self.file, &self.path)?;
        // A server that has given up the file since our first check has found no link to delete.
        if !is_locked().unwrap_or(false) && is_link(&self.path) {
            fs::remove_file(&self.path)?;
        }
        Ok(())
    }

    /// Whether a server has this file open as its database. redb locks byte ranges with fcntl(2),
    /// and only uses flock(2) on systems that lack open file description locks.
    pub fn is_locked_as_database(&self) -> io::Result<bool> {
        if self.has_flock()? {
            return Ok(true);
        }
        // We test by taking a lock, because rustix's `fcntl_getlk` can't represent the PID -1 that
        // Linux reports for an open file description lock.
        match fcntl_lock(&self.file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => fcntl_lock(&self.file, FlockOperation::Unlock)?,
            Err(Errno::AGAIN | Errno::ACCESS) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
        Ok(false)
    }

    /// Whether another process holds an exclusive flock(2) on the file, as a server does on its
    /// segment. The byte-range locks on a segment belong to programs that map it.
    pub fn has_flock(&self) -> io::Result<bool> {
        match self.file.try_lock_shared() {
            Ok(()) => self.file.unlock().map(|()| false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

fn create(path: &Path) -> io::Result<File> {
    let file = memfd_create(path, MemfdFlags::CLOEXEC)?;
    fchmod(&file, Mode::RUSR | Mode::WUSR)?;
    Ok(file.into())
}

fn link(file: &File, path: &Path) -> io::Result<()> {
    symlink(descriptor_path(file)?, path)
}

fn descriptor_path(file: &File) -> io::Result<PathBuf> {
    // If /proc belongs to an outer PID namespace, it doesn't know us by the result of getpid(2).
    let descriptors = fs::canonicalize("/proc/self/fd")?;
    Ok(descriptors.join(file.as_raw_fd().to_string()))
}

/// Whether `path` is a holder's link. Any user can create links in `/dev/shm`, so it must be ours.
pub fn is_link(path: &Path) -> bool {
    let is_own = |stat: fs::Metadata| stat.uid() == identity::user_id();
    path.read_link()
        .is_ok_and(|target| target.starts_with("/proc"))
        && path.symlink_metadata().is_ok_and(is_own)
}

/// Opens the file behind a holder's link. Fails with `NotFound` if we don't see that holder.
pub fn open(path: &Path, access: OFlags) -> io::Result<File> {
    open_named(path, path, access)
}

fn open_named(path: &Path, name: &Path, access: OFlags) -> io::Result<File> {
    // The PID might belong to an unrelated process by now, so we identify the file before we really
    // open it.
    let found = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let own_link = format!("/proc/self/fd/{}", found.as_raw_fd());
    let expected = format!("/memfd:{} (deleted)", name.display());
    let is_own = fstat(&found)?.st_uid == identity::user_id();
    if !is_own || fs::read_link(&own_link)? != Path::new(&expected) {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(rustix::fs::open(own_link, access | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Returns the metadata of the file at `path`. Follows no link except a holder's.
pub fn metadata(path: &Path) -> io::Result<fs::Metadata> {
    if is_link(path) {
        open(path, OFlags::PATH)?.metadata()
    } else {
        path.symlink_metadata()
    }
}
