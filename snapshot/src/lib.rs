//! Consistent snapshots of a running mcomp cluster, and restoring from them.
//!
//! A snapshot process ([`Snapshotter`]) runs next to each server and maps the server's segment (its
//! shared memory file) read-only. mcomp.cfg designates one of these processes as the *master*,
//! which coordinates each snapshot and writes a single file for the whole cluster. If the master
//! doesn't respond, the next process in ID order stands in for it (`members.rs`).
//!
//! # The path of a snapshot
//!
//! 1. **Request** (`requests.rs`, `snapshotter.rs`). A client or the schedule asks the master for a
//!    snapshot.
//! 2. **Cut** (`master.rs`, `cut_coordinator.rs`). The master makes all servers switch to a new
//!    snapshot epoch at one logical instant, the *cut*. Until all have switched, they withhold
//!    their replies (the *hold*), so no client can learn of a write after the cut and then cause a
//!    write before it. From then on, memory is copy-on-write: the first writer of a block saves its
//!    old contents in a *shadow page*. The master then works out which allocations existed at the
//!    cut (`allocation_table.rs`).
//! 3. **Copy** (`service/collect.rs`). Each snapshot process reads its server's segment as it was
//!    at the cut, and encodes it into chunks.
//! 4. **Write** (`service/bulk.rs`, `gather.rs`). A process that shares the master's folder writes
//!    whole *stripes* of the file itself, and another machine reads them back (`master/check.rs`).
//!    All other chunks are sent to the master.
//! 5. **Publish** (`file/writer.rs`). The master signs the file, renames it into place, and prunes
//!    old snapshots (`file/retention.rs`). A background thread copies the file to the *backup*,
//!    which is a second folder or an object store (`backup.rs`, `s3.rs`).
//! 6. **Restore** (`restore.rs`). An operator writes a snapshot back into a cluster. Each snapshot
//!    process that sees the file loads its own server, and the other servers are sent their part.
//!    The master can also restore automatically when memory is lost (`recovery.rs`). It
//!    then searches every folder and the backup for the newest snapshot (`newest.rs`,
//!    `peer_folder.rs`).
//!
//! A program can also read named allocations straight from a file, without a cluster
//! (`dataset.rs`), or restore some of them while the cluster keeps running (`prefix_restore.rs`).
//! A job can load an earlier job's snapshot into a new cluster of any size (`resume.rs`).
//!
//! # Guarantees
//!
//! - Writers never wait for a snapshot process to copy memory, so it can be killed or frozen at
//!   any moment. A server aborts the cut on its own if the hold exceeds `hold_max`, if the master
//!   disconnects or is too slow, or if there isn't enough memory for shadow pages.
//! - A snapshot either captures the memory exactly as it was at the cut, or fails. A failure is
//!   logged and counted, and leaves no file behind.
//! - The exception is *poisoned* blocks, whose true contents were unknown at the cut: they were
//!   torn by a crash, lost, or possibly modified by a pager whose lease had expired. Each file
//!   lists all poisoned blocks of its cut.
//! - The allocation table shows the same instant as the memory, and has every name.
//! - Reading from a file verifies every chunk that the read uses, and fails on a poisoned block.
//! - A backup copy counts only after it has been read back and compared with the original. Each
//!   snapshot process keeps retrying the missing copies of its own folder.
//! - Once a full restore has started writing, the memory stays closed to clients until it is
//!   completely restored on all servers, even across restarts. A prefix restore closes nothing, and
//!   replaces all its names atomically.
//! - Snapshots are ordered by their index in the metadata's Raft log, not by wall-clock time. We
//!   choose the newest snapshot only after every folder and the backup have been listed.
//! - Pruning removes a snapshot only if a newer, verified snapshot descends from it, or if both are
//!   mid-step snapshots of the same branch of a job's work.
//!
//! # Design
//!
//! Before the servers switch epochs, they fetch dirty blocks from the page caches of other
//! machines, much like live migration of a virtual machine. The hold therefore needs no messages to
//! pagers, and snapshot processes only ever read segments. In return, writers on other machines
//! have to wait while the last dirty blocks are transferred.
//!
//! # Terms
//!
//! - A *chain* is a full snapshot together with the incremental snapshots that build on it.
//! - A *checkpoint* is a snapshot that a program has asked for. An *exit snapshot* is taken when a
//!   job ends. It is *mid-step* if a job that takes checkpoints was interrupted, and the next run
//!   then passes over it (`file/job_folder.rs`).
//! - A *receipt* is the persistent record that a backup copy was verified.
//! - A *timeline* is the sequence of snapshots between two restores. It branches off from the
//!   restored snapshot, which is its first *ancestor*.
//! - A *rollback* is a restore, seen as the undoing of all later writes. It *passes over* the
//!   snapshots that were made after the restored one.
//! - The *recovery point* is the snapshot that was last made or last restored, whichever has
//!   happened later. Lost memory comes back from it.
//! - The *restore epoch* grows with each restore. Servers reject requests from earlier epochs.
//!
//! # Locks
//!
//! | lock | guards | held during |
//! |---|---|---|
//! | `SnapshotQueue::tickets` | the order of waiting snapshots | a counter update |
//! | `SnapshotStats::counts` | counters and the last result | a string copy |
//! | `SnapshotControl::advanced_at` | when the master last made progress | a copy |
//! | `Master::faults` | what has gone wrong in the folder | a copy |
//! | `SUMMARIES` | what we know about large files | a copy |
//! | `CollectWork::unclaimed` | the blocks that are left to copy | a pop and a push |
//! | `SpareBatches` | buffers for chunks | a push or a pop |
//! | `Schedule::state` | the cached folder listing and timestamps | a copy |
//! | `Backups::state` | missing and verified copies, and the requests waiting for them | a copy of file names |
//! | `Store::retries` | an object store client's stop flag and ongoing failure | a string copy |
//! | `OF_UNITS` | the variables of the systemd units | a lookup |
//! | `RecoveryReport::status` | what blocks the automatic restore, and the last rollback | a copy |
//! | `Peer::idle` | idle connections to another snapshot process | a push or a pop |
//! | `Object::ahead` | bytes read ahead from an object store | a copy of at most 64 KiB |
//! | `Dataset::cache` | decoded chunks | a file read, but it is only ever acquired with `try_lock` |
//! | `ConnectionLimiter::open` (crate `net`) | connection counts by origin | a map operation |
//! | `SnapshotterContext::pause` | nothing; it pairs with a condition variable for interruptible sleeps | nothing |
//!
//! We never acquire one of these locks while holding another, and no thread waits for a lock that
//! is held across socket or file I/O.

