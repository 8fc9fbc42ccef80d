//! State and threads of a library in a process that may fork.
//!
//! The child of a fork has all locks of its parent, and only one of its threads. A lock that another thread held stays locked
//! for ever. So code that runs in a user's program keeps its locks in a [`PerProcess`], and has none in a static. `Once` and
//! `LazyLock` are such locks too. It starts its threads with [`thread`].
//!
//! Leaves out the locks of the C library. It releases those of `malloc` in the child.
#![expect(unsafe_code)]
// UNSAFETY: the standard library has no safe form of a page that a fork zeroes, and of a thread without its
// own bookkeeping.

mod per_process;
pub mod thread;

pub use per_process::{PerProcess, process_number};
