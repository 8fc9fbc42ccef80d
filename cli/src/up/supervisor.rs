//! Starts, watches and stops the child processes of a cluster on this machine.
//!
//! Promises
//! - If one child does not become ready, all of them are stopped.
//! - A server that moves its memory to a new file gets as much time for its stop as that needs.
//! - Dropping a [`Supervisor`] kills its children, also during a panic.
//! - Servers start before the snapshot processes, which map their memory, and stop after them.
//!
//! Leaves out automatic restarts. A dead server keeps its memory, and a person should find the
//! reason before starting it again (`restart.rs`, `faults.rs`).

use std::collections::VecDeque;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use mcomp_shm::SavedMemory;

use super::child::{Child, ChildExit, LaunchError, Messages, Role};
use super::control::PendingControl;
use super::events::{Events, ProcessEvent};

/// Time for snapshot processes to stop, and then for servers, before they are killed.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which a server that saves its memory must make progress. A sync of a busy disk can take
/// long.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings for the start of children.
#[derive(Debug)]
pub(crate) struct Launch {
    /// Name of the cluster.
    pub(crate) cluster: String,
    /// Folder in which servers may save their memory.
    pub(crate) metadata_dir: PathBuf,
    /// Path of the executable.
    pub(crate) program: PathBuf,
    /// Flags of all children, after the subcommand and the id.
    pub(crate) flags: Vec<OsString>,
    /// Environment variables that the children must not get.
    pub(crate) hidden_variables: Vec<OsString>,
    /// Handling of their stderr.
    pub(crate) messages: Messages,
}

impl Launch {
    fn command(&self, role: Role) -> Command {
        self.child_command(&[role.subcommand(), "--id", &role.id().to_string()])
    }

    /// The command of a child that ends with this process.
    pub(crate) fn child_command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(words).args(&self.flags);
        command.args(["--die-with", &std::process::id().to_string()]);
        for name in &self.hidden_variables {
            command.env_remove(name);
        }
        command
    }
}

/// Time limit of a stop. It begins again while a segment or saved memory grows, because a kill
/// would lose memory that is being moved.
pub(super) struct StopDeadline {
    pub(super) at: Instant,
    /// Bytes of all segments, and of the memory that is being saved, at the last look.
    bytes: (u64, u64),
}

impl StopDeadline {
    pub(super) fn new(launch: &Launch) -> StopDeadline {
        let segments = mcomp_shm::list(&launch.cluster).unwrap_or_default();
        // The file of another user must not delay the stop.
        let own = segments
            .iter()
            .filter(|segment| segment.owner == mcomp_net::own_user());
        let segment_bytes = own.map(|segment| segment.file_bytes).sum();
        let files = launch
            .metadata_dir
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        let parts = files
            .filter(|file| file.path().extension() == Some(SavedMemory::PART_EXTENSION.as_ref()));
        let saved_bytes = parts
            .filter_map(|part| part.metadata().ok())
            .map(|stat| stat.len())
            .sum();
        let timeout = if saved_bytes > 0 {
            SAVE_TIMEOUT
        } else {
            STOP_TIMEOUT
        };
        StopDeadline {
            at: Instant::now() + timeout,
            bytes: (segment_bytes, saved_bytes),
        }
    }

    /// Begins again after the limit has passed. Returns false if the files have not changed
    /// meanwhile.
    pub(super) fn extend(&mut self, launch: &Launch) -> bool {
        let before = self.bytes;
        *self = StopDeadline::new(launch);
        self.bytes != before
    }
}

