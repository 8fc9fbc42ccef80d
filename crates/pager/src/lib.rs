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
//! # Example
//!
//! Each server has 64 MiB. A program on machine A maps the 8 KiB at address 64 MiB, which are blocks 0 and 1 of server 1.
//! That server runs on another machine, and its lease for pagers is 5 s.
//!
//! 1. The program asks the pager of A for the file that caches server 1. It maps two pages of the file, and passes its
//!    userfault descriptor to the pager. The pager sends `Map` to server 1, gets `Mapped`, and tells the program
//!    `Registered`.
//! 2. A thread stores to byte 4,100. The kernel stops the thread, and reports the fault to the pager. The pager sends
//!    `Fetch(1, Write)`. The server notes in its segment that block 1 is *away*, and replies `Grant(1, Write)` with the
//!    bytes. The pager writes them into the file, and maps the page. The thread continues, and further stores cost nothing.
//! 3. A client reads block 1 at server 1. The server pins it, and pushes `Recall(1, keeps Read)`. The pager protects
//!    the page in the program, copies it, and sends `Give(1, Read)` and `Recalled`. The server stores the bytes, and replies
//!    to the client. The program can still load from the page. Its next store repeats step 2, without the bytes.
//! 4. An exchange renews the lease every 250 ms. Suppose that A is cut off while block 1 is away. After 4 s, a thread of the
//!    program makes the mapping inaccessible. After 5 s, the server gives up the pager, and marks block 1 as lost. So no
//!    program uses a page that the server has given to another machine.
//!
//! A program on the machine of server 1 needs no messages between machines. The server takes the fault of step 2 itself, and
//! marks the block as *exported*. In step 3, it protects the page, and reads the segment.
//!
//! # Modules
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
// unsafe code is in `userfault` (ioctls), `mapping`, `part` and `reservation` (mmap), and `view` (access to the mapped bytes).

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
pub use machine::MachinePager;
pub use mapping::MappedMemory;
pub use message::CacheId;
pub use pager::{NotRevoked, Pager, host_name};
pub use pinned::PinnedPages;
pub use reservation::mapped_address;
pub use uplink::{Connector, PagerSettings};
pub use userfault::available_grade;
pub use view::{Element, View};
