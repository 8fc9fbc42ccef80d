//! All messages between the processes of mcomp.
//!
//! A frame has a [`Header`] of 48 bytes and a body. Bodies of data requests have a fixed layout
//! ([`Request`]). Bodies of control requests are encoded with postcard ([`control`]).
//! `docs/protocol.md` describes the same bytes.
//!
//! Parsing never panics, and never allocates a length that a peer chose. Errors are typed
//! ([`Malformed`]). Leaves out sockets and deadlines (crate `net`), and the execution of requests
//! (crate `server`).

pub mod changes;
mod chunk;
mod codec;
pub mod control;
mod corrections;
pub mod error_texts;
mod header;
mod kind;
pub mod limits;
pub mod lineage;
pub mod mapping;
pub mod members;
pub mod meta;
pub mod moves;
mod placement;
pub mod printable;
mod problem;
pub mod recover;
mod remedy;
pub mod replica;
mod request;
mod space;
mod status;
pub mod versions;
pub mod zones;

pub use chunk::Chunk;
pub use corrections::{CORRECTION_HEAD_LEN, Corrections};
pub use header::{FrameError, HEADER_LEN, Header, MAGIC, VERSION, body_checksum, flags};
pub use kind::{AccumulateOp, AtomicOp, ElementType, Kind, Role};
pub use placement::{ClusterSize, ReplicaPlacement};
pub use problem::{NewMemory, Problem, ProblemKind, is_ready};
pub use remedy::{ClusterProcess, Remedy, Supervision, shell_word};
pub use request::{
    Access, AccessRanges, Accumulation, AtomicReply, BatchItem, BatchItems, Cas16Reply, Generation,
    ITEM_HEADER, Malformed, Ranges, ReadReplicaReply, Request, emit_item, emit_item_generation,
    emit_reply_item, emit_write_head, set_batch_stops,
};
pub use space::{AddressRange, OutOfRange, ServerRange, ServerRanges, Space};
pub use status::Status;

/// Size of a block in bytes. The block is the unit of atomicity, locking and snapshots.
pub const BLOCK_SIZE: u64 = 4096;
