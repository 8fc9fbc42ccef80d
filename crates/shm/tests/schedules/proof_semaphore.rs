//! Semaphores: one owner at a time, which sees all changes of earlier owners, and no lost wake.
//! After a lost wake a thread would sleep for ever, which shuttle reports as a deadlock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32 as Plain, Ordering::SeqCst};

use crate::explore;
use crate::machine::start;
use crate::semaphore;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::atomic::{AtomicU32, AtomicU64};

struct Shared {
    semaphore: AtomicU32,
    inside: Plain,
    /// Changed with relaxed accesses, so that only the semaphore orders them.
    guarded: AtomicU64,
}

fn threads_compete(count: u64) {
    let shared = Arc::new(Shared {
        semaphore: AtomicU32::shared("sem", 0, 0),
        inside: Plain::new(0),
        guarded: AtomicU64::shared("guarded", 0, 0),
    });
    let take = |shared: Arc<Shared>| {
        let guard = semaphore::lock(&shared.semaphore);
        assert_eq!(shared.inside.fetch_add(1, SeqCst), 0, "two owners");
        shared
            .guarded
            .store(shared.guarded.load(Relaxed) + 1, Relaxed);
        shared.inside.fetch_sub(1, SeqCst);
        drop(guard);
    };
    let started: Vec<_> = (1..count)
        .map(|_| {
            let shared = Arc::clone(&shared);
            start(move || take(shared))
        })
        .collect();
    take(Arc::clone(&shared));
    for thread in started {
        thread.join();
    }
    assert_eq!(
        shared.guarded.load(Relaxed),
        count,
        "an owner has missed a change of an earlier one"
    );
    assert_eq!(shared.semaphore.load(Relaxed), 0);
}

pub(crate) fn two_threads_compete() {
    threads_compete(2);
}

pub(crate) fn three_threads_compete() {
    threads_compete(3);
}

#[test]
fn two_threads_take_turns() {
    explore::all(4, two_threads_compete);
}

#[test]
fn three_threads_take_turns() {
    explore::all(3, three_threads_compete);
    explore::random(20_000, three_threads_compete);
}
