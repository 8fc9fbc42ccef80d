//! A handle to a folder of snapshot files. The folder can be local, in an object store, or owned by
//! another snapshot process.
//!
//! We open a local folder once, and then open, rename and delete files relative to its descriptor,
//! without following symlinks. An attacker therefore can't redirect our writes by renaming the
//! folder or replacing part of its path.
//!
//! A path of the form `s3://BUCKET/PREFIX` refers to an object store. We can list, read and delete
//! files there and upload finished ones, but can't write a new snapshot directly.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;

use super::error::io_error;
use super::{FileError, FilePart, calls};
use crate::s3::{Location, SnapshotPath, is_in_object_store};

/// Read-only network access to the snapshot folder of another snapshot process.
pub(crate) trait PeerFolder: std::fmt::Debug + Send + Sync {
    /// Lists the names of the snapshot files in the folder.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Fills `buffer` with the bytes at `offset` in the file `name`, and returns the file's size.
    /// Fails with `InvalidData` if it isn't a regular file, and with `UnexpectedEof` if it is too
    /// short.
    fn read(&self, name: &str, buffer: &mut [u8], offset: u64) -> io::Result<u64>;
}

/// A handle to a folder, which can be local, in an object store, or owned by another snapshot
/// process. Clones share the same file descriptor.
#[derive(Debug, Clone)]
pub struct Dir {
    /// The descriptor of a local folder. `None` for an object store or another process's folder.
    fd: Option<Arc<OwnedFd>>,
    /// Set if the folder belongs to another snapshot process, which we access over the network.
    peer: Option<Arc<dyn PeerFolder>>,
    path: SnapshotPath,
}

impl Dir {
    /// Opens an existing folder. A path in an object store is accepted without contacting the
    /// store.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the path doesn't exist, isn't a folder, or can't be read.
    pub fn open(path: impl Into<SnapshotPath>) -> Result<Dir, FileError> {
        let path = path.into();
        if is_in_object_store(&path) {
            return Ok(Dir {
                fd: None,
                peer: None,
                path,
            });
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let fd = calls::open(CWD, &*path, flags).map_err(io_error("open the folder", &path))?;
        Ok(Dir {
            fd: Some(Arc::new(fd)),
            peer: None,
            path,
        })
    }

    /// Opens a folder, first creating it with mode 0700 if it doesn't exist.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the folder can't be created or opened.
    pub fn open_or_create(path: impl Into<SnapshotPath>) -> Result<Dir, FileError> {
        let path = path.into();
        if !is_in_object_store(&path) && !path.is_dir() {
            calls::create_folders(&path).map_err(io_error("create the folder", &path))?;
            Dir::open(parent_of(&path))?.sync()?;
        }
        Dir::open(path)
    }

    /// Creates a read-only handle to another snapshot process's folder. `path` is only used to
    /// describe the folder in messages.
    pub(crate) fn of_peer(peer: Arc<dyn PeerFolder>, path: PathBuf) -> Dir {
        Dir {
            fd: None,
            peer: Some(peer),
            path: path.into(),
        }
    }

    pub(super) fn peer(&self) -> Option<&Arc<dyn PeerFolder>> {
        self.peer.as_ref()
    }

    /// Returns the path that the folder was opened with.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the full path of the file `name` in this folder. Local files are accessed through
    /// the folder's descriptor instead, so this is mainly for messages.
    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.locate(name).to_path_buf()
    }

    /// Like [`Dir::path_of`], but returns a `SnapshotPath`, which also carries the object store
    /// client for an `s3://` folder.
    pub(super) fn locate(&self, name: &str) -> SnapshotPath {
        self.path.join(name)
    }

    /// Opens a file for reading. We pass `O_NONBLOCK` so that opening a named pipe can't hang; the
    /// caller then rejects it for not being a regular file.
    pub(super) fn open_file(&self, name: &str) -> Result<File, FileError> {
        self.open_with(name, OFlags::RDONLY | OFlags::NONBLOCK, "open")
    }

    /// Opens an existing file for reading and writing.
    pub(super) fn open_for_writing(&self, name: &str) -> Result<File, FileError> {
        self.open_with(name, OFlags::RDWR | OFlags::NONBLOCK, "open")
    }

    /// Creates a file with mode 0600. Fails if it already exists.
    pub(super) fn create_file(&self, name: &str) -> Result<File, FileError> {
        self.open_with(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, "create")
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), FileError> {
        let path = self.locate(name);
        match &self.fd {
            Some(fd) => calls::remove(fd.as_fd(), name).map_err(io_error("remove", &path)),
            None => Location::of(&path)
                .and_then(|object| object.remove())
                .map_err(io_error("remove", &path)),
        }
    }

    /// Renames a file, replacing any existing file named `to`.
    pub(super) fn rename_over(&self, from: &str, to: &str) -> Result<(), FileError> {
        let renamed = calls::rename_over(self.fd()?, from, to);
        renamed.map_err(io_error("rename a finished file to", &self.path_of(to)))
    }

    /// Renames a file. Fails if `to` already exists, and with [`io::ErrorKind::Unsupported`] if the
    /// file system has no way to guarantee that.
    pub(super) fn rename_new(&self, from: &str, to: &str) -> Result<(), FileError> {
        let renamed = calls::rename_new(self.fd()?, from, to);
        if renamed == Err(Errno::OPNOTSUPP) {
            let why = "its file system has neither hard links nor RENAME_NOREPLACE, so a new file \
                       could replace another: save on a local disk or NFS";
            let source = io::Error::new(io::ErrorKind::Unsupported, why);
            return Err(io_error("save snapshots in", &self.path)(source));
        }
        renamed.map_err(io_error("rename a finished file to", &self.path_of(to)))
    }

    /// Syncs the folder, so that file creations, renames and deletions survive a power failure.
    /// Does nothing for a folder that isn't local.
    pub(super) fn sync(&self) -> Result<(), FileError> {
        let Some(fd) = &self.fd else {
            return Ok(());
        };
        calls::sync(fd).map_err(io_error("sync the folder", &self.path))
    }

    /// Lists the names in the folder in sorted order. We skip names that aren't UTF-8, since mcomp
    /// never creates those.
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

    /// Takes an exclusive `flock` on the folder, which is held until the returned `Dir` is dropped.
    /// Returns `None` if someone else holds the lock.
    pub(crate) fn try_lock(self) -> Result<Option<Dir>, FileError> {
        match calls::lock_folder(self.fd()?) {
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
            Err(Errno::LOOP) => Err(not_a_file(&path, IS_SYMLINK)),
            Err(Errno::NXIO) => Err(not_a_file(&path, IS_SOCKET_OR_DEVICE)),
            Err(errno) => Err(io_error(doing, &path)(errno)),
        }
    }
}

/// The error message for a symlink that has a snapshot's name.
pub(super) const IS_SYMLINK: &str =
    "it is a link, and links are not followed here: use the path of its target";

/// The error message for a path that fails to open with `ENXIO`.
pub(super) const IS_SOCKET_OR_DEVICE: &str = "it is a socket or a device";

/// Builds the error for a path that can't be a snapshot because it isn't a regular file.
pub(super) fn not_a_file(path: &Path, why: &str) -> FileError {
    FileError::Bad {
        path: path.to_owned(),
        part: FilePart::File,
        why: why.to_owned(),
    }
}

/// Returns the folder that contains `path`, which is `.` for a bare file name.
pub(super) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) => Path::new("."),
        None => Path::new("/"),
    }
}
