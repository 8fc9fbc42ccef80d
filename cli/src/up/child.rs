//! One child process: this executable as a memory server or a snapshot process.
//!
//! Promises
//! - The child dies when this process ends, for any reason. It has its own process group: Ctrl-C on
//!   a terminal reaches only the parent, which then stops its children in order.
//! - Signals are never sent to a process that reuses the id of a dead child, because one lock
//!   guards the use and the release of the id.
//!
//! Start children from the main thread only: the kernel sends the parent-death signal when the
//! thread that started the child ends.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{self, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getppid, kill_process, set_parent_process_death_signal,
    waitid,
};
use serde::{Deserialize, Serialize};

use super::events::ProcessEvent;
use super::server_line::Departure;
use crate::exit::{CliError, Exit};
use crate::output::LossyStderr;

/// Maximum number of stored stderr lines of a child.
const STORED_LINES_MAX: usize = 200;

/// Maximum length of a line of stdout; longer ones are split.
const LINE_BYTES_MAX: u64 = 4096;

/// Kind and id of a process. In JSON it has two fields, as in `"role":"server","id":1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "role",
    content = "id",
    rename_all = "lowercase",
    deny_unknown_fields
)]
pub(crate) enum Role {
    /// The memory server with this id.
    Server(u32),
    /// The snapshot process with this id.
    Snapshotter(u32),
}

impl Role {
    /// The subcommand that runs the process.
    pub(crate) fn subcommand(self) -> &'static str {
        match self {
            Role::Server(_) => "server",
            Role::Snapshotter(_) => "snapshotter",
        }
    }

    /// Position in mcomp.cfg.
    pub(crate) fn id(self) -> u32 {
        match self {
            Role::Server(id) | Role::Snapshotter(id) => id,
        }
    }

    /// Arguments that name the process for `mcomp start` and similar commands.
    pub(crate) fn argument(self) -> String {
        match self {
            Role::Server(id) => id.to_string(),
            Role::Snapshotter(id) => format!("{id} --snapshotter"),
        }
    }

    pub(crate) fn is_server(self) -> bool {
        matches!(self, Role::Server(_))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subcommand(), self.id())
    }
}

/// Handling of the lines that a child writes to stderr.
#[derive(Clone, Debug)]
pub(crate) enum Messages {
    /// Print them at once, with the name of the child before each.
    Shown,
    /// Store the newest ones.
    Stored(Arc<Mutex<Vec<String>>>),
}

impl Messages {
    fn add(&self, role: Role, line: &[u8]) {
        let line = format!("[{role}] {}", String::from_utf8_lossy(line));
        match self {
            Messages::Shown => drop(LossyStderr.write_all(format!("{line}\n").as_bytes())),
            Messages::Stored(lines) => {
                let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                if lines.len() == STORED_LINES_MAX {
                    lines.remove(0);
                }
                lines.push(line);
            }
        }
    }
}

/// A child process. End the process before dropping this.
#[derive(Debug)]
pub(crate) struct Child {
    role: Role,
    pid: u32,
    process: SharedChild,
}

/// The process, or none after it was reaped. Reaping frees the process id, so signals are sent
/// under the same lock. No other lock is taken under this one, and nothing waits under it.
type SharedChild = Arc<Mutex<Option<process::Child>>>;

impl Child {
    /// Starts `command` as `role`. Its first line on stdout and its exit become events.
    pub(crate) fn spawn(
        role: Role,
        mut command: Command,
        messages: Messages,
        events: Sender<ProcessEvent>,
    ) -> io::Result<Child> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        let mut process = command.spawn()?;
        let stdout = process.stdout.take().expect("stdout is a pipe");
        let stderr = process.stderr.take().expect("stderr is a pipe");
        let pid = process.id();
        let process: SharedChild = Arc::new(Mutex::new(Some(process)));
        let child = Child {
            role,
            pid,
            process: Arc::clone(&process),
        };
        let watch = move || {
            let reader = thread::Builder::new()
                .name(format!("stderr of {role}"))
                .spawn(move || read_messages(stderr, role, &messages));
            let departure = read_stdout(stdout, pid, &events);
            // All messages must be handled before the exit event.
            if let Ok(reader) = reader {
                let _ = reader.join();
            }
            let _ = events.send(ProcessEvent::Exited {
                pid,
                status: reap(pid, &process),
                departure,
            });
        };
        let watcher = thread::Builder::new()
            .name(format!("watch {role}"))
            .spawn(watch);
        if let Err(error) = watcher {
            child.signal(Signal::KILL);
            return Err(error);
        }
        Ok(child)
    }

    pub(crate) fn role(&self) -> Role {
        self.role
    }

    /// The process id. After the end of the child, another process may have it.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a signal, unless the process was reaped.
    pub(crate) fn signal(&self, signal: Signal) {
        let process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if process.is_some() {
            // This fails only for a zombie, which needs no signal.
            let _ = kill_process(pid_of(self.pid), signal);
        }
    }
}

pub(crate) fn end_with(parent: u32) -> anyhow::Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|errno| CliError::io("tie this process to its parent", &io::Error::from(errno)))?;
    // If the parent ended before the call above, the kernel sends no signal.
    let is_parent = getppid()
        .map(Pid::as_raw_nonzero)
        .is_some_and(|pid| u32::try_from(pid.get()) == Ok(parent));
    if is_parent {
        Ok(())
    } else {
        let text = format!(
            "process {parent} of --die-with is not the parent of this process, or it has ended"
        );
        Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text).into())
    }
}

