//! Tells a process that is slow to start from one that is stuck.
//!
//! A server spends its start in a few long system calls that allocate and zero its memory, so it
//! can't report progress itself. That work costs processor time, though, whereas a process that is
//! frozen, deadlocked or polling for something uses next to none.

use std::time::{Duration, Instant};

/// The unit of the processor times in /proc, which is the same on all systems that we support.
const TICK: Duration = Duration::from_millis(10);
/// A process counts as working if it uses at least this share of one core.
const MIN_SHARE: f64 = 0.02;

/// Watches the processor time of a starting process.
#[derive(Debug)]
pub struct StartProgress {
    pid: u32,
    checked_at: Instant,
    used: Duration,
}

impl StartProgress {
    /// Starts watching the process with this ID.
    pub fn of(pid: u32) -> StartProgress {
        StartProgress {
            pid,
            checked_at: Instant::now(),
            used: processor_time(pid).unwrap_or_default(),
        }
    }

    /// Returns whether the process has been working since the previous call, or since we started
    /// watching it.
    pub fn has_advanced(&mut self) -> bool {
        let before = std::mem::replace(self, StartProgress::of(self.pid));
        let elapsed = self.checked_at - before.checked_at;
        self.used.saturating_sub(before.used) > elapsed.mul_f64(MIN_SHARE)
    }
}

/// Returns the time for which all threads of a process have run, in user mode and in the kernel.
fn processor_time(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name, in parentheses, can itself contain spaces and parentheses.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u32 = fields.next()?.parse().ok()?;
    let kernel: u32 = fields.next()?.parse().ok()?;
    Some(TICK * user + TICK * kernel)
}
