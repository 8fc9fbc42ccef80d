//! The client library of mcomp: shared memory for processes on several machines.
//!
//! The servers of a cluster each contribute `k` bytes of memory, and together they form one address
//! space. Any process on any machine can read, write and atomically update it, either as named
//! [`Array`]s or as the plain bytes of a [`Cluster`].
//!
//! ```
//! use mcomp_client::{Array, ArraySpec, Cluster, Error};
//!
//! fn main() -> Result<(), Error> {
//!     let cluster = Cluster::from_env()?; // finds mcomp.cfg
//!     let spec = ArraySpec::new(&[100_000]).split().replace();
//!     let hits = Array::<i64>::create(&cluster, "hits", &spec)?;
//!     hits.rows(&[7, 99_999])?.add(&[1, 1])?;
//!     println!("saved {}", cluster.snapshot()?.path.display());
//!     Ok(())
//! }
//! ```
//!
//! To run this program, start a cluster in the same folder with `mcomp config init` and `mcomp up`,
//! or give it a temporary one with `mcomp scratch --snapshots saved -- cargo run`. The crate's
//! folder `examples` has longer programs.
//!
//! # Where to start
//!
//! | task | start with |
//! |---|---|
//! | connect | [`Cluster::from_env`], [`Options`] |
//! | share an array with Rust, Python, C or Fortran | [`Array::create`], [`Array::attach`] |
//! | read, write or add to its elements | [`Array::slice`], [`Array::rows`], [`array::Selection`] |
//! | count a repeated task once | [`array::Selection::add_once`] |
//! | counters, waits and barriers | [`Array::atomic`] |
//! | loads and stores instead of requests | [`Array::map`] |
//! | locks | [`Cluster::session`], [`Session::lock`] |
//! | save all memory in one file | [`Cluster::snapshot`] |
//!
//! Arrays are built on calls that take addresses and bytes:
//!
//! | task | start with |
//! |---|---|
//! | read and write | [`Cluster::read_at`], [`Cluster::write_at`] |
//! | many rows of a table in one round trip | [`Cluster::gather`], [`Cluster::scatter`] |
//! | a tile, a column or a channel | [`Cluster::read_strided`], [`Cluster::write_strided`] |
//! | sums, minima and maxima from many writers | [`Cluster::accumulate_strided`] |
//! | counters, flags, compare-exchange | [`Cluster::fetch_add`], [`Cluster::compare_exchange`] |
//! | plain pointers to the memory | [`Cluster::map`] |
//! | a plain slice with many writers, synchronized at locks and barriers | [`Cluster::map_copy`] |
//! | many small requests at once | [`Cluster::batch`] |
//! | sleep until another program changes a word | [`Cluster::wait`], [`Cluster::notify`], [`Cluster::barrier`] |
//! | more data than fits into local memory | [`Cluster::chunks`], [`Cluster::copy_from`], [`Cluster::range`] |
//! | memory on chosen servers, or split over several | [`split_rows`], [`Cluster::shards`], [`Cluster::local_server`] |
//! | named memory and leases | [`Session::allocate`], [`Cluster::open`] |
//!
//! # Terms
//!
//! - A *block* is an aligned 4 KiB of memory. It is the unit of atomicity and of replication.
//! - A block's *home server* is the server whose address range contains the block. With
//!   replication, the home server stores the first replica.
//! - A *segment* is the shared memory file in which a server keeps its memory. A client on the same
//!   machine reads from the segment directly, without sending a request.
//! - The *metadata* consists of allocations, sessions, leases and locks. The servers replicate it
//!   with Raft. A *command* changes the metadata, and a *query* reads it.
//! - An *allocation* is a reserved range of memory with an optional name. A *split* allocation
//!   consists of several ranges, called *extents*, on servers of the program's choice.
//! - A *generation* is a number that identifies an allocation and is never reused. An allocation
//!   gets a new generation when it moves or shrinks.
//! - A *handle* is a [`Cluster`] that is restricted to one allocation ([`Cluster::open`]). Its
//!   addresses are offsets into the allocation, and its requests carry the generation.
//! - A *pager* is the process that serves the page faults of a [`Mapping`]: the server itself on
//!   its own machine, and `mcomp pager` elsewhere.
//! - A *restore* replaces the cluster's memory with the contents of a snapshot.
//!
//! # Guarantees
//!
//! - A call within one block is linearizable. A longer call is a sequence of independent atomic
//!   parts. We only split a range at block boundaries, so a row that lies within one block never
//!   tears.
//! - A request that modifies memory is executed at most once, however often we resend it. If we
//!   can't tell whether it was executed, the call fails with [`Outcome::Unknown`].
//! - Every wait for a server times out after [`Options::timeout`]. The exceptions are page faults
//!   in a [`Mapping`], [`Mapping::sync`], and by [default](Options::default_timeout) the writes
//!   that a job's snapshot pauses for lack of memory.
//! - A call on a handle either accesses the handle's own allocation or fails, no matter how long
//!   the program was paused. Calls with plain addresses are not checked: they access the memory of
//!   whoever owns that address now.
//!
//! # Outages
//!
//! If a server is away, a call waits for it for up to [`Options::timeout`], and then fails. If the
//! server returns in time, even after being killed, the call takes effect exactly once. If the call
//! fails with an unknown outcome, it can't take effect after the client's next successful call on
//! the same memory. That covers all clones and handles of a [`Cluster`], but not mapped accesses.
//!
//! A wait of more than two seconds is logged as a `tracing` warning, or printed to stderr if no
//! subscriber wants it. Calls fail at once if the client has never reached any server of a
//! permanent cluster or has [`Options::fail_fast`], and so do requests for a server's status. Some
//! items of a [`Batch`] can lose their results.
//!
//! # Servers come and go
//!
//! The addresses in the options are only seeds. The client fetches the current server list from any
//! of them, and follows servers that are added, moved or removed while it runs. It ignores outdated
//! lists and lists from other clusters. As long as its list is correct, a read or write needs
//! neither a lock nor a message to consult it. With `$MCOMP_SEEDS`, a client starts from a single
//! address, without an mcomp.cfg.
//!
//! # Threads
//!
//! All methods block the calling thread. Any number of threads can share one [`Cluster`], by
//! cloning or borrowing it. Each thread uses its own connection, up to [`Options::max_connections`]
//! per server. Only a [`Session`] and a [`Mapping`] keep threads running in the background.
//!
//! The library installs no signal handlers and never raises SIGPIPE. Its threads block all signals
//! except those caused by their own faults.
//!
//! # Cancelling calls
//!
//! A program can cancel blocked calls, for example after Ctrl-C; see [`Options::cancellation`]. A
//! cancelled call returns [`Error::Cancelled`] within 200 ms, and the error's outcome says whether
//! the call might have taken effect. Calls that don't have to wait are not affected.
//!
//! Two things can't be cancelled. Dropping a [`Mapping`] still writes back its dirty pages, and an
//! access to mapped memory still waits for its page. This includes the accesses made by a prefetch,
//! by a pin, and by a call whose buffer lies in a mapping.
//!
//! # Forked processes
//!
//! After a fork, both processes can keep using the same [`Cluster`]; the child opens its own
//! connections. A [`Session`] and its locks remain with the parent. In the child, their methods
//! fail with [`Error::Usage`], and dropping them doesn't affect the parent. A [`Mapping`] also
//! remains with the parent: accessing it in the child raises SIGSEGV, until the child calls
//! [`Mapping::renew_after_fork`].
//!
//! The child is allowed to close all file descriptors between calls, as a daemon does. The library
//! then opens new connections, and neither uses nor closes the files that have reused its
//! descriptor numbers. This check costs a forked process two extra system calls per request.
//!
//! The child never blocks on a library lock that another thread held at the time of the fork. It
//! can still block on other locks: those of getaddrinfo(3), of the program's `tracing` subscriber,
//! and of `std::thread`. In particular, a thread from `std::thread::spawn` never starts if another
//! thread was starting or exiting during the fork. The library avoids that lock by starting its
//! threads without `std::thread`.
//!
//! A process can also be duplicated by cloning its virtual machine. A call that was in progress at
//! that moment is executed once for both copies. Later calls are independent of each other,
//! although a copy's first write might have an unknown outcome. This relies on the two copies
//! getting different random numbers, which the kernel ensures if the machine has a `vmgenid`
//! device. Both copies lose a [`Session`] within two thirds of its time to live, and neither
//! receives the reply to the other's command. Copies that share a network address are not
//! supported.
//!
//! # Errors and outcomes
//!
//! Each variant of [`Error`] documents what to do next. [`Error::outcome`] says whether memory
//! might have changed:
//! - [`Outcome::Fail`]: the call had no effect, and is safe to retry.
//! - [`Outcome::Unknown`]: the call might have taken effect. Read the memory before you retry.
//!
//! The library retries by itself during an [outage](#outages). It does not retry after a restore or
//! after an unknown outcome, because only the program knows whether a retry makes sense. Match on
//! an error's variant, [`Status`] or [`Cause`], never on its text.

