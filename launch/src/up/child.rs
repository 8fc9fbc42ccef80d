//! Runs this executable as a child process, either as a memory server or as a snapshot process.
//!
//! - The child dies when this process exits, for whatever reason.
//! - The child has its own process group. Ctrl-C on the terminal therefore reaches only the parent,
//!   which then stops its children in the right order.
//! - We never signal an unrelated process that has reused a dead child's PID, because sending a
//!   signal and reaping the child happen under the same lock.
//!
//! Children must be started from the main thread. The kernel sends the parent-death signal as soon
//! as the *thread* that started the child exits.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{self, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mcomp_process::{name_limit, spawn_thread};
use mcomp_server::LOG_ABANDONED;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getppid, kill_process, set_parent_process_death_signal,
    waitid,
};
use serde::{Deserialize, Serialize};

use super::events::ProcessEvent;
use super::server_line::{Departure, StatusLine};
use crate::Error;

/// How many lines of the children's stderr [`Messages::Stored`] keeps.
const STORED_LINES_MAX: usize = 200;

/// The longest line that we read from a child's stdout. Longer lines are split.
const LINE_BYTES_MAX: u64 = 4096;

/// Identifies a child process by its kind and its server ID. In JSON, this becomes two fields, as
/// in `"role":"server","id":1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "role",
    content = "id",
    rename_all = "lowercase",
    deny_unknown_fields
)]
pub enum Role {
    /// The memory server with this ID.
    Server(u32),
    /// The snapshot process of the server with this ID.
    Snapshotter(u32),
}

/// The kind of a child process, without its server ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildKind {
    Server,
    Snapshotter,
}

impl ChildKind {
    /// Snapshot processes stop first, because they map the servers' memory.
    pub(super) const STOP_ORDER: [ChildKind; 2] = [ChildKind::Snapshotter, ChildKind::Server];
}

impl Role {
    pub(super) fn kind(self) -> ChildKind {
        match self {
            Role::Server(_) => ChildKind::Server,
            Role::Snapshotter(_) => ChildKind::Snapshotter,
        }
    }
    /// Returns the `mcomp` subcommand that runs this kind of process.
    pub fn subcommand(self) -> &'static str {
        match self {
            Role::Server(_) => "server",
            Role::Snapshotter(_) => "snapshotter",
        }
    }

    /// Returns the server ID, which is the index of the `[[server]]` entry in mcomp.cfg.
    pub fn id(self) -> u32 {
        match self {
            Role::Server(id) | Role::Snapshotter(id) => id,
        }
    }

    /// Returns the arguments that identify this process in commands such as `mcomp start`.
    pub(crate) fn argument(self) -> String {
        match self {
            Role::Server(id) => id.to_string(),
            Role::Snapshotter(id) => format!("{id} --snapshotter"),
        }
    }

    /// Whether this is a server rather than a snapshot process.
    pub fn is_server(self) -> bool {
        matches!(self, Role::Server(_))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subcommand(), self.id())
    }
}

/// What to do with the lines that a child writes to stderr.
#[derive(Clone, Debug)]
pub(super) enum Messages {
    /// Print each line immediately, prefixed with the child's name.
    Shown(fn(&str)),
    /// Keep the most recent lines in a shared buffer.
    Stored(Arc<Mutex<Vec<String>>>),
}

impl Messages {
    pub(super) fn add(&self, role: Role, line: &[u8]) {
        let line = format!("[{role}] {}", String::from_utf8_lossy(line));
        match self {
            Messages::Shown(print) => print(&line),
            Messages::Stored(lines) => {
                let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                if lines.len() == STORED_LINES_MAX {
                    lines.remove(0);
                }
                lines.push(line);
            }
        }
    }

    /// Returns the latest stored line from a child with this role.
    pub(super) fn last_of(&self, role: Role) -> Option<String> {
        let Messages::Stored(lines) = self else {
            return None;
        };
        let prefix = format!("[{role}] ");
        let lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
        let mut newest_first = lines.iter().rev();
        newest_first.find_map(|line| line.strip_prefix(&prefix).map(str::to_owned))
    }
}

