//! The locks that protect blocks, redo slots and streams. We call them semaphores; each is a
//! futex-based mutex in one word, which for blocks and slots is part of the segment.
//!
//! The word is 0 while the lock is free. Otherwise bits 0 to 29 hold the owner's thread ID, which
//! helps with debugging, and bit 31 says that other threads may be sleeping on it. Without
//! contention, locking costs one compare-and-swap and unlocking one swap.
//!
//! - **Crashes.** Only server threads take these locks. A panic releases the lock while unwinding,
//!   and a fatal signal kills all threads of the server. The next server then clears every lock
//!   during recovery, so none stays locked.
//! - **Ordering.** Unlocking is a release operation and locking an acquire operation, so each owner
//!   sees all changes by earlier owners.
//! - **Limits.** The locks are neither fair nor reentrant: a thread that takes one twice deadlocks.
//!   A thread that holds a block's lock never waits for another semaphore.

use crate::sync::atomic::AtomicU32;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{self, THREAD_ID, thread_id};

/// Set in the lock word while other threads may be sleeping on it.
const WAITERS: u32 = 0x8000_0000;

/// Holds a semaphore, and unlocks it when dropped, including during a panic.
pub(crate) struct SemaphoreGuard<'a> {
    word: &'a AtomicU32,
}

/// Locks the semaphore, sleeping for as long as another thread holds it.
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
            // The last unlock cleared WAITERS but woke only one thread. Others may still be asleep,
            // so set the bit again to make our own unlock wake the next one.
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
