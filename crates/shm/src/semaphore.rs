//! Semaphores of blocks and redo slots: futex words in the segment.
//!
//! The word is 0 when free. Otherwise bits 0 to 29 are the thread id of the owner, which a debugger
//! shows, and bit 31 says that threads may sleep on the word. An uncontended lock costs one
//! compare-and-swap, an unlock one swap.
//!
//! - **Death.** Only threads of the server take semaphores. A panic releases the semaphore, and a
//!   fatal signal ends all threads of the process. The next server then clears every semaphore
//!   (`recovery`), so none stays locked.
//! - **Order.** The unlock is a release store and the lock an acquire operation: each owner sees
//!   all changes of earlier owners.
//! - **Limits.** Semaphores are neither fair nor recursive: a thread that locks one twice waits for
//!   itself. A thread that holds the semaphore of a block does not wait for another one.

use crate::sync::atomic::AtomicU32;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{self, THREAD_ID, thread_id};

/// Set while threads may sleep on the word.
const WAITERS: u32 = 0x8000_0000;

/// A locked semaphore. Dropping it, also during a panic, unlocks the semaphore.
pub(crate) struct SemaphoreGuard<'a> {
    word: &'a AtomicU32,
}

/// Locks the semaphore, and sleeps as long as another thread holds it.
#[inline]
pub(crate) fn lock(word: &AtomicU32) -> SemaphoreGuard<'_> {
    let me = thread_id();
    if word.compare_exchange(0, me, Acquire, Relaxed).is_err() {
        lock_contended(word, me);
    }
    SemaphoreGuard { word }
}

/// Locks the semaphore if it is free.
#[inline]
pub(crate) fn try_lock(word: &AtomicU32) -> Option<SemaphoreGuard<'_>> {
    word.compare_exchange(0, thread_id(), Acquire, Relaxed)
        .is_ok()
        .then(|| SemaphoreGuard { word })
}

impl Drop for SemaphoreGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.word.swap(0, Release) & WAITERS != 0 {
            sync::futex_wake_one(self.word);
        }
    }
}

#[cold]
fn lock_contended(word: &AtomicU32, me: u32) {
    loop {
        let seen = word.load(Relaxed);
        debug_assert_ne!(
            seen & THREAD_ID,
            me,
            "the thread already holds this semaphore"
        );
        if seen == 0 {
            // The unlock cleared WAITERS and woke one thread. More may sleep, so the next unlock
            // must wake one as well.
            if word
                .compare_exchange(0, me | WAITERS, Acquire, Relaxed)
                .is_ok()
            {
                return;
            }
            continue;
        }
        let contended = seen | WAITERS;
        if seen == contended
            || word
                .compare_exchange(seen, contended, Relaxed, Relaxed)
                .is_ok()
        {
            sync::futex_wait(word, contended);
        }
    }
}
