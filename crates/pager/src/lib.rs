//! The memory of the cluster through plain pointers.
//!
//! A program maps shared memory, so its loads and stores cost as much as those of any other. The
//! kernel reports the first access to each page to a *pager*. From outside of the program, the
//! pager allows the access, and later takes the page back if a request, a snapshot or another
//! machine needs it. No program has to cooperate: it may be stopped or killed at any time. The
//! exception is a *plain* mapping, whose program has no userfaultfd(2): see `UserfaultLevel::Plain`
//! in `mcomp_wire`.
//!
//! On a server's machine, the shared memory is the segment, and the server is the pager. On other
//! machines it is a cache of `mcomp pager`, which fetches blocks from their home servers.
//!
//! # Example
//!
//! Each server has 64 MiB. A program on machine A maps the 8 KiB at address 64 MiB, which are
//! blocks 0 and 1 of server 1. That server runs on another machine, and its lease for pagers is 5
//! s.
//!
//! 1. The program passes its userfault descriptor to the pager of its job, and asks for the file
//!    that caches server 1. It maps two pages of the file. The pager sends `Map` to server 1, gets
//!    `Mapped`, and tells the program `Registered`.
//! 2. A thread stores to byte 4,100. The kernel stops the thread, and reports the fault to the
//!    pager. The pager sends `Fetch(1, Write)`. The server notes in its segment that block 1 is
//!    *away*, and replies `Grant(1, Write)` with the bytes. The pager writes them into the file,
//!    and maps the page. The thread continues, and further stores cost nothing.
//! 3. A client reads block 1 at server 1. The server pins it, and pushes `Recall(1, keeps Read)`.
//!    The pager protects the page in the program, copies it, and sends `Return(1, Read)` and
//!    `RecallAck`. The server stores the bytes, and replies to the client. The program can still
//!    load from the page. Its next store repeats step 2, without the bytes.
//! 4. An exchange renews the lease every 250 ms. Suppose that A is cut off while block 1 is away.
//!    After 4 s, the pager *stops*: it takes both pages from the program, and keeps the bytes of
//!    block 1. The next access waits. After 5 s, the pager is *expired* at the server, which marks
//!    block 1. So no program uses a page that the server has given to another machine.
//! 5. The link is back after a minute. The pager sends `Return(1, None)` and `Rejoin`, and the
//!    program continues with step 2.
//!
//! A program on the machine of server 1 needs no messages between machines. The server takes the
//! fault of step 2 itself, and marks the block as *exported*. In step 3, it protects the page, and
//! reads the segment.
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | `userfault`, `event`, `channel` | the system calls of `userfaultfd(2)`, waits, and the socket to a program |
//! | `message`, `program`, `pins` | messages between a program and its pager; a program as its pager sees it |
//! | `mapping`, `view`, `pinned`, `calls`, `part`, `pages`, `reservation` | in the program: [`MappedMemory`] |
//! | `agent`, `backing` | in the program: the thread that speaks to the pagers |
//! | `pager`, `programs`, `timers` | in the server, for programs of its machine: [`Pager`] |
//! | `directory`, `busy` | in the server, for pagers of other machines |
//! | `machine`, `uplink`, `cache_file`, `lease`, `write_back`, `eviction`, `areas`, `remains` | in `mcomp pager`: [`MachinePager`] |
//!
//! `docs/mapping.md` describes what programs can rely on. `mcomp_shm` has the rules for exported
//! blocks, and `mcomp_coherence` those between machines.
//!
//! Leaves out: replicated blocks.
#![expect(unsafe_code)]
// UNSAFETY: a mapping of shared memory is raw memory by nature, and neither rustix nor nix has the
// ioctls of userfaultfd. The unsafe code is in `userfault` (ioctls), `pages` and `reservation`
// (mmap), `agent` (the destructor), `program` (a clock), and `mapping` and `view` (access to the
// mapped bytes).

mod application;
mod areas;
mod cache;
mod channel;
mod error;
mod event;
mod home;
mod message;
mod pins;
mod program;
mod userfault;

pub use application::agent::{hide_from_program, say};
pub use application::backing::{Backing, Source};
pub use application::mapping::MappedMemory;
pub use application::part::MapOptions;
pub use application::pinned::PinnedPages;
pub use application::reservation::{is_mapped_read_only, is_mapped_split, mapped_address};
pub use application::view::{Element, View};
pub use cache::machine::MachinePager;
pub use cache::uplink::{Connector, PagerSettings};
pub use error::{BoxError, MapError, NotReturned};
pub use home::directory::{LeaseRules, LinkError, PagerLink, Pin};
pub use home::pager::{NotRevoked, Pager, host_name, written_runs};
pub use mcomp_coherence::Need;
pub use message::{CacheId, Traffic};
pub use userfault::available_userfault;
