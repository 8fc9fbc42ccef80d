//! Cleans up the segments and folders that this user's earlier demos left behind when they were
//! killed.
//!
//! Their names contain the demo's PID. We remove them only if no process with that PID exists, and
//! we never remove a segment that a server is still using.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mcomp_shm::PurgeOutcome;
use rustix::process::{Pid, geteuid, test_kill_process};

/// The folder that contains the shared memory segments, and the prefix of their file names.
const SEGMENTS: &str = "/dev/shm";
const SEGMENT_PREFIX: &str = "mcomp.";

/// What the cleanup removed: the number of segments, and the paths of the folders.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RemovedLeftovers {
    pub(super) segments: usize,
    pub(super) folders: Vec<PathBuf>,
}

/// Removes the segments of killed demos, and their folders in `temporary`. Errors are ignored,
/// because leftovers don't affect this demo.
pub(super) fn remove(temporary: &Path) -> RemovedLeftovers {
    let mut removed = RemovedLeftovers::default();
    for cluster in dead_clusters() {
        let purged = mcomp_shm::purge(&cluster).unwrap_or_default();
        removed.segments += purged
            .iter()
            .filter(|one| matches!(one.outcome, PurgeOutcome::Removed))
            .count();
    }
    for name in names(temporary) {
        let path = temporary.join(&name);
        let is_dead = name
            .strip_prefix(super::scratch::FOLDER_PREFIX)
            .is_some_and(is_dead_demo);
        if is_dead && is_own_folder(&path) && fs::remove_dir_all(&path).is_ok() {
            removed.folders.push(path);
        }
    }
    removed
}

/// Returns the names of demo clusters that still have segments although their demo process is gone.
fn dead_clusters() -> BTreeSet<String> {
    let cluster = |name: &String| {
        let (cluster, _id) = name.strip_prefix(SEGMENT_PREFIX)?.rsplit_once('.')?;
        is_dead_demo(cluster).then(|| cluster.to_owned())
    };
    names(Path::new(SEGMENTS))
        .iter()
        .filter_map(cluster)
        .collect()
}

/// Whether a cluster name has the form `demo-<PID>-<8 hex digits>`, and no process with that PID
/// exists.
fn is_dead_demo(cluster: &str) -> bool {
    let parts = cluster
        .strip_prefix("demo-")
        .and_then(|rest| rest.split_once('-'));
    let Some((pid, random)) = parts else {
        return false;
    };
    let is_random = random.len() == 8 && random.chars().all(|c| c.is_ascii_hexdigit());
    // Accept the PID only in canonical form. A demo never writes it with a plus sign or leading
    // zeros.
    let pid = pid
        .parse()
        .ok()
        .filter(|number: &i32| number.to_string() == pid)
        .and_then(Pid::from_raw);
    is_random && pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
}

/// Whether `path` is a real folder (not a symlink) that belongs to the current user.
fn is_own_folder(path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|stat| stat.is_dir() && stat.uid() == geteuid().as_raw())
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Id of a process that has ended.
    fn dead_pid() -> u32 {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        child.id()
    }

    #[test]
    fn only_names_of_dead_demos_match() {
        let dead = dead_pid();
        let alive = std::process::id();
        assert!(is_dead_demo(&format!("demo-{dead}-0123abcd")));
        for name in [
            format!("demo-{alive}-0123abcd"),
            format!("demo-{dead}-0123abcde"),
            format!("demo-{dead}-mine"),
            format!("demo-0{dead}-0123abcd"),
            format!("demo-+{dead}-0123abcd"),
            format!("demo-{dead}"),
            format!("mydemo-{dead}-0123abcd"),
            "demo".into(),
        ] {
            assert!(!is_dead_demo(&name), "{name}");
        }
    }

    #[test]
    fn links_and_other_folders_stay() {
        let temporary = tempfile::tempdir().unwrap();
        let dead = dead_pid();
        let at = |name: String| temporary.path().join(name);
        let left = at(format!("mcomp-demo-{dead}-00000001"));
        let link = at(format!("mcomp-demo-{dead}-00000002"));
        let living = at(format!("mcomp-demo-{}-00000001", std::process::id()));
        let other = at("mcomp-demo".into());
        for folder in [&left, &living, &other] {
            fs::create_dir(folder).unwrap();
        }
        fs::write(left.join("mcomp.cfg"), "").unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        assert_eq!(
            remove(temporary.path()).folders,
            std::slice::from_ref(&left)
        );
        assert!(!left.exists() && living.exists() && other.exists() && link.is_symlink());
    }
}
