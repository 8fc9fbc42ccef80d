//! The metadata as a state machine: allocations, names, sessions, leases, locks, and the servers of
//! the cluster.
//!
//! Log entries go into [`MetadataState`] in order; replies and effects on the memory come out as
//! values. The leader adds the time and random bits to each entry ([`Stamp`]), so states with the
//! same entries are equal.
//!
//! Promises:
//! - Allocations never overlap.
//! - Sessions, leases and waits end by themselves at their deadlines.
//! - A repeated command is executed once.
//! - Fencing tokens only grow.
//!
//! Leaves out:
//! - Replication and storage of the log (crate `consensus`).
//! - The memory itself: each server applies the [`MemoryEffect`]s to its own part.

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
