//! Condition variables that work across machines. We take over if the variable or its mutex is
//! located in a shared object.
//!
//! The first waiter stores a random *round* ID in the variable, and all waiters poll until that ID
//! is gone. Signalling clears it and therefore wakes all waiters, which POSIX allows. A waiter that
//! was woken doesn't write to the variable. So the program can reuse or unmap the variable right
//! after a broadcast, even if some waiter is paused and hasn't noticed yet.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU64};

use libc::{CLOCK_MONOTONIC, CLOCK_REALTIME, clockid_t, pthread_cond_t, pthread_mutex_t};

use crate::sync::wait::{SyncPtr, Time, Timeout, Wait, allow_cancellation, owner};
use crate::views::{self, View};

const BYTES: usize = size_of::<pthread_cond_t>();
/// Mask for the low bits of [`Condition::state`], which count the waiters.
const WAITERS: u64 = (1 << 20) - 1;
/// How long a thread waits on a process-local condition variable whose mutex is in a shared object.
/// We can't observe signals on such a variable, so the wait always ends with a spurious wakeup
/// after this time.
const LOCAL_WAIT: std::time::Duration = std::time::Duration::from_millis(2);

/// Our layout for a `pthread_cond_t`. glibc still initializes the variable, which sets `state`
/// to 0.
#[repr(C)]
struct Condition {
    /// The random ID of the current round of waiters in the high bits, and their count in the low
    /// bits. Signalling resets it to 0.
    state: AtomicU64,
    attributes: [AtomicU8; BYTES - 8],
}

replace! {
    fn [pthread_cond_wait](condition: SyncPtr<Condition>, mutex: *mut pthread_mutex_t) -> c_int =
        |real| condition.wait(mutex, |_| Timeout::Never).unwrap_or_else(real);
    fn [pthread_cond_timedwait](
        condition: SyncPtr<Condition>, mutex: *mut pthread_mutex_t, time: Time
    ) -> c_int =
        |real| condition.wait(mutex, |condition| time.on(condition.clock())).unwrap_or_else(real);
    fn [pthread_cond_clockwait](
        condition: SyncPtr<Condition>, mutex: *mut pthread_mutex_t, clock: clockid_t, time: Time
    ) -> c_int = |real| condition.wait(mutex, |_| time.on(clock)).unwrap_or_else(real);
    fn [pthread_cond_signal, pthread_cond_broadcast](condition: SyncPtr<Condition>) -> c_int =
        |real| condition.if_shared(|condition, _| condition.signal()).unwrap_or_else(real);
    fn [pthread_cond_destroy](condition: SyncPtr<Condition>) -> c_int =
        |real| condition.if_shared(|_, _| 0).unwrap_or_else(real);
}

impl SyncPtr<Condition> {
    #[inline]
    fn wait(
        self,
        mutex: *mut pthread_mutex_t,
        timeout: impl FnOnce(&Condition) -> Timeout,
    ) -> Option<c_int> {
        if views::at(self.0).is_none() && views::at(mutex).is_none() {
            return None;
        }
        // SAFETY: the program passed valid pointers to a condition variable and its mutex.
        Some(unsafe { self.wait_shared(mutex, Wait::new(timeout(&*self.0))) })
    }

    /// Unlocks the mutex, polls until the variable is signalled or the wait times out, and locks
    /// the mutex again.
    ///
    /// # Safety
    /// `mutex` must point to a valid mutex.
    unsafe fn wait_shared(self, mutex: *mut pthread_mutex_t, mut wait: Wait) -> c_int {
        if wait.left() == Err(libc::EINVAL) {
            return libc::EINVAL;
        }
        let round = self.if_shared(Condition::enter);
        // SAFETY: the caller guarantees that `mutex` is valid.
        let unlocked = unsafe { libc::pthread_mutex_unlock(mutex) };
        if unlocked != 0 {
            self.leave(round);
            return unlocked;
        }
        let relock = || {
            self.leave(round);
            // SAFETY: the caller guarantees that `mutex` is valid.
            unsafe { libc::pthread_mutex_lock(mutex) }
        };
        let result = loop {
            // POSIX requires a cancelled thread to hold the mutex when its cleanup handlers run.
            allow_cancellation(&|| {
                relock();
            });
            if self.is_woken(round, &wait) {
                break 0;
            }
            if let Err(code) = wait.sleep() {
                break code;
            }
        };
        match relock() {
            0 => result,
            lock_error => lock_error,
        }
    }

    /// Whether the wait is over, because a signal has ended `round` or the variable was unmapped.
    /// A process-local variable has no round, and wakes up spuriously after [`LOCAL_WAIT`].
    fn is_woken(self, round: Option<u64>, wait: &Wait) -> bool {
        match round {
            Some(round) => {
                self.if_still_shared(|condition| condition.is_current(round)) != Some(true)
            }
            None => wait.elapsed() >= LOCAL_WAIT,
        }
    }

    /// Unregisters this waiter, if it has joined a round and the variable is still mapped.
    fn leave(self, round: Option<u64>) {
        if let Some(round) = round {
            self.if_still_shared(|condition| condition.leave(round));
        }
    }

    /// Runs `work` unless the condition variable has been unmapped, and keeps it mapped in the
    /// meantime.
    fn if_still_shared<R>(self, work: impl FnOnce(&Condition) -> R) -> Option<R> {
        views::while_mapped(|| self.if_shared(|condition, _| work(condition)))
    }
}

impl Condition {
    /// Registers a waiter, and returns the round ID that it must watch. If nobody is waiting yet,
    /// we pick a new random ID, which later waiters share until the next signal.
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
            .try_update(SeqCst, SeqCst, |state| Some(entered(state)));
        entered(before) & !WAITERS
    }

    fn is_current(&self, round: u64) -> bool {
        self.state.load(SeqCst) & !WAITERS == round
    }

    /// Unregisters a waiter that stops waiting without having been signalled. Does nothing if a
    /// signal has already ended its round.
    fn leave(&self, round: u64) {
        let _ = self.state.try_update(SeqCst, SeqCst, |state| {
            (state & !WAITERS == round).then(|| state - 1)
        });
    }

    /// Wakes all waiters. If there are none, we skip the store, so that the page isn't invalidated
    /// on other machines.
    fn signal(&self) -> c_int {
        if self.state.load(SeqCst) & WAITERS != 0 {
            self.state.store(0, SeqCst);
        }
        0
    }

    /// Returns the clock that this condition variable was initialized with. The bit that records it
    /// differs between glibc versions, so we locate it by initializing a scratch variable with
    /// `CLOCK_MONOTONIC`.
    fn clock(&self) -> clockid_t {
        let mut attributes = MaybeUninit::uninit();
        let mut monotonic = MaybeUninit::<pthread_cond_t>::zeroed();
        // SAFETY: `attributes` and `monotonic` are initialized before they are read, and any bit
        // pattern is a valid byte array.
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
