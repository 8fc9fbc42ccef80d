//! Atomics, the futex and thread ids, as the protocol of blocks and cuts uses them.
//!
//! The files of the protocol (`accumulate`, `block`, `change`, `client_read`, `cut`, `cut_read`,
//! `gate`, `recovery`, `semaphore`, `slot`) use the machine only through this module.
//! `tests/schedules` compiles these files a second time, with a model of the machine in place of
//! this module.

pub(crate) use std::hint::spin_loop;
pub(crate) use std::sync::atomic;
pub(crate) use std::thread::yield_now;

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};

use rustix::thread::futex::{self, Flags};

/// Tries of a reader without a lock. A running writer causes far fewer; a suspended one was
/// measured to cause 450,000.
pub(crate) const READ_TRIES: u32 = 300;

/// Tries of a reader of a cut that only spin. Later tries yield the core first.
pub(crate) const CUT_SPINS: u32 = 64;

/// Bits of a semaphore for the owner's thread id, as FUTEX_TID_MASK of the kernel.
pub(crate) const THREAD_ID: u32 = 0x3fff_ffff;

/// Sleeps while `word` is `seen`. It may return early, so the caller must look again.
///
/// The flags leave out PRIVATE, because the word is in shared memory.
pub(crate) fn futex_wait(word: &AtomicU32, seen: u32) {
    // Every result means the same: look again.
    let _ = futex::wait(word, Flags::empty(), seen, None);
}

/// Wakes one thread that sleeps on `word`.
#[cold]
pub(crate) fn futex_wake_one(word: &AtomicU32) {
    // It fails only for an unmapped address.
    let _ = futex::wake(word, Flags::empty(), 1);
}

/// Sleeps while `word` is `seen`. Every change must be followed by [`wake_all`], and must differ in
/// the low half.
#[cold]
pub(crate) fn wait_while(word: &AtomicU64, seen: u64) {
    while word.load(SeqCst) == seen {
        futex_wait(low_half(word), seen as u32);
    }
}

/// Wakes all threads in [`wait_while`].
pub(crate) fn wake_all(word: &AtomicU64) {
    let _ = futex::wake(low_half(word), Flags::empty(), i32::MAX as u32);
}

/// The futex of a word.
fn low_half(word: &AtomicU64) -> &AtomicU32 {
    // SAFETY: the low half of a little-endian word has the same address, and is aligned. Only the
    // kernel reads it.
    unsafe { AtomicU32::from_ptr(word.as_ptr().cast()) }
}

/// Kernel id of the calling thread. It is cached, because the system call costs more than a
/// semaphore.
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

/// Number of the calling thread: 0 for the first thread that calls this, then 1, 2, 3 …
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
