//! pthread read-write locks that work across machines, for locks located in a shared object.
//! Readers are preferred over writers, which is also glibc's default.

use std::ffi::c_int;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use libc::{CLOCK_REALTIME, clockid_t};

use crate::shared::TAG_BITS;
use crate::sync::wait::{SyncPtr, THREAD_BITS, Time, Timeout, Wait, owner};

/// Marks the lock as write-locked. This is the top bit, above the bits that identify the [`owner`].
const WRITER: u64 = 1 << (TAG_BITS + THREAD_BITS);

/// The first word of a `pthread_rwlock_t`, which glibc initializes to 0. It holds either the number
/// of readers, or [`WRITER`] combined with the writer's identity.
#[repr(C)]
struct RwLock(AtomicU64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

replace! {
    fn [pthread_rwlock_rdlock](lock: SyncPtr<RwLock>) -> c_int =
        |real| lock.enter(Access::Read, || Timeout::Never).unwrap_or_else(real);
    fn [pthread_rwlock_wrlock](lock: SyncPtr<RwLock>) -> c_int =
        |real| lock.enter(Access::Write, || Timeout::Never).unwrap_or_else(real);
    fn [pthread_rwlock_tryrdlock](lock: SyncPtr<RwLock>) -> c_int =
        |real| lock.enter(Access::Read, || Timeout::Now).unwrap_or_else(real);
    fn [pthread_rwlock_trywrlock](lock: SyncPtr<RwLock>) -> c_int =
        |real| lock.enter(Access::Write, || Timeout::Now).unwrap_or_else(real);
    fn [pthread_rwlock_timedrdlock](lock: SyncPtr<RwLock>, time: Time) -> c_int =
        |real| lock.enter(Access::Read, || time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [pthread_rwlock_timedwrlock](lock: SyncPtr<RwLock>, time: Time) -> c_int =
        |real| lock.enter(Access::Write, || time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [pthread_rwlock_clockrdlock](lock: SyncPtr<RwLock>, clock: clockid_t, time: Time) -> c_int =
        |real| lock.enter(Access::Read, || time.on(clock)).unwrap_or_else(real);
    fn [pthread_rwlock_clockwrlock](lock: SyncPtr<RwLock>, clock: clockid_t, time: Time) -> c_int =
        |real| lock.enter(Access::Write, || time.on(clock)).unwrap_or_else(real);
    fn [pthread_rwlock_unlock](lock: SyncPtr<RwLock>) -> c_int =
        |real| lock.if_shared(|lock, _| lock.leave()).unwrap_or_else(real);
}

impl SyncPtr<RwLock> {
    #[inline]
    fn enter(self, access: Access, timeout: impl FnOnce() -> Timeout) -> Option<c_int> {
        self.if_shared(|RwLock(state), view| {
            let me = WRITER | owner(view);
            let timeout = timeout();
            if state.load(Relaxed) == me && !matches!(timeout, Timeout::Now) {
                return libc::EDEADLK;
            }
            let next = |state: u64| match access {
                Access::Read => (state & WRITER == 0).then_some(state + 1),
                Access::Write => (state == 0).then_some(me),
            };
            Wait::new(timeout).until(|| state.try_update(Acquire, Relaxed, next).is_ok())
        })
    }
}

impl RwLock {
    fn leave(&self) -> c_int {
        let next = |state: u64| {
            if state & WRITER == 0 {
                state.checked_sub(1)
            } else {
                Some(0)
            }
        };
        self.0
            .try_update(Release, Relaxed, next)
            .map_or(libc::EPERM, |_| 0)
    }
}
