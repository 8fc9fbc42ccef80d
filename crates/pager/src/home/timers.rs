//! The leases of programs that map memory in place and through a pager, as their server sees them.
//!
//! A program whose pager did not stop in time may load stale bytes. The pager withholds what the
//! program stores to a cache, but stores in place need no pager. So the program gives the pager's
//! timer to the server. While that has expired, the server protects the program's pages, and lets
//! its faults wait.
//!
//! Until then, the program has seen nothing that is newer than its stale bytes. So its stores count
//! as made before the suspend. To keep that true after a jump in time, the server looks at the
//! timers before it executes a request.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use mcomp_net::boot_time;
use parking_lot::Mutex;

use crate::event;
use crate::home::programs::Programs;
use crate::program::{PageTable, Program};

/// Time for which a look is valid. A timer expires at least twice as long before its lease ends.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of timers of one process.
const TIMERS_MAX: usize = 1024;
/// Value of `next_poll` without timers.
const NEVER: u64 = u64::MAX;

pub(crate) struct Timers {
    programs: Arc<Programs>,
    /// Taken before the locks of programs.
    watched: Mutex<Vec<Watched>>,
    /// Milliseconds of [`boot_time`]. A thread that sees a time sees the protections of the look
    /// before it.
    next_poll: AtomicU64,
}

struct Watched {
    program: Arc<Program>,
    timers: Vec<(u64, OwnedFd)>,
    has_expired: bool,
}

impl Timers {
    pub(crate) fn new(programs: &Arc<Programs>) -> Timers {
        Timers {
            programs: Arc::clone(programs),
            watched: Mutex::default(),
            next_poll: NEVER.into(),
        }
    }

    /// Adds a timer of a program.
    pub(crate) fn watch(
        &self,
        program: &Arc<Program>,
        timer_id: u64,
        timer: OwnedFd,
    ) -> io::Result<()> {
        let mut watched = self.watched.lock();
        let at = watched
            .iter()
            .position(|one| Arc::ptr_eq(&one.program, program))
            .unwrap_or_else(|| {
                watched.push(Watched {
                    program: Arc::clone(program),
                    timers: Vec::new(),
                    has_expired: false,
                });
                watched.len() - 1
            });
        if watched[at].timers.len() >= TIMERS_MAX {
            return Err(io::Error::other(format!(
                "a program has more than {TIMERS_MAX} timers"
            )));
        }
        watched[at].timers.push((timer_id, timer));
        self.poll(&mut watched);
        Ok(())
    }

    /// Removes one timer of a program, or all.
    pub(crate) fn forget(&self, program: &Arc<Program>, timer_id: Option<u64>) {
        let mut watched = self.watched.lock();
        if let Some(one) = watched
            .iter_mut()
            .find(|one| Arc::ptr_eq(&one.program, program))
        {
            one.timers
                .retain(|(own, _)| timer_id.is_some_and(|timer_id| timer_id != *own));
            self.poll(&mut watched);
        }
    }

    /// Whether a program was in doubt at the last look. A later look sees all mappings that are
    /// known now.
    pub(crate) fn has_expired(&self, program: &Arc<Program>) -> bool {
        self.watched
            .lock()
            .iter()
            .any(|one| Arc::ptr_eq(&one.program, program) && one.has_expired)
    }

    /// Looks at the timers, unless that was done a moment ago.
    #[inline]
    pub(crate) fn check(&self) {
        if self.next_poll.load(Acquire) != NEVER {
            self.poll_if_due();
        }
    }

    #[cold]
    fn poll_if_due(&self) {
        let is_due = || boot_time().as_millis() as u64 >= self.next_poll.load(Acquire);
        // The wait has a bound, because a program with a locked address space delays the thread
        // that protects it.
        if is_due()
            && let Some(mut watched) = self.watched.try_lock_for(POLL_INTERVAL)
            && is_due()
        {
            self.poll(&mut watched);
        }
    }

    fn poll(&self, watched: &mut Vec<Watched>) {
        let next_poll = (boot_time() + POLL_INTERVAL).as_millis() as u64;
        for Watched {
            program,
            timers,
            has_expired,
        } in watched.iter_mut()
        {
            let has_overrun = timers.iter().any(|(_, timer)| event::is_readable(timer));
            if *has_expired == has_overrun {
                continue;
            }
            *has_expired = has_overrun;
            *program.has_overrun.lock() = has_overrun;
            if has_overrun {
                let is_own = |mapping: &PageTable| Arc::ptr_eq(&mapping.program, program);
                for mapping in self.programs.mappings(is_own) {
                    mapping.protect(&mapping.blocks);
                }
            }
        }
        watched.retain(|one| !one.timers.is_empty());
        self.next_poll
            .store(if watched.is_empty() { NEVER } else { next_poll }, Release);
    }
}
