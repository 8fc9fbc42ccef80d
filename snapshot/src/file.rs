//! Reads, writes and manages snapshot files. Each file captures a cluster's memory at one instant,
//! the *cut*. `docs/internals/snapshot-format.md` specifies the format byte by byte.
//!
//! A file stores memory in compressed *chunks* of at most 1 MiB, and ends with a *chunk table* that
//! indexes them. A full snapshot is self-contained. An incremental snapshot contains only the
//! blocks that changed since its *parent*, which it identifies by a random *cut ID* and which must
//! be in the same folder. A file can also contain the cluster's allocation table, and a list of
//! *poisoned* blocks, whose true contents were unknown at the cut.
//!
//! [`SnapshotWriter`] creates a file, [`SnapshotFile`] reads one, [`Chain`] merges an incremental
//! snapshot with the files that it builds on, and [`Folder`] lists and prunes snapshots.
//!
//! # Guarantees
//!
//! - A file appears under its final name only after it has been completely written and synced.
//! - Every byte is either covered by a checksum or has only one valid value. Opening a file and
//!   calling [`SnapshotFile::verify`] therefore detects any modified, removed or added byte. The
//!   one exception is the MAC of a signed file, which only [`SnapshotFile::mac`] checks.
//! - We validate every length, count and name in a file before we use it or allocate memory for it.
//! - Nobody can tamper with a signed file undetected, unless they have the key.
//! - A reader keeps in memory only the chunk table, the poisoned ranges, the allocation names, and
//!   about one chunk for each file of a chain. The chunk table takes 64 bytes per chunk.
//!
//! Someone with write access to the folder can still create a valid unsigned file, or replace a
//! file with an older one.
//!
//! This module knows nothing about servers, shared memory, the lifetime of allocations, or which
//! key a cluster signs with.

mod allocation_table;
mod calls;
mod chain;
mod copy;
mod dir;
mod entry;
mod error;
mod export;
mod fault;
mod folder;
mod format;
mod job_folder;
mod key;
mod merge;
mod out;
mod random_access;
mod reader;
mod receipts;
mod retention;
mod source;
mod summary;
mod temp;
mod verify;
mod writer;

#[cfg(test)]
mod allocation_table_tests;
#[cfg(test)]
mod damage_tests;
#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod folder_tests;
#[cfg(test)]
mod mac_tests;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod poison_tests;
#[cfg(test)]
mod stripe_tests;

pub use allocation_table::SavedAllocation;
pub(crate) use allocation_table::write as write_allocation_table;
pub(crate) use chain::authenticate;
pub use chain::{Chain, MAX_CHAIN_FILES};
pub(crate) use copy::CopyObserver;
pub use dir::Dir;
pub(crate) use dir::PeerFolder;
#[cfg(test)]
pub(crate) use entry::sort_and_inherit;
pub use entry::{SnapshotEntry, SnapshotState};
pub(crate) use error::io_error;
pub use error::{FileError, FilePart};
pub use folder::{Folder, Pruned};
pub(crate) use format::batch::chunk_ranges;
pub use format::batch::{ChunkBatch, ChunkEncoder};
pub(crate) use format::chunk::is_zero;
pub use format::chunk::{Codec, Decoded, MAX_CHUNK_BYTES};
pub use format::footer::ChunkEntry;
pub use format::mac::{FileKeys, Mac, Unsigned};
pub use format::meta::{
    Lineage, MAX_NUMBER, MAX_SERVERS, Meta, Parent, ServerRecord, SnapshotKind, Timing,
};
pub(crate) use format::name::SUFFIX;
pub use format::name::{MAX_CLUSTER_BYTES, SnapshotName};

pub use format::poison::PoisonedBlocks;
pub(crate) use job_folder::{
    ancestors_after_resume, choose_for_resume, is_stale, last_saver, newest_stale, substitute_for,
    timing_of,
};
pub use key::SNAPSHOT_KEY_NAME;
pub(crate) use key::SnapshotKey;
pub use merge::{MemoryCursor, MemoryRange, RangeContents};
pub(crate) use out::SnapshotOutput;
pub(crate) use random_access::ChunkCache;
pub use reader::SnapshotFile;
pub(crate) use receipts::{RECEIPTS_FILE, Receipts};
pub(crate) use retention::Retention;
pub use retention::{PruneScope, newest_lost};
pub(crate) use source::Ownership;
pub(crate) use summary::FileSummary;
pub use temp::Leftovers;
pub(crate) use verify::{SpanBuffers, SpanReader};
pub(crate) use writer::SealedSnapshot;
pub use writer::{FinishedSnapshot, SnapshotWriter};

/// Size of a block in bytes. Snapshots store memory in whole blocks.
pub const BLOCK_BYTES: u64 = 4096;

/// Size and alignment of a *stripe*, a part of a file that only one machine writes. Network file
/// systems lock a file in large units: on MooseFS, writers that share 64 MiB are 30 times slower.
pub const STRIPE_BYTES: u64 = 64 << 20;

/// A callback that reports the progress of a long operation, as (bytes done, total bytes).
pub type ProgressFn<'a> = &'a mut dyn FnMut(u64, u64);
