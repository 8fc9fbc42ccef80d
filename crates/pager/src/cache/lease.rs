//! The pager's view of its leases, one for each server, measured with the local clock.
//!
//! We count a lease from the moment at which we sent the renewing request, so it expires here no
//! later than at the server. A fifth of the lease period before that, the pager suspends access by
//! removing all pages from its programs.
//!
//! The pager itself could be frozen at that moment, so it also shares a timerfd with its programs
//! and, through them, with the servers on this machine. The timer is expired while a suspension is
//! due, and during a [`LeaseOverrun`]. Programs then drop their own page table entries, and the
//! local servers write-protect those programs' in-place mappings.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use mcomp_coherence::LeaseOverrun;
use mcomp_net::boot_time;
use mcomp_wire::mapping::PagerState;
use parking_lot::Mutex;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

/// How many times we renew a lease per lease period.
pub(crate) const HEARTBEATS: u32 = 20;

/// The deadlines of our lease at one server, as [`boot_time`] values. That clock keeps running
/// while the machine is suspended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    renew_at: Duration,
    suspend_at: Duration,
    end: Duration,
}

/// The pager's leases at all servers, and the timer that expires when any of them is about to run
/// out. Each lease is identified by the token with which we attached to its server.
#[derive(Debug)]
pub(crate) struct Leases {
    pub(crate) timer: OwnedFd,
    /// A leaf lock.
    state: Mutex<LeasesState>,
}

#[derive(Debug, Default)]
struct LeasesState {
    /// The leases under which programs might currently have access to cached pages, by token.
    live: HashMap<u64, Lease>,
    overrun: LeaseOverrun,
    /// The time for which the timerfd is currently armed, or `None` if it is disarmed.
    expiry: Option<Duration>,
}

impl Lease {
    /// Computes the lease that we hold once the server has replied to a request that we sent at
    /// time `sent`.
    pub(crate) fn new(sent: Duration, length: Duration) -> Lease {
        Lease {
            renew_at: sent + length / HEARTBEATS,
            suspend_at: sent + time_to_suspend(length),
            end: sent + length,
        }
    }

    /// Whether replacing this lease with `new` is worth the system call for rearming the timer. It
    /// is if renewal is due, or if the new lease needs renewing sooner because the server restarted
    /// with a shorter lease period.
    pub(crate) fn is_renewed_by(&self, new: &Lease) -> bool {
        self.until_renewal().is_zero() || new.renew_at < self.renew_at
    }

    /// Returns the time until we have to send the next heartbeat.
    pub(crate) fn until_renewal(&self) -> Duration {
        self.renew_at.saturating_sub(boot_time())
    }

    /// Returns how much longer programs can use the cached pages before we have to suspend access.
    pub(crate) fn left(&self) -> Duration {
        self.suspend_at.saturating_sub(boot_time())
    }
}

/// Returns how long after the start of a lease we must suspend access. The last fifth of the lease
/// is a safety margin.
pub(crate) fn time_to_suspend(lease: Duration) -> Duration {
    lease - lease / 5
}

impl Leases {
    pub(crate) fn new() -> io::Result<Leases> {
        Ok(Leases {
            timer: timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?,
            state: Mutex::default(),
        })
    }

    /// Records a new or renewed lease. This must happen before programs get access to any page
    /// under that lease.
    pub(crate) fn renew(&self, token: u64, lease: Lease) {
        self.change(|state| state.live.insert(token, lease));
    }

    /// Records that programs can no longer access any page of the cache with this token. Returns
    /// true if a lease was overrun, in which case the caller must reconnect to ask its server
    /// whether it reassigned any of our blocks.
    pub(crate) fn note_suspended(&self, token: u64) -> bool {
        self.change(|state| {
            let must_ask = state.overrun.must_suspend(token);
            state.live.remove(&token);
            state.overrun.note_suspended(token);
            must_ask
        })
    }

    /// Records the lease state that a server reported when we connected to it. `None` means that
    /// the server has expelled this pager.
    pub(crate) fn note_pager_state(&self, token: u64, pager_state: Option<PagerState>) {
        self.change(|state| {
            // The server says that the lease has expired, but by our clock it is still valid. Our
            // clock must have stood still, as in a paused virtual machine, so treat this as an
            // overrun.
            if pager_state != Some(PagerState::Live) && state.live.contains_key(&token) {
                state.begin_overrun();
            }
            state.overrun.note_pager_state(token, pager_state);
        });
    }