/// A handle for a child process. Dropping it doesn't kill the process, so the owner must stop the
/// process first.
#[derive(Debug)]
pub(crate) struct Child {
    role: Role,
    pid: u32,
    process: SharedChild,
}

/// The child process, or `None` once it has been reaped. Reaping frees the PID for reuse, so we
/// send signals only while holding this lock. We never block or acquire another lock while holding
/// it.
type SharedChild = Arc<Mutex<Option<process::Child>>>;

impl Child {
    /// Spawns `command`, and a thread that watches it. The thread sends an event when the child
    /// prints its first line on stdout, and another when it exits.
    pub(super) fn spawn(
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
        let mut process = command.spawn().map_err(name_limit)?;
        let stdout = process.stdout.take().expect("stdout is a pipe");
        let stderr = process.stderr.take().expect("stderr is a pipe");
        let pid = process.id();
        let process: SharedChild = Arc::new(Mutex::new(Some(process)));
        let child = Child {
            role,
            pid,
            process: Arc::clone(&process),
        };
        let warnings = events.clone();
        let read = move || read_messages(stderr, role, &messages, &warnings);
        let reader = spawn_thread(&format!("stderr of {role}"), read)
            .inspect_err(|_| child.signal(Signal::KILL))?;
        let watch = move || {
            let departure = read_stdout(stdout, pid, &events);
            // Finish reading the child's stderr before we report its exit, so that its last
            // messages aren't missed.
            let _ = reader.join();
            let _ = events.send(ProcessEvent::Exited {
                pid,
                status: reap(pid, &process),
                departure,
            });
        };
        spawn_thread(&format!("watch {role}"), watch)
            .inspect_err(|_| child.signal(Signal::KILL))?;
        Ok(child)
    }

    pub(crate) fn role(&self) -> Role {
        self.role
    }

    /// Returns the child's PID. Once the child has been reaped, the PID may belong to another
    /// process.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a signal to the child, unless it has already been reaped.
    pub(crate) fn signal(&self, signal: Signal) {
        let process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if process.is_some() {
            // This can only fail if the child has already exited, and then it needs no signal.
            let _ = kill_process(pid_of(self.pid), signal);
        }
    }
}

/// The child's side of `--die-with`: asks the kernel to send us `signal` when our parent exits.
/// Fails if `parent` isn't our parent process.
pub fn exit_with_parent(parent: u32, signal: Signal) -> Result<(), Error> {
    set_parent_process_death_signal(Some(signal))
        .map_err(|errno| Error::system("tie this process to its parent", errno.into()))?;
    // If the parent had already exited before the call above, no signal will come, so we check that
    // it is still there.
    let is_parent = getppid()
        .map(Pid::as_raw_nonzero)
        .is_some_and(|pid| u32::try_from(pid.get()) == Ok(parent));
    if is_parent {
        Ok(())
    } else {
        let text = format!(
            "process {parent} of --die-with is not the parent of this process, or it has ended"
        );
        Err(Error::Unavailable(text))
    }
}

/// Waits for a child to exit without reaping it, so that its PID can't be reused yet.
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

/// Reads a child's stdout to the end, so that the child never blocks on a full pipe. The first line
/// is reported as a `Ready` event, and the start of a final snapshot as a `Saving` event. If a line
/// announces that the server was removed or has moved, that reason is returned.
fn read_stdout(stdout: ChildStdout, pid: u32, events: &Sender<ProcessEvent>) -> Option<Departure> {
    let mut stdout = BufReader::new(stdout);
    let mut next_line = || {
        let mut line = Vec::new();
        let length = stdout
            .by_ref()
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .unwrap_or(0);
        (length > 0).then(|| serde_json::from_slice::<StatusLine>(&line).unwrap_or_default())
    };
    if let Some(StatusLine { segment, .. }) = next_line() {
        let _ = events.send(ProcessEvent::Ready { pid, segment });
    }
    let mut departure = None;
    while let Some(line) = next_line() {
        if line.saving.is_some() {
            let _ = events.send(ProcessEvent::Saving { pid });
        }
        departure = line.departure().or(departure);
    }
    departure
}

