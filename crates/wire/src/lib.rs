//! Defines every message that mcomp's processes exchange, and the limits on those messages. This
//! crate only encodes, decodes and validates. The `net` crate adds sockets and deadlines, and the
//! `server` and `snapshot` crates execute the requests. `docs/internals/protocol.md` specifies the
//! same bytes for implementers in other languages.
//!
//! A connection carries *frames*, each a 48-byte [`Header`] followed by a body. The header's
//! [`Kind`] says what the body contains, and a reply's [`Status`] says whether the request
//! succeeded. *Data requests* read or write memory, and have a fixed little-endian layout that is
//! parsed without copying ([`Request`]). Most other bodies are *control messages*, encoded with
//! postcard.
//!
//! | from | to | purpose | defined in |
//! |---|---|---|---|
//! | any process | server or snapshot process | handshake and status | [`control`] |
//! | client | server | read and write memory | [`Request`] |
//! | client | any server | allocations, sessions, leases and locks | [`meta`] |
//! | pager | home server | cache blocks for programs that map them | [`mapping`] |
//! | server | server | Paxos rounds for replicated blocks | [`replica`] |
//! | server's new process | its old process | move the server to another machine | [`moves`] |
//! | snapshot master | servers and snapshot processes | take a snapshot | [`control`] |
//! | `mcomp restore` | servers | restore a snapshot | [`control`] |
//! | `mcomp member recover` | servers | replace a lost metadata log | [`recover`] |
//!
//! The crate also contains the few calculations on which all processes must agree: how addresses
//! map to servers ([`Space`]), which bytes a strided request selects ([`Pattern`]), where replicas
//! are stored ([`ReplicaPlacement`], [`zones`]), and which problems a server can report
//! ([`Problem`], [`Remedy`]). [`timeouts`] has the timeouts whose order matters across crates.
//!
//! # Rules
//!
//! - Parsing never panics. Invalid input yields a [`FrameError`] or a [`Malformed`].
//! - A length from a peer is checked against [`limits`] before any memory is allocated for it.
//! - A request is validated completely before it changes anything. [`Request::parse`] checks its
//!   form, and the server then checks its addresses.
//! - Programs act on a status or a type, never on the text of an error message.
//! - Text from clients and peers is stored unchanged, and escaped with [`printable`] whenever it is
//!   displayed.
//! - Postcard identifies fields and enum variants by position, so their order is part of the
//!   protocol. Formats change only with the cluster version ([`versions`]).
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | `k`, `n` | the bytes of memory per server, and the number of servers |
//! | segment | the shared memory file in which a server stores its blocks |
//! | home server | the server whose address range contains a block; it stores the first replica |
//! | metadata | the allocations, sessions, leases, locks and server list, replicated through a Raft log |
//! | seed | an address at which a client or server asks for the server list |
//! | disk ID | a random ID of one server's copy of the Raft log; a server that loses its log gets a new one |
//! | generation | an allocation's ID, which is never reused |
//! | restore epoch | a counter that rises with each restore, so that requests from before it are rejected |
//! | membership epoch | a counter that rises whenever the set of replicas changes |
//! | cut | the instant that a snapshot captures; each cut starts a new *snapshot epoch* |
//! | hold | the time during a cut in which servers withhold their replies |
//! | master | the snapshot process that coordinates a cut and writes the file |
//! | pager | the process that caches blocks for the programs that map them on one machine |
//! | poisoned | unreadable, because a crash left the block half-written (*torn*) or its latest contents are with a pager that stopped responding |

pub mod changes;
mod codec;
pub mod control;
mod corrections;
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
pub mod shares;
mod space;
mod status;
pub mod timeouts;
pub mod versions;
pub mod zones;

pub use control::mismatch::Mismatch;
pub use corrections::{CORRECTION_HEAD_LEN, Corrections};
pub use header::{FrameError, HEADER_LEN, Header, MAGIC, VERSION, body_checksum, flags};
pub use kind::{AccumulateOp, AtomicOp, ElementType, Kind, Role};
pub use placement::{ClusterSize, ReplicaPlacement};
pub use problem::{Problem, ProblemKind, is_ready};
pub use remedy::{ClusterProcess, Needs, Remedy, ShellCommand, Supervision, shell_word};
pub use request::{
    Access, AccessRanges, Accumulation, AtomicReply, BatchItem, BatchItems, Cas16Reply,
    DecodedRanges, Generation, ITEM_HEADER, InvalidPattern, ListedBlock, Malformed, Pattern,
    Ranges, ReadReplicaReply, Request, Resumable, Resume, Source, StridedRange, Strip, emit_item,
    emit_item_generation, emit_reply_item, emit_write_head, set_batch_stops,
};
pub use space::{AddressRange, OutOfRange, ServerRange, ServerRanges, Space};
pub use status::Status;

/// The size of a block in bytes. A block is the unit of atomicity, locking, replication and
/// snapshots.
pub const BLOCK_SIZE: u64 = 4096;