mod allocation_table;
mod backup;
mod connect;
mod cut_coordinator;
mod dataset;
mod deadline;
mod error;
pub mod file;
#[cfg(test)]
mod fixture;
mod gather;
mod master;
mod members;
mod newest;
mod parallel;
mod peer_folder;
mod prefix_restore;
mod recovery;
mod requests;
mod restore;
mod resume;
mod s3;
mod schedule;
mod service;
mod snapshotter;
mod stats;
mod trust;

pub use backup::{had_copies, probe_backup};
pub use connect::{ensure_snapshot_key, file_keys};
pub use cut_coordinator::final_pause::{FinalPause, PauseGaps, PauseStart};
pub use dataset::Dataset;
pub use error::SnapshotError;
pub use file::SNAPSHOT_KEY_NAME;
pub use newest::Newest;
pub use prefix_restore::PrefixRestore;
pub use requests::{
    create, create_as, create_for_job, create_scheduled, find_lost_majority, list, make_way,
    predecessor, snapshotter_status,
};
pub use restore::{Restore, RestoreOptions, RestorePlan, Restored};
pub use resume::{PassedOver, Resume, Resumed};
pub use s3::{
    SnapshotPath, has_store_credentials, is_in_object_store, unreadable_credentials,
    use_variables_of_units, wait_for_object_store,
};
pub use snapshotter::{MAX_CONNECTIONS, Snapshotter};
pub use trust::{check_origin, keys_for_file};