fn read_messages(
    stderr: ChildStderr,
    role: Role,
    messages: &Messages,
    events: &Sender<ProcessEvent>,
) {
    for line in BufReader::new(stderr).split(b'\n') {
        let Ok(line) = line else { return };
        messages.add(role, &line);
        if let Some((_, reason)) = String::from_utf8_lossy(&line).split_once(LOG_ABANDONED) {
            let text = format!("{role} {LOG_ABANDONED}{reason}");
            let _ = events.send(ProcessEvent::Warning(text));
        }
    }
}

/// Reaps a child and returns its exit status. We wait for it to exit before taking the lock, so
/// that other threads can still signal it in the meantime.
fn reap(pid: u32, process: &SharedChild) -> ExitStatus {
    let _ = wait_for_exit(pid_of(pid));
    let mut process = process.lock().unwrap_or_else(PoisonError::into_inner);
    let mut child = process.take().expect("a child is reaped once");
    // This fails if SIGCHLD is ignored, because the kernel then discards the exit status.
    child.wait().unwrap_or_default()
}

fn pid_of(pid: u32) -> Pid {
    Pid::from_raw(pid as i32).expect("a process id is not zero")
}

/// Describes how a child process exited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChildExit {
    pub(crate) role: Role,
    pub(crate) pid: u32,
    pub(crate) status: ExitStatus,
    /// Set if the child exited on purpose, because its server was removed from the cluster or moved
    /// to another machine.
    pub(crate) departure: Option<Departure>,
}

impl ChildExit {
    /// Whether the child died of SIGKILL.
    pub(super) fn was_killed(&self) -> bool {
        self.status.signal() == Some(Signal::KILL.as_raw())
    }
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

/// Formats a signal for a message, such as `SIGTERM (15)`.
pub fn signal_name(signal: i32) -> String {
    match signal_hook::low_level::signal_name(signal) {
        Some(name) => format!("{name} ({signal})"),
        None => format!("signal {signal}"),
    }
}

/// The reason why a child process didn't become ready.
#[derive(Debug)]
pub(crate) enum LaunchError {
    /// The executable couldn't be started.
    Spawn {
        role: Role,
        program: PathBuf,
        source: io::Error,
    },
    /// A child exited during startup, before it or the rest of the cluster was ready. Its stderr
    /// output explains why.
    Exited(ChildExit),
    /// A child didn't become ready in time.
    Timeout {
        role: Role,
        pid: u32,
        after: Duration,
    },
    /// A signal asked this process to stop.
    Signal { signal: i32 },
}

/// Builds the error for a child that didn't become ready. If the child has failed on its own, we
/// pass on its exit code. One that exits with 0 before it is ready must have been stopped by
/// another program, which is still a failure for us.
pub(super) fn not_ready(exit: Option<ChildExit>, text: String) -> Error {
    let code = exit.and_then(|exit| u8::try_from(exit.status.code()?).ok());
    Error::Caused {
        exit_code: code.filter(|code| *code != 0).unwrap_or(69),
        kind: "start",
        text,
    }
}

impl From<LaunchError> for Error {
    fn from(error: LaunchError) -> Error {
        match error {
            LaunchError::Spawn {
                role,
                program,
                source,
            } => Error::system(
                format_args!("start {role} as {}", program.display()),
                source,
            ),
            LaunchError::Exited(child) => {
                let text = format!(
                    "{child} before it was ready, so this start was abandoned: see its message \
                     for the reason"
                );
                not_ready(Some(child), text)
            }
            LaunchError::Timeout { role, pid, after } => {
                let text = format!(
                    "{role} (pid {pid}) was not ready within {} s, so this start was abandoned: \
                     run `mcomp {} --id {} -vv` to find the reason",
                    after.as_secs(),
                    role.subcommand(),
                    role.id()
                );
                not_ready(None, text)
            }
            LaunchError::Signal { signal } => {
                Error::Interrupted(format!("stopped by {}", signal_name(signal)))
            }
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
            let error = Error::from(LaunchError::Exited(ended(wait_status)));
            error.exit_code_and_kind().0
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
