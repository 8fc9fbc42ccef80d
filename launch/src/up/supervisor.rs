//! Starts, watches and stops a cluster's child processes on this machine.
//!
//! - Servers start before the snapshot processes, which map their memory, and stop after them.
//! - If any child fails to become ready, all children are stopped.
//! - If a stopping server has to copy its memory to a new file, we wait for as long as the copy
//!   makes progress. We also wait for the snapshot master's final snapshot.
//! - Dropping a [`Supervisor`] kills its children, even during a panic.
//!
//! A supervisor never restarts a child by itself. A dead server's memory is preserved, and a person
//! should find out why it died before starting it again. `restart.rs` and `faults.rs` implement
//! restarts on request, and `respawn.rs` requests them for scratch clusters.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use mcomp_config::format_duration;
use mcomp_shm::SavedMemory;
use mcomp_wire::timeouts::Timeout;

use super::child::{Child, ChildExit, ChildKind, LaunchError, Messages, Role};
use super::control::PendingControl;
use super::events::{CLUSTER_STOP_SIGNAL, Events, PRIVATE_STOP_SIGNAL, ProcessEvent};
use super::progress::StartProgress;
use super::server_line::SegmentOrigin;
use crate::arguments::hide_variables;

/// How long children get to stop gracefully before we kill them. This applies first to the snapshot
/// processes, and then again to the servers.
pub(super) const STOP_TIMEOUT: Timeout = Timeout::from_secs(5);
/// An exiting process has to unmap every page of its segment, so we allow another second for this
/// many bytes of segment files.
const UNMAPPED_BYTES_PER_SECOND: u64 = 4 << 30;
/// How long we wait for signs of progress from a stopping server that is saving its memory to disk.
/// This is generous, because syncing a busy disk can be slow.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long we wait for the snapshot master's final snapshot and its backup copy, unless the
/// process is still working. The systemd units allow the same time.
const FINAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The settings with which child processes are started.
#[derive(Debug)]
pub(super) struct Launch {
    /// The cluster's name.
    pub(super) cluster: String,
    /// The metadata folder, where a stopping server saves its memory if it can't leave it in
    /// /dev/shm.
    pub(super) metadata_dir: PathBuf,
    /// The executable that the children run.
    pub(super) program: PathBuf,
    /// The flags to pass to every child, after its subcommand and server ID.
    pub(super) flags: Vec<OsString>,
    /// What to do with the children's stderr output.
    pub(super) messages: Messages,
    /// Whether the children belong to a scratch cluster.
    pub(super) is_scratch: bool,
    /// How long the children get to stop gracefully. This is [`STOP_TIMEOUT`], except in tests.
    pub(super) stop_timeout: Duration,
}

impl Launch {
    /// Builds the command for a child process. We add `--die-with`, so that the child exits when
    /// this process does. Batch systems and systemd signal all of our processes at once, so the
    /// child ignores their signals: a server has to outlive the final snapshot.
    fn command(&self, role: Role) -> Command {
        let mut command = Command::new(&self.program);
        command.args([role.subcommand(), "--id", &role.id().to_string()]);
        command.args(&self.flags);
        command.args(["--json-status", "--ignore-job-signals"]);
        command.args(["--die-with", &std::process::id().to_string()]);
        if self.is_scratch {
            // The user has set these variables for another cluster than this scratch cluster.
            hide_variables(&mut command, "MCOMP_");
        }
        command
    }
}

/// The deadline for children to stop.
///
/// If a server's file in /dev/shm was deleted while it ran, the server copies its memory to a new
/// file when it stops, either in /dev/shm or on disk. Killing it during that copy would lose the
/// memory, so we extend the deadline for as long as those files keep changing size.
pub(super) struct StopDeadline {
    pub(super) at: Instant,
    /// The total size of the cluster's segments in /dev/shm, and of the unfinished copies on disk,
    /// when we last checked.
    bytes: (u64, u64),
}

