//! Replacement for `src/shadow.rs`: pages in the model's memory. No thread may save a block after
//! the end of the cut, because it would allocate the page again.

use std::cell::Cell;
use std::sync::MutexGuard;

use crate::copy;
use crate::error::ShmError;
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::fence;

thread_local!(static IS_ALLOCATED: Cell<bool> = const { Cell::new(false) });

thread_local!(static IS_FULL: Cell<bool> = const { Cell::new(false) });

thread_local!(pub(crate) static WRITERS_YIELD: Cell<bool> = const { Cell::new(false) });

/// Resets the area for a new execution.
pub(crate) fn clear() {
    IS_ALLOCATED.set(false);
    IS_FULL.set(false);
    WRITERS_YIELD.set(false);
}

/// From now on there is no memory for shadow pages.
pub(crate) fn fill() {
    IS_FULL.set(true);
}

/// A write to a freed page would allocate it again.
pub(crate) fn assert_allocated() {
    assert!(IS_ALLOCATED.get(), "a writer has used a freed shadow page");
}

pub(crate) struct Shadow {
    pub(crate) is_in_use: bool,
}

impl Segment {
    /// The kernel copies words in any order.
    #[track_caller]
    pub(crate) fn write_shadow_page(&self, block: u64) -> bool {
        if !IS_FULL.get() {
            // SAFETY: both have `BLOCK_BYTES`.
            unsafe {
                copy::between_shared(self.map.block(block), self.map.shadow(block), BLOCK_BYTES)
            };
        }
        !IS_FULL.get()
    }

    pub(crate) fn writers_yield(&self) -> bool {
        WRITERS_YIELD.get()
    }

    pub(crate) fn yield_to_snapshot(&self) {
        crate::sync::yield_now();
    }

    pub(crate) fn shadow_full(&self) -> ShmError {
        ShmError::CutFull {
            saved_bytes: 0,
            free_bytes: 0,
            total_bytes: 0,
            what: String::new(),
            remedy: "",
        }
    }

    /// Frees the pages, which contain zeros afterwards. A system call is at least a fence.
    pub(crate) fn punch_shadow(&self) -> Result<(), ShmError> {
        fence(SeqCst);
        for word in self.map.shadow_words() {
            word.store(0, Relaxed);
        }
        IS_ALLOCATED.set(false);
        Ok(())
    }

    /// Locks the mutex, which is free because one thread makes all cuts.
    pub(crate) fn lock_shadow(&self) -> MutexGuard<'_, Shadow> {
        IS_ALLOCATED.set(true);
        self.shadow.try_lock().expect("one thread makes all cuts")
    }
}
