//! The memory of the cluster through plain pointers.
//!
//! A program maps shared memory, so its loads and stores cost as much as those of any other. The kernel reports the first
//! access to each page to a *pager*. From outside of the program, the pager allows the access, and later takes the page back
//! if a request, a snapshot or another machine needs it. No program has to cooperate: it may be stopped or killed at any time.
//! The exception is a *plain* mapping, whose program has no userfaultfd(2): see `Grade::Plain` in `mcomp_wire`.
//!
//! On a server's machine, the shared memory is the segment, and the server is the pager. On other machines it is a cache of
//! `mcomp pager`, which fetches blocks from their home servers.
//!
//! | module | content |
//! |---|---|
//! | `userfault`, `event` | the system calls of `userfaultfd(2)`, and waits |
//! | `message`, `program`, `pins` | messages between a program and its pager; a program as its pager sees it |
//! | `mapping`, `part`, `backing`, `reservation`, `view`, `pinned` | in the program: [`MappedMemory`] |
//! | `pager`, `programs` | in the server, for programs of its machine: [`Pager`] |
//! | `directory`, `busy` | in the server, for pagers of other machines |
//! | `machine`, `uplink`, `cache_file`, `lease` | in `mcomp pager`: [`MachinePager`] |
//!
//! `docs/mapping.md` describes what programs can rely on. `mcomp_shm` has the rules for exported blocks, and
//! `mcomp_coherence` those between machines.
//!
//! Leaves out: replicated blocks.
#![expect(unsafe_code)]
// UNSAFETY: a mapping of shared memory is raw memory by nature, and neither rustix nor nix has the ioctls of userfaultfd. The
// unsafe code is in `userfault` (ioctls), `mapping`, `part` and `reservation` (mmap), `view` (access to the mapped bytes) and `machine` (steps
// between fork and exec).

mod backing;
mod busy;
mod cache_file;
mod directory;
mod error;
mod event;
mod lease;
mod machine;
mod mapping;
mod message;
mod pager;
mod part;
mod pinned;
mod pins;
mod program;
mod programs;
mod reservation;
mod uplink;
mod userfault;
mod view;

pub use backing::{Backing, Source};
pub use directory::{LinkError, NotReturned, PagerLink, Pin};
pub use error::MapError;
pub use machine::{MachinePager, detach_process};
pub use mapping::MappedMemory;
pub use message::CacheId;
pub use pager::{NotRevoked, Pager, host_name};
pub use pinned::PinnedPages;
pub use uplink::{Connector, PagerSettings};
pub use userfault::available_grade;
pub use view::{Element, View};
