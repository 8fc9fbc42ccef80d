//! A Raft node for the metadata, as a state machine.
//!
//! [`Node`] connects the Raft engine (crate `raft`) to the state machine of crate `meta`. Time,
//! messages, commands and queries go in. Batches to store, messages to send, replies and effects on
//! the memory come out, in the order that [`Node::ready`] describes. There is no IO, clock, thread
//! or randomness inside, and one thread owns the node.
//!
//! # Example
//!
//! Servers 0, 1 and 2 vote. Server 0 is the leader in term 3, and all logs end with entry 41.
//!
//! 1. A client sends `Allocate` to server 2, as command 7 of its session. [`Node::submit`] passes
//!    it to the leader in a [`PeerMessage::Forward`].
//! 2. The leader adds the cluster's time and random bits, and makes the command entry 42.
//!    [`Node::ready`] returns the entry to store, and the messages that carry it to servers 1
//!    and 2. The leader sends them while it writes to its disk.
//! 3. Server 1 stores the entry. Only then does [`Node::advance`] return its confirmation. Two of
//!    three servers have entry 42 on disk now, so it is *committed*.
//! 4. The leader applies the entry. The allocator chooses an address, and the session stores the
//!    reply to command 7. The others would apply it with the leader's next message, and server 2
//!    would reply to the client. But server 0 dies first.
//! 5. After 8 to 16 ticks without a heartbeat, server 1 is elected for term 4. Every majority has a
//!    member with entry 42, and that member votes for no server without it. Server 1 commits the
//!    empty entry 43, and thereby entry 42. Both servers apply it with the time and the random bits
//!    of step 2, so they choose the same address as server 0.
//! 6. Meanwhile, command 7 was sent again, and becomes entry 44. That entry finds the stored reply,
//!    and allocates nothing.
//! 7. A client asks server 2 for the allocation. This query needs no entry. [`Node::read`] asks the
//!    leader, which confirms with a majority that it still leads, and names its commit index 44.
//!    Server 2 replies when it has applied entry 44.
//!
//! # Rules
//!
//! Promises:
//! - A reply means that the command is committed and applied.
//! - A query sees every command that was answered before it began.
//! - The cluster's time advances only while there is a leader. So the death of a leader never ends
//!   a lease early.
//! - A member of Raft is a disk ([`RaftPeer`]). So lost disks never cause two leaders in a term, or
//!   change a committed entry.
//! - A minority of the voters may lose their disks at any time. The next one may follow when
//!   [`Node::is_ready`].
//!
//! The node names the servers to which it needs connections ([`Node::links`]). In a large cluster,
//! learners get their entries up to a tick later, unless they must act on one or ask for them
//! ([`Node::hurry`]).
//!
//! Leaves out: sockets, disks and threads (crate `server`), and the meaning of commands (crate
//! `meta`).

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
