//! Restarts the processes of a scratch cluster when they die, because nobody is there to type
//! `mcomp start` in a batch job.
//!
//! - We give up on a process that is in a *crash loop*: it has died [`DEATHS_MAX`] times in a row
//!   without ever running for [`STABLE_AFTER`]. A failed start counts as a death.
//! - A process that `mcomp kill` has killed stays dead, so that users can try out an outage.
//! - We don't restart a server that would come back with zeros instead of its memory.
//! - Before the memory is deleted, the controller can ask us to *revive* the processes. We then
//!   also start those that we had given up on or that were killed on request.

use std::fs;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_shm::{SavedMemory, segment_path};
use serde::{Deserialize, Serialize};

use super::child::{ChildExit, LaunchError, Role};
use super::control::ControlError;
use super::supervisor::Supervisor;
use crate::Error;

const DEATHS_MAX: u32 = 20;
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The delay after a failed start. [`DEATHS_MAX`] of these must outlast a passing cause, such as a
/// deleted mcomp.cfg that the node daemon is about to write again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// What a node daemon tells the controller about its processes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RespawnReport {
    /// A process has died. The text is for the user.
    Died(String),
    /// A process has a problem that the user should hear about at once.
    Warning(String),
    /// A server has died, and its memory is gone too. The reason is for the user.
    Lost { server: u32, reason: String },
    /// A process is running again.
    Restarted,
    /// We have stopped restarting a process, for this reason. The job must end.
    GaveUp(String),
    /// The reply to a request to revive the processes: each of them is running, or cannot be.
    /// It lists the dead servers whose memory has been deleted.
    Revived { lost_servers: Vec<u32> },
}

/// The restart history of one server or snapshot process.
struct Process {
    role: Role,
    /// When the process last became ready.
    ready_at: Instant,
    /// How often it has died since it last ran for [`STABLE_AFTER`].
    deaths: u32,
    /// When we will try to start it. `None` if it is running, or is to stay dead.
    start_at: Option<Instant>,
}

/// Decides when to restart which of a [`Supervisor`]'s children.
pub(super) struct Respawner<'a> {
    config: &'a Config,
    /// How long a restarted process has to become ready.
    timeout: Duration,
    report: &'a dyn Fn(RespawnReport),
    processes: Vec<Process>,
    /// Whether the controller is waiting for [`RespawnReport::Revived`].
    is_reviving: bool,
}

