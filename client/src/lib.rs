//! Shared memory on several machines: the client library of mcomp.
//!
//! The servers of a cluster provide one address space. A [`Cluster`] reads, writes and atomically
//! updates any byte of it, from any process on any machine.
//!
//! ```no_run
//! use mcomp_client::{Cluster, Options, Space};
//!
//! # fn main() -> Result<(), mcomp_client::Error> {
//! let space = Space::new(64 << 20, 3).expect("a valid size"); // 64 MiB on each of 3 servers
//! let servers = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
//! let cluster = Cluster::with_options(Options::new("demo", space, servers))?;
//!
//! cluster.write_at(0, b"hello")?;
//! assert_eq!(cluster.read_vec(0, 5)?, b"hello");
//!
//! let visitors = cluster.fetch_add(4096, 1)? + 1; // counted exactly once, also if a connection breaks
//! println!("visitor number {visitors}");
//! # Ok(()) }
//! ```
//!
//! `mcomp config init` and `mcomp up` start such a cluster. Programs usually take the options from
//! its mcomp.cfg, with [`Cluster::connect`].
//!
//! # Guarantees
//!
//! - A call inside one block of 4 KiB is linearizable. A longer call is a sequence of independent
//!   parts.
//! - A request that is resent after a broken connection is executed at most once.
//! - Every wait for a server ends after [`Options::timeout`].
//! - A call on a *handle* ([`Cluster::open`]) uses the memory of its allocation or fails, however
//!   long a program was stopped. Plain addresses are not checked: they reach the present owner of
//!   the memory.
//!
//! # Servers come and go
//!
//! The addresses of the options are only seeds. The client gets the present list of servers from
//! any of them, and follows added, moved and removed servers while it runs. [`ask_seeds`] starts
//! from one address, without an mcomp.cfg.
//!
//! # Threads
//!
//! All methods block the calling thread. Any number of threads can share one [`Cluster`]: clone it,
//! or borrow it. Each thread uses a connection of its own, up to [`Options::max_connections`] for
//! each server. Only a [`Session`] and a [`Mapping`] have background threads.
//!
//! The library installs no signal handler and raises no SIGPIPE. Its threads block all signals
//! except their own faults.
//!
//! # Cancelling calls
//!
//! A program can end calls that wait, for example after Ctrl-C: see [`Options::cancellation`]. Such
//! a call returns [`Error::Cancelled`] within 200 ms. Its outcome tells whether the call may have
//! had an effect. Calls that need not wait are not affected. There are two exceptions: the drop of
//! a [`Mapping`] delivers its stores, and an access to mapped memory waits for its page. That
//! includes the accesses of a prefetch, of a pin, and of a call whose buffer is mapped.
//!
//! # Forked processes
//!
//! After a fork, both processes can use the same [`Cluster`]. The new process opens connections of
//! its own. A [`Session`], its locks and a [`DedicatedConnection`] stay with the parent. In the new
//! process, their methods fail with [`Error::Usage`], and dropping them has no effect on the
//! parent. A [`Mapping`] stays with the parent too: an access in the new process is a SIGSEGV.
//!
//! The new process may close all descriptors between calls, as a daemon does. The library then
//! opens new connections, and neither uses nor closes the files that have taken the numbers. For
//! that, a request of a forked process has two more system calls.
//!
//! The new process never waits for a lock of the library that another thread held at the fork. It
//! can wait for other locks: those of getaddrinfo(3), of the program's subscriber for `tracing`,
//! and of `std::thread`. A thread of `std::thread::spawn` never starts if another one was starting
//! or ending at the fork. The library starts its threads without that lock.
//!
//! A process can also be copied with its virtual machine. A call that was in progress then is
//! executed once for both copies. Later calls are independent of each other, and the first write of
//! a copy may have an unknown outcome. That needs random numbers that differ in the copies, as the
//! kernel has them if the machine has a `vmgenid` device. Both copies lose a [`Session`] within two
//! thirds of its time to live, and neither gets the reply to a command of the other. Copies with
//! the same network address are not supported.
//!
//! # Errors and outcomes
//!
//! [`Error`] says for each failure what to do next. [`Error::outcome`] tells whether memory may
//! have changed:
//! - [`Outcome::Fail`]: the call had no effect, and can be repeated.
//! - [`Outcome::Unknown`]: the call may have had an effect. Read the memory before repeating it.
//!
//! The library retries after broken connections. It does not retry after a restore, an unknown
//! outcome, or if a server is busy, because only the program knows whether that makes sense.
//!
//! # Where to go next
//!
//! | task | start with |
//! |---|---|
//! | read and write | [`Cluster::read_at`], [`Cluster::write_at`], [`Cluster::read_vectored`] |
//! | many rows of a table in one round trip | [`Cluster::gather`], [`Cluster::scatter`] |
//! | sums, minima and maxima of many writers, also of floats | [`Cluster::accumulate`] |
//! | counters, flags, compare-exchange | [`Cluster::fetch_add`], [`Cluster::compare_exchange`] |
//! | plain pointers to the memory, on a server's machine | [`Cluster::map`] |
//! | a plain slice with many writers, exchanged at locks and barriers | [`Cluster::map_release`] |
//! | many small requests at once | [`Cluster::batch`] |
//! | sleep until another program has changed a word | [`Cluster::wait`], [`Cluster::notify`], [`Cluster::barrier`] |
//! | more data than fits into memory | [`Cluster::chunks`], [`Cluster::copy_from`], [`Cluster::range`] |
//! | memory on chosen servers, or split over several | [`split_rows`], [`Cluster::shards`], [`Cluster::local_server`] |
//! | memory by name, leases, locks, barriers | [`Cluster::session`], [`Session::allocate`], [`Cluster::open`], [`Session::lock`] |
//!
//! The examples in `client/examples` are complete programs: a counter, a job queue, and a
//! simulation on several processes.

