//! A Raft node for the metadata, as a state machine.
//!
//! [`Node`] connects the Raft engine (crate `raft`) to the state machine of crate `meta`. Time, messages, commands and
//! queries go in. Batches to store, messages to send, replies and effects on the memory come out, in the order that
//! [`Node::ready`] describes. There is no IO, clock, thread or randomness inside, and one thread owns the node.
//!
//! Promises:
//! - A reply means that the command is committed and applied.
//! - A query sees every command that was answered before it began.
//! - The cluster's time advances only while there is a leader. So the death of a leader never ends a lease early.
//! - A server that lost its log counts for no majority until the others have confirmed their leader, and does not
//!   vote until it has a log again. One of two voters needs neither: the other one has all committed entries.
//!
//! Leaves out: sockets, disks and threads (crate `server`), and the meaning of commands (crate `meta`).

mod clock;
mod log;
mod message;
mod node;
mod persist;
#[cfg(test)]
mod tests;
mod voter_changes;
mod voters;
pub mod wal;

pub use message::{DecodeError, LogState, PeerMessage, PeerState};
pub use node::{CommittedBatch, Compaction, Node, NodeConfig, Random, Ready, ReceiveError, TICK_MS};
pub use persist::{HardState, LogEntry, PersistBatch, RaftSnapshot, Recovered};
pub use voters::{RaftPeer, VoterChange, VoterRole, Voters};
