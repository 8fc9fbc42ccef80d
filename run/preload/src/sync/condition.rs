//! Condition variables that lie in shared memory, or whose mutex does.
//!
//! The first waiter stores a random *round* in the variable, and all waiters wait until it is gone.
//! A signal clears it, so it wakes all waiters, which POSIX allows. A woken waiter stores nothing.
//! So the program may reuse or unmap the variable right after a broadcast, also while a waiter is
//! stopped.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU64};

use libc::{CLOCK_MONOTONIC, CLOCK_REALTIME, clockid_t, pthread_cond_t, pthread_mutex_t};

use crate::sync::wait::{Limit, Object, Time, Wait, allow_cancellation, owner};
use crate::views::{self, View};

const BYTES: usize = size_of::<pthread_cond_t>();
/// The low bits of [`Condition::state`], which count the waiters.
const WAITERS: u64 = (1 << 20) - 1;
/// Time for which the waiter of a local variable sleeps. It cannot see signals, so each of its
/// wakes is spurious.
const LOCAL_WAIT: std::time::Duration = std::time::Duration::from_millis(2);

/// A `pthread_cond_t`. glibc initializes it, and the first field begins as 0.
#[repr(C)]
struct Condition {
    /// The round and its waiters, or 0.
    state: AtomicU64,
    attributes: [AtomicU8; BYTES - 8],
}

replace! {
    fn [pthread_cond_wait](condition: Object<Condition>, mutex: *mut pthread_mutex_t) -> c_int =
        |real| condition.wait(mutex, |_| Limit::Never).unwrap_or_else(real);
    fn [pthread_cond_timedwait](
        condition: Object<Condition>, mutex: *mut pthread_mutex_t, time: Time
    ) -> c_int =
        |real| condition.wait(mutex, |condition| time.on(condition.clock())).unwrap_or_else(real);
    fn [pthread_cond_clockwait](
        condition: Object<Condition>, mutex: *mut pthread_mutex_t, clock: clockid_t, time: Time
    ) -> c_int = |real| condition.wait(mutex, |_| time.on(clock)).unwrap_or_else(real);
    fn [pthread_cond_signal, pthread_cond_broadcast](condition: Object<Condition>) -> c_int =
        |real| condition.if_shared(|condition, _| condition.signal()).unwrap_or_else(real);
    fn [pthread_cond_destroy](condition: Object<Condition>) -> c_int =
        |real| condition.if_shared(|_, _| 0).unwrap_or_else(real);
}

impl Object<Condition> {
    #[inline]
    fn wait(
        self,
        mutex: *mut pthread_mutex_t,
        limit: impl FnOnce(&Condition) -> Limit,
    ) -> Option<c_int> {
        if views::at(self.0).is_none() && views::at(mutex).is_none() {
            return None;
        }
        // SAFETY: the caller has passed a variable and its mutex.
        Some(unsafe { self.wait_shared(mutex, Wait::new(limit(&*self.0))) })
    }

    /// # Safety
    /// `mutex` leads to a mutex.
    unsafe fn wait_shared(self, mutex: *mut pthread_mutex_t, mut wait: Wait) -> c_int {
        if wait.left() == Err(libc::EINVAL) {
            return libc::EINVAL;
        }
        let round = self.if_shared(Condition::enter);
        let leave = || {
            if let Some(round) = round {
                self.if_still_shared(|condition| condition.leave(round));
            }
        };
        // SAFETY: the caller's promise.
        let unlocked = unsafe { libc::pthread_mutex_unlock(mutex) };
        if unlocked != 0 {
            leave();
            return unlocked;
        }
        let resume = || {
            leave();
            // SAFETY: as above.
            unsafe { libc::pthread_mutex_lock(mutex) }
        };
        let is_over = |round| self.if_still_shared(|condition| condition.has(round)) != Some(true);
        let result = loop {
            allow_cancellation(&|| {
                resume();
            });
            let is_woken = match round {
                Some(round) => is_over(round),
                None => wait.elapsed() >= LOCAL_WAIT,
            };
            if is_woken {
                break 0;
            }
            if let Err(code) = wait.sleep() {
                break code;
            }
        };
        match resume() {
            0 => result,
            lock_error => lock_error,
        }
    }

    fn if_still_shared<R>(self, work: impl FnOnce(&Condition) -> R) -> Option<R> {
        views::while_mapped(|| self.if_shared(|condition, _| work(condition)))
    }
}

impl Condition {
    /// Counts a waiter, and returns its round.
    fn enter(&self, view: &View) -> u64 {
        let random = getrandom::u64().unwrap_or_else(|_| owner(view).reverse_bits());
        let new_round = (random & !WAITERS) | (WAITERS + 1);
        let entered = |state: u64| {
            if state & WAITERS == 0 {
                new_round + 1
            } else {
                state.wrapping_add(1)
            }
        };
        let (Ok(before) | Err(before)) = self
            .state
            .fetch_update(SeqCst, SeqCst, |state| Some(entered(state)));
        entered(before) & !WAITERS
    }

    fn has(&self, round: u64) -> bool {
        self.state.load(SeqCst) & !WAITERS == round
    }

    /// Uncounts a waiter that has got no signal.
    fn leave(&self, round: u64) {
        let _ = self.state.fetch_update(SeqCst, SeqCst, |state| {
            (state & !WAITERS == round).then(|| state - 1)
        });
    }

    /// Without waiters there is no store, so the page does not move.
    fn signal(&self) -> c_int {
        if self.state.load(SeqCst) & WAITERS != 0 {
            self.state.store(0, SeqCst);
        }
        0
    }

    /// The place of the clock differs between versions of glibc. So this compares with a new
    /// variable that has the monotonic one.
    fn clock(&self) -> clockid_t {
        let mut attributes = MaybeUninit::uninit();
        let mut monotonic = MaybeUninit::<pthread_cond_t>::zeroed();
        // SAFETY: each call initializes its first argument, and any bytes are valid as bytes.
        let monotonic = unsafe {
            libc::pthread_condattr_init(attributes.as_mut_ptr());
            libc::pthread_condattr_setclock(attributes.as_mut_ptr(), CLOCK_MONOTONIC);
            libc::pthread_cond_init(monotonic.as_mut_ptr(), attributes.as_ptr());
            monotonic.as_ptr().cast::<[u8; BYTES]>().read()
        };
        let has_bit = self
            .attributes
            .iter()
            .zip(&monotonic[8..])
            .any(|(own, bit)| own.load(Relaxed) & bit != 0);
        if has_bit {
            CLOCK_MONOTONIC
        } else {
            CLOCK_REALTIME
        }
    }
}
