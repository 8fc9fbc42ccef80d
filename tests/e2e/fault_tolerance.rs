//! Servers that die, restart, or lose or lack memory, with and without replicas.

/// Killed servers keep their data, and clients report only what is certain.
pub(crate) mod crash;

/// Lost memory and lost metadata are reported, and never served as zeros.
mod lost_memory;

/// Errors for too little memory, with the numbers.
mod memory_shortage;

/// A restart is a delay, and a failed call stays failed.
mod outages;

/// Replicated memory is linearizable while any minority of the servers is dead, frozen,
/// disconnected or empty.
mod replicas;
