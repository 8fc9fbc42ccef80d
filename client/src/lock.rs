//! A mutex and a condition variable that keep working after a fork.
//!
//! They wrap the standard library's types, which keep no state outside the lock itself. We can't
//! use `parking_lot`, because it keeps the waiters of all locks in one global table. A forked child
//! would inherit that table without the threads, and could block forever.

use std::ops::{Deref, DerefMut};
use std::sync::{self, PoisonError};
use std::time::Duration;

/// A mutex that ignores poisoning.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

/// The guard of a [`Mutex`]. The inner guard is `None` only while the lock is released for a wait.
#[derive(Debug)]
pub(crate) struct MutexGuard<'a, T>(Option<sync::MutexGuard<'a, T>>);

/// Condition variable for a [`Mutex`].
#[derive(Debug)]
pub(crate) struct Condvar(sync::Condvar);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Mutex<T> {
        Mutex(sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(Some(self.0.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Acquires the lock if it is free. A forked child uses this on its parent's locks, whose
    /// holder might not exist in the child.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().ok().map(|guard| MutexGuard(Some(guard)))
    }

    /// Releases the lock that `guard` holds while `action` runs.
    pub(crate) fn unlocked<'a>(&'a self, guard: &mut MutexGuard<'a, T>, action: impl FnOnce()) {
        guard.0 = None;
        action();
        *guard = self.lock();
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("absent only during a wait")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("absent only during a wait")
    }
}

impl Condvar {
    pub(crate) fn new() -> Condvar {
        Condvar(sync::Condvar::new())
    }

    /// Waits for a notification for at most `time`. Spurious wakeups are possible.
    pub(crate) fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, time: Duration) {
        let waited = self
            .0
            .wait_timeout(guard.0.take().expect("absent only during a wait"), time);
        guard.0 = Some(waited.unwrap_or_else(PoisonError::into_inner).0);
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}