// # The path of a write
//
// `Cluster::write_at` (`cluster.rs`) checks the range, translates it to cluster addresses
// (`layout.rs`) and splits it by server. It then checks out a connection to each server
// (`transport/pool/checkout.rs`). A single request is sent directly (`transport/transfer.rs`).
// Several requests go through one `Pipeline` per server (`transport/pipeline.rs`), which also
// reconnects and resends. Every request carries a session and a request ID
// (`transport/connection.rs`), so that the server can deduplicate it. With replication, any replica
// can execute the request, and we try the next one after a failure (`replicated.rs`).
//
// # Locks
//
// No thread holds two of these locks at once, or holds one during IO. Reads and writes normally
// take none of them.
//
// | lock | guards |
// |---|---|
// | `Pool::state`, one per server | idle connections, the connection count, the first handshake since a reconnect |
// | `MetadataPool::idle` | idle connections for commands and queries |
// | `SingleFlight::queue`, one per server | threads that wait for newly allocated memory to be zeroed |
// | `SessionInner::numbers` | commands that are waiting for a reply |
// | `SessionInner::is_closing` | whether the session is being closed |
// | `RenewedSession::current`, one per process | the current session |
// | `MetadataPool::reference_session` | the session that holds our mappings' references |
// | `MetadataPool::append_session` | the session that holds the locks of our appends |
// | `ReferenceSession::references` | the references to reacquire if that session expires |
// | `Reference::held`, one per mapping | the reference as registered with the servers |
//
// We use the locks from `lock.rs` and the threads from `mcomp_process::thread`, and each process
// has its own `Servers`. Together, this ensures that a forked child never blocks on a lock that one
// of its parent's threads held.
//
// `Pool::thread_cache`, `Pool::segment`, `Pool::abandoned` and `ServerList::records` are atomically
// swapped pointers, and `ReconnectEpoch` is a single atomic word, so none of them needs a lock.
//
// # Modules
//
// The modules below are grouped in layers. A module imports only from earlier groups, or from its
// own group without forming a cycle.

