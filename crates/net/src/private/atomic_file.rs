//! Replaces a file atomically and durably: we write a temporary file in the same folder, sync it,
//! rename it, and sync the folder. Readers see either the old file or the complete new one, even
//! after a power failure.
//!
//! Snapshots and saved memory don't use this module. They are large, so their writers lock the
//! temporary file, which lets the next process delete it after a crash.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::Errno;

/// A file that has a temporary name until it is committed. Dropping it deletes the temporary file.
///
/// All operations are relative to the open folder, and none follows a symlink in it.
#[derive(Debug)]
pub struct AtomicFile {
    folder: OwnedFd,
    name: OsString,
    temporary: OsString,
    file: File,
}

impl AtomicFile {
    /// Creates the file that will become `path`. The umask applies to `mode`.
    pub fn create(path: &Path, mode: u32) -> io::Result<AtomicFile> {
        let (folder, name) = open_parent(path)?;
        AtomicFile::create_in(folder, name, mode)
    }

    /// Like [`AtomicFile::create`], for the file `name` in an open folder.
    pub fn create_in(folder: impl AsFd, name: &OsStr, mode: u32) -> io::Result<AtomicFile> {
        // The name is random, because the PID wouldn't be unique across containers.
        let temporary = format!(".{:016x}.part", getrandom::u64().map_err(io::Error::other)?);
        AtomicFile::open(
            folder.as_fd().try_clone_to_owned()?,
            name,
            temporary.into(),
            mode,
        )
    }

    /// Like [`AtomicFile::create`], for a path that only one process writes. The temporary name is
    /// `path` with this `extension`, so that we can replace whatever a crash has left there.
    pub fn create_as_sole_writer(
        path: &Path,
        extension: &str,
        mode: u32,
    ) -> io::Result<AtomicFile> {
        let (folder, name) = open_parent(path)?;
        let temporary = Path::new(name).with_extension(extension);
        // If an old file remains, creating the new one reports it.
        let _ = fs::unlinkat(&folder, &temporary, AtFlags::empty());
        AtomicFile::open(folder, name, temporary.into(), mode)
    }

    fn open(
        folder: OwnedFd,
        name: &OsStr,
        temporary: OsString,
        mode: u32,
    ) -> io::Result<AtomicFile> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = fs::openat(&folder, &temporary, flags, Mode::from_raw_mode(mode))?.into();
        Ok(AtomicFile {
            folder,
            name: name.to_owned(),
            temporary,
            file,
        })
    }

    /// Returns the open file, in order to write it or to set its owner and permissions.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the name that the file has in its folder until it is committed.
    pub fn temporary_name(&self) -> &OsStr {
        &self.temporary
    }

    /// Gives the file its final name, replacing any file or symlink of that name.
    pub fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::renameat(&self.folder, &self.temporary, &self.folder, &self.name)?;
        self.sync_folder()
    }

    /// Like [`AtomicFile::commit`], but fails with `AlreadyExists` if the name is taken.
    pub fn commit_new(self) -> io::Result<()> {
        self.file.sync_all()?;
        // We use a hard link, because NFS doesn't support `RENAME_NOREPLACE`.
        fs::linkat(
            &self.folder,
            &self.temporary,
            &self.folder,
            &self.name,
            AtFlags::empty(),
        )?;
        fs::unlinkat(&self.folder, &self.temporary, AtFlags::empty())?;
        self.sync_folder()
    }

    fn sync_folder(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        match fs::openat(&self.folder, ".", flags, Mode::empty()).and_then(fs::fsync) {
            // We may write to the folder but not read it, or its file system can't sync a folder.
            Err(Errno::ACCESS | Errno::INVAL) => Ok(fs::syncfs(&self.file)?),
            synced => Ok(synced?),
        }
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // After a commit, the temporary name no longer exists.
        let _ = fs::unlinkat(&self.folder, &self.temporary, AtFlags::empty());
    }
}

/// Opens the folder that contains `path`, and returns it with the file's name.
fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    // `file_name` ignores a trailing slash, which says that the path is a folder.
    let name = path
        .file_name()
        .filter(|_| !path.as_os_str().as_bytes().ends_with(b"/"));
    let name = name.ok_or(io::ErrorKind::IsADirectory)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok((
        fs::open(path.with_file_name("."), flags, Mode::empty())?,
        name,
    ))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_commit_changes_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("out");
        let write = |text: &str| {
            let new = AtomicFile::create(&path, 0o600).unwrap();
            new.file().write_all(text.as_bytes()).unwrap();
            new
        };
        write("first").commit_new().unwrap();
        let taken = write("second").commit_new().unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AlreadyExists);
        drop(write("half"));
        let last = write("last");
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        last.commit().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"last");
        assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_name_without_a_folder_is_in_the_working_folder() {
        let (folder, name) = open_parent(Path::new("out")).unwrap();
        assert_eq!(name, "out");
        assert_eq!(
            fs::fstat(folder).unwrap().st_ino,
            fs::stat(".").unwrap().st_ino
        );
    }
}
