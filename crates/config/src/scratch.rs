//! Where scratch clusters keep their configuration, and which of them are running on this machine.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{FlockType, fcntl_getlk, geteuid};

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

/// Whether `name` has the form that `mcomp scratch` gives to its temporary clusters.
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

fn name_of(folder: &Path) -> Option<String> {
    let name = folder.strip_prefix(SHM).ok()?.to_str()?;
    let name = name.strip_prefix(FOLDER_PREFIX)?;
    is_scratch_name(name).then(|| name.to_owned())
}

/// Whether `path` is a scratch cluster's mcomp.cfg that doesn't exist on this machine (any more).
pub fn is_missing_scratch_config(path: &Path) -> bool {
    path.parent().and_then(name_of).is_some()
        && path
            .metadata()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// One of this user's scratch clusters that has a node daemon on this machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningScratch {
    /// The time since the cluster arrived on this machine.
    pub age: Duration,
    /// The path of its mcomp.cfg.
    pub config: PathBuf,
}

impl RunningScratch {
    /// Returns all such clusters, newest first.
    pub(crate) fn all() -> Vec<RunningScratch> {
        let names = scratch_names();
        let mut running: Vec<_> = names.iter().filter_map(|name| Self::named(name)).collect();
        running.sort();
        running
    }

    fn named(name: &str) -> Option<RunningScratch> {
        let folder = scratch_folder(name);
        let stat = folder.symlink_metadata().ok()?;
        if !stat.is_dir() || stat.uid() != geteuid().as_raw() {
            return None;
        }
        let lock_file = File::open(folder.join(SCRATCH_LOCK_FILE)).ok()?;
        fcntl_getlk(&lock_file, &FlockType::WriteLock.into()).ok()??;
        let config = folder.join("mcomp.cfg");
        let written = config.metadata().ok()?.modified().ok()?;
        let age = written.elapsed().unwrap_or_default();
        Some(RunningScratch { age, config })
    }
}
