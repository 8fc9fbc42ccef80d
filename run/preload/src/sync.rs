//! Replacements for the C library's mutexes, condition variables, read-write locks, barriers and
//! semaphores that work across machines.
//!
//! They take effect for locks that are located in a shared object; all others are passed on to the
//! C library. Waiters poll instead of sleeping on a futex, because one machine's kernel can't wake
//! threads on another (see `wait`).

pub(crate) mod barrier;
pub(crate) mod condition;
pub(crate) mod mutex;
pub(crate) mod rwlock;
pub(crate) mod semaphore;
pub(crate) mod wait;
