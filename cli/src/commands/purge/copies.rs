//! Deletes the copies of objects that `mcomp.get` of the Python package keeps in /dev/shm, except
//! those in use.
//!
//! A copy holds no data of its own, so it is deleted also while servers run. Each of its users has
//! a shared lock on it. `python/python/mcomp/_objects/_copies.py` has the names and the rules.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde::Serialize;

use crate::exit::CliError;

const FOLDER: &str = "/dev/shm";

/// A copy that was deleted.
#[derive(Debug, Serialize)]
pub(super) struct ObjectCopy {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Deletes this user's unused copies of the objects of a cluster.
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
        // Another user may have taken such a name.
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

/// Deletes a file unless it has a lock, and returns its size.
fn delete_unused(path: &Path) -> io::Result<Option<u64>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let opened = file.metadata()?;
    // The name may belong to a newer file by now.
    if file.try_lock().is_err() || fs::symlink_metadata(path)?.ino() != opened.ino() {
        return Ok(None);
    }
    fs::remove_file(path)?;
    Ok(Some(opened.len()))
}
