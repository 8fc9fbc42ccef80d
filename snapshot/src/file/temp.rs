//! A file that is being written, and gets its final name only when it is complete.
//!
//! Until then it has a temporary name in the same folder, and is locked by its writer. Dropping it
//! removes it. To publish it, this module syncs the file, renames it, and syncs the folder. If a
//! step fails, the file is removed and never synced again: after a failed `fsync`, the kernel marks
//! its pages as clean although their bytes are lost.
//!
//! A killed writer leaves its file behind, but not the lock. So [`sweep`] removes temporary files
//! that are not locked.

use std::fs::File;
use std::os::fd::AsFd;

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use uuid::Uuid;

use super::error::io_error;
use super::{Dir, FileError, calls};

/// Maximum number of attempts to create a file. An attempt fails if a sweep removes the file before
/// it is locked.
const CREATE_TRIES: usize = 16;

/// Action if there is already a file with the final name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Publish {
    /// Keep that file, and fail.
    New,
    /// Replace that file.
    Replace,
}

/// A file with a temporary name.
///
/// - It is locked while this value exists, so [`sweep`] ignores it.
/// - Dropping it without [`TempFile::publish`] removes it.
#[derive(Debug)]
pub(super) struct TempFile {
    dir: Dir,
    /// Current name. None after the file was published or removed.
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

    /// Current path, for messages.
    pub(super) fn path(&self) -> std::path::PathBuf {
        self.dir.path_of(self.name.as_deref().unwrap_or_default())
    }

    /// Makes the file durable, and gives it its final name.
    pub(super) fn publish(mut self, name: &str, how: Publish) -> Result<(), FileError> {
        calls::sync(&self.file).map_err(io_error("sync", &self.path()))?;
        let temporary = self.name.as_deref().expect("a file is published once");
        match how {
            Publish::New => {
                self.dir.rename_new(temporary, name)?;
                // If a later step fails, this removes the file with its final name.
                self.name = Some(name.to_owned());
            }
            Publish::Replace => {
                self.dir.rename_over(temporary, name)?;
                // The old file is gone. So the new one stays, because it is complete, and otherwise
                // there would be neither.
                self.name = None;
            }
        }
        self.dir.sync()?;
        self.name = None;
        Ok(())
    }

    /// Locks the file. Returns whether it still has its name, because a sweep may have removed it
    /// before.
    fn lock(&self) -> Result<bool, FileError> {
        match calls::lock(&self.file) {
            Err(Errno::WOULDBLOCK) => return Ok(false),
            // Without locks in the file system, no sweep can remove the file either.
            Err(Errno::NOLCK | Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(true),
            result => result.map_err(io_error("lock", &self.path()))?,
        }
        let stat =
            rustix::fs::fstat(self.file.as_fd()).map_err(io_error("look at", &self.path()))?;
        Ok(stat.st_nlink > 0)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(name) = self.name.take() {
            // An error cannot be reported here. A later sweep removes the file.
            let _ = self.dir.remove(&name);
        }
    }
}

/// Removes the temporary files of dead writers, and returns their names.
pub(super) fn sweep(dir: &Dir) -> Result<Vec<String>, FileError> {
    let unlocked_files = unlocked_files(dir, FlockOperation::NonBlockingLockExclusive)?;
    // If the writer has published the file meanwhile, the temporary name is gone, and nothing is
    // removed.
    let mut removed = Vec::new();
    for (name, _locked) in unlocked_files {
        if dir.remove(&name).is_ok() {
            removed.push(name);
        }
    }
    Ok(removed)
}

/// Removes the temporary files of all writers in this process.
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

/// Names of the temporary files of dead writers, which a sweep would remove. This locks each file
/// in shared mode for a moment. A writer that meets this lock chooses another name.
pub(super) fn leftovers(dir: &Dir) -> Result<Vec<String>, FileError> {
    Ok(unlocked_files(dir, FlockOperation::NonBlockingLockShared)?
        .map(|(name, _)| name)
        .collect())
}

/// The temporary files that can be locked, each with its open file, which holds the lock.
fn unlocked_files(
    dir: &Dir,
    lock: FlockOperation,
) -> Result<impl Iterator<Item = (String, File)>, FileError> {
    let names = dir.names()?.into_iter().filter(|name| is_temporary(name));
    // Files that cannot be opened belong to another user, or are gone.
    let opened = names.filter_map(|name| dir.open_file(&name).ok().map(|file| (name, file)));
    Ok(opened.filter(move |(_, file)| calls::lock_as(file, lock).is_ok()))
}

fn is_temporary(name: &str) -> bool {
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
