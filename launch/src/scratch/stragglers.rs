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

use mcomp_config::Config;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT};

use super::batch;
use super::controller::{Controller, ControllerEvent};
use crate::Error;

/// How long we normally wait for a job's remaining processes to exit after its main process has.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// How long we wait for a batch job's remaining processes to exit after SIGTERM. Batch systems can
/// allow several minutes between SIGTERM and SIGKILL, which the processes might use to save work.
pub(super) const BATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a job's remaining processes can keep running before we tell the user that we are
/// waiting for them. If the job has received SIGTERM, we also take a snapshot at that point.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The last steps of a job after its main process has finished: waiting for its remaining processes
/// to exit, and taking the cluster's exit snapshot.
pub(super) struct JobEnd<'a> {
    pub(super) config: &'a Config,
    /// The PID of the Python program that started the cluster with `mcomp.scratch()`, if any.
    pub(super) owner: Option<i32>,
    /// Shows a message to the user.
    pub(super) tell: &'a dyn Fn(&str),
    /// Shows a message even to a user who has passed `--quiet`.
    pub(super) warn: &'a dyn Fn(&str),
}

impl JobEnd<'_> {
    /// Waits until the job's remaining processes have exited, `timeout` has passed, or the user
    /// interrupts us. If we learn when the batch system will kill the job, we ignore `timeout` and
    /// wait for at most half of the remaining time, leaving the other half for the exit snapshot.
    ///
    /// Returns whether the job had left a process running. One that exits within [`ANNOUNCE_AFTER`]
    /// doesn't count, because many helper processes only exit once they see that their parent has.
    pub(super) fn await_stragglers(&self, controller: &mut Controller, timeout: Duration) -> bool {
        let start = Instant::now();
        let mut halfway = None;
        let mut is_announced = false;
        while let Some(pid) = self.find_straggler() {
            let now = Instant::now();
            if let Some(cleanup_at) = controller.cleanup_at() {
                halfway.get_or_insert(now + cleanup_at.saturating_duration_since(now) / 2);
            }
            if now >= halfway.unwrap_or(start + timeout) || is_interrupted(controller) {
                (self.tell)(&format!(
                    "process {pid} of the job is still running, but we no longer wait for it"
                ));
                return true;
            }
            if !is_announced && now >= start + ANNOUNCE_AFTER {
                is_announced = true;
                (self.tell)(&format!("waiting for process {pid} of the job"));
                // If the job has received SIGTERM, take a snapshot right away. The job might be
                // killed before we can finish waiting and take the exit snapshot.
                if controller.is_terminating()
                    && let Err(error) = self.try_save(controller)
                {
                    (self.warn)(&error.to_string());
                }
            }
        }
        is_announced
    }

    /// Takes the exit snapshot after which the memory is deleted, and tells the user its path. Does
    /// nothing if the user gave no snapshot folder. See [`Controller::save`] for `is_clean`.
    ///
    /// If the memory is intact but can't be saved, as on a full disk or while a server is in a
    /// crash loop, we keep it and go on trying until we are told to stop. Redis refuses to shut
    /// down in the same situation.
    pub(super) fn save(&self, controller: &mut Controller, is_clean: bool) -> Result<(), Error> {
        let discard = match batch::slurm_job_id() {
            Some(job) => format!("scancel {job}"),
            None => format!("kill {}", std::process::id()),
        };
        let mut told = None;
        let should_wait = |kind, reason: &str| {
            // The message names a new temporary file on each attempt, so we compare the kind.
            if told.replace(kind) != Some(kind) {
                (self.warn)(&format!(
                    "cannot save the exit snapshot, so the cluster keeps its memory and goes on \
                     trying: {reason}. Fix that, or discard the memory with `{discard}`"
                ));
            }
            true
        };
        let path = controller.save(self.config, is_clean, should_wait)?;
        self.announce(controller, path);
        Ok(())
    }

    /// Like [`JobEnd::save`], but for a job that is still running, so it doesn't wait for the user.
    pub(super) fn try_save(&self, controller: &mut Controller) -> Result<(), Error> {
        let path = controller.save(self.config, false, |_, _| false)?;
        self.announce(controller, path);
        Ok(())
    }

    fn announce(&self, controller: &Controller, path: Option<PathBuf>) {
        let Some(path) = path else {
            return;
        };
        (self.tell)(&format!("saved an exit snapshot to {}", path.display()));
        if controller.has_new_key() {
            (self.warn)(&format!(
                "the snapshot folder or its key has disappeared during the job, so {} has a new \
                 key: if a file system was unmounted, move that folder away before you mount it, \
                 and resume from there",
                path.display()
            ));
        }
    }

    /// Returns one of the job's remaining processes on this machine.
    pub(super) fn find_straggler(&self) -> Option<u32> {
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
        let setting = [b"MCOMP_CONFIG=", self.config.path().as_os_str().as_bytes()].concat();
        let environment = proc_file(pid, "environ");
        let variables = || environment.split(|byte| *byte == 0);
        // A batch job that our job has submitted inherits `$MCOMP_CONFIG` too. We must not wait for
        // it, because it might be waiting for our exit snapshot.
        variables().any(|variable| variable == setting) && !variables().any(batch::names_other_job)
    }
}

/// Waits up to [`POLL_INTERVAL`] for a signal, and returns whether the user wants us to stop
/// waiting for the job's processes. SIGTERM doesn't count, because batch systems send it
/// repeatedly.
fn is_interrupted(controller: &mut Controller) -> bool {
    match controller.next_before(Instant::now() + POLL_INTERVAL) {
        Some(ControllerEvent::Signal(caught)) => [SIGHUP, SIGINT, SIGQUIT].contains(&caught.signal),
        _ => false,
    }
}

/// Reads `/proc/PID/NAME`. Returns no bytes if the process has exited or we aren't allowed to read
/// the file.
fn proc_file(pid: impl ToString, name: &str) -> Vec<u8> {
    fs::read(Path::new("/proc").join(pid.to_string()).join(name)).unwrap_or_default()
}

/// Returns the ID of the parent of process `pid`, or `None` if that process has exited.
fn parent_of(pid: u32) -> Option<i32> {
    let status = proc_file(pid, "status");
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
