//! Kills, freezes, thaws and starts one child on request, while the others continue.
//!
//! Promises
//! - The faults are real: SIGKILL, SIGSTOP, SIGCONT, and a new process. The reply is sent when they
//!   are complete: a killed child is reaped, all threads of a frozen one have stopped, and a
//!   started one is ready.
//! - A child that already has the requested state is not changed, and the reply says so. A killed
//!   child stays dead until it is started on request.
//! - When this process stops, it thaws the children that it has frozen, so that they stop normally.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::child::Role;
use super::control::{ControlError, ProcessReport, ProcessState};
use super::restart::WaitOutcome;
use super::supervisor::{ChildState, STOP_TIMEOUT, Supervisor, SupervisorEvent};

/// Time between two checks whether all threads have stopped. The kernel sends no event for that.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Supervisor<'_> {
    /// Kills a child, unless it is dead already.
    pub(super) fn kill(&mut self, role: Role) -> Result<ProcessReport, ControlError> {
        let (pid, state) = self.last_of(role)?;
        let changed = state != ChildState::Gone;
        if changed {
            self.end(pid, Signal::KILL)?;
        }
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Dead,
            changed,
        })
    }

    /// Freezes a child, unless it is frozen already.
    pub(super) fn freeze(&mut self, role: Role) -> Result<ProcessReport, ControlError> {
        let pid = self.living_of(role)?;
        let changed = !self.is_frozen(pid);
        if changed {
            self.send(pid, Signal::STOP);
            // The state must change first: if this process stops during the wait, it has to thaw
            // the child.
            self.set_state(pid, ChildState::Frozen);
            self.wait_frozen(pid)?;
        }
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Frozen,
            changed,
        })
    }

    /// Thaws a child, even if another program has frozen it.
    pub(super) fn thaw(&mut self, role: Role) -> Result<ProcessReport, ControlError> {
        let pid = self.living_of(role)?;
        let changed = self.is_frozen(pid);
        self.send(pid, Signal::CONT);
        self.set_state(pid, ChildState::Ready);
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Running,
            changed,
        })
    }

    /// Starts a dead child. `timeout` limits the time until it is ready. Call this from the main
    /// thread.
    pub(super) fn start_role(
        &mut self,
        role: Role,
        timeout: Duration,
    ) -> Result<ProcessReport, ControlError> {
        let (pid, state) = self.last_of(role)?;
        if state != ChildState::Gone {
            return if self.is_frozen(pid) {
                Err(ControlError::Frozen { pid })
            } else {
                Ok(ProcessReport {
                    role,
                    pid,
                    state: ProcessState::Running,
                    changed: false,
                })
            };
        }
        self.check_program()?;
        let pid = self.start_again(role, timeout)?;
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Running,
            changed: true,
        })
    }

    fn living_of(&self, role: Role) -> Result<u32, ControlError> {
        match self.last_of(role)? {
            (_, ChildState::Gone) => Err(ControlError::Dead),
            (pid, _) => Ok(pid),
        }
    }

    /// Waits until all threads of a child have stopped. If it dies meanwhile, the exit event is
    /// handled later.
    fn wait_frozen(&mut self, pid: u32) -> Result<(), ControlError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.is_frozen(pid) {
            let next_poll = Instant::now() + POLL_INTERVAL;
            if let WaitOutcome::Exited(child) = self.wait_for_event(pid, next_poll)? {
                self.pending.push_back(SupervisorEvent::Exited(child));
                return Err(ControlError::Dead);
            }
            if Instant::now() >= deadline {
                return Err(ControlError::NoReaction {
                    pid,
                    signal: Signal::STOP,
                });
            }
        }
        Ok(())
    }

    fn set_state(&mut self, pid: u32, new: ChildState) {
        if let Some((_, state)) = self.living(pid) {
            *state = new;
        }
    }
}