    /// Forgets a cache that is shutting down, after programs have lost access to its pages. If an
    /// overrun was still waiting for this server's answer, we can no longer rule out stale reads.
    pub(crate) fn remove(&self, token: u64) {
        self.note_suspended(token);
        self.note_pager_state(token, None);
    }

    /// Checks whether any lease has been overrun by now, then evaluates `ask` on the overrun state.
    pub(crate) fn overrun(&self, ask: impl FnOnce(&LeaseOverrun) -> bool) -> bool {
        self.change(|state| ask(&state.overrun))
    }

    /// Applies a change to the lease state and rearms the timer. Before the change, we start an
    /// overrun if any lease has expired while programs could still access its pages.
    fn change<T>(&self, change: impl FnOnce(&mut LeasesState) -> T) -> T {
        let mut state = self.state.lock();
        let now = boot_time();
        if state.live.values().any(|lease| lease.end <= now) {
            state.begin_overrun();
        }
        let result = change(&mut state);
        let next_suspend = state.live.values().map(|lease| lease.suspend_at).min();
        let expiry = if state.overrun.may_exchange() {
            next_suspend
        } else {
            Some(now)
        };
        // Don't rearm a timer that has expired and should remain so. That would make it unreadable
        // for a moment, and a watcher could conclude that access is safe.
        let stays_expired = [expiry, state.expiry]
            .iter()
            .all(|time| time.is_some_and(|time| time <= now));
        if expiry != state.expiry && !stays_expired {
            let it_value =
                Timespec::try_from(expiry.unwrap_or_default()).expect("a time since the boot");
            let once = Itimerspec {
                it_interval: Timespec::default(),
                it_value,
            };
            timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)
                .expect("a valid timer and time");
            state.expiry = expiry;
        }
        result
    }
}

impl LeasesState {
    fn begin_overrun(&mut self) {
        self.overrun.raise(self.live.keys().copied());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event;

    const HOUR: Duration = Duration::from_secs(3600);

    fn expires(leases: &Leases) -> bool {
        event::wait(
            [event::readable(&leases.timer)],
            Some(Duration::from_secs(60)),
        )
        .unwrap()[0]
    }

    #[test]
    fn the_timer_stays_expired_until_each_home_has_replied() {
        let leases = Leases::new().unwrap();
        leases.renew(1, Lease::new(boot_time(), HOUR));
        assert!(leases.overrun(LeaseOverrun::may_exchange) && !event::is_readable(&leases.timer));
        leases.renew(2, Lease::new(boot_time(), Duration::ZERO));
        assert!(leases.note_suspended(2) && leases.note_suspended(1));
        leases.note_pager_state(2, Some(PagerState::Expired));
        assert!(!leases.overrun(LeaseOverrun::may_exchange) && expires(&leases));
        leases.note_pager_state(1, Some(PagerState::Live));
        assert!(leases.overrun(LeaseOverrun::may_exchange) && !event::is_readable(&leases.timer));
    }

    #[test]
    fn a_clock_that_stood_still_is_a_lease_overrun() {
        let leases = Leases::new().unwrap();
        leases.renew(1, Lease::new(boot_time(), HOUR));
        leases.note_pager_state(1, Some(PagerState::Expired));
        assert!(leases.overrun(|overrun| overrun.must_suspend(1)) && expires(&leases));
        leases.note_suspended(1);
        leases.note_pager_state(1, Some(PagerState::LeaseBroken));
        assert!(leases.overrun(LeaseOverrun::is_stale));
    }

    #[test]
    fn the_lease_of_a_pager_that_suspended_access_in_time_may_be_broken() {
        let leases = Leases::new().unwrap();
        leases.renew(1, Lease::new(boot_time(), HOUR));
        assert!(!leases.note_suspended(1));
        leases.note_pager_state(1, Some(PagerState::LeaseBroken));
        assert!(leases.overrun(LeaseOverrun::may_exchange));
    }
}
