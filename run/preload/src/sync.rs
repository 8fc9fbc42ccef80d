//! Replacements for the mutexes, condition variables, read-write locks, barriers and semaphores of
//! the C library, which also work in shared memory.

pub(crate) mod barrier;
pub(crate) mod condition;
pub(crate) mod mutex;
pub(crate) mod rwlock;
pub(crate) mod semaphore;
pub(crate) mod wait;