// # Locks
//
// No thread holds two of these locks, or one of them during IO. Calls normally take none.
//
// | lock | guards |
// |---|---|
// | `Pool::state`, one for each server | idle connections, the number of all, the first handshake since a reconnect |
// | `MetadataPool::idle` | connections for commands and queries |
// | `SingleFlight::queue`, one for each server | threads that wait for allocated memory |
// | `SessionInner::numbers` | commands without a reply |
// | `SessionInner::ended` | whether the session ends |
// | `RenewedSession::current`, one for each process | the present session |
//
// The locks are those of `lock.rs`, the threads those of `mcomp_process::thread`, and `Servers`
// exists once for each process. So a forked process never waits for a lock of its parent.
//
// Lock-free: `Pool::thread_cache`, `Pool::segment` and `ServerList::records` (swapped pointers),
// `ReconnectEpoch` (one word).
//
// # Modules
//
// A module imports only modules of earlier groups, and of its own group without cycles.

// Values and small state machines.
mod error;
mod handle;
mod health;
mod layout;
mod lock;
mod options;
mod place;
mod records;

// Connections to one server.
mod transport;

// Calls to several servers.
mod cluster;

// Methods of `Cluster`.
mod dedicated;
mod mapping;
mod members;
mod metadata;
mod ops;
mod placement;
mod replicated;
mod status;

pub use cluster::Cluster;
pub use dedicated::DedicatedConnection;
pub use error::{Cause, Error, Outcome, ServerError};
pub use handle::IMMUTABLE;
pub use mapping::map::Mapping;
pub use mapping::pager::PagerRequest;
pub use mapping::release::{ReleaseGuard, ReleaseMapping};
pub use mcomp_net::Cancellation;
pub use mcomp_pager::{
    Element, MachinePager, MapError, MappedMemory, PinnedPages, Traffic, View, available_userfault,
    mapped_address,
};
pub use mcomp_wire::control::{Activity, ServerStatus, Welcome};
pub use mcomp_wire::mapping::{
    BusyBlock, MappingReport, MappingsReport, PagerReport, UserfaultLevel,
};
pub use mcomp_wire::{AccumulateOp, AtomicOp, ElementType, Kind, Role, Space};
pub use mcomp_wire::{ClusterSize, Status, meta, printable};
pub use members::ask_seeds;
pub use metadata::{AllocationHistory, AllocationRestore, Lock, RenewedSession, Session};
pub use ops::atomics::{Exchanged, Exchanged16};
pub use ops::barrier::Barrier;
pub use ops::batch::{Batch, BatchOutcome};
pub use ops::range_io::RangeIo;
pub use ops::signal::Signal;
pub use ops::stream::Chunks;
pub use options::{Checksum, Options, TlsFiles};
pub use place::{OpenPlace, Place};
pub use placement::{Shard, split_rows};
