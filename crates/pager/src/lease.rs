//! Leases of a machine's pager, by its own clock.
//!
//! A lease counts from the moment at which an exchange was sent, so it ends here no later than at the home. Programs
//! stop a fifth of the lease earlier. They watch a timer of the kernel for that, which also works if the pager hangs.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use mcomp_net::boot_time;
use parking_lot::Mutex;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// Renewals in one lease.
const HEARTBEATS: u32 = 20;

/// End of each lease under which programs may use pages, by the pager's token at that home.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<HashMap<u64, Duration>>);

impl Leases {
    /// Whether a lease has ended before its pages were taken from the programs, because the pager did not run. Their
    /// later stores may depend on outdated bytes, so no home must get them. This stays true.
    pub(crate) fn is_overrun(&self) -> bool {
        let ends = self.0.lock();
        ends.values().min().is_some_and(|end| *end <= boot_time())
    }

    fn set(&self, token: u64, end: Option<Duration>) {
        let mut ends = self.0.lock();
        match end {
            _ if ends.get(&token).is_some_and(|end| *end <= boot_time()) => None,
            Some(end) => ends.insert(token, end),
            None => ends.remove(&token),
        };
    }
}

/// The lease at one home. Drop it after the programs have lost their pages.
#[derive(Debug)]
pub(crate) struct Lease {
    leases: Arc<Leases>,
    token: u64,
    /// Becomes readable when programs must stop.
    pub(crate) timer: Arc<OwnedFd>,
    renew_at: Duration,
    stop_at: Duration,
}

impl Lease {
    /// A lease that begins with [`Lease::renew`].
    pub(crate) fn new(leases: &Arc<Leases>, token: u64) -> io::Result<Lease> {
        let timer = Arc::new(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?);
        Ok(Lease { leases: Arc::clone(leases), token, timer, renew_at: Duration::ZERO, stop_at: Duration::ZERO })
    }

    /// Notes that the home has replied to a request that was sent at `sent`.
    pub(crate) fn renew(&mut self, sent: Duration, lease: Duration) -> io::Result<()> {
        // The second case is a server that has started with a shorter lease.
        if sent >= self.renew_at || sent + lease / HEARTBEATS < self.renew_at {
            (self.renew_at, self.stop_at) = (sent + lease / HEARTBEATS, sent + lease - lease / 5);
            self.leases.set(self.token, Some(sent + lease));
            let it_value = Timespec::try_from(self.stop_at).map_err(io::Error::other)?;
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        }
        Ok(())
    }

    /// Time until the next heartbeat.
    pub(crate) fn until_renewal(&self) -> Duration {
        self.renew_at.saturating_sub(boot_time())
    }

    /// Time for which programs may still use their pages.
    pub(crate) fn left(&self) -> Duration {
        self.stop_at.saturating_sub(boot_time())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.leases.set(self.token, None);
    }
}
