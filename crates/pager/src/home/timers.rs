//! Protects this server's memory from programs that may have read stale data from another server.
//!
//! A program can map this server's segment in place, and also map remote memory through
//! `mcomp pager`. If that pager overruns a lease, the program may read stale bytes and store values
//! that it computed from them. The pager can hold back stores to its own cache, but it never sees
//! stores to our segment. The program therefore sends us the pager's lease timer. While that timer
//! is expired, we write-protect the program's pages and leave its page faults waiting.
//!
//! Stores that the program makes before we notice are harmless as long as it has seen nothing newer
//! than the stale bytes, because they can be ordered before the pause that caused the overrun. To
//! keep that true even if the clock has just jumped, the server checks the timers before it
//! executes a request.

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

/// How long the result of polling the lease timers stays valid. A timer expires at least twice this
/// long before its lease does, so we still notice in time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of lease timers that one process can ask us to watch.
const TIMERS_MAX: usize = 1024;
/// The value of `next_poll` while there are no timers to watch.
const NEVER: u64 = u64::MAX;

pub(crate) struct Timers {
    programs: Arc<Programs>,
    /// The programs whose lease timers we watch. Lock this before any lock in `Programs` or
    /// `Program`.
    watched: Mutex<Vec<Watched>>,
    /// When to poll the timers next, in milliseconds of [`boot_time`]. We use release and acquire
    /// ordering, so a thread that reads this value also sees the write protection that the
    /// preceding poll applied.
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

    /// Starts watching a lease timer that a program has sent us, and polls it immediately.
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

    /// Stops watching one of a program's lease timers, or all of them if `timer_id` is `None`.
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

    /// Whether any of the program's lease timers had expired at the last poll. If not, the poll
    /// that detects a later expiry will write-protect every mapping that is registered by now.
    pub(crate) fn has_expired(&self, program: &Arc<Program>) -> bool {
        self.watched
            .lock()
            .iter()
            .any(|one| Arc::ptr_eq(&one.program, program) && one.has_expired)
    }

    /// Polls the lease timers, unless we did so very recently. If there are no timers, this costs a
    /// single atomic load.
    #[inline]
    pub(crate) fn check(&self) {
        if self.next_poll.load(Acquire) != NEVER {
            self.poll_if_due();
        }
    }

    #[cold]
    fn poll_if_due(&self) {
        let is_due = || boot_time().as_millis() as u64 >= self.next_poll.load(Acquire);
        // Don't wait for the lock indefinitely. Its holder could be stuck write-protecting a
        // program whose address space is locked.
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
            // Write-protect the program's mappings when a timer has just expired. When the timer is
            // rearmed, page faults restore write access on demand.
            if has_overrun {
                let is_own = |mapping: &PageTable| Arc::ptr_eq(&mapping.program, program);
                for mapping in self.programs.mappings(is_own) {
                    mapping.protect_or_revoke();
                }
            }
        }
        watched.retain(|one| !one.timers.is_empty());
        self.next_poll
            .store(if watched.is_empty() { NEVER } else { next_poll }, Release);
    }
}
