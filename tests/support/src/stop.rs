//! A guard that ends the worker threads of a test, also after a panic.
//!
//! `thread::scope` waits for its threads before it passes a panic on. So a test hangs if it panics
//! before it sets the flag that its workers poll.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets the flag when dropped.
///
/// The guard belongs inside the closure of the scope, before the first step that can panic. A
/// worker has a guard of its own if other threads wait for its progress.
#[must_use = "the flag is set as soon as the guard is dropped"]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
