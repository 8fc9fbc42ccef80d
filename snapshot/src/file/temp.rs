//! Creates files atomically, by writing them under a temporary name and renaming them once they are
//! complete.
//!
//! To *publish* a file, we sync it, rename it, and sync its folder. If a step fails, we delete the
//! file, unless it has already replaced an older one. We never retry a failed `fsync`, because the
//! kernel marks the pages as clean even though their data was lost, so a second call would falsely
//! succeed.
//!
//! The writer holds a lock on its temporary file. If the writer is killed, the file remains but the
//! lock is released, so [`sweep`] can safely delete any temporary file that isn't locked.
//! Where locks don't work, we write without one, delete nothing, and tell the user what is left.

use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsFd;

use mcomp_shm::FileLock;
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
/// We hold a lock on the file, so that [`sweep`] doesn't mistake it for an abandoned one.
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
            let name = new_temporary_name();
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
        match calls::lock(&self.file, FileLock::TryExclusive) {
            Ok(()) => {}
            // NFS reports a stale handle if another machine has deleted the file.
            Err(Errno::WOULDBLOCK | Errno::STALE) => return Ok(false),
            // File systems without locks report that in many ways. Carrying on is safe, because
            // `sweep` only deletes files that it can lock. If locks work again by then, our rename
            // fails, which is no worse than failing now.
            Err(_) => return Ok(true),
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

/// Fails if the folder's file system can't do the rename of [`Publish::New`], which we try with an
/// empty file. We ignore all other errors, such as a full disk, because they can be gone by the
/// time of a save.
pub(super) fn check_rename(dir: &Dir) -> Result<(), FileError> {
    let Ok(mut temp) = TempFile::create(dir) else {
        return Ok(());
    };
    let name = new_temporary_name();
    let renamed = dir.rename_new(temp.name(), &name);
    match &renamed {
        Ok(()) => temp.name = Some(name),
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::Unsupported => {
            return renamed;
        }
        Err(_) => {}
    }
    Ok(())
}

/// Deletes the temporary files that crashed writers left behind, and returns their names. We
/// recognize them by the absence of a lock.
pub(super) fn sweep(dir: &Dir) -> Result<Vec<String>, FileError> {
    // A file can also be unlocked because its writer has just finished and renamed it. The
    // temporary name no longer exists then, so the deletion fails harmlessly.
    let mut removed = Vec::new();
    for name in temporary_names(dir)? {
        if let Ok(Some(_locked)) = lock_if_abandoned(dir, &name)
            && dir.remove(&name).is_ok()
        {
            removed.push(name);
        }
    }
    Ok(removed)
}

/// Deletes all temporary files that this process created, even if they are still being written.
pub(super) fn abandon(dir: &Dir) -> Result<(), FileError> {
    let own = format!(".mcs-{}-", std::process::id());
    for name in temporary_names(dir)? {
        if name.starts_with(&own) {
            let _ = dir.remove(&name);
        }
    }
    Ok(())
}

/// The names of a folder's temporary files, except for those that are known to be in use.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The files of killed writers, which the next snapshot deletes.
    pub abandoned: Vec<String>,
    /// The files whose lock we couldn't test. Only the user can know whether their writers live.
    pub uncertain: Vec<String>,
}

pub(super) fn leftovers(dir: &Dir) -> Result<Leftovers, FileError> {
    let mut leftovers = Leftovers::default();
    for name in temporary_names(dir)? {
        match lock_if_abandoned(dir, &name) {
            Ok(Some(_)) => leftovers.abandoned.push(name),
            Ok(None) => {}
            Err(_) => leftovers.uncertain.push(name),
        }
    }
    Ok(leftovers)
}

/// Locks a temporary file until the result is dropped. Returns `None` if its writer is still using
/// it, or if it is gone. A writer that has yet to lock its new file retries under another name.
///
/// A shared lock is enough to conflict with the writer's. For an exclusive one, we would have to
/// open the file for writing.
fn lock_if_abandoned(dir: &Dir, name: &str) -> Result<Option<File>, FileError> {
    let file = match dir.open_file(name) {
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
            return Ok(None);
        }
        opened => opened?,
    };
    match calls::lock(&file, FileLock::TryShared) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(errno) => Err(io_error("lock", &dir.path_of(name))(errno)),
    }
}

fn new_temporary_name() -> String {
    let random = Uuid::new_v4().simple().to_string();
    format!(".mcs-{}-{}.tmp", std::process::id(), &random[..16])
}

fn temporary_names(dir: &Dir) -> Result<Vec<String>, FileError> {
    let mut names = dir.names()?;
    names.retain(|name| is_temporary(name));
    Ok(names)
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
