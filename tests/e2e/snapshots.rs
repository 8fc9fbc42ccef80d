//! Snapshots are consistent, and survive damaged files and failing disks.

/// Snapshots contain the allocations, and a restore brings them back.
mod allocations;

/// A name in a snapshot has the bytes that it had at the cut, or is reported as missing.
mod changes;

/// Snapshots are consistent cuts, also while processes are killed and frozen.
mod cut;

/// Damaged snapshot files are rejected, and killed masters leave no unfinished snapshot.
mod damaged;

/// A disk fault at every single call of the master.
mod disk_faults;

/// Errors for a full or read-only disk.
pub(crate) mod disk_full;

/// A file in the memory survives the loss of all servers, through a snapshot.
mod files;

/// Snapshots omit freed allocations, but nothing that was written by plain address.
mod freed;

/// No name makes mcomp write outside of the snapshot folder.
mod names;

/// Signatures of snapshot files.
mod signatures;
