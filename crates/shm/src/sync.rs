//! The synchronisation primitives that the core of this crate uses: atomics, futexes and thread
//! IDs.
//!
//! The core modules (`accumulate`, `block`, `change`, `client_read`, `cut`, `cut_read`, `export`,
//! `gate`, `recovery`, `release`, `semaphore`, `slot` and `stream`) get these primitives only from
//! here. That lets `tests/schedules` compile them a second time against a simulated memory model,
//! which replaces this module.

pub(crate) use std::hint::spin_loop;
pub(crate) use std::sync::atomic;
pub(crate) use std::thread::yield_now;

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};

use rustix::thread::futex::{self, Flags};

/// How often a reader retries without a lock before it falls back to a slower path. A running
/// writer causes far fewer retries than this, whereas a descheduled writer was measured to cause
/// 450,000.
pub(crate) const READ_TRIES: u32 = 300;

/// How often a snapshot reader spins on a block that is being written, before it starts yielding
/// its core between attempts.
pub(crate) const CUT_SPINS: u32 = 64;

/// The bits of a lock word that hold the owner's thread ID. This matches the kernel's
/// FUTEX_TID_MASK.
pub(crate) const THREAD_ID: u32 = 0x3fff_ffff;

/// Sleeps if `word` still equals `seen`. Wakeups can be spurious, so the caller must recheck.
///
/// We don't pass the PRIVATE flag, because the word is in shared memory.
pub(crate) fn futex_wait(word: &AtomicU32, seen: u32) {
    // Whatever the result, the caller rechecks the word.
    let _ = futex::wait(word, Flags::empty(), seen, None);
}

/// Wakes one thread that sleeps on `word`.
#[cold]
pub(crate) fn futex_wake_one(word: &AtomicU32) {
    // This can only fail for an unmapped address.
    let _ = futex::wake(word, Flags::empty(), 1);
}

/// Sleeps for as long as `word` equals `seen`. Whoever changes the word must then call
/// [`wake_all`]. The new value must differ in its low 32 bits, because a futex compares only those.
#[cold]
pub(crate) fn wait_while(word: &AtomicU64, seen: u64) {
    while word.load(SeqCst) == seen {
        futex_wait(low_half(word), seen as u32);
    }
}

/// Wakes all threads that are sleeping on `word` in [`wait_while`].
pub(crate) fn wake_all(word: &AtomicU64) {
    let _ = futex::wake(low_half(word), Flags::empty(), i32::MAX as u32);
}

/// Returns the low 32 bits of `word`, for use as a futex.
fn low_half(word: &AtomicU64) -> &AtomicU32 {
    // SAFETY: on a little-endian machine, the low half has the same address as the word, and is
    // aligned. Only the kernel reads it through this reference.
    unsafe { AtomicU32::from_ptr(word.as_ptr().cast()) }
}

/// Returns the kernel's ID for the calling thread. We cache it, because the system call costs more
/// than taking a lock.
#[inline]
pub(crate) fn thread_id() -> u32 {
    thread_local!(static ID: Cell<u32> = const { Cell::new(0) });
    ID.with(|id| {
        if id.get() == 0 {
            let tid = rustix::thread::gettid().as_raw_nonzero().get();
            id.set(tid.unsigned_abs() & THREAD_ID);
        }
        id.get()
    })
}

/// Returns a small sequential index for the calling thread: 0 for the first thread that calls this,
/// 1 for the second, and so on.
#[inline]
pub(crate) fn thread_number() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    thread_local!(static MINE: Cell<Option<u32>> = const { Cell::new(None) });
    MINE.with(|mine| {
        if let Some(number) = mine.get() {
            return number;
        }
        let number = NEXT.fetch_add(1, Relaxed);
        mine.set(Some(number));
        number
    })
}
