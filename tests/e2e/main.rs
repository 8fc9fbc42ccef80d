//! The end-to-end tests: real processes, sockets and kills, in one test binary. `harness.rs`
//! explains how they work.
//!
//! The tests named `smoke_*` belong to the first tier of scripts/test, and together they touch each
//! capability once. Such a test must be quick, and pass in a default container: without root,
//! namespaces, userfaultfd or optional programs, and with 64 MiB of /dev/shm for three of them. It
//! can't use the feature `mutants`, and must not depend on the speed of the machine.

/// Clusters of real processes, and how to wait for them.
mod harness;

/// A client of the protocol whose messages may be invalid.
mod raw;

/// Reads, writes, atomic operations and waits, in clusters without faults.
mod access;

/// Names, handles, leases and locks, and the reuse of memory.
mod allocations;

/// The command line: its contract, and the commands that keep running.
mod commands;

/// Servers that die, restart, or lose or lack memory, with and without replicas.
mod fault_tolerance;

/// The HTTP gateway.
mod gateway;

/// Keys, file owners and limits, against peers and local users that mean harm.
mod hardening;

/// Memory through pointers: coherent mappings, `map_copy` and `mcomp run`.
mod mapped_memory;

/// How servers are found, join, move and leave, and how the cluster version rises.
mod membership;

/// What a cluster reports about its problems, and whether the remedies work.
mod monitoring;

/// Signals, backups, reboots and key rotation, as the pages in docs/operate describe them.
mod operations;

/// Checks of the sources and of the documented examples.
mod repository;

/// Snapshots are consistent, and survive damaged files and failing disks.
mod snapshots;
