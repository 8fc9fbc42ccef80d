//! Fork-safe state, threads and file descriptors for a library that runs inside somebody else's
//! program.
//!
//! The host program can fork, close descriptors and handle signals without telling us. The
//! client library and the crates that it uses therefore follow three rules:
//!
//! 1. **Locks live in a [`PerProcess`] or a [`StaticPerProcess`], never in a plain static.** A
//!    forked child inherits all of its parent's locks but only one thread, so a lock that another
//!    thread held stays locked forever. `Once` and `LazyLock` count as locks.
//! 2. **Threads are started with [`thread`].** `std::thread` takes a global lock that a fork can
//!    inherit. Our threads also block the program's signals, so they never receive one in its
//!    place.
//! 3. **A file that outlives a call is kept in a [`Descriptor`].** The program might close it and
//!    reuse the number, typically after a fork, and we must not use or close the wrong file.
//!
//! The library that `mcomp run` preloads is an exception to the first rule: it keeps its state lock
//! in a static, and registers fork handlers that hold the lock across the fork.
//!
//! This crate doesn't deal with the C library's own locks. The C library releases the `malloc`
//! locks in a forked child by itself.
#![expect(unsafe_code)]
// UNSAFETY: the standard library has no safe API for wipe-on-fork pages, raw pthreads, signal
// masks, malloc's settings, spawning a process that isn't our child, descriptors that other code
// might have closed, or `TCP_INFO`.

mod address_space;
mod descriptor;
mod descriptor_table;
mod detached;
mod per_process;
mod signals;
mod tcp_info;
pub mod thread;

pub use address_space::{
    check_addresses, explain_thread_error, fit_malloc_arenas, free_addresses, name_limit,
    release_freed_buffers, spawn_thread, use_one_malloc_arena,
};
pub use descriptor::Descriptor;
pub use descriptor_table::{DescriptorTable, copy_stderr};
pub use detached::spawn_detached;
pub use per_process::{PerProcess, StaticPerProcess, process_identity};
pub use tcp_info::{TcpSilence, TcpTraffic};
