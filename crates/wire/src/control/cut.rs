//! The messages with which a snapshot is taken: the request to the snapshot master, the steps of
//! its cut, and the collection of the memory from the snapshot processes.
//!
//! A snapshot captures all servers at one instant, the *cut*. The snapshot master sends each of
//! these steps to every server, and waits for all replies before it goes on:
//!
//! 1. [`CutPrepare`]: the servers collect the dirty blocks from other machines' caches.
//! 2. CUT_PAUSE: they defer new allocations, and the master waits until earlier ones are zeroed.
//! 3. [`CutSwitch`]: they enter a new snapshot epoch, preserve each block's old contents before its
//!    next write, and withhold their replies to clients. This period is the *hold*.
//! 4. [`CutSync`]: they report their positions in the metadata log.
//! 5. [`CutRelease`]: they resume replying and allocating. The master now gathers the preserved
//!    memory from the snapshot processes, with [`SnapshotCollect`].
//! 6. [`CutEnd`]: they discard the preserved contents.
//!
//! With replicated memory, the servers pause all operations in step 3 instead of withholding
//! replies. They bring their replicas up to date in step 4, and enter the new epoch only in step 5.

use std::num::NonZeroU32;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The body of CUT_DRAIN, CUT_PREPARE and CUT_PAUSE, with which the snapshot master asks a server
/// to get ready for a new cut (the instant that a snapshot captures). CUT_RENEW has the same body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepare {
    /// A random ID for this cut, which all later messages about it repeat.
    pub cut: Uuid,
}

/// The body of CUT_PROTECT, which makes a server pause writes rather than abort a job's snapshot
/// for lack of memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutProtect {
    /// The cut's ID.
    pub cut: Uuid,
    /// Whether the job might get no other chance to save. Even the writes that can't be paused then
    /// wait for memory, and a hanging disk doesn't end the pause early.
    pub may_be_last: bool,
}

/// The body of PAUSE_WRITES, which keeps clients from changing anything while the cluster saves the
/// snapshot that ends it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseWrites {
    /// For how many seconds the pause lasts even without the sender's connection. This is 0 until
    /// the snapshot is saved.
    pub keep_secs: u16,
    /// Whether it is another server's host that goes down. The time then holds even if the receiver
    /// restarts, and replaces any earlier time of this kind, so that 0 withdraws it.
    pub is_for_other_host: bool,
}

/// A server's reply to PAUSE_WRITES.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritesPaused {
    /// Identifies the pause among those of the server's segment. If two replies have the same
    /// number, no write was accepted between them.
    pub number: u64,
    /// Whether a program has a writable mapping without userfaultfd, which no server can pause.
    pub has_unseen_stores: bool,
    /// Whether no other connection has held the pause for longer than the sender's.
    pub is_first: bool,
    /// Whether the server was told to keep this pause, which means that its snapshot is saved.
    pub is_saved: bool,
    /// Whether a stop might still be ahead: another connection holds the pause, or the server keeps
    /// it until its own stop.
    pub expects_stop: bool,
}

/// A server's reply to CUT_PREPARE, which says that it is ready to switch to a new snapshot epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepared {
    /// The server's current snapshot epoch. The master chooses a new epoch that is higher than any
    /// server's.
    pub epoch: u64,
    /// The ID of the server's shared memory segment.
    pub segment: Uuid,
    /// The server's restore epoch, which rises each time a snapshot is restored.
    pub restore_epoch: u64,
    /// Whether the server has all its blocks. This is false for a replica that is still being
    /// rebuilt.
    pub has_all_blocks: bool,
}

/// The body of CUT_SWITCH, with which the snapshot master tells a server to enter a new snapshot
/// epoch. The server then withholds its replies to clients until CUT_RELEASE, so that no client can
/// observe some servers before the snapshot's instant and others after it.
///
/// With replicated memory, the server pauses all operations instead, and enters the new epoch only
/// on CUT_RELEASE.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSwitch {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The new snapshot epoch, which is the same for all servers.
    pub epoch: u64,
}

/// The body of CUT_SYNC, which the snapshot master sends once all servers have completed
/// CUT_SWITCH. If the memory is replicated, the server updates some of its replicas to the values
/// that a majority has accepted, so that the snapshot can be copied from its segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSync {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The home servers whose blocks will be copied from the receiver. The receiver stores a
    /// replica for each of them.
    pub homes: Vec<u32>,
}

