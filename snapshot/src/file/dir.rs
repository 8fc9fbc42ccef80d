//! An open folder, whose files are accessed by name and never by path.
//!
//! The folder is opened once. Every file is opened, renamed and removed relative to it, without
//! following links. So a write cannot be redirected by renaming the folder or replacing a part of
//! its path.
//!
//! A folder `s3://BUCKET/PREFIX` is in an object store. Its files can be listed, read and removed,
//! and arrive as copies.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, FlockOperation, OFlags};
use rustix::io::Errno;

use super::error::io_error;
use super::{FileError, FilePart, calls};
use crate::s3::{Location, is_in_object_store};

/// Read-only access to the snapshot folder of another process.
pub(crate) trait PeerFolder: std::fmt::Debug + Send + Sync {
    /// Lists the names of the snapshot files in the folder.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Fills the whole buffer from `offset` of a file, and returns the file's size. Fails with
    /// `InvalidData` if the file is not a regular file, and with `UnexpectedEof` if it is too
    /// short.
    fn read(&self, name: &str, buffer: &mut [u8], offset: u64) -> io::Result<u64>;
}

/// An open folder. Clones share it.
#[derive(Debug, Clone)]
pub struct Dir {
    /// None in an object store.
    fd: Option<Arc<OwnedFd>>,
    /// Set for the folder of another process, which has no descriptor either.
    peer: Option<Arc<dyn PeerFolder>>,
    path: PathBuf,
}

impl Dir {
    /// Opens an existing folder.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when it does not exist, is no folder, or cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Dir, FileError> {
        let path = path.as_ref();
        if is_in_object_store(path) {
            return Ok(Dir {
                fd: None,
                peer: None,
                path: path.to_owned(),
            });
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let fd = calls::open(CWD, path, flags).map_err(io_error("open the folder", path))?;
        Ok(Dir {
            fd: Some(Arc::new(fd)),
            peer: None,
            path: path.to_owned(),
        })
    }

    /// Opens a folder. If it is missing, creates it with access for its owner only.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when it can be neither opened nor created.
    pub fn open_or_create(path: impl AsRef<Path>) -> Result<Dir, FileError> {
        let path = path.as_ref();
        if !is_in_object_store(path) && !path.is_dir() {
            calls::create_folders(path).map_err(io_error("create the folder", path))?;
            Dir::open(parent_of(path))?.sync()?;
        }
        Dir::open(path)
    }

    /// The folder of another process. `path` names it in messages.
    pub(crate) fn of_peer(peer: Arc<dyn PeerFolder>, path: PathBuf) -> Dir {
        Dir {
            fd: None,
            peer: Some(peer),
            path,
        }
    }

    pub(super) fn peer(&self) -> Option<&Arc<dyn PeerFolder>> {
        self.peer.as_ref()
    }

    /// Path by which the folder was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Path of a file in the folder, for messages.
    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Opens a file for reading. This does not block if the file is a pipe, which the reader then
    /// rejects.
    pub(super) fn open_file(&self, name: &str) -> Result<File, FileError> {
        self.open_with(name, OFlags::RDONLY | OFlags::NONBLOCK, "open")
    }

    /// Creates a new file, with access for its owner only.
    pub(super) fn create_file(&self, name: &str) -> Result<File, FileError> {
        self.open_with(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, "create")
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), FileError> {
        let path = self.path_of(name);
        match &self.fd {
            Some(fd) => calls::remove(fd.as_fd(), name).map_err(io_error("remove", &path)),
            None => Location::of(&path)
                .and_then(|object| object.remove())
                .map_err(io_error("remove", &path)),
        }
    }

    /// Renames a file, and replaces a file with the new name.
    pub(super) fn rename_over(&self, from: &str, to: &str) -> Result<(), FileError> {
        let renamed = calls::rename_over(self.fd()?, from, to);
        renamed.map_err(io_error("rename a finished file to", &self.path_of(to)))
    }

    /// Renames a file. Fails if the new name exists.
    pub(super) fn rename_new(&self, from: &str, to: &str) -> Result<(), FileError> {
        let renamed = calls::rename_new(self.fd()?, from, to);
        renamed.map_err(io_error("rename a finished file to", &self.path_of(to)))
    }

    /// Makes created, renamed and removed names survive a power failure.
    pub(super) fn sync(&self) -> Result<(), FileError> {
        let Some(fd) = &self.fd else {
            return Ok(());
        };
        calls::sync(fd).map_err(io_error("sync the folder", &self.path))
    }

    /// The names in the folder, sorted. Names that are not UTF-8 do not belong to mcomp, and are
    /// left out.
    pub(crate) fn names(&self) -> Result<Vec<String>, FileError> {
        if let Some(peer) = &self.peer {
            return peer.names().map_err(io_error("list", &self.path));
        }
        if self.is_remote() {
            return Location::of(&self.path)
                .and_then(|prefix| prefix.list())
                .map_err(io_error("list", &self.path));
        }
        let entries = calls::list(self.fd()?).map_err(io_error("list", &self.path))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(io_error("list", &self.path))?;
            names.extend(entry.file_name().to_str().ok().map(str::to_owned));
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Locks the folder until the result is dropped. None if another holder has the lock.
    pub(crate) fn try_lock(self) -> Result<Option<Dir>, FileError> {
        match calls::lock_as(self.fd()?, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(self)),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(errno) => Err(io_error("lock", &self.path)(errno)),
        }
    }

    /// Whether the folder is in an object store.
    pub(crate) fn is_remote(&self) -> bool {
        self.fd.is_none() && self.peer.is_none()
    }

    fn fd(&self) -> Result<BorrowedFd<'_>, FileError> {
        let fd = self.fd.as_ref().map(AsFd::as_fd);
        fd.ok_or_else(|| io_error("write a file in", &self.path)(io::ErrorKind::Unsupported))
    }

    fn open_with(&self, name: &str, flags: OFlags, doing: &'static str) -> Result<File, FileError> {
        let path = self.path_of(name);
        if name.contains('/') || matches!(name, "" | "." | "..") {
            return Err(io_error(doing, &path)(io::Error::from(
                io::ErrorKind::InvalidFilename,
            )));
        }
        match calls::open(self.fd()?, name, flags | OFlags::NOFOLLOW) {
            Ok(fd) => Ok(File::from(fd)),
            Err(Errno::LOOP) => Err(not_a_file(&path, A_LINK)),
            Err(Errno::NXIO) => Err(not_a_file(&path, NO_FILE)),
            Err(errno) => Err(io_error(doing, &path)(errno)),
        }
    }
}

/// Reason why a link in a folder is no snapshot.
pub(super) const A_LINK: &str =
    "it is a link, and links are not followed here: use the path of its target";

/// Reason why a file that cannot be opened is no snapshot.
pub(super) const NO_FILE: &str = "it is a socket or a device";

/// Error for a path that cannot be a snapshot, independent of its contents.
pub(super) fn not_a_file(path: &Path, why: &str) -> FileError {
    FileError::Bad {
        path: path.to_owned(),
        part: FilePart::File,
        why: why.to_owned(),
    }
}

/// The folder of a path.
pub(super) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) => Path::new("."),
        None => Path::new("/"),
    }
}
