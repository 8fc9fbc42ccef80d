//! Restarts one server while the other children keep running.
//!
//! - We stop a running server only after checking that the executable can still be run, and that
//!   the server isn't frozen.
//! - We ask it to stop and never escalate to SIGKILL, so that it shuts down cleanly.
//! - Other events that arrive during the restart are queued, and handled in order afterwards.

use std::time::{Duration, Instant};

use mcomp_monitor::sockets::is_frozen;
use rustix::process::Signal;

use super::child::{ChildExit, LaunchError, Role};
use super::control::{ControlError, Restarted};
use super::events::PRIVATE_STOP_SIGNAL;
use super::program;
use super::progress::StartProgress;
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
    /// Restarts server `id`, or just starts it if it is dead, and waits up to `timeout` for it to
    /// become ready. Must be called from the main thread, because a child dies with the thread that
    /// started it.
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

    /// Returns the PID and state of the most recent child with this role, even if that child has
    /// exited.
    pub(super) fn last_of(&self, role: Role) -> Result<(u32, ChildState), ControlError> {
        if let Some((child, state)) = self.children.iter().find(|(child, _)| child.role() == role) {
            return Ok((child.pid(), *state));
        }
        let roles = self.children.iter().map(|(child, _)| child.role());
        let same_kind = roles.filter(|other| other.kind() == role.kind());
        Err(ControlError::NotFound {
            ids: same_kind.map(Role::id).collect(),
        })
    }

    /// Fails if the executable for new children is missing or can't be run.
    pub(super) fn check_program(&self) -> Result<(), ControlError> {
        let path = &self.launch.program;
        program::check(path).map_err(|source| ControlError::Program {
            path: path.clone(),
            source,
        })
    }

    /// Starts a replacement for a child that has exited, waits until it is ready, and returns its
    /// PID.
    pub(super) fn start_again(
        &mut self,
        role: Role,
        timeout: Duration,
    ) -> Result<u32, ControlError> {
        let pid = self.spawn(role).map_err(ControlError::Launch)?;
        // Forget the previous child with this role, and what it reported about its segment.
        self.children
            .retain(|(child, _)| child.role() != role || child.pid() == pid);
        self.taken_over.retain(|other| *other != role);
        self.wait_ready_again(role, pid, timeout)?;
        Ok(pid)
    }

    /// Stops a child gracefully, and waits for it to exit. Fails if it is frozen,
    /// because a paused process can't handle the signal.
    fn stop_child(&mut self, pid: u32) -> Result<(), ControlError> {
        if self.is_frozen(pid) {
            return Err(ControlError::Frozen { pid });
        }
        self.terminate(pid, PRIVATE_STOP_SIGNAL)
    }

    /// Sends a terminating signal to a child, and waits for it to exit.
    pub(super) fn terminate(&mut self, pid: u32, signal: Signal) -> Result<(), ControlError> {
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

    /// Waits until a restarted child is ready. If it makes no progress for `timeout`, we kill the
    /// child rather than leave it in an unknown state.
    fn wait_ready_again(
        &mut self,
        role: Role,
        pid: u32,
        timeout: Duration,
    ) -> Result<(), ControlError> {
        let mut progress = StartProgress::of(pid);
        let mut deadline = Instant::now() + timeout;
        while self.state_of(pid) == Some(ChildState::Starting) {
            match self.wait_for_event(pid, deadline)? {
                WaitOutcome::Exited(child) => {
                    return Err(ControlError::Launch(LaunchError::Exited(child)));
                }
                WaitOutcome::OtherEvent => {}
                WaitOutcome::TimedOut if progress.has_advanced() => {
                    deadline = Instant::now() + timeout;
                }
                WaitOutcome::TimedOut => {
                    // Report the startup timeout even if killing the child fails too.
                    let _ = self.terminate(pid, Signal::KILL);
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

    /// Whether a child is currently paused by SIGSTOP or a similar signal, whoever sent it.
    pub(super) fn is_frozen(&self, pid: u32) -> bool {
        self.state_of(pid).is_some() && is_frozen(pid)
    }

    /// Sends a signal to a child, unless it has already exited.
    pub(super) fn send(&self, pid: u32, signal: Signal) {
        if let Some((child, _)) = self.children.iter().find(|(child, _)| child.pid() == pid) {
            child.signal(signal);
        }
    }

    /// Waits for one event, until `deadline`. The exit of child `pid` is returned to the caller,
    /// and other events that need handling are queued for [`Supervisor::next`]. Fails if a signal
    /// asks this process to stop.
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
