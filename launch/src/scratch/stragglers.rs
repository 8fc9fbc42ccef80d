//! Waits for *stragglers*, the processes of a job that outlive its main process on this machine.
//!
//! SIGTERM kills a shell script at once, while the programs that it started might still be saving
//! their work. So we keep the cluster running for them, and only then take the *exit snapshot*, the
//! cluster's final snapshot. The wait is bounded, because a straggler might be a daemon that never
//! exits.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::batch;

/// How long we normally wait for a job's remaining processes to exit after its main process has.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long we wait for a batch job's remaining processes to exit after SIGTERM. Batch systems can
/// allow several minutes between SIGTERM and SIGKILL, which the processes might use to save work.
const BATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a job's remaining processes can keep running before we tell the user that we are
/// waiting for them.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(2);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One wait for a job's remaining processes.
pub(super) struct Stragglers {
    config_file: PathBuf,
    /// The PID of the Python program that started the cluster with `mcomp.scratch()`, if any.
    owner: Option<i32>,
    announce_at: Option<Instant>,
    deadline: Instant,
    /// Replaces `deadline` once we know when the batch system will kill the job.
    halfway: Option<Instant>,
}

/// The result of [`Stragglers::poll`]. Each number is the PID of one of the processes.
pub(super) enum StragglersStatus {
    Running,
    /// They have been running for [`ANNOUNCE_AFTER`]. We report this only once.
    Lingering(u32),
    /// The wait has timed out.
    Outlasting(u32),
    Gone,
}

impl Stragglers {
    pub(super) fn new(config_file: &Path, owner: Option<i32>, is_terminating: bool) -> Stragglers {
        let is_in_grace_time = is_terminating && owner.is_none() && batch::job_id().is_some();
        let timeout = if is_in_grace_time {
            BATCH_TIMEOUT
        } else {
            TIMEOUT
        };
        Stragglers {
            config_file: config_file.to_owned(),
            owner,
            announce_at: Some(Instant::now() + ANNOUNCE_AFTER),
            deadline: Instant::now() + timeout,
            halfway: None,
        }
    }

    /// Looks for the processes. If the cluster must be removed at `cleanup_at`, we wait for half of
    /// the remaining time, and leave the other half for the exit snapshot.
    pub(super) fn poll(&mut self, cleanup_at: Option<Instant>) -> StragglersStatus {
        let Some(pid) = self.find_straggler() else {
            return StragglersStatus::Gone;
        };
        let now = Instant::now();
        if let Some(cleanup_at) = cleanup_at {
            self.halfway
                .get_or_insert(now + cleanup_at.saturating_duration_since(now) / 2);
        }
        if now >= self.halfway.unwrap_or(self.deadline) {
            return StragglersStatus::Outlasting(pid);
        }
        match self.announce_at.take_if(|at| now >= *at) {
            Some(_) => StragglersStatus::Lingering(pid),
            None => StragglersStatus::Running,
        }
    }

    /// Returns one of the job's remaining processes on this machine.
    fn find_straggler(&self) -> Option<u32> {
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find(|pid| self.is_straggler(*pid))
    }

    /// Whether process `pid` belongs to the job, so that we should wait for it. We recognize such
    /// processes by their `$MCOMP_CONFIG`, which points to our cluster. Unlike the process tree,
    /// the environment still identifies a process after its parent has exited.
    fn is_straggler(&self, pid: u32) -> bool {
        let command = proc_file(pid, "cmdline");
        // Pagers, the daemons that serve mapped memory, are started with `--on-demand`. They are
        // part of the cluster rather than the job, so we don't wait for them.
        if contains(&command, b"\0--on-demand\0") {
            return false;
        }
        if let Some(owner) = self.owner
            && let Some(parent) = parent_of(pid)
        {
            let is_fork = !command.is_empty() && command == proc_file(parent, "cmdline");
            // The owning program set `$MCOMP_CONFIG` after it started, so /proc doesn't show the
            // variable for its forked children.
            if is_fork && parent == owner {
                return true;
            }
            // The helper processes of Python's multiprocessing exit only after their parent does.
            // That is the owning program or one of its ranks, which is waiting for us, so we must
            // not wait for them. The forks of a fork server are workers, though.
            let is_helper =
                contains(&command, b".resource_tracker") || contains(&command, b".forkserver");
            if is_helper && !is_fork {
                return false;
            }
        }
        let setting = [b"MCOMP_CONFIG=", self.config_file.as_os_str().as_bytes()].concat();
        let environment = proc_file(pid, "environ");
        let variables = || environment.split(|byte| *byte == 0);
        // A batch job that our job has submitted inherits `$MCOMP_CONFIG` too. We must not wait for
        // it, because it might be waiting for our exit snapshot.
        variables().any(|variable| variable == setting) && !variables().any(batch::names_other_job)
    }
}

/// Reads `/proc/PID/NAME`. Returns no bytes if the process has exited or we aren't allowed to read
/// the file.
pub(super) fn proc_file(pid: impl ToString, name: &str) -> Vec<u8> {
    fs::read(Path::new("/proc").join(pid.to_string()).join(name)).unwrap_or_default()
}

/// Returns the ID of the parent of process `pid`, or `None` if that process has exited.
pub(super) fn parent_of(pid: u32) -> Option<i32> {
    let status = proc_file(pid, "status");
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
