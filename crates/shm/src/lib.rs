//! Shared memory segments. A segment is the file in `/dev/shm` that holds one server's part of the
//! cluster's memory. Where `/dev/shm` is too small, it can be an [`AnonymousFile`] instead.
//!
//! The data is divided into 4 KiB *blocks*. Besides the data, the file contains a header, a table
//! with a lock and a sequence number for each block, redo slots for crash recovery, and shadow
//! pages for snapshots. `docs/internals/segment.md` specifies the format.
//!
//! The server opens its segment as a [`Segment`] and writes to it from many threads. Three kinds of
//! processes on the same machine map it read-only as a [`SegmentReader`]: clients (to read
//! without a round trip to the server), the snapshot process, and other servers (to copy
//! replicated blocks). Application programs can also map blocks writably, under the server's
//! control.
//!
//! # How it works
//!
//! - **Concurrency** (modules `block` and `change`). Each block is protected by a seqlock. A writer
//!   takes the block's *semaphore*, a futex-based lock, and keeps the sequence number `seq` odd
//!   while it changes the bytes. A reader takes no lock, and retries if `seq` was odd or has
//!   changed.
//! - **Crash recovery** (`slot`, `recovery`). Before it touches a block, a writer logs the change
//!   in a *redo slot*, a write-ahead log with a single entry. If the server is killed, the next one
//!   replays the slot of every block that was left half-written. If that slot is damaged, the block
//!   is *torn*: it is poisoned, so that reads fail until the whole block is overwritten.
//! - **Exactly once** (`resume`). The redo slot also logs how far the client's request has got. So
//!   if the client resends a request to the next server, that one applies only the missing blocks.
//!   An accumulation can instead count its progress in a word of the data (`stream`), so that any
//!   client can repeat it.
//! - **Snapshots** (`cut`, `cut_read`). A snapshot captures the memory at one instant, the *cut*,
//!   which starts a new epoch. From then on, the first writer of each block saves the old contents
//!   in the block's *shadow page* (copy-on-write). Until every server has made the cut, replies to
//!   clients are held back. This period is the *hold*.
//! - **Mapped memory** (`export`, `mapping`). A block is *exported* while local programs are
//!   allowed to store to it directly, and *exclusive* while the *pager* (the page cache process) of
//!   another machine has the right to write it.
//! - **Memory on demand** (`areas`, `reserve`, `release`). A segment can start without memory for
//!   its data. It then takes and returns that in *areas* of 1 MiB.
//! - **Availability** (`gate`). The *gate* is a header word that closes the memory to requests, for
//!   example during a restore or while the server moves to another machine.
//!
//! # Guarantees
//!
//! - An operation within one block is atomic. A longer operation is a sequence of atomic per-block
//!   *parts*, in ascending order unless documented otherwise.
//! - The data outlives the server process. An acknowledged write survives a crash of the server,
//!   and recovery completes the writes that were in progress.
//! - Writers never wait for a process that maps the segment read-only.
//! - Memory is allocated before its first use, so a full machine causes an error
//!   ([`ShmError::Full`]) instead of a SIGBUS.
//! - Reads and writes don't allocate heap memory, except in [`Segment::send`], in reads that append
//!   to a vector, and on the slow paths for snapshots and mapped blocks.
//! - Operations take a bounds-checked [`Span`] or [`Selection`], never a raw offset and length.
//! - Memory that another process can write is never exposed as a Rust reference, except to atomics.
//!
//! # Design decisions
//!
//! - Each entry of the block table fills a 64-byte cache line, which avoids false sharing between
//!   busy blocks. This costs 1.6 % of the memory.
//! - The semaphores are not on the kernel's robust futex list, because the C library owns that
//!   list. Instead, the next server clears them when it starts.
//! - [`Segment`] is a single type whose methods are spread over modules that import each other.
//!   `tests/schedules` compiles the core modules a second time, to model-check them under the C++
//!   memory model.
//!
//! This crate doesn't coordinate the cuts of several servers, and it offers no protection against a
//! process of the same user that deliberately writes to the file.
#![expect(unsafe_code)]
// UNSAFETY: A Rust reference must not cover memory that other processes change, and Rust has no
// memcpy that tolerates races. So this crate copies through raw pointers and inline assembly. The
// core unsafe code is in `map` (the segment's mapping and the atomics in it), `staging` (the
// mapping of a staging buffer) and `copy` (the racy copies). The other modules mostly just state at
// each call why the range lies inside the mapping.

