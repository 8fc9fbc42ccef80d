//! The simulations, in one test binary.

/// Runs a history of each seed, on all cores.
mod seeds;

/// Blocks and pages for the tests of mapped memory that need no contents.
mod no_bytes;

/// Random histories of the metadata keep what was committed.
mod histories;

/// The simulation of the metadata detects each known bug.
mod mutants;

/// Lost disks, bootstrap and recovery in stories, each of which detects a wrong rule.
mod disks;

/// Random histories of a replicated block are linearizable.
mod blocks;

/// The simulation of a block detects each known bug.
mod block_mutants;

/// Mapped memory is coherent under all orders of events.
mod mapping;

/// A pager fetches many blocks at once for a scan, and few otherwise.
mod read_ahead;

/// A call through a handle stays in its allocation under all orders of events.
mod owners;

/// A server without replicas moves under all orders of events.
mod moves;

/// A call with an idempotency key counts once under all orders of events.
mod keys;

/// A scratch cluster saves its job's memory under all orders of events.
mod controller;

/// Node daemons keep a job's memory through outages, and save it if they lose their controller.
mod orphans;

/// No message of a peer makes the rules of replicated or mapped blocks panic.
mod forged;
