//! An allocator that pauses one thread at each of its allocations. So a test can fork in the middle
//! of a call, while that thread holds its locks.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

#[global_allocator]
static ALLOCATOR: Pausing = Pausing;

static IS_ON: AtomicBool = AtomicBool::new(false);
static IS_PAUSED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_CHOSEN: Cell<bool> = const { Cell::new(false) };
}

struct Pausing;

/// Runs `work` in a new thread. Calls `meanwhile` in each pause of that thread, also while the
/// thread ends.
///
/// Returns the number of pauses, or the first error. Only one test of a binary may call this.
pub(crate) fn at_each_allocation(
    work: impl FnOnce() + Send,
    mut meanwhile: impl FnMut() -> Result<(), String>,
) -> Result<u32, String> {
    IS_ON.store(true, SeqCst);
    thread::scope(|scope| {
        let _on = TurnOffOnDrop;
        let chosen = thread::Builder::new()
            .name("paused".to_owned())
            .spawn_scoped(scope, || {
                IS_CHOSEN.set(true);
                work();
            });
        // Only a join waits for the very end of a thread.
        let joiner = scope.spawn(|| chosen.unwrap().join().unwrap());
        let mut pauses = 0;
        while !joiner.is_finished() {
            if IS_PAUSED.load(SeqCst) {
                pauses += 1;
                meanwhile().map_err(|error| format!("in pause {pauses}: {error}"))?;
                IS_PAUSED.store(false, SeqCst);
            }
            thread::yield_now();
        }
        Ok(pauses)
    })
}

struct TurnOffOnDrop;

impl Drop for TurnOffOnDrop {
    fn drop(&mut self) {
        IS_ON.store(false, SeqCst);
    }
}

fn pause() {
    if IS_CHOSEN.get() {
        IS_PAUSED.store(true, SeqCst);
        while IS_PAUSED.load(SeqCst) && IS_ON.load(SeqCst) {
            thread::yield_now();
        }
    }
}

// SAFETY: the allocator of the system does the work, and `pause` does not allocate.
unsafe impl GlobalAlloc for Pausing {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        pause();
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        pause();
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(memory, layout) }
    }
}
