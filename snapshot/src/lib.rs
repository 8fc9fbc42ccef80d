//! Exact snapshots of an mcomp cluster, and restore.
//!
//! A snapshot process runs beside each server ([`Snapshotter`]). One of them is the master, as
//! mcomp.cfg says. A snapshot passes through these files:
//!
//! 1. **Request** (`requests.rs`, `snapshotter.rs`): a client or the schedule asks the master for a
//!    snapshot.
//! 2. **Cut** (`master.rs`, `cut_coordinator.rs`): the master makes all servers switch to a new
//!    snapshot epoch at one instant. From then on, the servers save the old contents of each block
//!    before they change it. The master then finds the allocations of that instant
//!    (`allocation_table.rs`).
//! 3. **Copy** (`collect.rs`): each snapshot process reads its server's segment as it was at the
//!    cut, and compresses it into chunks.
//! 4. **Send** (`service.rs`, `gather.rs`): the snapshot processes send the chunks to the master.
//! 5. **Write** (`file/writer.rs`): the master writes one file, gives it its final name, and
//!    removes old ones (`file/retention.rs`). It copies the file to a second folder or an object
//!    store (`backup.rs`, `s3.rs`).
//! 6. **Restore** (`restore.rs`): an operator writes the memory of a file back into a cluster, over
//!    the network. The master can do so by itself when memory is lost (`recovery.rs`). It looks for
//!    the newest snapshot in all places (`latest.rs`, `peer_folder.rs`), by the rules of
//!    `newest.rs`.
//!
//! A program can also read the names of a file (`dataset.rs`), and restore some of them while the
//! cluster continues (`prefix_restore.rs`).
//!
//! Promises:
//! - Writers never wait for a snapshot process. It maps the segment read-only, and can be killed or
//!   frozen at any moment.
//! - A snapshot is exact and complete, or it fails. A failure is logged and counted with its
//!   reason, and leaves no file. Blocks that were torn or lost at the cut have no value, so they
//!   get a mark.
//!
//! If the master does not respond, the next snapshot process makes the scheduled snapshots
//! (`members.rs`).
//!
//! Leaves out: when to make snapshots, apart from a fixed schedule.
//!
//! # Locks
//!
//! | lock | guards | held across |
//! |---|---|---|
//! | `SnapshotQueue::tickets` | the order of waiting snapshots | nothing |
//! | `SnapshotStats::counts` | counts and the last result | a string copy |
//! | `Backups::state` | missing and verified copies, and the requests that wait for one | a copy of names |
//! | `CURRENT`, `Store::retries` | the object store of the process; its stop and its last trouble | a string copy |
//! | `RecoveryReport::status` | the blockers of the automatic restore, and the last one | a copy |
//! | `Peer::idle` | connections to the folder of another process | a push or a pop |
//! | `Object::ahead` | bytes that were read ahead from an object store | a copy of at most 64 KiB |
//! | `Dataset::cache` | decoded chunks | one read of a file; no thread waits for it |
//! | `ConnectionLimiter::open` (crate `net`) | the number of connections by origin | a map operation |
//! | `SnapshotterContext::pause` | nothing: threads wait on it for a time or for the stop | nothing |
//!
//! None of them is taken while another one is held, and no thread waits for one during socket or
//! file IO.

mod allocation_table;
mod backup;
mod collect;
mod connect;
mod cut_coordinator;
mod dataset;
mod deadline;
mod error;
pub mod file;
#[cfg(test)]
mod fixture;
mod gather;
mod latest;
mod master;
mod members;
mod metrics;
mod newest;
mod peer_folder;
mod prefix_restore;
mod recovery;
mod requests;
mod restore;
mod s3;
mod schedule;
mod service;
mod snapshotter;
mod stats;

pub use backup::{had_copies, probe_backup};
pub use connect::file_keys;
pub use dataset::Dataset;
pub use error::SnapshotError;
pub use latest::Latest;
pub use prefix_restore::PrefixRestore;
pub use requests::{create, create_cancellable, list, snapshotter_status};
pub use restore::{Restore, RestoreOptions, RestorePlan, Restored};
pub use s3::{has_store_credentials, is_in_object_store, use_object_store, wait_for_object_store};
pub use snapshotter::{MAX_CONNECTIONS, Snapshotter};
