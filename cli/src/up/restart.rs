//! Restarts one server while the other children continue.
//!
//! Promises
//! - A running server is stopped only if the executable can be run, and if the server can react to
//!   a signal; a frozen one is not changed. It is never killed, so its memory stays clean.
//! - Other events during the restart are handled afterwards, in order.

use std::time::{Duration, Instant};

use mcomp_monitor::sockets::is_frozen;
use rustix::process::Signal;

use super::child::{Child, ChildExit, LaunchError, Role};
use super::control::{ControlError, Restarted};
use super::program;
use super::supervisor::{ChildState, StopDeadline, Supervisor, SupervisorEvent};

/// What happened while the supervisor waited for one particular child.
pub(super) enum WaitOutcome {
    /// That child exited.
    Exited(ChildExit),
    /// Another event arrived, which may have changed the child's state.
    OtherEvent,
    /// No event arrived before the deadline.
    TimedOut,
}

impl Supervisor<'_> {
    /// Restarts server `id`, or starts it if it is dead. `timeout` limits the time until it is
    /// ready. Call this from the main thread.
    pub(super) fn restart(
        &mut self,
        id: u32,
        timeout: Duration,
    ) -> Result<Restarted, ControlError> {
        let role = Role::Server(id);
        let (pid, state) = self.last_of(role)?;
        self.check_program()?;
        let since = Instant::now();
        let was = (state != ChildState::Gone).then_some(pid);
        if was.is_some() {
            self.stop_child(pid)?;
        }
        let pid = self.start_again(role, timeout)?;
        Ok(Restarted {
            id,
            pid,
            was,
            down_ms: since.elapsed().as_millis() as u64,
        })
    }

    /// Process id and state of the newest child with this role.
    pub(super) fn last_of(&self, role: Role) -> Result<(u32, ChildState), ControlError> {
        if let Some((child, state)) = self.children.iter().find(|(child, _)| child.role() == role) {
            return Ok((child.pid(), *state));
        }
        let roles = self.children.iter().map(|(child, _)| child.role());
        let same_kind = roles.filter(|other| other.is_server() == role.is_server());
        Err(ControlError::NotFound {
            ids: same_kind.map(Role::id).collect(),
        })
    }

    /// Fails if the executable cannot be run.
    pub(super) fn check_program(&self) -> Result<(), ControlError> {
        let path = &self.launch.program;
        program::check(path).map_err(|source| ControlError::Program {
            path: path.clone(),
            source,
        })
    }

    /// Starts a new child for a role whose child has ended, and waits until it is ready.
    pub(super) fn start_again(
        &mut self,
        role: Role,
        timeout: Duration,
    ) -> Result<u32, ControlError> {
        let pid = self.spawn(role).map_err(ControlError::Launch)?;
        // The old child and its ready line are not needed any more.
        self.children
            .retain(|(child, _)| child.role() != role || child.pid() == pid);
        self.ready_lines.retain(|(ready, _)| *ready != role);
        self.wait_ready_again(role, pid, timeout)?;
        Ok(pid)
    }

    /// Stops a child, and waits for its end.
    fn stop_child(&mut self, pid: u32) -> Result<(), ControlError> {
        if self.is_frozen(pid) {
            return Err(ControlError::Frozen { pid });
        }
        self.end(pid, Signal::TERM)
    }

    /// Sends a signal that ends a child, and waits for its end.
    pub(super) fn end(&mut self, pid: u32, signal: Signal) -> Result<(), ControlError> {
        let mut deadline = StopDeadline::new(&self.launch);
        self.send(pid, signal);
        while self.state_of(pid) != Some(ChildState::Gone) {
            if let WaitOutcome::TimedOut = self.wait_for_event(pid, deadline.at)?
                && !deadline.extend(&self.launch)
            {
                return Err(ControlError::NoReaction { pid, signal });
            }
        }
        Ok(())
    }

    /// Waits until a new child is ready. After the time limit it is killed, because its state is
    /// unknown.
    fn wait_ready_again(
        &mut self,
        role: Role,
        pid: u32,
        timeout: Duration,
    ) -> Result<(), ControlError> {
        let deadline = Instant::now() + timeout;
        while self.state_of(pid) == Some(ChildState::Starting) {
            match self.wait_for_event(pid, deadline)? {
                WaitOutcome::Exited(child) => {
                    return Err(ControlError::Launch(LaunchError::Exited(child)));
                }
                WaitOutcome::OtherEvent => {}
                WaitOutcome::TimedOut => {
                    // If the child does not end, the time limit is reported anyway.
                    let _ = self.end(pid, Signal::KILL);
                    return Err(ControlError::Launch(LaunchError::Timeout {
                        role,
                        pid,
                        after: timeout,
                    }));
                }
            }
        }
        Ok(())
    }

    /// Returns whether a child is stopped by a signal.
    pub(super) fn is_frozen(&self, pid: u32) -> bool {
        self.child_of(pid).is_some() && is_frozen(pid)
    }

    /// Sends a signal to a child, unless it has ended.
    pub(super) fn send(&self, pid: u32, signal: Signal) {
        if let Some(child) = self.child_of(pid) {
            child.signal(signal);
        }
    }

    fn child_of(&self, pid: u32) -> Option<&Child> {
        self.children
            .iter()
            .find(|(child, _)| child.pid() == pid)
            .map(|(child, _)| child)
    }

    /// Handles one event, if one arrives before `deadline`. Returns the exit of child `pid`, and
    /// stores other events for [`Supervisor::next`]. Fails if a signal asks this process to stop.
    pub(super) fn wait_for_event(
        &mut self,
        pid: u32,
        deadline: Instant,
    ) -> Result<WaitOutcome, ControlError> {
        let Some(event) = self.events.next_before(deadline) else {
            return Ok(WaitOutcome::TimedOut);
        };
        match self.apply(event) {
            Some(SupervisorEvent::Exited(child)) if child.pid == pid => {
                return Ok(WaitOutcome::Exited(child));
            }
            Some(event) => {
                let is_signal = matches!(event, SupervisorEvent::Signal { .. });
                self.pending.push_back(event);
                if is_signal {
                    return Err(ControlError::Stopping);
                }
            }
            None => {}
        }
        Ok(WaitOutcome::OtherEvent)
    }
}
