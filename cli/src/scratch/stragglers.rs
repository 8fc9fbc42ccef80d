//! Waits for *stragglers*, the processes of a job that outlive its main process on this machine.
//!
//! SIGTERM kills a shell script at once, while the programs that it started might still be saving
//! their work. So we keep the cluster for them, and take the exit snapshot afterwards. The wait is
//! bounded, because a straggler might be a daemon that never exits.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT};

use super::controller::{Controller, ControllerEvent};
use crate::exit::CliError;

/// How long we normally wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// How long we wait after SIGTERM in a batch job, whose grace time can be several minutes.
pub(super) const BATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// How long we wait before we tell the user, and take a precautionary snapshot.
const PATIENCE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The end of a job: the wait for its stragglers, and its exit snapshot.
pub(super) struct JobEnd<'a> {
    pub(super) config: &'a Config,
    /// The PID of the Python program that owns the cluster, if there is one.
    pub(super) owner: Option<i32>,
    /// Shows a message to the user.
    pub(super) tell: &'a dyn Fn(&str),
}

impl JobEnd<'_> {
    /// Waits until no straggler is left, `timeout` has passed, or the user interrupts us. If the
    /// batch system sets a deadline, we wait for half of the time until then instead, and leave the
    /// other half for the exit snapshot.
    pub(super) fn await_stragglers(&self, controller: &mut Controller, timeout: Duration) {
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
                    "process {pid} of the job is still running, but the cluster ends now"
                ));
                return;
            }
            if !is_announced && now >= start + PATIENCE {
                is_announced = true;
                (self.tell)(&format!("waiting for process {pid} of the job"));
                // SIGKILL can follow at any time, so we save what we have.
                if controller.is_terminating()
                    && controller.cleanup_at().is_none()
                    && let Err(error) = self.save(controller)
                {
                    (self.tell)(&error.to_string());
                }
            }
        }
    }

    /// Takes an exit snapshot, unless the cluster's snapshots are temporary.
    pub(super) fn save(&self, controller: &mut Controller) -> Result<(), CliError> {
        if let Some(path) = controller.save(self.config)? {
            (self.tell)(&format!("saved an exit snapshot to {}", path.display()));
        }
        Ok(())
    }

    fn find_straggler(&self) -> Option<u32> {
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find(|pid| self.is_straggler(*pid))
    }

    /// We recognize the job's processes by `$MCOMP_CONFIG`. Unlike the process tree, the
    /// environment still identifies a process after its parent has exited.
    fn is_straggler(&self, pid: u32) -> bool {
        let command = proc_file(pid, "cmdline");
        // Pagers belong to the cluster.
        if contains(&command, b"\0--on-demand\0") {
            return false;
        }
        if let Some(owner) = self.owner
            && contains(
                &proc_file(pid, "status"),
                format!("\nPPid:\t{owner}\n").as_bytes(),
            )
        {
            // A forked child shows the environment with which the owner was started.
            if !command.is_empty() && command == proc_file(owner, "cmdline") {
                return true;
            }
            // These helpers of multiprocessing exit only after the owner, which waits for us.
            if contains(&command, b"resource_tracker") || contains(&command, b".forkserver") {
                return false;
            }
        }
        let setting = [b"MCOMP_CONFIG=", self.config.path().as_os_str().as_bytes()].concat();
        let environment = proc_file(pid, "environ");
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| variable == setting)
    }
}

/// Waits a moment, and returns whether a signal has told us to stop waiting. SIGTERM doesn't,
/// because a batch system sends it repeatedly.
fn is_interrupted(controller: &mut Controller) -> bool {
    match controller.next_before(Instant::now() + POLL_INTERVAL) {
        Some(ControllerEvent::Signal(caught)) => [SIGHUP, SIGINT, SIGQUIT].contains(&caught.signal),
        _ => false,
    }
}

/// Reads a file of a process. It is empty if the process has exited or belongs to another user.
fn proc_file(pid: impl ToString, name: &str) -> Vec<u8> {
    fs::read(Path::new("/proc").join(pid.to_string()).join(name)).unwrap_or_default()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
