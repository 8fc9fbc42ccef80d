//! Processes under a common memory limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

use super::{Cluster, TIMEOUT, is_root_or_skip, pause_between_polls, skip, with_prefix};

/// A control group. Its processes are killed when it is dropped.
pub(crate) struct Job {
    folder: PathBuf,
}

impl Job {
    /// Skips the test if this machine allows no control group with a memory limit.
    pub(crate) fn new(cluster: &Cluster, name: &str, memory_bytes: u64) -> Option<Job> {
        if !is_root_or_skip("control groups need root") {
            return None;
        }
        let (root, limit) = if Path::new("/sys/fs/cgroup/memory").is_dir() {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            ("/sys/fs/cgroup", "memory.max")
        };
        let job = Job {
            folder: Path::new(root).join(format!("{}-{name}", cluster.name)),
        };
        let created = fs::create_dir(&job.folder)
            .and_then(|()| fs::write(job.folder.join(limit), memory_bytes.to_string()));
        if let Err(error) = created {
            skip(&format!(
                "{} cannot get a memory limit: {error}",
                job.folder.display()
            ));
            return None;
        }
        for file in ["memory.swappiness", "memory.swap.max"] {
            // Swap would lift the limit. Each version of control groups has at most one of these
            // files.
            let _ = fs::write(job.folder.join(file), "0");
        }
        Some(job)
    }

    /// The same command in this group.
    pub(crate) fn around(&self, command: Command) -> Command {
        let list = self.folder.join("cgroup.procs");
        let prefix = [
            "sh",
            "-c",
            "echo $$ > \"$0\" && exec \"$@\"",
            list.to_str().expect("text"),
        ];
        with_prefix(&prefix, command)
    }

    pub(crate) fn processes(&self) -> Vec<Pid> {
        let list = fs::read_to_string(self.folder.join("cgroup.procs")).unwrap_or_default();
        list.lines()
            .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
            .collect()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        for pid in self.processes() {
            // It may have ended meanwhile.
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while self.folder.exists()
            && fs::remove_dir(&self.folder).is_err()
            && Instant::now() < deadline
        {
            self.signal(Signal::KILL);
            pause_between_polls();
        }
    }
}
