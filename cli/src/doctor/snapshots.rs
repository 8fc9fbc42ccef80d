//! Checks the snapshot folder's permissions and free space, and looks for unusable files in it.
//! This applies only on the machine of the master snapshot process, which writes the files.
//!
//! We estimate that the next snapshot will be as large as the largest existing one. If there is
//! none, we assume the size of the whole memory, although compression usually makes it smaller.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use indicatif::BinaryBytes;
use mcomp_snapshot::file::{Folder, Leftovers, SnapshotEntry, SnapshotState};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::environment::Environment;
use super::findings::{Finding, NO_LOCAL_SERVER};
use super::folders::{
    Disk, OTHERS_WRITE, check_writable, create_command, existing_parent, repair_command,
};
use crate::output::shell_quoted;

const SNAPSHOT_DIR: &str = "snapshot_dir";
const SNAPSHOTS: &str = "snapshots";

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    let snapshot = environment.config.snapshot();
    let dir = &snapshot.dir;
    let master = snapshot.master;
    let reason = match environment.local(master) {
        None if environment.is_guest => NO_LOCAL_SERVER.to_owned(),
        None => format!("the machine of server {master} writes the snapshots"),
        Some(local) if local.entry.snapshot.is_none() => {
            format!("the master, server {master}, has no snapshot process in mcomp.cfg")
        }
        Some(_) if dir.symlink_metadata().is_ok() => return existing(environment, dir),
        Some(_) => return missing(environment, dir),
    };
    [SNAPSHOT_DIR, SNAPSHOTS]
        .map(|check| Finding::skipped(check, dir.display(), &reason))
        .into()
}

/// Checks a snapshot folder that doesn't exist yet, and that the first snapshot will have to
/// create.
fn missing(environment: &Environment, dir: &Path) -> Vec<Finding> {
    let parent = existing_parent(dir);
    match check_writable(parent) {
        Ok(()) => {
            let what = "it does not exist, and the first snapshot creates it";
            vec![
                Finding::ok(SNAPSHOT_DIR, dir.display(), what),
                space(environment, parent, &[]),
            ]
        }
        Err(error) => {
            let what = format!("it cannot be created in {}: {error}", parent.display());
            vec![unusable(dir, what)]
        }
    }
}

/// Reports that the snapshot folder can't be used, and advises creating it.
fn unusable(dir: &Path, what: impl std::fmt::Display) -> Finding {
    Finding::fail(SNAPSHOT_DIR, dir.display(), what, create_command(dir))
}

fn existing(environment: &Environment, dir: &Path) -> Vec<Finding> {
    if let Err(error) = check_writable(dir) {
        let what = format!("snapshots cannot be written: {error}");
        let fix = repair_command(dir, error, &environment.flags);
        return vec![Finding::fail(SNAPSHOT_DIR, dir.display(), what, fix)];
    }
    let (folder, entries) = match &environment.snapshots {
        Ok(found) => found,
        Err(error) => return vec![unusable(dir, error)],
    };
    let ours: Vec<&SnapshotEntry> = entries
        .iter()
        .filter(|entry| may_belong_to(entry, environment.config.name()))
        .collect();
    let mut findings = permissions(dir, &environment.flags);
    findings.push(space(environment, dir, &ours));
    findings.extend(contents(environment, folder, &ours));
    findings
}

/// Whether a snapshot file could belong to this cluster. We include files whose header is
/// unreadable, so that their damage is reported.
fn may_belong_to(entry: &SnapshotEntry, cluster: &str) -> bool {
    entry
        .meta
        .as_ref()
        .is_none_or(|meta| meta.cluster == cluster)
}

