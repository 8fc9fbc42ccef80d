//! Where scratch clusters keep their configuration, and which of them are running on this machine.
//!
//! Everyone can see the name of a cluster's folder, and can take that name once the cluster has
//! ended. Its path lives on in notebooks, variables and pickles, so naming it is no sign of trust.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, fstat, open, openat};
use rustix::process::{FlockType, fcntl_getlk, geteuid};

use crate::ownership::SkipReason;

/// The start of every scratch cluster's name.
pub const SCRATCH_PREFIX: &str = "scratch-";
/// The number of random hexadecimal digits that follow [`SCRATCH_PREFIX`].
pub const SCRATCH_DIGITS: usize = 12;
/// The file in a scratch cluster's folder that its node daemons keep locked. Don't rename it: a
/// build that looks for another name would take a running cluster for dead and delete it.
pub const SCRATCH_LOCK_FILE: &str = "guards";
/// The usual `k` of a scratch cluster that takes its memory on demand.
pub const ON_DEMAND_K: u64 = 1 << 40;

const SHM: &str = "/dev/shm";
const FOLDER_PREFIX: &str = "mcomp-";
/// How the file name of a named cluster's socket begins. The cluster's name follows.
const SOCKET_PREFIX: &str = "name.";
/// The most symlinks that Linux follows in one path.
const MAX_SYMLINKS: usize = 40;

