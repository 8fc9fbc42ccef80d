//! Simulation of one replicated block in one thread.
//!
//! It uses the real coordinators and acceptors of crate `quorum` on three or five servers. Messages
//! are lost, delayed, repeated and reordered. Servers crash, and restart with or without their
//! memory. Links fail in one or both directions, and servers are suspected wrongly. Clients repeat
//! operations at other replicas.
//!
//! [`run`] checks that the history of all clients is linearizable, that lost replicas are rebuilt,
//! and that a majority without faults works at the end.
//!
//! Leaves out the agreement on the membership: each server learns a new epoch at some time.

mod client;
mod faults;
mod history;
mod object;
mod world;

pub use world::run;

/// Counts of events, so that tests can check that they have occurred.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Operations with a reply.
    pub replies: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Reads without a coordinator.
    pub one_round: u64,
    /// Rounds that were lost to another coordinator.
    pub lost_rounds: u64,
    /// Requests that were repeated at another replica.
    pub retries: u64,
    /// Crashes.
    pub crashes: u64,
    /// Replicas that have lost their memory and were rebuilt.
    pub refills: u64,
    /// Servers that were disconnected.
    pub cuts: u64,
    /// Servers that were replaced.
    pub moves: u64,
}
