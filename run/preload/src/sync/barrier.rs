//! pthread barriers that work across machines, for barriers located in a shared object.

use std::ffi::{c_int, c_uint, c_void};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use crate::sync::wait::{SyncPtr, Timeout, Wait};

/// Our layout for a `pthread_barrier_t`. `arrived` and `left` are never reset, but keep counting
/// across all rounds.
#[repr(C)]
struct Barrier {
    parties: AtomicU64,
    arrived: AtomicU64,
    left: AtomicU64,
}

replace! {
    fn [pthread_barrier_init](
        barrier: SyncPtr<Barrier>, attributes: *const c_void, parties: c_uint
    ) -> c_int =
        |real| barrier.if_shared(|barrier, _| barrier.initialize(parties)).unwrap_or_else(real);
    fn [pthread_barrier_wait](barrier: SyncPtr<Barrier>) -> c_int =
        |real| barrier.if_shared(|barrier, _| barrier.wait()).unwrap_or_else(real);
    fn [pthread_barrier_destroy](barrier: SyncPtr<Barrier>) -> c_int =
        |real| barrier.if_shared(|barrier, _| barrier.destroy()).unwrap_or_else(real);
}

impl Barrier {
    fn initialize(&self, parties: c_uint) -> c_int {
        if parties == 0 {
            return libc::EINVAL;
        }
        self.arrived.store(0, SeqCst);
        self.left.store(0, SeqCst);
        self.parties.store(parties.into(), SeqCst);
        0
    }

    fn wait(&self) -> c_int {
        // Write before we read. That way we fetch the page once, with write access, instead of
        // fetching it read-only and then upgrading.
        let number = self.arrived.fetch_add(1, SeqCst) + 1;
        let Some(full) = number.checked_next_multiple_of(self.parties.load(SeqCst)) else {
            return libc::EINVAL;
        };
        Wait::new(Timeout::Never).until(|| self.arrived.load(SeqCst) >= full);
        self.left.fetch_add(1, SeqCst);
        if number == full {
            libc::PTHREAD_BARRIER_SERIAL_THREAD
        } else {
            0
        }
    }

    /// Destroys the barrier. The program can reuse the memory afterwards, so like glibc, we first
    /// wait until all threads of the last round have left.
    fn destroy(&self) -> c_int {
        let arrived = self.arrived.load(SeqCst);
        if !arrived.is_multiple_of(self.parties.load(SeqCst)) {
            return libc::EBUSY;
        }
        Wait::new(Timeout::Never).until(|| self.left.load(SeqCst) >= arrived)
    }
}