/// Warns if other users can write to the snapshot folder. They could delete snapshots, and also
/// forge them if the cluster has no secret.
fn permissions(dir: &Path, flags: &str) -> Vec<Finding> {
    let stat = match dir.metadata() {
        Ok(stat) => stat,
        Err(error) => return vec![unusable(dir, error)],
    };
    let mode = stat.mode() & 0o7777;
    let owner = stat.uid();
    let user = geteuid().as_raw();
    let mut findings = Vec::new();
    if mode & OTHERS_WRITE != 0 {
        let what = format!("its mode is {mode:04o}: any user can add and delete snapshots");
        findings.push(Finding::warn(
            SNAPSHOT_DIR,
            dir.display(),
            what,
            format!("chmod 700 {}", shell_quoted(dir)),
        ));
    }
    if owner != user && user != 0 {
        let what = format!("its owner {owner} can add and delete snapshots");
        let fix = repair_command(dir, Errno::ACCESS, flags);
        findings.push(Finding::warn(SNAPSHOT_DIR, dir.display(), what, fix));
    }
    if findings.is_empty() {
        let what = format!("it can be written; mode {mode:04o}, user {owner}");
        findings.push(Finding::ok(SNAPSHOT_DIR, dir.display(), what));
    }
    findings
}

/// Checks that the disk has room for the next snapshot, and for as many snapshots as mcomp.cfg says
/// to keep.
fn space(environment: &Environment, folder: &Path, ours: &[&SnapshotEntry]) -> Finding {
    let config = shell_quoted(environment.config.path());
    let snapshot = environment.config.snapshot();
    let dir = snapshot.dir.display();
    let Disk {
        free_bytes,
        is_memory,
    } = match Disk::of(folder) {
        Ok(disk) => disk,
        Err(error) => return unusable(&snapshot.dir, error),
    };
    let complete: Vec<&&SnapshotEntry> = ours
        .iter()
        .filter(|entry| entry.state == SnapshotState::Complete)
        .collect();
    let estimate = SpaceEstimate {
        free_bytes,
        keep: u64::from(snapshot.keep),
        existing: complete.len() as u64,
        largest: complete.iter().map(|entry| entry.size_bytes).max(),
        memory_bytes: environment.data_bytes(),
    };
    let what = estimate.describe();
    let other_disk = format!("dir = \"...\" in [snapshot] of {config}, on a larger disk");
    if estimate.next_fails() {
        Finding::fail(SNAPSHOT_DIR, dir, what, other_disk)
    } else if !estimate.next_fits() {
        Finding::warn(SNAPSHOT_DIR, dir, what, other_disk)
    } else if !estimate.all_fit() {
        Finding::warn(
            SNAPSHOT_DIR,
            dir,
            what,
            format!(
                "keep = {} in [snapshot] of {config}",
                estimate.possible_keep()
            ),
        )
    } else if is_memory {
        let what = format!("it is on a tmpfs, in memory: a reboot deletes the snapshots; {what}");
        Finding::warn(SNAPSHOT_DIR, dir, what, other_disk)
    } else {
        Finding::ok(SNAPSHOT_DIR, dir, what)
    }
}

/// The figures from which we estimate whether future snapshots will fit on the disk.
struct SpaceEstimate {
    free_bytes: u64,
    /// The number of snapshots that mcomp.cfg says to keep.
    keep: u64,
    /// The number of complete snapshots in the folder.
    existing: u64,
    /// The size of the largest complete snapshot, in bytes.
    largest: Option<u64>,
    /// The size of the cluster's memory, which is our estimate if there is no snapshot yet.
    memory_bytes: u64,
}

impl SpaceEstimate {
    fn each(&self) -> u64 {
        self.largest.unwrap_or(self.memory_bytes).max(1)
    }

    /// Whether the next snapshot is all but certain to fail, because the disk is full or has less
    /// free space than the largest existing snapshot.
    fn next_fails(&self) -> bool {
        self.free_bytes == 0
            || self
                .largest
                .is_some_and(|largest| self.free_bytes < largest)
    }

    fn next_fits(&self) -> bool {
        self.free_bytes >= self.each()
    }

    /// Whether the disk can hold `keep + 1` snapshots. The extra one is needed because the oldest
    /// snapshot is deleted only after the next is complete.
    fn all_fit(&self) -> bool {
        let additional = (self.keep + 1).saturating_sub(self.existing);
        self.free_bytes / self.each() >= additional
    }

    /// Returns the largest `keep` setting for which all snapshots would fit on the disk.
    fn possible_keep(&self) -> u64 {
        (self.existing + self.free_bytes / self.each())
            .saturating_sub(1)
            .max(1)
    }

