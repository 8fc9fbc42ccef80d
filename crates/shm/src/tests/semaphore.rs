//! Semaphores with real threads and futexes.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use crate::semaphore::lock;
use crate::sync::thread_id;

#[test]
fn word_contains_the_owner_and_is_zero_after_the_unlock() {
    let word = AtomicU32::new(0);
    let guard = lock(&word);
    assert_eq!(word.load(Relaxed), thread_id());
    drop(guard);
    assert_eq!(word.load(Relaxed), 0);
}

#[test]
fn panic_unlocks_the_semaphore() {
    let word = AtomicU32::new(0);
    let panicked = std::panic::catch_unwind(|| {
        let _guard = lock(&word);
        panic!("on purpose");
    });
    assert!(panicked.is_err());
    assert_eq!(word.load(Relaxed), 0);
}

#[test]
fn only_one_thread_has_the_semaphore() {
    let word = AtomicU32::new(0);
    let counter = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..5_000 {
                    let _guard = lock(&word);
                    // Two accesses instead of an atomic increment: only the semaphore prevents lost
                    // counts.
                    let seen = counter.load(Relaxed);
                    counter.store(seen + 1, Relaxed);
                }
            });
        }
    });
    assert_eq!(counter.load(Relaxed), 40_000);
    assert_eq!(word.load(Relaxed), 0);
}
