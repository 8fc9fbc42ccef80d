//! State, threads and descriptors of a library in a program that may fork.
//!
//! The child of a fork has all locks of its parent, and only one of its threads. A lock that
//! another thread held stays locked for ever. So code that runs in a user's program keeps its locks
//! in a [`PerProcess`], and has none in a static. `Once` and `LazyLock` are such locks too. It
//! starts its threads with [`thread`], so they take no signal of the program. It keeps each file
//! that outlives a call in a [`Descriptor`], because the child of a fork may close it.
//!
//! Leaves out the locks of the C library. It releases those of `malloc` in the child.
#![expect(unsafe_code)]
// UNSAFETY: the standard library has no safe form of a page that a fork zeroes, of a thread without
// its own bookkeeping, of signal masks, of a process that is no child, and of a descriptor that
// another owner may have closed.

mod descriptor;
mod descriptor_table;
mod detached;
mod per_process;
mod signals;
pub mod thread;

pub use descriptor::Descriptor;
pub use descriptor_table::{DescriptorTable, copy_stderr};
pub use detached::spawn_detached;
pub use per_process::{PerProcess, process_number};
