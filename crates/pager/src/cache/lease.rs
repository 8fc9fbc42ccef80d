//! Leases of a machine's pager, by its own clock.
//!
//! A lease counts from the moment at which an exchange was sent, so it ends here no later than at
//! the home. The pager stops a fifth of the lease earlier. If it does not run then, its programs
//! hide their pages themselves, and the servers of this machine stop their stores. For that they
//! watch a timer of the kernel. It has expired while a stop is due, and in [`LeaseOverrun`].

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

/// Renewals in one lease.
pub(crate) const HEARTBEATS: u32 = 20;

/// The lease at one home. Times are those of [`boot_time`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    renew_at: Duration,
    suspend_at: Duration,
    end: Duration,
}

/// The leases of all uplinks, each under its token.
#[derive(Debug)]
pub(crate) struct Leases {
    pub(crate) timer: OwnedFd,
    /// A leaf lock.
    state: Mutex<LeasesState>,
}

#[derive(Debug, Default)]
struct LeasesState {
    /// Leases under which programs may have pages.
    live: HashMap<u64, Lease>,
    overrun: LeaseOverrun,
    /// Time to which the timer is set.
    expiry: Option<Duration>,
}

impl Lease {
    /// The lease after the reply to an exchange that was sent at `sent`.
    pub(crate) fn new(sent: Duration, length: Duration) -> Lease {
        Lease {
            renew_at: sent + length / HEARTBEATS,
            suspend_at: sent + time_to_suspend(length),
            end: sent + length,
        }
    }

    /// Whether a new lease is worth a system call. The second case is a server that has started
    /// with a shorter lease.
    pub(crate) fn is_renewed_by(&self, new: &Lease) -> bool {
        self.until_renewal().is_zero() || new.renew_at < self.renew_at
    }

    /// Time until the next heartbeat.
    pub(crate) fn until_renewal(&self) -> Duration {
        self.renew_at.saturating_sub(boot_time())
    }

    /// Time for which programs may still use their pages.
    pub(crate) fn left(&self) -> Duration {
        self.suspend_at.saturating_sub(boot_time())
    }
}

/// Time from the beginning of a lease to the stop.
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

    /// Notes the lease of an uplink before it shows pages under it.
    pub(crate) fn renew(&self, token: u64, lease: Lease) {
        self.change(|state| state.live.insert(token, lease));
    }

    /// Notes that the programs of an uplink have lost their pages. Returns whether it must attach
    /// again to ask its home.
    pub(crate) fn note_suspended(&self, token: u64) -> bool {
        self.change(|state| {
            let must_ask = state.overrun.must_suspend(token);
            state.live.remove(&token);
            state.overrun.note_suspended(token);
            must_ask
        })
    }

    /// Takes the reply to an attach. `None`: the home has given the pager up.
    pub(crate) fn note_pager_state(&self, token: u64, pager_state: Option<PagerState>) {
        self.change(|state| {
            // The lease has ended at the home and not here, so this clock has stood still.
            if pager_state != Some(PagerState::Live) && state.live.contains_key(&token) {
                state.begin_overrun();
            }
            state.overrun.note_pager_state(token, pager_state);
        });
    }

    /// Forgets an uplink whose programs have lost their pages. It can no longer end a doubt.
    pub(crate) fn remove(&self, token: u64) {
        self.note_suspended(token);
        self.note_pager_state(token, None);
    }

    /// Asks about the doubt as of now.
    pub(crate) fn overrun(&self, ask: impl FnOnce(&LeaseOverrun) -> bool) -> bool {
        self.change(|state| ask(&state.overrun))
    }

    /// Looks for a lease that has ended before its stop. Then it makes a change, and sets the
    /// timer.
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
        // Setting the timer would make it unreadable for a moment.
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