impl<'a> Respawner<'a> {
    pub(super) fn new(
        config: &'a Config,
        roles: &[Role],
        timeout: Duration,
        report: &'a dyn Fn(RespawnReport),
    ) -> Respawner<'a> {
        let process = |role: &Role| Process {
            role: *role,
            ready_at: Instant::now(),
            deaths: 0,
            start_at: None,
        };
        Respawner {
            config,
            timeout,
            report,
            processes: roles.iter().map(process).collect(),
            is_reviving: false,
        }
    }

    /// Returns when [`Respawner::start_next`] next has a process to start.
    pub(super) fn next_start(&self) -> Option<Instant> {
        let scheduled = self.processes.iter().filter_map(|process| process.start_at);
        scheduled.min()
    }

    /// Schedules the restart of a child that has died.
    pub(super) fn on_exit(&mut self, supervisor: &Supervisor<'_>, exit: ChildExit) {
        if exit.departure.is_some() {
            return;
        }
        (self.report)(RespawnReport::Died(exit.to_string()));
        let process = self.process(exit.role);
        if process.ready_at.elapsed() >= STABLE_AFTER {
            process.deaths = 0;
        }
        self.count_death(exit.role, &describe(supervisor, exit), Duration::ZERO);
    }

    /// Leaves a child dead, even if its restart was already scheduled.
    pub(super) fn cancel(&mut self, role: Role) {
        if let Some(process) = self.processes.iter_mut().find(|other| other.role == role) {
            process.start_at = None;
        }
    }

    /// Schedules the start of every dead child, and resumes the frozen ones.
    pub(super) fn revive(&mut self, supervisor: &mut Supervisor<'_>) {
        self.is_reviving = true;
        for process in &mut self.processes {
            process.deaths = 0;
            match supervisor.thaw(process.role) {
                Ok(thawed) if thawed.changed => (self.report)(RespawnReport::Restarted),
                Ok(_) => {}
                Err(_) => process.start_at = Some(Instant::now()),
            }
        }
    }

    /// Replies to a request to revive the children, once there is nothing left to wait for.
    pub(super) fn report_if_revived(&mut self, supervisor: &Supervisor<'_>) {
        if self.is_reviving
            && self.next_start().is_none()
            && !supervisor.running().any(|(_, pid)| is_exiting(pid))
        {
            self.is_reviving = false;
            let mut lost_servers = Vec::new();
            for Process { role, .. } in &self.processes {
                let is_running = supervisor.running().any(|(other, _)| other == *role);
                if role.is_server() && !is_running && !has_memory(self.config, role.id()) {
                    lost_servers.push(role.id());
                }
            }
            (self.report)(RespawnReport::Revived { lost_servers });
        }
    }

    /// Starts one child whose restart is due, and waits until it is ready. Servers come first,
    /// because programs are waiting for them, and snapshot processes map their memory.
    pub(super) fn start_next(&mut self, supervisor: &mut Supervisor<'_>) {
        let now = Instant::now();
        let due = self
            .processes
            .iter()
            .filter(|process| process.start_at.is_some_and(|at| at <= now));
        let Some(role) = due
            .map(|process| process.role)
            .min_by_key(|role| !role.is_server())
        else {
            return;
        };
        self.process(role).start_at = None;
        if role.is_server() && !can_restart(self.config, role.id()) {
            let path = segment_path(self.config.name(), role.id());
            let reason = format!(
                "{role} cannot be restarted, because its memory {} or its metadata was deleted",
                path.display()
            );
            (self.report)(RespawnReport::Lost {
                server: role.id(),
                reason,
            });
            return;
        }
        match supervisor.start_role(role, self.timeout) {
            Ok(_) => {
                self.process(role).ready_at = Instant::now();
                (self.report)(RespawnReport::Restarted);
            }
            // The supervisor has queued the stop signal for our caller.
            Err(ControlError::Stopping) => {}
            // A server already answers requests shortly before it tells us that it is ready.
            Err(ControlError::Launch(LaunchError::Exited(exit))) if exit.was_killed() => {
                (self.report)(RespawnReport::Died(exit.to_string()));
                self.count_death(role, &describe(supervisor, exit), Duration::ZERO);
            }
            Err(ControlError::Launch(LaunchError::Exited(exit))) => {
                self.count_death(role, &describe(supervisor, exit), RETRY_DELAY);
            }
            // Further attempts would take as long, and the job's calls have timed out by now.
            Err(ControlError::Launch(LaunchError::Timeout { after, .. })) => {
                (self.report)(RespawnReport::GaveUp(format!(
                    "{role} has died, and was not ready within {} s of its restart",
                    after.as_secs()
                )));
            }
            Err(error) => {
                let error: Error = error.for_role(role, |words| format!("`mcomp {words}`"));
                self.count_death(role, &error.to_string(), RETRY_DELAY);
            }
        }
    }

    /// Schedules a restart after `delay`, or gives up if the child is in a crash loop.
    fn count_death(&mut self, role: Role, cause: &str, delay: Duration) {
        let process = self.process(role);
        process.deaths += 1;
        if process.deaths < DEATHS_MAX {
            process.start_at = Some(Instant::now() + delay);
            return;
        }
        process.start_at = None;
        (self.report)(RespawnReport::GaveUp(format!(
            "{role} keeps dying ({DEATHS_MAX} times in a row, each within {} s of its start): \
             {cause}",
            STABLE_AFTER.as_secs()
        )));
    }

    fn process(&mut self, role: Role) -> &mut Process {
        let mut processes = self.processes.iter_mut();
        processes
            .find(|process| process.role == role)
            .expect("the supervisor has no other children")
    }
}

/// Says how a child has exited, and what the likely cause is.
fn describe(supervisor: &Supervisor<'_>, exit: ChildExit) -> String {
    if exit.was_killed() {
        return format!("{exit}; if the kernel did that, give the job more memory");
    }
    match supervisor.launch.messages.last_of(exit.role) {
        Some(message) => format!("{exit}; its last message was: {message}"),
        None => exit.to_string(),
    }
}

/// Whether the memory of server `id` is still on this machine.
fn has_memory(config: &Config, id: u32) -> bool {
    let saved = SavedMemory::beside(&config.metadata_file(id));
    // A lone server can't get its metadata back, and would start with no allocations.
    if config.n() == 1 && !config.metadata_file(id).exists() {
        return false;
    }
    // An anonymous segment that was purged leaves an empty file.
    let segment = segment_path(config.name(), id).metadata();
    segment.is_ok_and(|file| file.len() > 0) || saved.path().exists()
}

/// Whether server `id` would get its memory back if we started it.
///
/// systemd-logind can delete both the segment and the metadata from /dev/shm. A server without
/// either might bootstrap a new cluster, whose empty exit snapshot would supersede the job's real
/// ones. A replica that still has its metadata copies the memory from the other replicas.
fn can_restart(config: &Config, id: u32) -> bool {
    has_memory(config, id) || (config.replicas() > 1 && config.metadata_file(id).exists())
}

/// Whether a child has died although its exit has not been reported yet. The kernel can take
/// seconds to unmap the memory of a large server.
fn is_exiting(pid: u32) -> bool {
    const PF_EXITING: u64 = 4;
    let stat = match fs::read_to_string(format!("/proc/{pid}/stat")) {
        Ok(stat) => stat,
        Err(error) => return error.kind() == std::io::ErrorKind::NotFound,
    };
    // The flags are the seventh field after the command name, which can contain any character.
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let flags = fields.split_whitespace().nth(6);
    flags
        .and_then(|flags| flags.parse::<u64>().ok())
        .is_some_and(|flags| flags & PF_EXITING != 0)
}