#[cfg(target_endian = "big")]
compile_error!(
    "segments are little-endian: a big-endian machine would need conversions everywhere"
);
#[cfg(not(target_pointer_width = "64"))]
compile_error!("segments are mapped completely, which needs a 64-bit address space");
#[cfg(not(target_os = "linux"))]
compile_error!("segments use futexes and /dev/shm of Linux");

mod accumulate;
mod applied_index;
mod areas;
mod background;
mod block;
mod budget;
mod change;
mod client_read;
mod copy;
mod cut;
mod cut_read;
mod error;
mod export;
mod file;
mod file_lock;
mod final_pause;
mod gate;
mod layout;
mod lifecycle;
mod map;
mod mapping;
mod moves;
pub mod mutant;
mod omitted;
mod progress;
mod reader;
mod recovery;
mod register;
mod release;
mod replica;
mod reserve;
mod resident;
mod resume;
mod segment;
mod semaphore;
mod send;
mod shadow;
mod slot;
mod span;
mod staging;
mod stream;
mod strided;
mod sync;
mod unsorted_read;
mod written;

#[cfg(test)]
mod tests;

pub use background::{STEP_BYTES, in_background, lower_priority};
pub use block::SegmentWriter;
pub use budget::SnapshotBudget;
pub use copy::{from_shared, to_shared};
pub use cut_read::BlockMeta;
pub use error::{BlockError, CutError, NoMemory, ReadError, ShmError, StreamError, Torn};
pub use export::{MissingProgram, PageTables};
pub use file::anonymous::{self, AnonymousFile};
pub use file::object::FileId;
pub use file::object_copies;
pub use file::preflight::{
    Capacity, Limiter, Margin, capacities, capacity_with_swap, cgroups, free_memory, machine_bytes,
    memory_capacities, tightest_capacity,
};
pub use file_lock::{FileLock, lock_file};
pub use gate::MemoryState;
pub use layout::{
    AREA_BYTES, BLOCK_BYTES, CLUSTER_NAME_MAX_BYTES, K_MAX_BYTES, LAYOUT_VERSION, REGISTER_BYTES,
    SEEDS_MAX_BYTES, SegmentSpec, SegmentState, Sizes,
};
pub use lifecycle::name::Kept;
pub use lifecycle::probe::{
    SegmentProbe, clusters, probe, segment_file, segment_owner, segment_path,
};
pub use lifecycle::purge::{
    PurgeOutcome, PurgeResult, SegmentInfo, free_pages, list, purge, purge_those,
};
pub use lifecycle::saved::SavedMemory;
pub use map::{max_on_demand_k, page_bytes};
pub use mapping::mapping_lock::{DataFile, LockedMapping, has_mapping_locks};
pub use mcomp_moves::Stage as MoveStage;
pub use mcomp_mutant::mutant;
pub use moves::move_copy::{BlockState, InvalidWords};
pub use mutant::Mutant;
pub use progress::ProgressOwner;
pub use reader::SegmentReader;
pub use register::ReplicaState;
pub use release::Released;
pub use replica::replica_layout::ReplicaLayout;
pub use replica::replica_read::Accepted;
pub use resident::{BoundedReader, set_resident_limit};
pub use resume::{Execution, NotResumable, Progress};
pub use segment::{Opened, Segment};
pub use shadow::ShadowReservation;
pub use span::{Selection, Span, Word8, Word16};
pub use staging::Staging;
pub use stream::StreamPosition;
pub use written::BlockUse;