/// A server's reply to [`CutSync`]: its positions in the metadata log, from which the master finds
/// the allocation table that matches the saved memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSynced {
    /// The server had already zeroed the memory of all allocations up to this log entry when it
    /// received the snapshot's CUT_SWITCH.
    pub zeroed: u64,
    /// The server's last applied log entry when it received CUT_SYNC.
    pub applied: u64,
}

/// The body of CUT_RELEASE, with which the snapshot master tells a server that all servers have
/// completed CUT_SWITCH, so it can resume replying to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutRelease {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
}

/// A server's reply to [`CutRelease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutReleased {
    /// How long the server withheld its replies to clients, in microseconds.
    pub held_us: u64,
    /// Whether the server knows that none of its memory was written or mapped by plain address.
    pub is_handle_only: bool,
}

/// The body of CUT_END, with which the snapshot master tells a server that the snapshot has been
/// copied or has failed. The server then frees the block contents that it preserved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutEnd {
    /// The ID that the master gave this cut in CUT_PREPARE. It is nil if the server has no cut in
    /// progress, and the master only wants to report a failed snapshot.
    pub cut: Uuid,
    /// Why the snapshot failed, or `None` if it succeeded.
    pub failure: Option<String>,
}

/// The body of SNAPSHOT_CREATE, which asks the snapshot master to take a snapshot. The master
/// streams [`SnapshotProgress`] frames, and finishes with a [`SnapshotCreated`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotCreate {
    /// Save all blocks.
    Full,
    /// Save only the blocks that have changed since the last snapshot. The master takes a full
    /// snapshot if that isn't possible.
    Incremental,
    /// Save the memory on behalf of a scratch cluster's controller. If there is a baseline and the
    /// memory still matches it, no file is written, and the reply describes the baseline's file.
    Job(Occasion, Option<Baseline>),
    /// Save all blocks in a file that is deleted once this many later ones of its kind descend from
    /// it.
    Rotating(NonZeroU32),
    /// Like `Rotating`, but usually save only the changes since the last such file.
    RotatingIncremental(NonZeroU32),
    /// Take the schedule's next snapshot now. Unlike a checkpoint, it is pruned like the others.
    Scheduled,
}

impl SnapshotCreate {
    /// Request IDs from this one on are idempotency keys, which the client draws at random. The
    /// master answers a repeated request with the file of the first.
    pub const FIRST_KEY: u64 = 1 << 63;

    /// Returns the request for a checkpoint, which `keep` later ones replace if that is given.
    pub fn checkpoint(is_incremental: bool, keep: Option<NonZeroU32>) -> SnapshotCreate {
        match keep {
            Some(keep) if is_incremental => SnapshotCreate::RotatingIncremental(keep),
            Some(keep) => SnapshotCreate::Rotating(keep),
            None if is_incremental => SnapshotCreate::Incremental,
            None => SnapshotCreate::Full,
        }
    }
}

/// Why a scratch cluster takes a snapshot by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Occasion {
    /// The job's interval has passed.
    Periodic,
    /// The job has finished its work.
    Finished,
    /// The job was interrupted, or is about to be.
    Interrupted {
        /// Whether the job has declared that its memory is a valid state at any instant.
        is_always_valid: bool,
        /// Whether a checkpoint aborts this snapshot, which then starts over. That is for a job
        /// that still runs after SIGTERM, and might be about to save its work by itself.
        is_preemptible: bool,
    },
    /// The job has finished, but SIGKILL might come before a complete file is written. If there is
    /// an earlier file to build on, only the changes are saved. Otherwise this means `Finished`.
    FinalChanges,
    /// The node daemons have lost their controller. They might not hold the folder's lock, so the
    /// file is marked as late, and nothing is deleted.
    Orphaned {
        /// As for `Interrupted`.
        is_always_valid: bool,
        /// The cut ID of the newest snapshot that the folder had when the cluster started.
        newest_at_start: Option<Uuid>,
    },
}

/// Describes a scratch cluster right after its resume, so that we can later prove that it still
/// holds exactly the snapshot that it has loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    /// The cut ID of that snapshot.
    pub cut: Uuid,
    /// A snapshot epoch that began after the last write of the resume.
    pub epoch: u64,
    /// A hash of the allocation table, the segment IDs and the restore epochs.
    pub digest: [u8; 32],
}

