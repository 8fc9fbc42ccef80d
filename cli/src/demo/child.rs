//! The demo's child processes. Each runs `mcomp demo` with a hidden flag, and exchanges numbers
//! with the demo, one per line.

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use mcomp_config::Config;
use mcomp_launch::arguments;

use crate::exit::{CliError, Exit};

/// A child process, which gets SIGKILL when this is dropped.
pub(super) struct DemoChild {
    process: Child,
    stdout: BufReader<ChildStdout>,
}

impl DemoChild {
    /// Starts `mcomp demo` with these flags, as a client of the cluster. Must be called from the
    /// main thread, because a child dies with the thread that started it.
    pub(super) fn spawn(config: &Config, flags: &[&str]) -> Result<DemoChild, CliError> {
        let executable = arguments::executable()
            .map_err(|error| CliError::io("find this executable", &error))?;
        let mut command = Command::new(executable);
        // The user set the `MCOMP_*` variables for some other cluster.
        arguments::hide_variables(&mut command, "MCOMP_");
        command.args(["demo", "--config"]).arg(config.path());
        command.args(["--die-with", &std::process::id().to_string()]);
        let mut process = command
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| CliError::io("start a child process", &error))?;
        let stdout = BufReader::new(process.stdout.take().expect("stdout is piped"));
        Ok(DemoChild { process, stdout })
    }

    pub(super) fn send(&mut self, number: u64) -> Result<(), CliError> {
        let stdin = self.process.stdin.as_mut().expect("stdin is piped");
        writeln!(stdin, "{number}").map_err(|_| self.failure())
    }

    /// Waits for the next number that the child prints. The child's own timeouts bound this wait.
    pub(super) fn receive(&mut self) -> Result<u64, CliError> {
        let mut line = String::new();
        self.stdout
            .read_line(&mut line)
            .map_err(|error| CliError::io("read from a child process", &error))?;
        line.trim().parse().map_err(|_| self.failure())
    }

    /// Waits until the child has exited, and fails unless it succeeded.
    pub(super) fn finish(mut self) -> Result<(), CliError> {
        match self.process.wait() {
            Ok(status) if status.success() => Ok(()),
            _ => Err(self.failure()),
        }
    }

    /// Waits for a child that has failed, and returns an error with its status and its message.
    fn failure(&mut self) -> CliError {
        let status = match self.process.wait() {
            Ok(status) => status,
            Err(error) => return CliError::io("wait for a child process", &error),
        };
        let stderr = self.process.stderr.as_mut().expect("stderr is piped");
        let message = io::read_to_string(stderr).unwrap_or_default();
        let text = format!("a child process has failed ({status}): {}", message.trim());
        CliError::new(Exit::UNAVAILABLE, "unavailable", text)
    }
}

impl Drop for DemoChild {
    fn drop(&mut self) {
        // Both calls are harmless if the child has already been reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