// Basic types: errors, options, address translation and the server list as a value.
mod error;
mod handle;
mod health;
mod layout;
mod local_memory;
mod lock;
mod options;
mod place;
mod records;
mod request_error;

// Server discovery, connection pools and request pipelines.
mod transport;

// The `Cluster` type, which splits a call among the servers.
mod cluster;

// Features built on `Cluster`, mostly as additional methods: memory operations, mappings, metadata
// and replication.
mod environment;
mod mapping;
mod members;
mod metadata;
mod ops;
mod placement;
mod replicated;

// Administration, for mcomp's own commands and daemons.
#[doc(hidden)]
pub mod admin;

// Arrays and snapshots, which are built on all of the above.
pub mod array;
pub mod snapshot;

pub use array::{Array, ArraySpec};
pub use cluster::Cluster;
pub use error::{Cause, Error, Outcome, ServerError};
pub use handle::IMMUTABLE;
pub use mapping::copy::{LockedCopy, MappedCopy};
pub use mapping::map::Mapping;
pub use mcomp_net::Cancellation;
pub use mcomp_pager::{MapError, MappedMemory, PinnedPages, Traffic, View, ViewElement};
pub use mcomp_wire::mapping::UserfaultLevel;
pub use mcomp_wire::meta::{
    Allocation, AllocationSpec, EPHEMERAL, Extent, Fence, Lease, LockReport, Owner, Replaces,
    SpaceReport,
};
pub use mcomp_wire::{
    AccumulateOp, AtomicOp, ElementType, InvalidPattern, Mismatch, Pattern, Role, Source, Space,
    Status,
};
pub use metadata::{Lock, Session};
pub use ops::atomics::{Exchanged, Exchanged16};
pub use ops::barrier::Barrier;
pub use ops::batch::{Batch, BatchOutcome};
pub use ops::range_io::RangeIo;
pub use ops::signal::Signal;
pub use ops::stream::Chunks;
pub use options::{Checksum, Options};
pub use place::{OpenPlace, Place};
pub use placement::{Shard, split_rows};

// For mcomp's own bindings and commands.
#[doc(hidden)]
pub use {
    local_memory::{LARGE_COPY_BYTES, check_copy},
    mcomp_pager::{available_userfault, mapped_address},
    mcomp_shm::set_resident_limit,
    mcomp_wire::{ClusterSize, Kind, limits::MAX_AXES, meta, printable},
    members::ask_seeds,
    metadata::{RenewedSession, SoftReference},
    ops::batch::lists::{RangeList, gather_lists},
};
