//! The library that `mcomp run` preloads. It replaces functions of the C library, so that an
//! unmodified program uses the memory of the cluster.
//!
//! Each replacement looks at its arguments first. If they have nothing to do with the cluster, it
//! calls the function of the C library, and takes no lock. Otherwise it asks the keeper of the run
//! (crate `keeper`), and maps memory through the pager.
//!
//! **A call works, or fails with one sentence on stderr.** It never works on a local copy.
//!
//! | module | content |
//! |---|---|
//! | `start`, `settings` | the start before `main`, and the environment |
//! | `real`, `own_allocator`, `failure`, `threads` | the functions of the C library, errors, and the threads of the program |
//! | `link`, `pages`, `state`, `fork` | the connection to the keeper, mappings of its memory, the one lock of this library, and the child of a fork |
//! | `views`, `shared`, `names`, `files` | `--share`: mappings of objects, their names, and their descriptors |
//! | `heap`, `malloc` | `--heap` |
//! | `areas` | mmap(2) and its relatives, for both |
//! | `wait`, `mutex`, `condition`, `rwlock`, `barrier`, `semaphore`, `syscall` | locks and futexes in shared memory |
//! | `children`, `filter`, `escapes` | other programs, io_uring, and other ways around this library |
//!
//! `docs/run.md` describes what programs can rely on. The library needs glibc on a 64-bit machine.
#![expect(unsafe_code)]
// UNSAFETY: the library defines functions of the C library, and works on the raw pointers of their
// callers. Each replacement has the contract of its manual page, which the caller keeps. Shared
// memory is accessed through atomics only.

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
mod malloc;
mod names;
mod own_allocator;
mod pages;
mod settings;
mod shared;
mod start;
mod state;
mod sync;
mod syscall;
mod threads;
mod views;