/// A progress report within the streamed reply to SNAPSHOT_CREATE or SNAPSHOT_COLLECT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// The bytes of memory processed so far.
    pub done: u64,
    /// The total bytes of memory to process.
    pub total: u64,
}

/// The final frame of the reply to [`SnapshotCreate`], which describes the finished snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCreated {
    /// The ID of the snapshot's cut, the instant that it captures.
    pub cut: Uuid,
    /// The name of the snapshot file in the master's snapshot folder.
    pub name: String,
    /// The path of the snapshot file on the master's machine.
    pub path: String,
    /// Whether this is a full snapshot, as opposed to an incremental one.
    pub full: bool,
    /// The bytes of memory that the file contains, before compression.
    pub memory_bytes: u64,
    /// The size of the snapshot file in bytes.
    pub file_bytes: u64,
    /// The longest time for which any server withheld its replies to clients, in microseconds.
    pub hold_us: u64,
    /// The time from the request until the file was complete, in microseconds.
    pub took_us: u64,
    /// The number of allocations in the snapshot, or `None` if the metadata was unavailable and the
    /// snapshot has no allocation table.
    pub allocations: Option<u64>,
    /// The number of blocks that were unreadable (half-written or lost) when the snapshot was
    /// taken.
    pub poisoned_blocks: u64,
    /// A problem that has slowed the snapshot down, and that the user should hear about.
    pub warning: Option<String>,
}

/// The body of SNAPSHOT_COLLECT, with which the snapshot master asks a snapshot process for its
/// server's memory as it was at the cut (the snapshot's instant). The process streams
/// chunks, [`SnapshotPoison`] and [`SnapshotProgress`] frames, and finishes with a
/// [`SnapshotCollected`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollect {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The new snapshot epoch that the master announced in CUT_SWITCH.
    pub epoch: u64,
    /// The segment ID that the server reported for this cut. The request fails if the snapshot
    /// process finds a different segment.
    pub segment: Uuid,
    /// For an incremental snapshot, only blocks that changed in this snapshot epoch or later are
    /// sent. It is 0 for a full snapshot.
    pub since: u64,
    /// The zstd compression level, or 0 for no compression.
    pub level: i32,
    /// The ID of the home server whose blocks to send. Without replicas, this is always the
    /// snapshot process's own server.
    pub home: u32,
    /// Whether the file will be signed, so that its chunks need hashes.
    pub is_signed: bool,
    /// Whether to use all cores, instead of yielding to other programs.
    pub is_urgent: bool,
    /// The name of the master's temporary file. A process that finds it in its own snapshot folder
    /// writes whole stripes there, and sends only their table entries.
    pub file: Option<String>,
    /// Whether to only count the blocks, without reading or sending them.
    pub is_dry_run: bool,
}

/// A frame within the streamed reply to [`SnapshotCollect`]. It lists blocks that were unreadable
/// (half-written or lost) when the snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPoison {
    /// The address ranges of the unreadable blocks. Each range consists of whole blocks.
    pub ranges: Vec<Range<u64>>,
}

/// The final frame of the reply to [`SnapshotCollect`]. Its totals let the master check that it has
/// received everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollected {
    /// The number of chunks that were sent.
    pub chunks: u64,
    /// The total number of blocks listed in the [`SnapshotPoison`] frames.
    pub poisoned_blocks: u64,
    /// Whether the process has found the master's temporary file in its own folder.
    pub shares_folder: bool,
    /// The number of blocks that have changed since the requested epoch.
    pub changed_blocks: u64,
    /// The number of blocks that were last written before that epoch.
    pub unchanged_blocks: u64,
}

/// The body of SNAPSHOT_CHECK, which asks a snapshot process to verify parts of a file in its
/// folder. It streams [`SnapshotProgress`] frames, and finishes with an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCheck {
    /// The file's name.
    pub name: String,
    /// The cut ID that the file's header must have.
    pub cut: Uuid,
    /// Whether to use all cores, instead of yielding to other programs.
    pub is_urgent: bool,
    /// The parts to verify.
    pub spans: Vec<FileSpan>,
}

/// About 1 MiB or less of a snapshot file, with a description of what it must contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSpan {
    /// The offsets in the file.
    pub range: Range<u64>,
    /// The encoded table entries of the chunks that fill the span. Empty if it is padding.
    pub entries: Vec<u8>,
}
