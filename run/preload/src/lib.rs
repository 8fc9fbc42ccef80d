//! The library that `mcomp run` injects with `LD_PRELOAD`. It replaces C library functions so that
//! an unmodified program uses cluster memory.
//!
//! There are two kinds of cluster memory. *Shared objects* are the shm_open(3) and sem_open(3)
//! objects whose names match `--share`. The *heap* (`--heap`) serves large `malloc` and anonymous
//! `mmap` calls.
//!
//! This library is not a cluster client, because its process can fork, close descriptors or be
//! stopped at any time. It asks the run's *keeper* process (see the `keeper` crate) to manage the
//! allocations, and then maps them through the pager.
//!
//! # Rules
//!
//! 1. A replaced function either works on cluster memory, or fails and prints a one-line
//!    explanation on stderr. It never silently works on a local copy.
//! 2. A call that doesn't involve cluster memory goes to the C library without taking any of our
//!    locks. The exception is fork(2), which always takes the global state lock. When local memory
//!    is scarce, an allocation can also wait for the pager's cache to shrink (see `reclaim`).
//! 3. We keep no descriptors in the program's descriptor table, except during a call.
//! 4. A forked child gets an exact copy of the heap, or no heap at all (see `fork`).
//! 5. A robust mutex's owner in another process counts as dead only once the server that stores the
//!    mutex confirms that the owner's mapping is gone (see `sync::mutex`).
//!
//! # Modules
//!
//! | modules | purpose |
//! |---|---|
//! | `start`, `settings` | initialization before `main`, and the run's settings |
//! | `real`, `own_allocator`, `failure`, `threads` | calling the real C library, reporting errors, and tracking the program's threads |
//! | `link`, `pages`, `state`, `fork` | the connection to the keeper, mapping its memory, the global lock, and forks |
//! | `views`, `shared`, `names`, `files` | shared objects: their mappings, names and descriptors |
//! | `heap`, `malloc`, `local_copy` | the heap, and a forked child's copy of it |
//! | `reclaim` | shrinking the pager's cache when the program takes local memory |
//! | `areas` | mmap(2) and related calls, for both kinds of memory |
//! | `sync`, `syscall` | locks and futexes that work across machines |
//! | `children`, `filter`, `reads`, `escapes` | child programs, I/O through pinned pages, and other ways to bypass this library |
//!
//! `docs/reference/run.md` describes what programs can rely on. The library requires glibc on a
//! 64-bit machine.
#![expect(unsafe_code)]
// UNSAFETY: this library defines C library functions and works with their callers' raw pointers.
// Each replacement relies on the program to uphold the contract in the function's man page. We
// access locks in shared memory only through atomics.
#![expect(
    invalid_runtime_symbol_definitions,
    reason = "our replacements are `C-unwind` and never variadic: see `replace!`"
)]

use mcomp_features as _;

#[macro_use]
mod real;

mod areas;
mod children;
mod escapes;
mod failure;
mod files;
mod filter;
mod fork;
mod heap;
mod link;
mod local_copy;
mod malloc;
mod names;
mod own_allocator;
mod pages;
mod reads;
mod reclaim;
mod settings;
mod shared;
mod start;
mod state;
mod sync;
mod syscall;
mod threads;
mod views;
