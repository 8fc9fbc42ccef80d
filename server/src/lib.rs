//! The memory server. Each server contributes one *segment*, a shared memory file, to the cluster's
//! address space, and executes the requests that clients send for it. Together, the servers also
//! replicate the *metadata* (allocations, sessions, leases and locks) with Raft.
//!
//! The server uses std threads and blocking sockets. Each listener has an accept thread, and each
//! connection has its own thread from the first byte. That thread reads all requests that have
//! arrived, executes them, and sends the replies in a single write. If a request has to wait for
//! other servers, the thread that receives the last vote can send the reply instead
//! (`session::deferred_reply`). If an HTTP address is configured, a few more threads serve metrics
//! and health checks.
//!
//! # The path of a write
//!
//! 1. `connection` receives a burst of frames and dispatches them.
//! 2. `connection::data` parses the write. If it is a retry of a request that we have already
//!    executed, the client gets the cached reply.
//! 3. `ServerContext::admit` rejects the write if a restore is running, its allocation has been
//!    freed, its fencing token is stale, or the cluster is saving its last snapshot.
//! 4. If other machines cache some of the blocks for memory mappings, `connection::pager` recalls
//!    those blocks.
//! 5. `memory` checks the address range and writes to the segment. If the cluster has replicas,
//!    `replica` runs a Paxos round for each block instead.
//! 6. The connection's thread sends the replies for the whole burst, unless a snapshot cut is
//!    withholding them (`cut_participant`).
//!
//! The head of `metadata` describes the path of a metadata command such as `alloc`.
//!
//! # Guarantees
//!
//! **Requests.**
//! - An operation within one 4 KiB block is atomic. A longer request is a sequence of atomic parts.
//! - We validate a request's ranges before changing anything, so a request that reaches outside
//!   this server's memory is rejected as a whole. The items of a batch are validated individually.
//! - A request that modifies memory is executed at most once, however often the client resends it
//!   within a session (`session::reply_cache`). For accumulations such as `add_at`, this holds even
//!   if the server is killed: each finished part is counted atomically in the session's *progress
//!   record* in the segment (`session::progress_records`).
//! - Changing a word wakes the connections that wait on it (`session::waiters`). A wakeup is only a
//!   hint; the value in the reply always comes from an ordinary read.
//! - No client can make the server exceed its buffer budget, wait beyond a deadline, or keep
//!   holding a lock.
//! - A server that is shutting down replies to every request it has executed, and then tells its
//!   clients that no other request was executed. With replicas, it finishes its own requests before
//!   it stops voting.
//!
//! **Memory reuse.**
//! - Each allocation has a unique *generation*, which requests through a handle carry. Before we
//!   zero freed memory for its next owner, we start rejecting the old generation and wait for the
//!   requests in progress (`metadata::apply`). This is safe however long a client was paused.
//!   Requests that use plain addresses are not checked.
//! - Likewise, we reject a stale fencing token before we let the next holder of the lease or lock
//!   write (`metadata::fences`).
//!
//! **Snapshots and restores.**
//! - A snapshot shows the memory at one instant, the *cut*, at which all servers switch to a new
//!   epoch. Each server withholds its replies until all have switched, so that no client can
//!   observe a write after the cut and then cause one before it. A server aborts the cut if this
//!   takes longer than `hold_max`, or if the snapshot master disconnects or is too slow.
//! - A snapshot that ends the cluster has every acknowledged write, because we accept no more from
//!   shortly before its cut (`cut_participant::final_pause`).
//! - During a restore, the memory is closed to other clients, even across restarts, until the
//!   restore is complete. If a restore is interrupted before its first write, the memory reopens
//!   (`restore`).
//!
//! **Moving a server without replicas** (`moves`).
//! - At most one process serves a server's memory. A *gate* in the segment's header closes the
//!   memory for the handover, and after that only a decision in the metadata log lets the old or
//!   the new process serve it.
//! - Closed memory executes no requests, takes part in no snapshot, and has no log entries applied
//!   to it. The old process still answers retries from its reply cache, and replies `MOVED`
//!   otherwise.
//!
//! # Design decisions
//!
//! - Replicated memory runs Paxos per block rather than going through one Raft log. Blocks are
//!   independent, so a log would order writes needlessly and store each of them twice.
//! - Settings are constant while a server runs. To reload keys or limits, or to adopt a new cluster
//!   size, the caller restarts the server within the same process. This keeps the data path simple,
//!   and no connection outlives the key that authenticated it.
//! - We serve HTTP with our own threads and the `httparse` parser, because the existing blocking
//!   HTTP servers cannot be stopped for such a restart.
//!
//! # Out of scope
//!
//! - Routing: clients split their requests by address, so a server only sees its own memory and the
//!   blocks that it replicates.
//! - Writing snapshots: a separate snapshot process reads the segment directly.
//! - The meaning of metadata commands, which the `meta` crate defines.
//!
//! `tests/e2e/repository/layers.rs` lists the modules in dependency order.
//!
//! # Locks
//!
//! The third column lists the locks that a thread is allowed to acquire while it holds the lock.
//! The fourth lists the slow operations during which the lock is held.
//!
//! | lock | guards | acquired before | held during |
//! |---|---|---|---|
//! | `ServerContext::outgoing` | the copy that is being sent to a move's target | all others | reading one part of the copy; closing the memory |
//! | `MoveState::gate_lock` | the gate that closes the memory for a move | all below | applying a batch of log entries; waiting for running requests; wiping the memory |
//! | `ServerContext::pause` | nothing; threads sleep on its condition variable | the pager's locks | revoking mappings of new or lost memory |
//! | `MoveState::tracked` | what the log says about a move, and the move's progress | nothing | nothing |
//! | `CutParticipant::control` | the snapshot cut in progress | `CutParticipant::hold`, `MoveState::tracked`, `Replicas::membership`, the pager's locks, a block's semaphore | freeing shadow pages; waiting for replicated blocks to quiesce or for pagers to return blocks |
//! | `CutParticipant::hold` | the time since which replies are withheld | `Replicas::membership`, `Directory::state` | handling the replication messages that the cut deferred |
//! | `FinalPause::state` | the owners and deadlines of a final pause | the pager's locks | waiting for a page fault that is being served |
//! | `Restores::current` | the restore in progress | nothing | nothing |
//! | `ReplyCaches::table` | sessions, and the cached replies of disconnected sessions | nothing | nothing |
//! | `ProgressRecords::table` | which session owns each progress record | nothing | nothing |
//! | `FenceTable::table` | live generations and fencing tokens | nothing | nothing |
//! | `FenceTable::progress` | the last applied log index | nothing | nothing |
//! | `AppliedTracker::state` | each server's applied index, and the replies that wait for it | nothing | nothing |
//! | `Metadata::newest` | the newest connection from each other server | nothing | nothing |
//! | `PeerStates::known` | the health of the other servers | nothing | nothing |
//! | `DriverStatus::summary` | the Raft leader, and metadata statistics | nothing | nothing |
//! | `Metadata::threads` | the metadata threads | nothing | starting and joining them |
//! | `RaftTransport::state` | the senders of Raft messages | `PeerSender::queue`, `AddressBook::known`, `PeerStates::known` | starting a thread |
//! | `AddressBook::known` | seed addresses, and the newest server list | nothing | nothing |
//! | `PeerSender::queue` | Raft messages queued for one server | nothing | nothing |
//! | `Replicas::membership` and others | replicated blocks; see the table in `replica` | see there | nothing |
//! | `LentEncoder::state` | the frame encoder that a connection lends to a deferred reply | nothing | nothing |
//! | `Connections::open` | the set of open connections | nothing | nothing |
//! | `Waiters` | connections that wait for a word to change | nothing | nothing |
//! | `ThreadPool::state` | idle threads and their jobs | nothing | nothing |
//! | `ConnectionLimiter` (crate `net`) | connection counts by origin | nothing | nothing |
//! | `Directory::state` (crate `pager`) | remote pagers, and pinned blocks | `FenceTable::table`, a block's semaphore | copying at most 1 MiB |
//! | a block's semaphore (in the segment) | that block | nothing | copying at most 4 KiB; changing a mapped page's protection |
//!
//! No lock is held during socket or file IO that might block.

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
mod reservations;
mod restore;
mod server;
mod session;
#[cfg(test)]
mod test_support;
mod threads;

pub use error::{MetadataError, StartError};
pub use mcomp_meta::CorruptState;
pub use metadata::{
    LOG_ABANDONED, check_log_of, check_log_opens, check_noted_version, is_reading_damage,
    noted_version, try_lock_log,
};
pub use monitoring::health::ReadyWait;
pub use options::{Callback, OnInvited, OnMoved, OnRemoved, OnResized, ServerOptions};
pub use preflight::{CONNECTION_FILES, OTHER_FILES, THREAD_MAPPINGS};
pub use server::{Server, check_keys, segment_spec};
pub use threads::STACK_BYTES;