impl StopDeadline {
    pub(super) fn new(launch: &Launch) -> StopDeadline {
        let segments = mcomp_shm::list(&launch.cluster).unwrap_or_default();
        // Count only our own segments, so that another user can't delay the shutdown by growing a
        // file with a matching name.
        let own = segments
            .iter()
            .filter(|segment| segment.owner == mcomp_net::own_user());
        let segment_bytes: u64 = own.map(|segment| segment.file_bytes).sum();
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
            // The files are sparse, and can be far larger than the machine's memory.
            let mapped_bytes = segment_bytes.min(mcomp_shm::machine_bytes().unwrap_or(u64::MAX));
            launch.stop_timeout + Duration::from_secs(mapped_bytes / UNMAPPED_BYTES_PER_SECOND)
        };
        StopDeadline {
            at: Instant::now() + timeout,
            bytes: (segment_bytes, saved_bytes),
        }
    }

    /// Sets a new deadline after the previous one has passed. Returns whether the caller should
    /// keep waiting, which is only if the files have changed size in the meantime.
    pub(super) fn extend(&mut self, launch: &Launch) -> bool {
        let before = self.bytes;
        *self = StopDeadline::new(launch);
        self.bytes != before
    }
}

/// Owns this process's children and tracks their states.
///
/// - `Gone` is a final state: the child has exited and been reaped.
/// - Each role has at most one child that isn't `Gone`.
/// - A child is added to the list as soon as it is spawned, so that we never forget to stop it.
#[derive(Debug)]
pub(super) struct Supervisor<'e> {
    pub(super) events: &'e Events,
    pub(super) launch: Launch,
    pub(super) children: Vec<(Child, ChildState)>,
    /// The servers that have reported taking over an existing segment when they started.
    pub(super) taken_over: Vec<Role>,
    /// Events that arrived while we were waiting for something else, such as a restart.
    /// [`Supervisor::next`] returns them first.
    pub(super) pending: VecDeque<SupervisorEvent>,
    /// The children that [`Supervisor::stop`] had to kill because they didn't stop in time.
    killed: Vec<(Role, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildState {
    Starting,
    Ready,
    /// We have paused the child with SIGSTOP, on request (see `faults.rs`).
    Frozen,
    /// The child is taking a final snapshot, and will exit afterwards.
    Saving,
    Gone,
}

/// An event that the supervisor passes on to the main loop.
#[derive(Debug)]
pub(super) enum SupervisorEvent {
    /// A child has exited.
    Exited(ChildExit),
    /// A signal has asked this process to stop.
    Signal { signal: i32 },
    /// A request has arrived on the control socket and needs a reply.
    Control(PendingControl),
    /// See [`ProcessEvent::Revive`].
    Revive,
    /// See [`ProcessEvent::Warning`].
    Warning(String),
}

impl<'e> Supervisor<'e> {
    /// Creates a supervisor that has no children yet.
    pub(super) fn new(events: &'e Events, launch: Launch) -> Supervisor<'e> {
        Supervisor {
            events,
            launch,
            children: Vec::new(),
            taken_over: Vec::new(),
            pending: VecDeque::new(),
            killed: Vec::new(),
        }
    }

    /// Starts a child for each of the `roles`, servers first, and waits until all are ready. If one
    /// fails, all are stopped. Must be called from the main thread, because a child dies with the
    /// thread that started it.
    pub(super) fn start(&mut self, roles: &[Role], timeout: Duration) -> Result<(), LaunchError> {
        let (servers, snapshotters): (Vec<Role>, Vec<Role>) =
            roles.iter().partition(|role| role.is_server());
        for group in [servers, snapshotters] {
            if let Err(error) = self.start_group(&group, timeout) {
                // Stop the children gracefully instead of leaving it to `drop`, so that the servers
                // mark their segments as cleanly shut down.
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

    /// Returns the role and PID of each child that hasn't exited.
    pub(super) fn running(&self) -> impl Iterator<Item = (Role, u32)> {
        let running = self
            .children
            .iter()
            .filter(|(_, state)| *state != ChildState::Gone);
        running.map(|(child, _)| (child.role(), child.pid()))
    }

    /// Returns the role and PID of each child that we killed because it didn't stop in time.
    pub(super) fn killed(&self) -> &[(Role, u32)] {
        &self.killed
    }

    /// Waits for the next event that the caller has to handle.
    pub(super) fn next(&mut self) -> SupervisorEvent {
        loop {
            // Any deadline will do, because we wait again after it.
            if let Some(event) = self.next_before(Instant::now() + FINAL_SNAPSHOT_TIMEOUT) {
                return event;
            }
        }
    }

    /// Like [`Supervisor::next`], but returns `None` when `deadline` passes.
    pub(super) fn next_before(&mut self, deadline: Instant) -> Option<SupervisorEvent> {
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

    /// Stops all children gracefully, snapshot processes first, and kills those that don't exit
    /// in time. If we receive another signal while waiting, we kill the children that we are
    /// waiting for immediately.
    pub(super) fn stop(&mut self) {
        self.thaw_all();
        for kind in ChildKind::STOP_ORDER {
            self.stop_group(|role| role.kind() == kind, PRIVATE_STOP_SIGNAL);
        }
    }

    /// Stops the first of these snapshot processes that is running. It takes a last snapshot, for
    /// which it needs the other children. Call this before [`Supervisor::stop`], if they are the
    /// whole cluster.
    pub(super) fn stop_master(&mut self, ids: impl Iterator<Item = u32>) {
        self.thaw_all();
        let is_running = |role: &Role| self.running().any(|(running, _)| running == *role);
        if let Some(master) = ids.map(Role::Snapshotter).find(is_running) {
            self.stop_group(|role| role == master, CLUSTER_STOP_SIGNAL);
        }
    }

    fn stop_group(&mut self, group: impl Fn(Role) -> bool + Copy, signal: Signal) {
        self.signal(group, signal);
        if !self.wait_gone(group, StopDeadline::new(&self.launch)) {
            let left = Vec::from_iter(self.running().filter(|(role, _)| group(*role)));
            self.killed.extend(left);
            self.kill_group(group);
        }
    }

    /// Spawns a child for `role` and returns its PID, without waiting for it to become ready.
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

    /// Returns the state of the child with this PID.
    pub(super) fn state_of(&self, pid: u32) -> Option<ChildState> {
        self.children
            .iter()
            .find(|(child, _)| child.pid() == pid)
            .map(|(_, state)| *state)
    }

    /// Waits until all children are ready. Fails if one of them makes no progress for `timeout`.
    fn wait_ready(&mut self, timeout: Duration) -> Result<(), LaunchError> {
        let children: Vec<(Role, u32)> = self.running().collect();
        for (role, pid) in children {
            let mut progress = StartProgress::of(pid);
            self.wait_child_ready(role, pid, timeout, || progress.has_advanced())?;
        }
        Ok(())
    }

    fn wait_child_ready(
        &mut self,
        role: Role,
        pid: u32,
        timeout: Duration,
        mut has_advanced: impl FnMut() -> bool,
    ) -> Result<(), LaunchError> {
        let mut deadline = Instant::now() + timeout;
        while self.state_of(pid) == Some(ChildState::Starting) {
            let Some(event) = self.events.next_before(deadline) else {
                if !has_advanced() {
                    return Err(LaunchError::Timeout {
                        role,
                        pid,
                        after: timeout,
                    });
                }
                deadline = Instant::now() + timeout;
                continue;
            };
            match self.apply(event) {
                Some(SupervisorEvent::Exited(child)) => return Err(LaunchError::Exited(child)),
                Some(SupervisorEvent::Signal { signal }) => {
                    return Err(LaunchError::Signal { signal });
                }
                Some(
                    SupervisorEvent::Control(_)
                    | SupervisorEvent::Revive
                    | SupervisorEvent::Warning(_),
                )
                | None => {}
            }
        }
        Ok(())
    }

    /// Applies an event to the children's states, and returns it if the caller has to handle it
    /// too.
    pub(super) fn apply(&mut self, event: ProcessEvent) -> Option<SupervisorEvent> {
        match event {
            ProcessEvent::Control(pending) => Some(SupervisorEvent::Control(pending)),
            ProcessEvent::Revive => Some(SupervisorEvent::Revive),
            ProcessEvent::Warning(text) => Some(SupervisorEvent::Warning(text)),
            ProcessEvent::Signal { signal } => Some(SupervisorEvent::Signal { signal }),
            ProcessEvent::Ready { pid, segment } => {
                let (child, state) = self.living(pid)?;
                *state = ChildState::Ready;
                let role = child.role();
                if segment == Some(SegmentOrigin::TakenOver) {
                    self.taken_over.push(role);
                }
                None
            }
            ProcessEvent::Saving { pid } => {
                let (child, state) = self.living(pid)?;
                *state = ChildState::Saving;
                let role = child.role();
                let text = format!(
                    "taking a final snapshot: waiting until it stalls for {}, or until the next \
                     Ctrl-C",
                    format_duration(FINAL_SNAPSHOT_TIMEOUT)
                );
                self.launch.messages.add(role, text.as_bytes());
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

    fn signal(&self, group: impl Fn(Role) -> bool + Copy, signal: Signal) {
        for (child, _) in &self.children {
            if group(child.role()) {
                child.signal(signal);
            }
        }
    }

    /// Resumes the children that we froze, so that they can stop and take part in a final
    /// snapshot. Children that another program froze stay frozen, and are killed after the timeout.
    fn thaw_all(&self) {
        for (child, state) in &self.children {
            if *state == ChildState::Frozen {
                child.signal(Signal::CONT);
            }
        }
    }

    fn is_any_running(&self, group: impl Fn(Role) -> bool + Copy) -> bool {
        self.running().any(|(role, _)| group(role))
    }

    /// Whether a final snapshot is in progress and can finish. It needs the server as well as the
    /// snapshot process, so it can't finish while any child is frozen.
    fn is_saving(&self) -> bool {
        let mut states = self.children.iter().map(|(_, state)| *state);
        states.any(|state| state == ChildState::Saving)
            && !self.running().any(|(_, pid)| self.is_frozen(pid))
    }

    /// Waits until all children of the group have exited. Returns false on a timeout, or if we
    /// receive a signal.
    fn wait_gone(
        &mut self,
        group: impl Fn(Role) -> bool + Copy,
        mut deadline: StopDeadline,
    ) -> bool {
        let mut began = Instant::now();
        let members = self.running().filter(|(role, _)| group(*role));
        let mut children = Vec::from_iter(members.map(|(_, pid)| StartProgress::of(pid)));
        while self.is_any_running(group) {
            match self.next_before(deadline.at) {
                None if deadline.extend(&self.launch) => {}
                None if self.is_saving() && began.elapsed() < FINAL_SNAPSHOT_TIMEOUT => {}
                None if self.is_saving()
                    && children.iter_mut().any(StartProgress::has_advanced) =>
                {
                    began = Instant::now()
                }
                Some(SupervisorEvent::Signal { .. }) | None => return false,
                // We drop control requests unanswered, which sends an error to their client.
                Some(_) => {}
            }
        }
        true
    }

    /// Kills children and waits for their exit, which only takes the time to unmap their memory.
    fn kill_group(&mut self, group: impl Fn(Role) -> bool + Copy) {
        self.signal(group, Signal::KILL);
        let deadline = StopDeadline::new(&self.launch).at;
        while self.is_any_running(group) && self.next_before(deadline).is_some() {}
    }
}

impl Drop for Supervisor<'_> {
    fn drop(&mut self) {
        for kind in ChildKind::STOP_ORDER {
            self.kill_group(|role| role.kind() == kind);
        }
    }
}

#[cfg(test)]
mod tests;