    fn describe(&self) -> String {
        let SpaceEstimate {
            free_bytes,
            keep,
            existing,
            ..
        } = self;
        let each = match self.largest {
            Some(largest) => format!("about {} each, like the largest", BinaryBytes(largest)),
            None => format!("up to {} each", BinaryBytes(self.memory_bytes)),
        };
        format!(
            "{} free; snapshots: {existing} now, keep = {keep}, {each}",
            BinaryBytes(*free_bytes)
        )
    }
}

/// Reports damaged snapshots, and partial files left behind by killed processes.
fn contents(environment: &Environment, folder: &Folder, ours: &[&SnapshotEntry]) -> Vec<Finding> {
    let dir = folder.dir().path();
    let flags = &environment.flags;
    let mut findings: Vec<Finding> = Vec::new();
    for entry in ours {
        if let SnapshotState::Broken(why) = &entry.state {
            let fix = format!(
                "mcomp snapshot verify {} {flags}; then delete it",
                shell_quoted(Path::new(&entry.name))
            );
            findings.push(Finding::warn(
                SNAPSHOTS,
                entry.path.display(),
                format!("it cannot be restored: {why}"),
                fix,
            ));
        }
    }
    match folder.leftovers() {
        Ok(leftovers) => findings.extend(check_leftovers(dir, &leftovers, flags)),
        Err(error) => findings.push(Finding::fail(
            SNAPSHOTS,
            dir.display(),
            error,
            create_command(dir),
        )),
    }
    if findings.is_empty() {
        let what = format!(
            "{} of this cluster, none damaged, none unfinished",
            ours.len()
        );
        findings.push(Finding::ok(SNAPSHOTS, dir.display(), what));
    }
    findings
}

fn check_leftovers(dir: &Path, leftovers: &Leftovers, flags: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !leftovers.abandoned.is_empty() {
        let sizes = leftovers
            .abandoned
            .iter()
            .filter_map(|name| dir.join(name).symlink_metadata().ok());
        let bytes = BinaryBytes(sizes.map(|stat| stat.len()).sum());
        let what = format!(
            "{bytes} in {} unfinished files of killed processes, which the next snapshot deletes",
            leftovers.abandoned.len()
        );
        let fix = format!("mcomp snapshot create {flags}");
        findings.push(Finding::warn(SNAPSHOTS, dir.display(), what, fix));
    }
    for name in &leftovers.uncertain {
        let what = format!(
            "cannot lock the unfinished file {name}: unless a snapshot is being written, delete it"
        );
        let fix = format!("rm {}", shell_quoted(&dir.join(name)));
        findings.push(Finding::warn(SNAPSHOTS, dir.display(), what, fix));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(free_bytes: u64, existing: u64, largest: Option<u64>) -> SpaceEstimate {
        SpaceEstimate {
            free_bytes,
            keep: 3,
            existing,
            largest,
            memory_bytes: 100,
        }
    }

    #[test]
    fn next_snapshot_is_as_large_as_the_largest() {
        let result = |estimate: SpaceEstimate| {
            (
                estimate.next_fails(),
                estimate.next_fits(),
                estimate.all_fit(),
            )
        };
        assert_eq!(result(estimate(400, 0, None)), (false, true, true));
        assert_eq!(result(estimate(399, 0, None)), (false, true, false));
        assert_eq!(
            result(estimate(99, 0, None)),
            (false, false, false),
            "compression may make it smaller"
        );
        assert_eq!(result(estimate(0, 0, None)), (true, false, false));
        assert_eq!(result(estimate(49, 1, Some(50))), (true, false, false));
        assert_eq!(
            result(estimate(50, 3, Some(50))),
            (false, true, true),
            "the oldest is deleted after the next"
        );
        assert_eq!(result(estimate(50, 9, Some(50))), (false, true, true));
    }

    #[test]
    fn proposed_keep_fits() {
        for (free_bytes, existing) in [(100, 0), (399, 0), (100, 1), (250, 2)] {
            let estimate = estimate(free_bytes, existing, None);
            let keep = estimate.possible_keep();
            assert!(
                keep == 1 || SpaceEstimate { keep, ..estimate }.all_fit(),
                "{free_bytes} {existing}"
            );
        }
    }
}
