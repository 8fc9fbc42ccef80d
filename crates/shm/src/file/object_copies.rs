//! Finds and deletes unused object copies. These are the files in /dev/shm in which the Python
//! package's `mcomp.get` caches immutable objects.
//!
//! A copy only duplicates data from the cluster, so whoever is short of memory may delete it. Every
//! process that uses a copy holds a shared lock on it. `python/python/mcomp/_objects/_copies.py`
//! defines the file names and the locking rules.

use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::{Mode, OFlags};

/// A copy that no process uses. Nobody can start to use it while this value exists.
#[derive(Debug)]
pub struct UnusedCopy {
    /// The name of the cluster that has the object.
    pub cluster: String,
    /// The path of the file.
    pub path: PathBuf,
    /// The size of the file.
    pub bytes: u64,
    _locked: File,
}

impl UnusedCopy {
    /// Deletes the file, whose memory is freed when this value is dropped.
    pub fn delete(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }

    fn lock(entry: &DirEntry, user: u32) -> Option<UnusedCopy> {
        let name = entry.file_name();
        let (cluster, rest) = name.to_str()?.strip_prefix("mcomp.")?.rsplit_once('.')?;
        if !rest.starts_with(&format!("copy-{user}-")) {
            return None;
        }
        let path = entry.path();
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&path, flags, Mode::empty()).ok()?);
        let opened = file.metadata().ok()?;
        // Any user can create a file with such a name in /dev/shm.
        if !opened.is_file() || opened.uid() != user {
            return None;
        }
        file.try_lock().ok()?;
        // The path may have been replaced by a newer file since we opened it.
        let is_current = fs::symlink_metadata(&path).ok()?.ino() == opened.ino();
        is_current.then(|| UnusedCopy {
            cluster: cluster.to_owned(),
            path,
            bytes: opened.len(),
            _locked: file,
        })
    }
}

/// Yields the current user's unused copies, of all clusters.
pub fn unused() -> impl Iterator<Item = UnusedCopy> {
    let user = rustix::process::geteuid().as_raw();
    let entries = fs::read_dir("/dev/shm").into_iter().flatten();
    entries.filter_map(move |entry| UnusedCopy::lock(&entry.ok()?, user))
}

/// Deletes as many of the [`unused`] copies as it can.
pub fn reclaim() {
    for copy in unused() {
        let _ = copy.delete();
    }
}
