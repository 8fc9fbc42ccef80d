//! Fault injection: kills, freezes, thaws or starts one child on request, while the others keep
//! running.
//!
//! - The faults are real: we use SIGKILL, SIGSTOP and SIGCONT, and start a new process.
//! - We reply only after the request has taken effect. By then, a killed child has been reaped, all
//!   threads of a frozen child have stopped, and a started child is ready.
//! - Requests are idempotent. If the child is already in the requested state, nothing changes, and
//!   the reply says so.
//! - A killed child stays dead until a request starts it again.
//! - When we shut down, we thaw the children that we froze, so that they can stop gracefully.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::child::Role;
use super::control::{ControlError, ProcessReport, ProcessState};
use super::restart::WaitOutcome;
use super::supervisor::{ChildState, STOP_TIMEOUT, Supervisor, SupervisorEvent};

/// How often we check whether all threads of a child have stopped after SIGSTOP. We poll, because
/// the thread that watches the child doesn't report stops.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Supervisor<'_> {
    /// Kills a child with SIGKILL and waits for it to exit. Does nothing if it is already dead.
    pub(super) fn kill(&mut self, role: Role) -> Result<ProcessReport, ControlError> {
        let (pid, state) = self.last_of(role)?;
        let changed = state != ChildState::Gone;
        if changed {
            self.terminate(pid, Signal::KILL)?;
        }
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Dead,
            changed,
        })
    }

    /// Pauses a child with SIGSTOP and waits until all its threads have stopped. Does nothing if it
    /// is already frozen.
    pub(super) fn freeze(&mut self, role: Role) -> Result<ProcessReport, ControlError> {
        let pid = self.living_of(role)?;
        let changed = !self.is_frozen(pid);
        if changed {
            self.send(pid, Signal::STOP);
            // Record the state before waiting. If we are told to shut down during the wait, we must
            // know to thaw this child.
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

    /// Resumes a child with SIGCONT, even if another program froze it.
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

    /// Starts a dead child again, and waits up to `timeout` for it to become ready. Must be called
    /// from the main thread, because a child dies with the thread that started it.
    pub(super) fn start_role(
        &mut self,
        role: Role,
        timeout: Duration,
    ) -> Result<ProcessReport, ControlError> {
        let (mut pid, state) = self.last_of(role)?;
        let changed = state == ChildState::Gone;
        if changed {
            self.check_program()?;
            pid = self.start_again(role, timeout)?;
        } else if self.is_frozen(pid) {
            return Err(ControlError::Frozen { pid });
        }
        Ok(ProcessReport {
            role,
            pid,
            state: ProcessState::Running,
            changed,
        })
    }

    fn living_of(&self, role: Role) -> Result<u32, ControlError> {
        match self.last_of(role)? {
            (_, ChildState::Gone) => Err(ControlError::Dead),
            (pid, _) => Ok(pid),
        }
    }

    /// Waits until all threads of a child have stopped. If the child dies instead, we fail and
    /// queue its exit event for the main loop.
    fn wait_frozen(&mut self, pid: u32) -> Result<(), ControlError> {
        let deadline = Instant::now() + STOP_TIMEOUT.get();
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
