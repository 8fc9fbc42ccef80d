//! The memory server: it contributes one segment of memory to the cluster.
//!
//! Each listener has an accept thread, and each connection a thread of its own from its first byte.
//! That thread reads all requests that have arrived, executes them, and sends the replies in one
//! write. Requests that need other servers are answered by the thread that receives the last vote
//! (`deferred_reply`). A few threads serve monitors over HTTP, if the configuration has an address
//! for it.
//!
//! Promises:
//! - An operation inside one block is atomic.
//! - A request outside the memory of this server is rejected as a whole.
//! - A modifying request that is repeated in the same session is executed once.
//! - No client can make the server allocate more than its budget, wait longer than a deadline, or
//!   hold a lock.
//! - A stopping server replies to all requests that it has received, and tells clients that no
//!   other was executed.
//! - During a cut, no reply leaves before every server has switched. A hold has a maximum duration.
//!
//! Leaves out:
//! - the memory of other servers, except replicated blocks (`replica`): clients split requests by
//!   address
//! - snapshots, except this server's part of a cut: the snapshot process reads the segment itself
//! - the meaning of the metadata (crate `meta`)
//!
//! `tests/e2e/layers.rs` lists the modules in the order of their imports.
//!
//! # Locks
//!
//! | lock | guards | taken before | held across |
//! |---|---|---|---|
//! | `ServerContext::outgoing` | the copy to the target of a move | all others | a part of the copy; the close of the memory |
//! | `MoveState::turn` | the gate of a move | all below | a batch of log entries; the emptying of the memory |
//! | `MoveState::known` | the log as far as it concerns a move, and its progress | nothing | nothing |
//! | `CutParticipant::control` | the cut in progress | `CutParticipant::hold`, `Replicas::membership` | the release of shadow pages; the wait until replicated blocks are quiet, or pagers have returned theirs |
//! | `CutParticipant::hold` | the start of the hold | `Replicas::membership`, `Directory::state` | nothing |
//! | `Restores::current` | the restore in progress | nothing | nothing |
//! | `ReplyCaches::table` | sessions, and stored replies of those without a connection | nothing | nothing |
//! | `ProgressRecords::table` | the sessions that have a progress record | nothing | nothing |
//! | `FenceTable::table` | fencing tokens | nothing | nothing |
//! | `FenceTable::progress` | the last applied entry | nothing | nothing |
//! | `AppliedTracker::state` | the last applied entry of each server, and replies that wait for one | nothing | nothing |
//! | `Metadata::newest` | the newest connection of each other server | nothing | nothing |
//! | `PeerStates::known` | the health of the other servers | nothing | nothing |
//! | `DriverStatus::summary` | the leader, and counts of the metadata | nothing | nothing |
//! | `Metadata::threads` | the threads of the metadata | nothing | their start and end |
//! | `RaftTransport::state` | senders of Raft messages | `PeerSender::queue`, `AddressBook::known`, `PeerStates::known` | the start of a thread |
//! | `AddressBook::known` | seeds, and the newest list of servers | nothing | nothing |
//! | `PeerSender::queue` | messages to another server | nothing | nothing |
//! | `Replicas::membership` and others | replicated blocks: see the table in `replica` | see there | nothing |
//! | `LentEncoder::state` | the frame encoder that a connection has lent | nothing | nothing |
//! | `Connections::open` | the set of open connections | nothing | nothing |
//! | `Waiters` | connections that wait for a notification | nothing | nothing |
//! | `ThreadPool::state` | idle threads and their jobs | nothing | nothing |
//! | `ConnectionLimiter` (crate `net`) | the number of connections by origin | nothing | nothing |
//! | `Directory::state` (crate `pager`) | pagers of other machines, and pins | `FenceTable::table`, a block's semaphore | a copy of at most 1 MiB |
//! | a block's semaphore (in the segment) | that block | nothing | a copy of at most 4 KiB; the protection of a mapped page |
//!
//! No lock is held across socket or file IO that may wait.

mod accept;
mod connection;
mod connections;
mod context;
mod counters;
mod cut_participant;
mod error;
mod launch;
mod memory;
mod memory_report;
mod metadata;
mod monitoring;
mod move_state;
mod moves;
mod oplog;
mod options;
mod outgoing_copy;
mod peers;
mod preflight;
mod replica;
mod restore;
mod server;
mod session;
#[cfg(test)]
mod test_support;
mod threads;

pub use error::{MetadataError, StartError};
pub use mcomp_meta::CorruptState;
pub use metadata::{
    check_log_of, check_noted_version, is_reading_damage, look_at_log, noted_version,
};
pub use monitoring::health::ReadyWait;
pub use options::{OnGrown, OnInvited, OnMoved, OnRemoved, ServerOptions};
pub use preflight::{CONNECTION_FILES, OTHER_FILES};
pub use server::{Server, segment_spec};
pub use threads::STACK_BYTES;