/// Waits until a child has ended, without reaping it, so that its id is not used again.
pub(crate) fn wait_for_exit(pid: Pid) -> io::Result<()> {
    loop {
        match waitid(
            WaitId::Pid(pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        ) {
            Err(Errno::INTR) => {}
            result => return result.map(drop).map_err(io::Error::from),
        }
    }
}

/// Reports the first line, and reads the rest so that the child never waits for a full pipe.
/// Returns the reason why the child has left.
fn read_stdout(stdout: ChildStdout, pid: u32, events: &Sender<ProcessEvent>) -> Option<Departure> {
    let mut stdout = BufReader::new(stdout);
    let mut next_line = || {
        let mut line = Vec::new();
        let length = stdout
            .by_ref()
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .unwrap_or(0);
        (length > 0).then(|| String::from_utf8_lossy(&line).into_owned())
    };
    if let Some(line) = next_line() {
        let _ = events.send(ProcessEvent::Ready { pid, line });
    }
    let mut departure = None;
    while let Some(line) = next_line() {
        departure = Departure::parse(&line).or(departure);
    }
    departure
}

fn read_messages(stderr: ChildStderr, role: Role, messages: &Messages) {
    for line in BufReader::new(stderr).split(b'\n') {
        let Ok(line) = line else { return };
        messages.add(role, &line);
    }
}

/// Waits until the process has ended, and only then takes the lock to free its id.
fn reap(pid: u32, process: &SharedChild) -> ExitStatus {
    let _ = wait_for_exit(pid_of(pid));
    let mut process = process.lock().unwrap_or_else(PoisonError::into_inner);
    let mut child = process.take().expect("a child is reaped once");
    // If SIGCHLD is ignored, the kernel discards the status.
    child.wait().unwrap_or_default()
}

fn pid_of(pid: u32) -> Pid {
    Pid::from_raw(pid as i32).expect("a process id is not zero")
}

/// End of a child process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChildExit {
    pub(crate) role: Role,
    pub(crate) pid: u32,
    pub(crate) status: ExitStatus,
    /// The reason why the process has left this machine for good.
    pub(crate) departure: Option<Departure>,
}

impl fmt::Display for ChildExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ChildExit {
            role, pid, status, ..
        } = self;
        match (status.code(), status.signal()) {
            (Some(code), _) => write!(f, "{role} (pid {pid}) ended with exit code {code}"),
            (None, Some(signal)) => write!(
                f,
                "{role} (pid {pid}) was killed by {}",
                signal_name(signal)
            ),
            (None, None) => write!(f, "{role} (pid {pid}) ended: {status}"),
        }
    }
}

/// Name and number of a signal.
pub(crate) fn signal_name(signal: i32) -> String {
    match signal_hook::low_level::signal_name(signal) {
        Some(name) => format!("{name} ({signal})"),
        None => format!("signal {signal}"),
    }
}

/// Reason why not all children became ready. All of them have been stopped.
#[derive(Debug)]
pub(crate) enum LaunchError {
    /// The executable cannot be run.
    Spawn {
        role: Role,
        /// Path of the executable.
        program: PathBuf,
        source: io::Error,
    },
    /// A child ended. Its own messages contain the reason.
    Exited(ChildExit),
    /// A child was not ready within the time limit.
    Timeout {
        role: Role,
        pid: u32,
        after: Duration,
    },
    /// A signal asked this process to stop.
    Signal { signal: i32 },
}

impl LaunchError {
    /// Exit code of the child that ended.
    pub(crate) fn exit_code_of_child(&self) -> Option<u8> {
        match self {
            LaunchError::Exited(exit) => {
                exit.status.code().and_then(|code| u8::try_from(code).ok())
            }
            _ => None,
        }
    }
}

impl From<LaunchError> for CliError {
    fn from(error: LaunchError) -> CliError {
        let child_code = error.exit_code_of_child();
        match error {
            LaunchError::Spawn {
                role,
                program,
                source,
            } => CliError::io(
                format_args!("start {role} as {}", program.display()),
                &source,
            ),
            LaunchError::Exited(child) => {
                // A child that ends with 0 before it is ready was stopped by another program.
                let exit = child_code
                    .filter(|code| *code != 0)
                    .map_or(Exit::UNAVAILABLE, Exit::from_code);
                let text = format!(
                    "{child} before it was ready, so all processes were stopped: see its message \
                     for the reason"
                );
                CliError::new(exit, "start", text)
            }
            LaunchError::Timeout { role, pid, after } => {
                let text = format!(
                    "{role} (pid {pid}) was not ready within {} s, so all processes were stopped: \
                     run `mcomp {} --id {} -vv` to find the reason",
                    after.as_secs(),
                    role.subcommand(),
                    role.id()
                );
                CliError::new(Exit::UNAVAILABLE, "start", text)
            }
            LaunchError::Signal { signal } => CliError::new(
                Exit::TRY_AGAIN,
                "interrupted",
                format!("stopped by {}", signal_name(signal)),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(wait_status: i32) -> ChildExit {
        let status = ExitStatus::from_raw(wait_status);
        ChildExit {
            role: Role::Server(1),
            pid: 7,
            status,
            departure: None,
        }
    }

    #[test]
    fn exit_code_of_a_failed_child_is_returned() {
        let exit_code = |wait_status| {
            let error = CliError::from(LaunchError::Exited(ended(wait_status)));
            crate::exit::ErrorReport::of(&error.into()).exit.code()
        };
        assert_eq!(exit_code(78 << 8), 78);
        assert_eq!(exit_code(0), 69);
        assert_eq!(exit_code(9), 69);
    }

    #[test]
    fn exit_is_described() {
        assert_eq!(
            ended(9).to_string(),
            "server 1 (pid 7) was killed by SIGKILL (9)"
        );
        assert_eq!(
            ended(73 << 8).to_string(),
            "server 1 (pid 7) ended with exit code 73"
        );
    }
}
