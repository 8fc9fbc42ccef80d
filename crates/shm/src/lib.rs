//! Shared memory segments, through which one server shares its memory with other processes of its
//! machine.
//!
//! A segment is a POSIX shared memory object with a header, a table of blocks, the data and shadow
//! pages. `docs/internals/segment.md` describes the bytes and the rules. These processes use it:
//!
//! * its server ([`Segment`]), which alone writes, from many threads;
//! * the snapshot process ([`SegmentReader`]), which copies the memory as it was at a cut while the
//!   server continues;
//! * clients on the same machine ([`SegmentReader`]), which read without the server;
//! * other servers on the same machine ([`SegmentReader`]), which copy replicated blocks.
//!
//! Promises:
//!
//! * An operation inside one 4 KiB block is atomic. An operation on several blocks is a sequence of
//!   such parts, in ascending order unless its documentation differs.
//! * The data outlive the server. The next server takes over the segment with every byte, and
//!   repeats the writes that a crash has cut off.
//! * Writers never wait for a process that maps the segment read-only.
//! * All memory is allocated before its first use. A full machine causes an error with numbers
//!   ([`ShmError::Full`]) instead of a SIGBUS.
//! * Reads and writes allocate nothing, except in [`Segment::send`] and [`Segment::read_append`].
//!
//! Leaves out: sockets, other servers, the order of cuts on several servers, and protection from
//! processes of the same user that write to the object on purpose.
#![expect(unsafe_code)]
// UNSAFETY: Rust references cannot cover memory that other processes change. So this crate copies
// through raw pointers, and with inline assembly, because Rust has no copy that may race. The
// unsafe code is in `map` (the mapping and the typed words in it), `staging` (another mapping) and
// `copy` (bytes in and out). The other modules only state at each call why the range is inside the
// mapping.

#[cfg(target_endian = "big")]
compile_error!(
    "segments are little-endian: a big-endian machine would need conversions everywhere"
);
#[cfg(not(target_pointer_width = "64"))]
compile_error!("segments are mapped completely, which needs a 64-bit address space");
#[cfg(not(target_os = "linux"))]
compile_error!("segments use futexes, hole punching and /dev/shm of Linux");

mod accumulate;
mod applied_index;
mod background;
mod block;
mod change;
mod client_read;
mod copy;
mod cut;
mod cut_read;
mod error;
mod export;
mod file;
mod gate;
mod layout;
mod lifecycle;
mod map;
mod mapping;
mod moves;
pub mod mutant;
mod progress;
mod reader;
mod recovery;
mod register;
mod replica;
mod segment;
mod semaphore;
mod send;
mod shadow;
mod slot;
mod span;
mod staging;
mod sync;
mod written;

#[cfg(test)]
mod tests;

pub use accumulate::Progress;
pub use background::{STEP_BYTES, in_background, step_back};
pub use block::SegmentWriter;
pub use copy::{from_shared, to_shared};
pub use cut_read::BlockMeta;
pub use error::{BlockError, CutError, ReadError, ShmError, Torn};
pub use export::{MissingProgram, PageTables};
pub use file::object::FileId;
pub use file::preflight::{Capacity, Limiter, cgroups, free_memory, rooms};
pub use gate::MemoryState;
pub use layout::{
    BLOCK_BYTES, CLUSTER_NAME_MAX_BYTES, K_MAX_BYTES, LAYOUT_VERSION, REGISTER_BYTES,
    SEEDS_MAX_BYTES, SegmentSpec, SegmentState, Sizes,
};
pub use lifecycle::name::Kept;
pub use lifecycle::probe::{
    SegmentProbe, clusters, probe, segment_file, segment_owner, segment_path,
};
pub use lifecycle::purge::{PurgeOutcome, PurgeResult, SegmentInfo, list, purge, purge_those};
pub use lifecycle::saved::SavedMemory;
pub use mapping::mapping_lock::{DataFile, LockedMapping};
pub use mcomp_moves::Stage as MoveStage;
pub use mcomp_mutant::mutant;
pub use moves::move_copy::{BlockState, InvalidWords};
pub use mutant::Mutant;
pub use progress::ProgressOwner;
pub use reader::SegmentReader;
pub use register::ReplicaState;
pub use replica::replica_layout::ReplicaLayout;
pub use replica::replica_read::Accepted;
pub use segment::{Opened, Segment};
pub use span::{Span, Word8, Word16};
pub use staging::Staging;
pub use written::BlockUse;
