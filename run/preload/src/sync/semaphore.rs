//! POSIX semaphores that work across machines, for semaphores located in a shared object.

use std::ffi::c_int;
use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use libc::{CLOCK_REALTIME, clockid_t};
use rustix::io::Errno;

use crate::failure::fail;
use crate::sync::wait::{SyncPtr, Time, Timeout, Wait, allow_cancellation};

/// The counter of a `sem_t`. glibc keeps it at the same offset, so we don't need to replace
/// sem_init(3) or sem_getvalue(3).
#[repr(C)]
struct Semaphore(AtomicI32);

replace! {
    fn [sem_wait](semaphore: SyncPtr<Semaphore>) -> c_int =
        |real| semaphore.acquire(|| Timeout::Never).unwrap_or_else(real);
    fn [sem_trywait](semaphore: SyncPtr<Semaphore>) -> c_int =
        |real| semaphore.acquire(|| Timeout::Now).unwrap_or_else(real);
    fn [sem_timedwait](semaphore: SyncPtr<Semaphore>, time: Time) -> c_int =
        |real| semaphore.acquire(|| time.on(CLOCK_REALTIME)).unwrap_or_else(real);
    fn [sem_clockwait](semaphore: SyncPtr<Semaphore>, clock: clockid_t, time: Time) -> c_int =
        |real| semaphore.acquire(|| time.on(clock)).unwrap_or_else(real);
    fn [sem_post](semaphore: SyncPtr<Semaphore>) -> c_int =
        |real| semaphore.if_shared(|semaphore, _| semaphore.post()).unwrap_or_else(real);
}

impl SyncPtr<Semaphore> {
    #[inline]
    fn acquire(self, timeout: impl FnOnce() -> Timeout) -> Option<c_int> {
        self.if_shared(|semaphore, _| match semaphore.acquire(timeout()) {
            Ok(()) => 0,
            Err(libc::EBUSY) => fail(Errno::AGAIN),
            Err(code) => fail(Errno::from_raw_os_error(code)),
        })
    }
}

impl Semaphore {
    fn acquire(&self, timeout: Timeout) -> Result<(), c_int> {
        Wait::new(timeout).until_interrupted(|_, cleanup| {
            if !matches!(timeout, Timeout::Now) {
                allow_cancellation(cleanup);
            }
            self.0
                .try_update(Acquire, Relaxed, |value| (value > 0).then(|| value - 1))
                .is_ok()
        })
    }

    fn post(&self) -> c_int {
        self.0
            .try_update(Release, Relaxed, |value| value.checked_add(1))
            .map_or_else(|_| fail(Errno::OVERFLOW), |_| 0)
    }
}
