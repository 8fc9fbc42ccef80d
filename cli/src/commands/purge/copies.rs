//! Deletes unused object copies. These are the files in /dev/shm in which the Python package's
//! `mcomp.get` caches immutable objects.
//!
//! A copy only duplicates data from the cluster, so it is safe to delete even while servers are
//! running. Every process that uses a copy holds a shared lock on it.
//! `python/python/mcomp/_objects/_copies.py` defines the file names and the locking rules.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde::Serialize;

use crate::exit::CliError;

const FOLDER: &str = "/dev/shm";

/// The path and size of a cached object copy that we deleted.
#[derive(Debug, Serialize)]
pub(super) struct ObjectCopy {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Deletes the current user's cached copies of this cluster's objects, except for those in use.
pub(super) fn purge(cluster: &str) -> Result<Vec<ObjectCopy>, CliError> {
    let user = rustix::process::geteuid().as_raw();
    let prefix = format!("mcomp.{cluster}.copy-{user}-");
    let unreadable = |error| CliError::io(format!("list {FOLDER}"), &error);
    let mut deleted = Vec::new();
    for entry in fs::read_dir(FOLDER).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let is_copy = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(&prefix));
        // Check the owner as well as the name, because any user can create a file with such a name
        // in /dev/shm.
        if !is_copy
            || !entry
                .metadata()
                .is_ok_and(|found| found.is_file() && found.uid() == user)
        {
            continue;
        }
        let path = entry.path();
        match delete_unused(&path) {
            Ok(Some(bytes)) => deleted.push(ObjectCopy { path, bytes }),
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(CliError::io(format!("delete {}", path.display()), &error)),
        }
    }
    Ok(deleted)
}

/// Deletes a file and returns its size. Returns `None` if the file is in use, that is, locked by
/// another process.
fn delete_unused(path: &Path) -> io::Result<Option<u64>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let opened = file.metadata()?;
    // Compare the inodes after locking, because the path may have been replaced by a newer file
    // since we opened it.
    if file.try_lock().is_err() || fs::symlink_metadata(path)?.ino() != opened.ino() {
        return Ok(None);
    }
    fs::remove_file(path)?;
    Ok(Some(opened.len()))
}
