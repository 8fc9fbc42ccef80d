//! Condition variables that lie in shared memory, or whose mutex does.
//!
//! A waiter waits until the number of signals changes. So a signal wakes all waiters, which POSIX allows.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU32};

use libc::{CLOCK_MONOTONIC, CLOCK_REALTIME, clockid_t, pthread_cond_t, pthread_mutex_t, timespec};

use crate::views;
use crate::wait::{Limit, Object, Time, Wait, allow_cancellation};

const BYTES: usize = size_of::<pthread_cond_t>();
/// Time for which the end of a variable waits for the waiters that were woken. A waiter that was killed never leaves.
const LEAVE_TIME: timespec = timespec { tv_sec: 1, tv_nsec: 0 };
/// Time for which the waiter of a local variable sleeps. It cannot see signals, so each of its wakes is spurious.
const LOCAL_WAIT: std::time::Duration = std::time::Duration::from_millis(2);

/// A `pthread_cond_t`. glibc initializes it, and the first two fields begin as zeros.
#[repr(C)]
struct Condition {
    signals: AtomicU32,
    waiters: AtomicU32,
    attributes: [AtomicU8; BYTES - 8],
}

replace! {
    fn [pthread_cond_wait](condition: Object<Condition>, mutex: *mut pthread_mutex_t) -> c_int =
        |real| condition.wait(mutex, |_| Limit::Never).unwrap_or_else(real);
    fn [pthread_cond_timedwait](condition: Object<Condition>, mutex: *mut pthread_mutex_t, time: Time) -> c_int =
        |real| condition.wait(mutex, |condition| time.on(condition.clock())).unwrap_or_else(real);
    fn [pthread_cond_clockwait](condition: Object<Condition>, mutex: *mut pthread_mutex_t, clock: clockid_t, time: Time) -> c_int =
        |real| condition.wait(mutex, |_| time.on(clock)).unwrap_or_else(real);
    fn [pthread_cond_signal, pthread_cond_broadcast](condition: Object<Condition>) -> c_int =
        |real| condition.if_shared(|condition, _| condition.signal()).unwrap_or_else(real);
    fn [pthread_cond_destroy](condition: Object<Condition>) -> c_int =
        |real| condition.if_shared(|condition, _| condition.destroy()).unwrap_or_else(real);
}

impl Object<Condition> {
    #[inline]
    fn wait(self, mutex: *mut pthread_mutex_t, limit: impl FnOnce(&Condition) -> Limit) -> Option<c_int> {
        let is_shared = views::at(self.0).is_some();
        (is_shared || views::at(mutex).is_some()).then(|| {
            // SAFETY: the caller has passed a variable and its mutex.
            unsafe { (*self.0).wait(is_shared, mutex, Wait::new(limit(&*self.0))) }
        })
    }
}

impl Condition {
    /// # Safety
    /// `mutex` leads to a mutex.
    unsafe fn wait(&self, is_shared: bool, mutex: *mut pthread_mutex_t, mut wait: Wait) -> c_int {
        if wait.left() == Err(libc::EINVAL) {
            return libc::EINVAL;
        }
        let seen = is_shared.then(|| self.enter());
        let leave = || _ = seen.map(|_| self.waiters.fetch_update(SeqCst, SeqCst, |count| count.checked_sub(1)));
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
        let result = loop {
            allow_cancellation(&|| _ = resume());
            if seen.map_or_else(|| wait.elapsed() >= LOCAL_WAIT, |seen| self.is_signalled_since(seen)) {
                break 0;
            }
            if let Err(code) = wait.sleep() {
                break code;
            }
        };
        Some(resume()).filter(|locked| *locked != 0).unwrap_or(result)
    }

    /// Counts a waiter, and returns the number of signals.
    fn enter(&self) -> u32 {
        self.waiters.fetch_add(1, SeqCst);
        self.signals.load(SeqCst)
    }

    /// Without waiters, the variable was initialized again while this one was stopped.
    fn is_signalled_since(&self, seen: u32) -> bool {
        self.signals.load(SeqCst) != seen || self.waiters.load(SeqCst) == 0
    }

    /// Without waiters there is no store, so the page does not move.
    fn signal(&self) -> c_int {
        if self.waiters.load(SeqCst) > 0 {
            self.signals.fetch_add(1, SeqCst);
        }
        0
    }

    /// The program may reuse the memory right after a broadcast and this call.
    fn destroy(&self) -> c_int {
        Wait::new(Limit::After(LEAVE_TIME)).until(|| self.waiters.load(SeqCst) == 0);
        0
    }

    /// The place of the clock differs between versions of glibc. So this compares with a new variable that has the monotonic one.
    fn clock(&self) -> clockid_t {
        let (mut attributes, mut monotonic) = (MaybeUninit::uninit(), MaybeUninit::<pthread_cond_t>::zeroed());
        // SAFETY: each call initializes its first argument, and any bytes are valid as bytes.
        let monotonic = unsafe {
            libc::pthread_condattr_init(attributes.as_mut_ptr());
            libc::pthread_condattr_setclock(attributes.as_mut_ptr(), CLOCK_MONOTONIC);
            libc::pthread_cond_init(monotonic.as_mut_ptr(), attributes.as_ptr());
            monotonic.as_ptr().cast::<[u8; BYTES]>().read()
        };
        let has_bit = self.attributes.iter().zip(&monotonic[8..]).any(|(own, bit)| own.load(Relaxed) & bit != 0);
        if has_bit { CLOCK_MONOTONIC } else { CLOCK_REALTIME }
    }
}