/// Whether `name` has the form that `mcomp scratch` gives to its temporary clusters. If you
/// have a configuration, ask [`Config::is_scratch`](crate::Config::is_scratch) instead.
pub fn is_scratch_name(name: &str) -> bool {
    name.strip_prefix(SCRATCH_PREFIX).is_some_and(|digits| {
        digits.len() == SCRATCH_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// Returns the folder that the scratch cluster `name` has on each of its machines.
pub fn scratch_folder(name: &str) -> PathBuf {
    Path::new(SHM).join(format!("{FOLDER_PREFIX}{name}"))
}

/// Returns the names of the scratch clusters that have a folder on this machine, including dead
/// ones and those of other users.
pub fn scratch_names() -> Vec<String> {
    let entries = fs::read_dir(SHM).into_iter().flatten().flatten();
    entries.filter_map(|entry| name_of(&entry.path())).collect()
}

/// Like [`scratch_names`], but only the folders that nobody except this user can write to. Every
/// search for a cluster to use must start here.
///
/// # Errors
///
/// Fails if we can't tell whether there are others, as when we have too many open files.
pub fn own_scratch_names() -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(SHM)? {
        let path = entry?.path();
        if let Some(name) = name_of(&path)
            && is_own_folder(&path)
        {
            names.push(name);
        }
    }
    Ok(names)
}

/// Ownership alone proves nothing: whoever can write to one of our folders in /dev/shm can fill it
/// as they like, and move it to the path of a cluster.
fn is_own_folder(path: &Path) -> bool {
    mode_of_own_folder(path).is_some_and(|mode| mode & 0o022 == 0)
}

/// Whether `path` is one of this user's folders, which searches ignore because of its mode.
pub fn is_exposed_folder(path: &Path) -> bool {
    mode_of_own_folder(path).is_some_and(|mode| mode & 0o022 != 0)
}

fn mode_of_own_folder(path: &Path) -> Option<u32> {
    let found = path.symlink_metadata().ok()?;
    (found.is_dir() && found.uid() == geteuid().as_raw()).then_some(found.mode())
}

fn name_of(folder: &Path) -> Option<String> {
    let name = folder.file_name()?.to_str()?;
    let name = name.strip_prefix(FOLDER_PREFIX)?;
    is_scratch_name(name).then(|| name.to_owned())
}

/// A path that leads through a scratch cluster's folder.
pub(crate) struct ScratchPath {
    folder: PathBuf,
    /// The rest of the path, relative to `folder`.
    file: PathBuf,
}

impl ScratchPath {
    /// Returns `None` if `path` leads through no such folder. We resolve one symlink at a time,
    /// because `canonicalize` would also follow a stranger's symlink out of the folder again.
    pub(crate) fn of(path: &Path) -> Option<ScratchPath> {
        let mut path = std::path::absolute(path).ok()?;
        for _ in 0..=MAX_SYMLINKS {
            if let Some(folder) = path.ancestors().find(|part| name_of(part).is_some()) {
                return Some(ScratchPath {
                    folder: folder.to_owned(),
                    file: Path::new(".").join(path.strip_prefix(folder).ok()?),
                });
            }
            let first_link = path.ancestors().filter(|part| part.is_symlink()).last()?;
            let mut resolved = first_link.parent()?.join(first_link.read_link().ok()?);
            resolved.extend(path.strip_prefix(first_link).ok()?);
            path = resolved;
        }
        None
    }

    /// Opens the file if both it and the folder belong to this user. We check the descriptors, so
    /// it doesn't help a stranger to take the name in between. Modes don't matter, because a
    /// careless `chmod -R` must not keep the cluster from restarting a server for its last save.
    pub(crate) fn open(&self) -> io::Result<Result<File, SkipReason>> {
        let ours = geteuid().as_raw();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let folder = open(&self.folder, flags, Mode::empty())?;
        let owner = fstat(&folder)?.st_uid;
        if owner != ours {
            return Ok(Err(SkipReason::ForeignScratch(owner)));
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&folder, &self.file, flags, Mode::empty())?;
        let owner = fstat(&file)?.st_uid;
        if owner != ours {
            return Ok(Err(SkipReason::ForeignScratch(owner)));
        }
        Ok(Ok(file.into()))
    }
}

/// Whether `path` leads into a scratch cluster's folder, whose files only mcomp writes.
pub fn is_scratch_file(path: &Path) -> bool {
    ScratchPath::of(path).is_some()
}

/// Whether `path` is a scratch cluster's file that doesn't exist on this machine (any more).
/// Another user's file in its place counts as missing.
pub fn is_missing_scratch_file(path: &Path) -> bool {
    ScratchPath::of(path).is_some_and(|path| match path.open() {
        Ok(opened) => opened.is_err(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    })
}

/// The name that this user has given to a scratch cluster on this machine, which might be dead. It
/// is stored as the file name of the controller's socket in the cluster's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScratchName {
    /// The name that the user has chosen.
    pub name: String,
    /// The random name in the cluster's mcomp.cfg.
    pub cluster: String,
}

impl ScratchName {
    /// Returns all such names.
    ///
    /// # Errors
    ///
    /// Fails if we can't tell whether there are others, as when we have too many open files.
    pub fn all() -> io::Result<Vec<ScratchName>> {
        let mut names = Vec::new();
        for cluster in own_scratch_names()? {
            names.extend(ScratchName::of(cluster)?);
        }
        Ok(names)
    }

    fn of(cluster: String) -> io::Result<Option<ScratchName>> {
        let entries = match fs::read_dir(scratch_folder(&cluster)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        // An entry only fails if the folder is being deleted.
        for entry in entries.flatten() {
            let file_name = entry.file_name();
            let name = file_name
                .to_str()
                .and_then(|text| text.strip_prefix(SOCKET_PREFIX));
            let is_own = |file: fs::Metadata| file.uid() == geteuid().as_raw();
            if let Some(name) = name
                && entry.metadata().is_ok_and(is_own)
            {
                let name = name.to_owned();
                return Ok(Some(ScratchName { name, cluster }));
            }
        }
        Ok(None)
    }

    /// Returns the path of the controller's socket.
    pub fn socket(&self) -> PathBuf {
        scratch_folder(&self.cluster).join(format!("{SOCKET_PREFIX}{}", self.name))
    }

    /// Whether the cluster's folder exists and is ours, but lacks the socket.
    pub fn is_missing(&self) -> bool {
        !self.socket().exists() && is_own_folder(&scratch_folder(&self.cluster))
    }
}

/// One of this user's scratch clusters that has a node daemon on this machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningScratch {
    /// The time since the cluster arrived on this machine.
    pub age: Duration,
    /// The path of its mcomp.cfg.
    pub config: PathBuf,
    /// The name that the user has given to it, if any.
    pub name: Option<String>,
}

impl RunningScratch {
    /// Returns all such clusters, newest first.
    pub(crate) fn all() -> Vec<RunningScratch> {
        let names = own_scratch_names().unwrap_or_default();
        let mut running: Vec<_> = names.iter().filter_map(|name| Self::named(name)).collect();
        running.sort();
        running
    }

    /// Returns the cluster with this name, if it is one of them. A node daemon must not call this,
    /// because closing the lock file would release its own lock.
    pub fn named(name: &str) -> Option<RunningScratch> {
        let folder = scratch_folder(name);
        let lock_path = ScratchPath::of(&folder.join(SCRATCH_LOCK_FILE))?;
        let lock_file = lock_path.open().ok()?.ok()?;
        fcntl_getlk(&lock_file, &FlockType::WriteLock.into()).ok()??;
        let config = folder.join("mcomp.cfg");
        let written = config.metadata().ok()?.modified().ok()?;
        let age = written.elapsed().unwrap_or_default();
        let given = ScratchName::of(name.to_owned()).ok().flatten();
        Some(RunningScratch {
            age,
            config,
            name: given.map(|given| given.name),
        })
    }
}
