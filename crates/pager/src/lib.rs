//! Maps cluster memory into a program, which can then use it through ordinary pointers.
//!
//! Loads and stores run at the speed of local memory. Through userfaultfd(2), the kernel reports
//! the first access to each page to a *pager*, which is another process. The pager installs the
//! page in the program's page table, and later write-protects or removes it when a client request,
//! a snapshot or another machine needs the data. The program doesn't have to cooperate, so it can
//! be stopped or killed at any time. A page is the same size as a *block*, the cluster's 4 KiB unit
//! of coherence.
//!
//! Every block is stored in the shared memory segment of its *home* server, and there are two ways
//! to map it:
//!
//! - A program on the home's machine maps the segment *in place*, and the server acts as its pager
//!   ([`Pager`]).
//! - Any other program maps a cache file that belongs to a local `mcomp pager` process
//!   ([`MachinePager`]), which fetches blocks from their homes. The `mcomp_coherence` crate keeps
//!   these caches coherent.
//!
//! The *userfault level* says how much of userfaultfd a process is allowed to use: faults from all
//! code, only faults from user code, or none. A process with no userfaultfd can only make *plain*
//! mappings, which are in place and whose stores the server can neither see nor stop.
//!
//! Replicated blocks can't be mapped. `docs/reference/mappings.md` lists the guarantees that
//! programs get.
//!
//! # Example
//!
//! Each server has 64 MiB. A program on machine A maps the 8 KiB at address 64 MiB, which are
//! blocks 0 and 1 of server 1. That server runs on another machine, and grants pagers a lease of 5
//! s.
//!
//! 1. The program passes its userfaultfd to the local pager, asks for the cache file for server 1,
//!    and maps two pages of it. The pager sends `Map` to server 1, receives `Mapped`, and replies
//!    `Registered` to the program.
//! 2. A thread stores to byte 4,100. The kernel blocks the thread and reports the fault to the
//!    pager, which sends `Fetch(1, Write)`. The server records in its segment that this pager holds
//!    block 1 exclusively, and replies `Grant(1, Write)` with the bytes. The pager writes them to
//!    the cache file and installs the page. The thread resumes, and further stores to the page
//!    don't fault.
//! 3. A client sends server 1 a read request for block 1. The server pins (reserves) the block and
//!    pushes `Recall(1, keeps Read)`. The pager write-protects the page, copies it, and sends
//!    `Return(1, Read)` and `RecallAck`. The server stores the bytes and answers the client. The
//!    program can still read the page. Its next store faults as in step 2, but the grant doesn't
//!    have to include the bytes.
//! 4. The pager renews its lease every 250 ms. Suppose that A loses its network while it holds
//!    block 1 exclusively. After 4 s, the pager *suspends access*: it removes both pages from the
//!    program and saves the dirty block 1, so the next access blocks. After 5 s, the lease expires
//!    at the server, which *poisons* block 1 so that nobody reads its stale copy. Because the pager
//!    acts first, no program uses a page that the server has handed to another machine.
//! 5. The network returns a minute later. The pager sends `Return(1, None)` with the saved bytes,
//!    then `Rejoin`, and the blocked access proceeds as in step 2.
//!
//! A program on server 1's own machine needs no network messages. The server handles the fault of
//! step 2 itself, and marks the block as *exported*, meaning writable by local programs (see
//! `mcomp_shm`). In step 3, it write-protects the page and reads the segment.
//!
//! # Rules
//!
//! - A block has either one writing machine or any number of reading machines. The home records
//!   these holders in its segment, and recalls conflicting copies before it uses a block itself.
//! - A pager suspends access before its lease expires. The home poisons the blocks that an expired
//!   pager may have modified, and keeps them for it. They are lost only if the home *expels* the
//!   pager, which normally happens after `mapping.give_up`.
//! - A pager that failed to suspend access in time has *overrun* its lease, and its programs may
//!   have read stale data. It returns no blocks to any home until every home has confirmed that it
//!   took no block away in the meantime.
//! - The server tracks an in-place mapping until its pages are gone, even if the program's
//!   connection breaks. The program keeps a mapping's addresses reserved until the pager has
//!   forgotten it.
//! - A pager keeps a program's userfaultfd open until the program's pages are gone. Closing it
//!   would lift the write protection, and a dying thread could then store unnoticed.
//! - Freed memory is reused only after the last reference to its allocation is released, and after
//!   any remaining mappings have been revoked.
//! - The blocks of a plain mapping are never granted to other machines, and snapshots of them
//!   aren't exact.
//!
//! # Design decisions
//!
//! - Each *job* (the processes of one user that share control groups and namespaces) has its own
//!   pager and cache. A machine-wide pager would be subject to the resource limits of the job that
//!   started it, and would be killed with that job.
//! - A pager holds a separate lease at each home, instead of a session in the Raft-replicated
//!   metadata. Mappings therefore keep working while there is no Raft leader. Only opening and
//!   closing a mapping of a named allocation go through the log.
//! - A snapshot brings dirty blocks back to their homes before its *cut* (the instant that it
//!   captures), like the pre-copy phase of live migration. The cut itself then needs no messages to
//!   pagers, and snapshot processes read only segments. The price is that writers on other machines
//!   wait while the last dirty blocks are transferred.
//!
//! # Modules
//!
//! | module | runs in | contents |
//! |---|---|---|
//! | `application` | the user's program | [`MappedMemory`], and the thread that talks to the pagers |
//! | `home` | the server | [`Pager`]: page faults of local programs, and the directory of remote pagers |
//! | `cache` | `mcomp pager` | [`MachinePager`]: cache files, leases, write-back and eviction |
//! | `program`, `pins`, `areas` | both kinds of pager | connected processes, their page tables and pinned pages; 1 MiB groups of blocks |
//! | `message`, `channel` | all three | the protocol between a program and its pager |
//! | `userfault`, `event` | all three | wrappers for userfaultfd(2), poll(2) and eventfd(2) |
#![expect(unsafe_code)]
// UNSAFETY: a shared mapping is raw memory by nature, and neither rustix nor nix wraps the
// userfaultfd ioctls. The unsafe code is in `userfault` (ioctls, sysconf), `pages` and
// `reservation` (mmap), `agent` (exit and fork handlers), `program` (reading a CPU clock), `event`
// (reading an eventfd), and `mapping` and `view` (access to the mapped bytes).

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

pub use application::agent::{hide_from_program, keep_mappings, say, settle_mappings};
pub use application::backing::{Backing, Source};
pub use application::mapping::MappedMemory;
pub use application::part::MapOptions;
pub use application::pinned::PinnedPages;
pub use application::reservation::{is_mapped_read_only, is_mapped_split, mapped_address};
pub use application::view::{View, ViewElement};
pub use cache::machine::MachinePager;
pub use cache::uplink::{Connector, PagerSettings};
pub use error::{BoxError, MapError, NotReturned};
pub use home::directory::{LeaseRules, LinkError, PagerLink, Pin};
pub use home::pager::{NotRevoked, Pager, host_name, written_runs};
pub use mcomp_coherence::Need;
pub use message::{CacheId, Traffic};
pub use userfault::{MissingPages, available_userfault};
