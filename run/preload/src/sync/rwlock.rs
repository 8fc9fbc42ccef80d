//! pthread read-write locks that work across machines, for locks located in a shared object.
//! Readers are preferred over writers, which is also glibc's default.

use std::ffi::c_int;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use libc::{CLOCK_REALTIME, clockid_t};

use crate::shared::TAG_BITS;
use crate::sync::wait::{Limit, Object, THREAD_BITS, Time, Wait, owner};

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
    fn [pthread_rwlock_rdlock](lock: Object<RwLock>) -> c_int =
        |real| lock.enter(Access::Read, || Limit::Never).unwrap_or_else(real);
    fn [pthread_rwlock_wrlock](lock: Object<RwLock>) -> c_int =
        |real| lock.enter(Access::Write, || Limit::Never).unwrap_or_else(real);
    fn [pthread_rwlock_tryrdlock](lock: Object<RwLock>) -> c_int =
        |real| lock.enter(Access::Read, || Limit::Now).unwrap_or_else(real);
    fn [pthread_rwlock_trywrlock](lock: Object<RwLock>) -> c_int =
        |real| lock.enter(Access::Write, || Limit::Now).unwrap_or_else(real);
    fn [pthread_rwlock_timedrdlock](lock: Object<RwLock>, time: Time) -> c_int =
        |real| lock.enter(Access::Read, || time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [pthread_rwlock_timedwrlock](lock: Object<RwLock>, time: Time) -> c_int =
        |real| lock.enter(Access::Write, || time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [pthread_rwlock_clockrdlock](lock: Object<RwLock>, clock: clockid_t, time: Time) -> c_int =
        |real| lock.enter(Access::Read, || time.on(clock)).unwrap_or_else(real);
    fn [pthread_rwlock_clockwrlock](lock: Object<RwLock>, clock: clockid_t, time: Time) -> c_int =
        |real| lock.enter(Access::Write, || time.on(clock)).unwrap_or_else(real);
    fn [pthread_rwlock_unlock](lock: Object<RwLock>) -> c_int =
        |real| lock.if_shared(|lock, _| lock.leave()).unwrap_or_else(real);
}

impl Object<RwLock> {
    #[inline]
    fn enter(self, access: Access, limit: impl FnOnce() -> Limit) -> Option<c_int> {
        self.if_shared(|RwLock(state), view| {
            let me = WRITER | owner(view);
            let limit = limit();
            if state.load(Relaxed) == me && !matches!(limit, Limit::Now) {
                return libc::EDEADLK;
            }
            let next = |state: u64| match access {
                Access::Read => (state & WRITER == 0).then_some(state + 1),
                Access::Write => (state == 0).then_some(me),
            };
            Wait::new(limit).until(|| state.fetch_update(Acquire, Relaxed, next).is_ok())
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
            .fetch_update(Release, Relaxed, next)
            .map_or(libc::EPERM, |_| 0)
    }
}
