//! The target of a move: a server on a "machine" with its own /dev/shm, metadata folder and
//! address.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use mcomp_client::admin::ServerStatus;
use mcomp_client::{Cluster as Client, Options};
use mcomp_test_support::scratch::SHM;
use serde_json::Value;
use tempfile::TempDir;

use super::{
    Cluster, Process, config_at, mcomp, private_mounts, wait_for_exit, wait_until, with_prefix,
};

/// Distance between the ports of a server and those of its target.
const PORT_OFFSET: u32 = 300;

/// Dropping it kills its processes, and removes its memory.
pub(crate) struct Target {
    pub(crate) id: u32,
    pub(crate) address: String,
    /// An mcomp.cfg with the new address.
    pub(crate) config: PathBuf,
    server: Option<Process>,
    snapshotter: Option<Process>,
    mounts: Vec<&'static str>,
    memory: TempDir,
}

impl Target {
    /// Prepares a machine for server `id`. Skips the test if processes cannot have mounts of their
    /// own.
    pub(crate) fn new(cluster: &Cluster, id: u32) -> Option<Target> {
        let mounts = private_mounts()?;
        let (address, snapshot) = (
            cluster.address(id + PORT_OFFSET),
            cluster.snapshot_address(id + PORT_OFFSET),
        );
        let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is read");
        let text = text
            .replace(&cluster.address(id), &address)
            .replace(&cluster.snapshot_address(id), &snapshot);
        // The bind mount would hide a folder in /dev/shm, so the folder of the target is inside its
        // own memory.
        let memory = tempfile::Builder::new()
            .prefix("mcomp-test-")
            .tempdir_in(SHM)
            .expect("a folder");
        let config = memory.path().join("mcomp.cfg");
        fs::write(&config, text).expect("mcomp.cfg is written");
        Some(Target {
            id,
            address,
            config,
            server: None,
            snapshotter: None,
            mounts,
            memory,
        })
    }

    /// Starts the server with these variables, and waits until it replies.
    pub(crate) fn start_with(&mut self, variables: &[(&str, &str)]) {
        let server = Process(
            self.command("server")
                .envs(variables.iter().copied())
                .spawn()
                .expect("mcomp starts"),
        );
        let pid = server.0.id();
        self.server = Some(server);
        wait_until("the target replies", || {
            self.status().is_some_and(|status| status.pid == pid)
        });
    }

    pub(crate) fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Starts the snapshot process, and does not wait.
    pub(crate) fn start_snapshotter(&mut self) {
        self.snapshotter = Some(Process(
            self.command("snapshotter").spawn().expect("mcomp starts"),
        ));
    }

    /// Kills the server with SIGKILL. Its memory and its log remain.
    pub(crate) fn kill(&mut self) {
        self.server = None;
    }

    /// Kills the server, and removes its memory.
    pub(crate) fn reboot(&mut self, cluster: &Cluster) {
        self.kill();
        fs::remove_file(self.segment_path(cluster)).expect("a segment");
    }

    /// Kills the server, and removes its metadata.
    pub(crate) fn lose_disk(&mut self, cluster: &Cluster) {
        self.kill();
        fs::remove_dir_all(
            self.memory
                .path()
                .join(cluster.metadata_dir().file_name().expect("a name")),
        )
        .expect("a log");
    }

    /// Waits until the server ends by itself.
    pub(crate) fn await_end(&mut self) {
        let mut server = self.server.take().expect("the target runs");
        assert!(
            wait_for_exit(&mut server.0).is_some_and(|status| status.success()),
            "the process ends by itself"
        );
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.as_ref().expect("the target runs").0.id()
    }

    /// Path of its segment on the real machine.
    pub(crate) fn segment_path(&self, cluster: &Cluster) -> PathBuf {
        self.memory
            .path()
            .join(cluster.segment_path(self.id).file_name().expect("a name"))
    }

    /// The status of the process at the new address, whether it is the server or not.
    pub(crate) fn status(&self) -> Option<ServerStatus> {
        fixed_client(&self.config).admin().status(self.id).ok()
    }

    /// The command `mcomp member replace` for this target, with the old mcomp.cfg.
    pub(crate) fn replace(&self, cluster: &Cluster, more: &[&str]) -> Command {
        let mut command =
            cluster.command(&["member", "replace", &self.id.to_string(), &self.address]);
        command
            .args(more)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Moves the server here, and returns the result. On a loaded machine, the source may cancel an
    /// attempt, and a pager may be too late for the snapshot after the master's move.
    pub(crate) fn take_over(&self, cluster: &Cluster) -> Value {
        let attempt = || {
            self.replace(cluster, &["--json", "--timeout", "30s"])
                .output()
                .expect("mcomp runs")
        };
        let is_too_slow = |output: &Output| {
            let reply = String::from_utf8_lossy(&output.stdout);
            reply.contains("given_up") || reply.contains("has not returned mapped")
        };
        let output = std::iter::repeat_with(attempt)
            .take(5)
            .find(|output| !is_too_slow(output));
        let output = output.expect("an attempt that is in time");
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// The command that runs the `server` or the `snapshotter` on this machine.
    pub(crate) fn command(&self, role: &str) -> Command {
        let (id, parent) = (self.id.to_string(), std::process::id().to_string());
        let command = mcomp(&[
            role,
            "--id",
            &id,
            "--die-with",
            &parent,
            "--config",
            "/dev/shm/mcomp.cfg",
        ]);
        let memory = self.memory.path().to_str().expect("a plain name");
        let bind = [
            "sh",
            "-c",
            "mount --bind \"$0\" /dev/shm && exec \"$@\"",
            memory,
        ];
        let mut command = with_prefix(&[&self.mounts[..], &bind].concat(), command);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .expect("a log");
        command.stdout(Stdio::null()).stderr(log);
        command
    }

    fn log_path(&self) -> PathBuf {
        self.memory.path().join("target.log")
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "--- target\n{}",
                fs::read_to_string(self.log_path()).unwrap_or_default()
            );
        }
    }
}

/// A client that uses exactly the addresses of this mcomp.cfg.
pub(crate) fn fixed_client(config: &Path) -> Client {
    let options = Options {
        has_fixed_servers: true,
        ..Options::from_config(&config_at(config))
    };
    Client::with_options(options).expect("a client")
}