/// Children of this process.
///
/// - `Gone` is the last state of a child: it has ended and was reaped.
/// - Each role has at most one child that is not `Gone`.
/// - A child is in the list from its start on, so that it is always stopped.
#[derive(Debug)]
pub(crate) struct Supervisor<'e> {
    pub(super) events: &'e Events,
    pub(super) launch: Launch,
    pub(super) children: Vec<(Child, ChildState)>,
    /// The first line of each ready child.
    pub(super) ready_lines: Vec<(Role, String)>,
    /// Events that arrived during a control request.
    pub(super) pending: VecDeque<SupervisorEvent>,
    /// Children that were killed by [`Supervisor::stop`].
    killed: Vec<(Role, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildState {
    Starting,
    Ready,
    /// Stopped by a signal of this process (`faults.rs`).
    Frozen,
    Gone,
}

/// An event that the main loop must handle.
#[derive(Debug)]
pub(crate) enum SupervisorEvent {
    /// A child has ended.
    Exited(ChildExit),
    /// A signal asks this process to stop.
    Signal { signal: i32 },
    /// A control request waits for its reply.
    Control(PendingControl),
}

impl<'e> Supervisor<'e> {
    /// A supervisor without children.
    pub(crate) fn new(events: &'e Events, launch: Launch) -> Supervisor<'e> {
        Supervisor {
            events,
            launch,
            children: Vec::new(),
            ready_lines: Vec::new(),
            pending: VecDeque::new(),
            killed: Vec::new(),
        }
    }

    /// Starts `roles`, servers first, and waits until all are ready. Call this from the main
    /// thread.
    pub(crate) fn start(&mut self, roles: &[Role], timeout: Duration) -> Result<(), LaunchError> {
        let (servers, snapshotters): (Vec<Role>, Vec<Role>) =
            roles.iter().partition(|role| role.is_server());
        for group in [servers, snapshotters] {
            if let Err(error) = self.start_group(&group, timeout) {
                // `stop` ends servers normally, so that they mark their memory as clean.
                self.stop();
                return Err(error);
            }
        }
        Ok(())
    }

    fn start_group(&mut self, roles: &[Role], timeout: Duration) -> Result<(), LaunchError> {
        for role in roles {
            self.spawn(*role)?;
        }
        self.wait_ready(timeout)
    }

    /// Roles and process ids of the running children.
    pub(crate) fn running(&self) -> impl Iterator<Item = (Role, u32)> {
        let running = self
            .children
            .iter()
            .filter(|(_, state)| *state != ChildState::Gone);
        running.map(|(child, _)| (child.role(), child.pid()))
    }

    /// The first line of a child, if it became ready.
    pub(crate) fn ready_line(&self, role: Role) -> Option<&str> {
        self.ready_lines
            .iter()
            .find(|(ready, _)| *ready == role)
            .map(|(_, line)| line.as_str())
    }

    /// Roles and process ids of the children that did not stop in time.
    pub(crate) fn killed(&self) -> &[(Role, u32)] {
        &self.killed
    }

    /// Waits for an event that the caller must handle.
    pub(crate) fn next(&mut self) -> SupervisorEvent {
        if let Some(event) = self.pending.pop_front() {
            return event;
        }
        loop {
            let event = self.events.next();
            if let Some(event) = self.apply(event) {
                return event;
            }
        }
    }

    /// Like [`Supervisor::next`], but waits only until `deadline`.
    pub(crate) fn next_before(&mut self, deadline: Instant) -> Option<SupervisorEvent> {
        if let Some(event) = self.pending.pop_front() {
            return Some(event);
        }
        loop {
            let event = self.events.next_before(deadline)?;
            if let Some(event) = self.apply(event) {
                return Some(event);
            }
        }
    }

    /// Stops all children, snapshot processes first. Kills those that do not stop in time. A signal
    /// during the wait kills them at once.
    pub(crate) fn stop(&mut self) {
        for is_server in [false, true] {
            self.signal(is_server, Signal::TERM);
            self.thaw_all(is_server);
            if !self.wait_gone(is_server) {
                let left = self
                    .running()
                    .filter(|(role, _)| role.is_server() == is_server);
                let left: Vec<(Role, u32)> = left.collect();
                self.killed.extend(left);
                self.signal(is_server, Signal::KILL);
                self.wait_killed(is_server);
            }
        }
    }

    /// Starts a child for `role`, and returns its process id.
    pub(super) fn spawn(&mut self, role: Role) -> Result<u32, LaunchError> {
        self.spawn_as(role, self.launch.command(role))
    }

    fn spawn_as(&mut self, role: Role, command: Command) -> Result<u32, LaunchError> {
        let child = Child::spawn(
            role,
            command,
            self.launch.messages.clone(),
            self.events.sender(),
        );
        let program = || self.launch.program.clone();
        let child = child.map_err(|source| LaunchError::Spawn {
            role,
            program: program(),
            source,
        })?;
        let pid = child.pid();
        self.children.push((child, ChildState::Starting));
        Ok(pid)
    }

    /// State of a child.
    pub(super) fn state_of(&self, pid: u32) -> Option<ChildState> {
        self.children
            .iter()
            .find(|(child, _)| child.pid() == pid)
            .map(|(_, state)| *state)
    }

    fn wait_ready(&mut self, timeout: Duration) -> Result<(), LaunchError> {
        let deadline = Instant::now() + timeout;
        while let Some((child, _)) = self
            .children
            .iter()
            .find(|(_, state)| *state == ChildState::Starting)
        {
            let timeout_error = LaunchError::Timeout {
                role: child.role(),
                pid: child.pid(),
                after: timeout,
            };
            let event = self.events.next_before(deadline).ok_or(timeout_error)?;
            match self.apply(event) {
                Some(SupervisorEvent::Exited(child)) => return Err(LaunchError::Exited(child)),
                Some(SupervisorEvent::Signal { signal }) => {
                    return Err(LaunchError::Signal { signal });
                }
                Some(SupervisorEvent::Control(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Updates the state of the children. Returns an event that the caller must handle, if it is
    /// one. Ignores events of children of an earlier supervisor.
    pub(super) fn apply(&mut self, event: ProcessEvent) -> Option<SupervisorEvent> {
        match event {
            ProcessEvent::Control(pending) => Some(SupervisorEvent::Control(pending)),
            ProcessEvent::Signal { signal } => Some(SupervisorEvent::Signal { signal }),
            ProcessEvent::Ready { pid, line } => {
                let (child, state) = self.living(pid)?;
                *state = ChildState::Ready;
                let role = child.role();
                self.ready_lines.push((role, line));
                None
            }
            ProcessEvent::Exited {
                pid,
                status,
                departure,
            } => {
                let (child, state) = self.living(pid)?;
                *state = ChildState::Gone;
                Some(SupervisorEvent::Exited(ChildExit {
                    role: child.role(),
                    pid,
                    status,
                    departure,
                }))
            }
        }
    }

    pub(super) fn living(&mut self, pid: u32) -> Option<&mut (Child, ChildState)> {
        self.children
            .iter_mut()
            .find(|(child, state)| child.pid() == pid && *state != ChildState::Gone)
    }

    fn signal(&self, is_server: bool, signal: Signal) {
        for (child, _) in &self.children {
            if child.role().is_server() == is_server {
                child.signal(signal);
            }
        }
    }

    /// Resumes children that this process has frozen, so that they can stop. Children that another
    /// program has frozen are killed after the time limit.
    fn thaw_all(&self, is_server: bool) {
        for (child, state) in &self.children {
            if *state == ChildState::Frozen && child.role().is_server() == is_server {
                child.signal(Signal::CONT);
            }
        }
    }

    fn is_left(&self, is_server: bool) -> bool {
        self.running()
            .any(|(role, _)| role.is_server() == is_server)
    }

    /// Waits until the children have stopped. Returns false after the time limit or a signal.
    fn wait_gone(&mut self, is_server: bool) -> bool {
        let mut deadline = StopDeadline::new(&self.launch);
        while self.is_left(is_server) {
            match self.next_before(deadline.at) {
                None if deadline.extend(&self.launch) => {}
                // Dropping a control request sends an error to its client.
                Some(SupervisorEvent::Exited(_) | SupervisorEvent::Control(_)) => {}
                Some(SupervisorEvent::Signal { .. }) | None => return false,
            }
        }
        true
    }

    /// Waits for killed children, which end soon.
    fn wait_killed(&mut self, is_server: bool) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.is_left(is_server) && self.next_before(deadline).is_some() {}
    }
}

impl Drop for Supervisor<'_> {
    fn drop(&mut self) {
        for is_server in [false, true] {
            self.signal(is_server, Signal::KILL);
            self.wait_killed(is_server);
        }
    }
}

#[cfg(test)]
mod tests;
