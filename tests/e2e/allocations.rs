//! Names, handles, leases and locks, and the reuse of memory.

/// Child allocations stay with their parent through races, snapshots and lost memory.
mod children;

/// The first allocation doesn't erase data that was written by plain address.
mod first;

/// Calls through a name stay in its allocation.
mod handles;

/// A lookup is cheap, and still waits for memory that might not be ready.
mod lookups;

/// Metadata: allocations, leases and locks survive the failure of servers.
mod metadata;

/// No paused program and no snapshot gets a byte of another array, while memory is reused and
/// servers fail.
mod reused_memory;

/// Commands, the shell and the gateway stay in the allocation of a name, however slow they are.
mod slow_commands;

/// Allocations on chosen servers, and in extents on several of them.
mod split;
