//! The main loop of `mcomp up`, which reports children that exit and executes control requests
//! until a stop signal arrives.

use std::collections::BTreeSet;
use std::time::Duration;

use mcomp_config::Config;

use super::child::ChildExit;
use super::control::{ControlError, ControlReply, ControlRequest, ControlResult, ProcessState};
use super::server_line::Departure;
use super::supervisor::{Supervisor, SupervisorEvent};
use super::{Role, command};
use crate::{Console, Error};

/// The state of `mcomp up`'s main loop.
pub(super) struct RunLoop<'a> {
    pub(super) console: &'a dyn Console,
    pub(super) config: &'a Config,
    /// Whether the control socket is open.
    pub(super) has_control: bool,
    /// How long a restarted child has to become ready.
    pub(super) timeout: Duration,
    /// The IDs of the servers that `mcomp kill` has killed. They can be started again, so we keep
    /// running even if no other server is left.
    pub(super) killed: BTreeSet<u32>,
}

impl RunLoop<'_> {
    /// Runs the main loop, and returns the signal that stopped it. Returns `None` if the last
    /// server was removed from the cluster or has moved away. Fails if no server is left for any
    /// other reason.
    pub(super) fn run(&mut self, supervisor: &mut Supervisor<'_>) -> Result<Option<i32>, Error> {
        loop {
            let mut has_departed = false;
            match supervisor.next() {
                SupervisorEvent::Signal { signal } => return Ok(Some(signal)),
                SupervisorEvent::Exited(child) => {
                    self.console.warn(&self.exit_message(child));
                    has_departed = child.departure.is_some();
                }
                SupervisorEvent::Control(pending) => {
                    let reply = self.execute_and_report(supervisor, pending.request);
                    pending.reply(reply);
                }
                SupervisorEvent::Revive | SupervisorEvent::Warning(_) => {}
            }
            let has_server =
                !self.killed.is_empty() || supervisor.running().any(|(role, _)| role.is_server());
            if !has_server && has_departed {
                return Ok(None);
            }
            if !has_server {
                let up = self.command("up");
                let text =
                    format!("no server is running; the memory stays: start them again with {up}");
                return Err(Error::Unavailable(text));
            }
        }
    }

    pub(super) fn execute_and_report(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        request: ControlRequest,
    ) -> ControlReply {
        let role = request.role();
        match self.execute(supervisor, request) {
            Ok(result) => {
                self.report(&result);
                ControlReply::Ok(result)
            }
            Err(error) => {
                let error = error.for_role(role, |subcommand| self.command(subcommand));
                self.console.warn(&format!("mcomp up: {error}"));
                ControlReply::fail(&error)
            }
        }
    }

    fn execute(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        request: ControlRequest,
    ) -> Result<ControlResult, ControlError> {
        let result = match request {
            ControlRequest::Restart { id } => supervisor
                .restart(id, self.timeout)
                .map(ControlResult::Restarted)?,
            ControlRequest::Start(role) => supervisor
                .start_role(role, self.timeout)
                .map(ControlResult::Process)?,
            ControlRequest::Kill(role) => supervisor.kill(role).map(ControlResult::Process)?,
            ControlRequest::Freeze(role) => supervisor.freeze(role).map(ControlResult::Process)?,
            ControlRequest::Thaw(role) => supervisor.thaw(role).map(ControlResult::Process)?,
        };
        if let Role::Server(id) = request.role() {
            if matches!(request, ControlRequest::Kill(_)) {
                self.killed.insert(id);
            } else {
                self.killed.remove(&id);
            }
        }
        Ok(result)
    }

    /// Also prints a control request's result in the terminal of `mcomp up` itself, so that anyone
    /// watching it sees what happened.
    fn report(&self, result: &ControlResult) {
        match result {
            ControlResult::Restarted(_) => self.console.note(&result.to_string()),
            ControlResult::Process(process) if process.changed => {
                let argument = process.role.argument();
                let next = match process.state {
                    ProcessState::Dead => format!(
                        "; {} starts it again",
                        self.command(&format!("start {argument}"))
                    ),
                    ProcessState::Frozen => {
                        format!("; {} resumes it", self.command(&format!("thaw {argument}")))
                    }
                    ProcessState::Running => String::new(),
                };
                self.console
                    .note(&format!("mcomp up: {process} on request{next}"));
            }
            ControlResult::Process(_) => {}
        }
    }

    fn command(&self, subcommand: &str) -> String {
        command(subcommand, self.config)
    }

    /// Builds the message about a child that has exited. If the exit was unplanned, the message
    /// explains the consequence and how to restart the child.
    fn exit_message(&self, child: ChildExit) -> String {
        let role = child.role;
        if let Some(departure) = child.departure {
            let event = match departure {
                Departure::Removed => "was removed from the cluster; remove it from mcomp.cfg too",
                Departure::Moved => "has moved to another address; correct it in mcomp.cfg",
                Departure::Orphaned => "has exited along with its server",
            };
            return format!("mcomp up: {role} {event}");
        }
        let start = match role {
            Role::Server(id) if self.has_control => format!("up --restart {id}"),
            Role::Snapshotter(_) if self.has_control => format!("start {}", role.argument()),
            _ => format!("{} --id {}", role.subcommand(), role.id()),
        };
        let start = self.command(&start);
        let effect = if role.is_server() {
            "its memory stays, but is unavailable until it runs again"
        } else {
            "snapshots fail until it runs again"
        };
        format!("mcomp up: {child}; {effect}; start it with {start}")
    }
}
