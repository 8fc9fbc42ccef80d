//! The cluster's metadata as a deterministic state machine: allocations and their names, sessions,
//! leases, locks, and the list of servers.
//!
//! Raft (`mcomp-consensus`) feeds the same log entries to every server's [`MetadataState`]. The
//! state machine has no clock and no random numbers of its own. The leader adds both to each entry
//! ([`Stamp`]), so all servers compute the same state. Applying an entry returns the replies for
//! clients, and a list of [`MemoryEffect`]s, which each server applies to its own part of the
//! shared memory. This crate never touches that memory itself.
//!
//! # Concepts
//!
//! - A *command* changes the metadata and is a log entry. A *query* only reads the metadata.
//! - A *session* is a client's registration, which expires without heartbeats. It owns allocations,
//!   holds locks, and caches replies so that retries can be deduplicated.
//! - An *allocation* is an address range with an owner and an optional name. It becomes an *orphan*
//!   if its owner's session expires. A *split* allocation consists of several *extents*, usually on
//!   different servers.
//! - A *child* is an unnamed allocation whose owner is another allocation, its *parent*.
//! - A *generation* is a number that identifies one allocation and is never reused. Clients send it
//!   with their requests, so that servers can reject access to memory that has been freed. An
//!   allocation gets a new generation when it moves or shrinks.
//! - A *lease* makes an allocation expire at a deadline unless it is renewed.
//! - A *fencing token* increases with each new holder of a lease or lock. Servers reject writes
//!   that carry a stale token before they let the next holder write.
//! - A *reference* records that a session has mapped an allocation. Freed memory is not reused
//!   until its last reference is dropped. A *soft* reference lets a reader finish after a free, but
//!   is revoked when another command needs the memory.
//!
//! # Guarantees
//!
//! - Allocations never overlap.
//! - Sessions, leases and lock waits expire at their deadlines without any help from clients.
//! - A retried command is executed only once. Only a request with the same nonce gets the cached
//!   reply, and a session expires if two copies of a process use it.
//! - Fencing tokens and generations only increase.
//! - Every command acts on all extents of a split allocation. Such an allocation has one
//!   generation, a fixed size, and no lease.
//! - A child never outlives its parent, and is only freed together with all its siblings.
//!
//! The metadata is also the authority on the servers' addresses; those in mcomp.cfg only serve to
//! find the cluster. Servers are added and removed only at the end of the address space.
//!
//! Stored formats and the state machine's decisions follow the active *cluster version*
//! (`mcomp_wire::versions`), so that servers of different releases agree during a rolling upgrade.

pub mod allocator;
mod apply;
mod bootstrap;
mod entry;
mod growth;
mod history;
mod image;
mod invariants;
mod leases;
mod locks;
mod members;
pub mod mutant;
mod names;
mod placement;
mod query;
mod records;
mod references;
mod removal;
mod reset;
mod servers;
mod sessions;
mod size;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod versions;

pub use bootstrap::RECOVERY_GAP;
pub use entry::{ApplyResult, CommandError, CommandKey, Entry, MemoryEffect, Stamp};
pub use image::CorruptState;
pub use mcomp_mutant::mutant;
pub use query::MetadataCounts;
pub use servers::{MAX_DISK, check_records};
pub use state::MetadataState;
