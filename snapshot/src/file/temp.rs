//! Creates files atomically, by writing them under a temporary name and renaming them once they are
//! complete.
//!
//! To *publish* a file, we sync it, rename it, and sync its folder. If a step fails, we delete the
//! file, unless it has already replaced an older one. We never retry a failed `fsync`, because the
//! kernel marks the pages as clean even though their data was lost, so a second call would falsely
//! succeed.
//!
//! The writer holds an `flock` on its temporary file. If the writer is killed, the file remains but
//! the lock is released, so [`sweep`] can safely delete any temporary file that isn't locked.

use std::fs::File;
use std::os::fd::AsFd;

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use uuid::Uuid;

use super::error::io_error;
use super::{Dir, FileError, calls};

/// Maximum number of attempts to create a temporary file. An attempt fails if a concurrent
/// [`sweep`] mistakes the new file for an abandoned one before we have locked it.
const CREATE_TRIES: usize = 16;

/// What to do if a temporary file's final name already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Publish {
    /// Keep the existing file, and fail.
    New,
    /// Replace the existing file.
    Replace,
}

/// A file that is being written under a temporary name. It is deleted on drop, unless
/// [`TempFile::publish`] has given it its final name.
///
/// We hold an `flock` on the file, so that [`sweep`] doesn't mistake it for an abandoned one.
#[derive(Debug)]
pub(super) struct TempFile {
    dir: Dir,
    /// The name to delete on drop, or `None` once the file has been published.
    name: Option<String>,
    file: File,
}

impl TempFile {
    pub(super) fn create(dir: &Dir) -> Result<TempFile, FileError> {
        for _ in 0..CREATE_TRIES {
            let random = Uuid::new_v4().simple().to_string();
            let name = format!(".mcs-{}-{}.tmp", std::process::id(), &random[..16]);
            let file = dir.create_file(&name)?;
            let temp = TempFile {
                dir: dir.clone(),
                name: Some(name),
                file,
            };
            if temp.lock()? {
                return Ok(temp);
            }
        }
        Err(io_error("lock a temporary file in", dir.path())(
            Errno::BUSY,
        ))
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Returns the file's current path, for error messages.
    pub(super) fn path(&self) -> std::path::PathBuf {
        self.dir.path_of(self.name())
    }

    /// Syncs the file, renames it to its final `name`, and syncs the folder.
    pub(super) fn publish(mut self, name: &str, how: Publish) -> Result<(), FileError> {
        calls::sync(&self.file).map_err(io_error("sync", &self.path()))?;
        let temporary = self.name.as_deref().expect("a file is published once");
        match how {
            Publish::New => {
                self.dir.rename_new(temporary, name)?;
                // If syncing the folder fails below, `Drop` has to delete the file under its new
                // name.
                self.name = Some(name.to_owned());
            }
            Publish::Replace => {
                self.dir.rename_over(temporary, name)?;
                // The old file is gone, so keep the new one even if syncing the folder fails below.
                // It is complete, and deleting it would leave neither.
                self.name = None;
            }
        }
        self.dir.sync()?;
        self.name = None;
        Ok(())
    }

    /// Locks the newly created file. Returns false if a concurrent cleanup of abandoned files has
    /// already locked or deleted it, in which case the caller must create another one.
    fn lock(&self) -> Result<bool, FileError> {
        match calls::lock(&self.file) {
            Err(Errno::WOULDBLOCK) => return Ok(false),
            // This file system doesn't support locks. Carrying on is safe, because `sweep` only
            // deletes files that it can lock.
            Err(Errno::NOLCK | Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(true),
            result => result.map_err(io_error("lock", &self.path()))?,
        }
        let stat = rustix::fs::fstat(self.file.as_fd()).map_err(io_error("stat", &self.path()))?;
        Ok(stat.st_nlink > 0)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(name) = self.name.take() {
            // We can't report an error from `drop`. If this fails, a later `sweep` deletes the
            // temporary file.
            let _ = self.dir.remove(&name);
        }
    }
}

/// Deletes the temporary files that crashed writers left behind, and returns their names. We
/// recognize them by the absence of a lock.
pub(super) fn sweep(dir: &Dir) -> Result<Vec<String>, FileError> {
    let unlocked_files = unlocked_files(dir, FlockOperation::NonBlockingLockExclusive)?;
    // A file can also be unlocked because its writer has just finished and renamed it. The
    // temporary name no longer exists then, so the deletion fails harmlessly.
    let mut removed = Vec::new();
    for (name, _locked) in unlocked_files {
        if dir.remove(&name).is_ok() {
            removed.push(name);
        }
    }
    Ok(removed)
}

/// Deletes all temporary files that this process created, even if they are still being written.
pub(super) fn abandon(dir: &Dir) -> Result<(), FileError> {
    let own = format!(".mcs-{}-", std::process::id());
    let names = dir
        .names()?
        .into_iter()
        .filter(|name| name.starts_with(&own) && is_temporary(name));
    for name in names {
        let _ = dir.remove(&name);
    }
    Ok(())
}

/// Returns the names of the abandoned temporary files that [`sweep`] would delete.
///
/// We test each file by briefly taking a shared lock. If that collides with a writer locking its
/// new file, the writer simply retries under another name.
pub(super) fn leftovers(dir: &Dir) -> Result<Vec<String>, FileError> {
    Ok(unlocked_files(dir, FlockOperation::NonBlockingLockShared)?
        .map(|(name, _)| name)
        .collect())
}

/// Yields each temporary file that we can lock, which means that no writer is using it. The lock is
/// held until the returned `File` is dropped.
fn unlocked_files(
    dir: &Dir,
    lock: FlockOperation,
) -> Result<impl Iterator<Item = (String, File)>, FileError> {
    let names = dir.names()?.into_iter().filter(|name| is_temporary(name));
    // Skip files that we can't open. They belong to another user or have just been deleted.
    let opened = names.filter_map(|name| dir.open_file(&name).ok().map(|file| (name, file)));
    Ok(opened.filter(move |(_, file)| calls::lock_as(file, lock).is_ok()))
}

pub(super) fn is_temporary(name: &str) -> bool {
    let inner = name
        .strip_prefix(".mcs-")
        .and_then(|rest| rest.strip_suffix(".tmp"));
    let Some((pid, random)) = inner.and_then(|inner| inner.split_once('-')) else {
        return false;
    };
    let hex = |b: u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    !pid.is_empty()
        && pid.bytes().all(|b| b.is_ascii_digit())
        && random.len() == 16
        && random.bytes().all(hex)
}
