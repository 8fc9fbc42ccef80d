//! A sans-IO Raft node that replicates the cluster's metadata.
//!
//! [`Node`] connects the Raft engine (the `raft` crate) to the state machine in `mcomp-meta`. The
//! caller feeds it the time, peer messages, commands and queries. In return it gets batches to
//! persist, messages to send, replies, and effects to apply to the shared memory, in the order that
//! [`Ready`] describes. The node does no IO, reads no clock, and gets its random numbers from the
//! caller, so whole clusters can be simulated deterministically. Sockets, files and the one thread
//! that owns the node are in the `server` crate.
//!
//! # Example
//!
//! Servers 0, 1 and 2 are voters. Server 0 leads in term 3, and all logs end with entry 41.
//!
//! 1. A client sends `Allocate` to server 2, as command 7 of its session. [`Node::submit`] passes
//!    it to the leader in a [`PeerMessage::Forward`].
//! 2. The leader stamps the command with the cluster time and random bits, and appends it as
//!    entry 42. [`Node::ready`] returns the entry to persist, and the messages that replicate it to
//!    servers 1 and 2. The leader sends these while it writes to its own disk.
//! 3. Server 1 persists the entry. Only then does [`Node::advance`] return the acknowledgement to
//!    send. Two of three servers now have entry 42 on disk, so it is committed.
//! 4. The leader applies the entry: the allocator chooses an address, and the session caches the
//!    reply to command 7. The leader's next message would let the followers apply it too, and
//!    server 2 would reply to the client. But server 0 crashes first.
//! 5. After 8 to 16 ticks without a heartbeat, server 1 wins the election for term 4. Any winner
//!    must have entry 42, because every majority contains a voter that does. Server 1 commits the
//!    empty entry 43, and thereby entry 42. Both survivors apply entry 42 with the stamp from step
//!    2, so they choose the same address as server 0 did.
//! 6. Meanwhile the client has retried command 7, which becomes entry 44. Applying it finds the
//!    cached reply and allocates nothing.
//! 7. A client asks server 2 for the allocation. Queries need no log entry: [`Node::read`] asks the
//!    leader, which confirms with a majority that it still leads and returns its commit index, 44.
//!    Server 2 answers once it has applied entry 44.
//!
//! # Guarantees
//!
//! - A command is answered only after it has been committed and applied.
//! - Queries are linearizable: they see every command that was answered before they began.
//! - Leases and sessions expire by the *cluster time*, a clock that the leader records in the log.
//!   It never runs faster than real time, so a change of leader never expires anything early.
//! - Losing a disk never causes two leaders in one term, and never changes a committed entry.
//! - A minority of the voters can lose their disks at any time. The cluster tolerates the next loss
//!   once it is *ready* again ([`Node::is_ready`]), that is, once every server has persisted the
//!   repaired set of voters.
//!
//! # Membership
//!
//! Raft assumes that a member never forgets its log or its vote. We therefore identify a member by
//! its server ID together with a random *disk ID*, which is stored in its log file ([`RaftPeer`]).
//! A server that loses the file comes back as a new member with an empty log. The leader removes a
//! lost voter before it adds the replacement, but adds first when it replaces a live voter. Servers
//! beyond the required number of voters are learners.
//!
//! Only two events *bootstrap* a new log: the first start of server 0, and `mcomp member recover`,
//! which an operator runs after the majority is lost for good. Each recovery increases the *log
//! number*, so that servers can tell the logs apart. A server keeps its old log until it has
//! persisted the new one.
//!
//! # Large clusters
//!
//! Only the leader is connected to every server; [`Node::links`] lists the connections that a node
//! needs. With more than eight servers the learners are *lazy*: the leader sends them one batch of
//! entries per tick, unless they must act on an entry or ask for it ([`Node::hurry`]).
//! `docs/internals/scale.md` has the details.

mod clock;
mod log;
mod message;
mod node;
mod persist;
#[cfg(test)]
mod tests;
mod voters;
pub mod wal;

pub use message::{DecodeError, LogState, PeerMessage, PeerState};
pub use node::{
    CommittedBatch, Compaction, Links, Node, NodeConfig, Random, Ready, RecoverError, TICK_MS,
};
pub use persist::{Disk, HardState, LogEntry, PersistBatch, RaftSnapshot, Recovered};
pub use voters::{RaftPeer, VoterChange, VoterRole, Voters};
