//! The snapshot file: the memory of a cluster at one cut.
//!
//! A file contains the blocks of one cut in chunks of at most 1 MiB. A full file stands alone. An
//! incremental one contains the blocks that have changed since its parent, which is the file with
//! the parent's cut id in the same folder. Each file can also contain the allocation table of its
//! cut, and marks of blocks that were torn or lost. `docs/snapshot.md` describes every byte.
//!
//! Promises:
//! - A file gets its final name when it is complete and synced, or never.
//! - Every byte is covered by a checksum or has one valid value. So [`SnapshotFile::verify`]
//!   rejects a file with any byte changed, removed or added.
//! - Each length, count and name in a file is checked before memory is allocated for it or it is
//!   used.
//! - Without the key, a signed file cannot be changed unnoticed.
//! - Memory is limited to the chunk table, the marks, the names of the allocations, and 1 MiB for
//!   each file of a chain. The chunk table needs 64 bytes for each chunk. Chunks that are not full
//!   are at least [`GAP_BLOCKS`] blocks apart.
//!
//! Leaves out: sockets, shared memory, the lifetime of allocations, and the origin of keys. A user
//! with write access to the folder can write a valid file without a MAC, and replace a file by an
//! older one.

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
mod out;
mod random_access;
mod reader;
mod receipts;
mod retention;
mod runs;
mod source;
mod temp;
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

pub use allocation_table::{MissingAllocation, SavedAllocation, SavedTable};
pub(crate) use chain::authenticate;
pub use chain::{Chain, MAX_CHAIN_FILES};
pub(crate) use copy::CopyObserver;
pub use dir::Dir;
pub(crate) use dir::PeerFolder;
#[cfg(test)]
pub(crate) use entry::arrange;
pub use entry::{SnapshotEntry, SnapshotState};
pub use error::{FileError, FilePart};
pub use folder::{Folder, Pruned};
pub(crate) use format::chunk::is_zero;
pub use format::chunk::{Codec, Decoded, EncodedChunk, MAX_CHUNK_BYTES};
pub use format::chunker::{BlockRange, Chunker, GAP_BLOCKS, MAX_CHUNK_BLOCKS, chunk_runs};
pub use format::footer::ChunkEntry;
pub use format::mac::{FileKeys, Mac, Unsigned};
pub use format::meta::{Lineage, MAX_NUMBER, MAX_SERVERS, Meta, Parent, ServerRecord};
pub use format::name::{MAX_CLUSTER_BYTES, SnapshotName};

pub use format::poison::PoisonedBlocks;
pub(crate) use random_access::ChunkCache;
pub use reader::SnapshotFile;
pub(crate) use receipts::{RECEIPTS_FILE, Receipts};
pub(crate) use retention::Retention;
pub use retention::{PruneScope, newest_lost};
pub use runs::{ChunkSlice, MemoryRun, RunContents, Runs};

pub use writer::{FinishedSnapshot, SnapshotWriter};

/// Bytes of a block, the unit of memory in a snapshot.
pub const BLOCK_BYTES: u64 = 4096;

/// Called with the progress of a long operation: bytes done, and bytes in total.
pub type ProgressFn<'a> = &'a mut dyn FnMut(u64, u64);
