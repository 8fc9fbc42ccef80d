//! Errors.
//!
//! [`ShmError`] is about a whole segment and usually needs an operator. [`Torn`], [`ReadError`] and
//! [`CutError`] are about one block.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

/// Failure to open, create, prepare, list or remove a segment.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShmError {
    /// No segment can have this specification: correct the configuration.
    #[error("invalid segment configuration: {0}")]
    Spec(String),

    /// The segment belongs to another user. It was neither read nor removed.
    #[error(
        "{path} belongs to user {owner}, but this process runs as user {ours}: run as that user, \
         or choose another cluster name"
    )]
    Foreign {
        /// Path of the segment's file.
        path: PathBuf,
        /// User id of the owner.
        owner: u32,
        /// Effective user id of this process.
        ours: u32,
    },

    /// Other users have access to the file, so they may have changed the memory.
    #[error(
        "{path} has mode {mode:04o} instead of 0600, so other users have access: find the cause, \
         then run `chmod 600 {path}`"
    )]
    Exposed {
        /// Path of the segment's file.
        path: PathBuf,
        /// Permission bits.
        mode: u32,
    },

    /// The path leads to something else than a regular file.
    #[error("{path} is not a regular file: remove it")]
    NotAFile {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// A running server has the segment open.
    #[error("{path} is being served by process {pid}: stop that server first")]
    Busy {
        /// Path of the segment's file.
        path: PathBuf,
        /// Process id in the header.
        pid: u32,
    },

    /// The segment has another layout version. It was not changed.
    #[error(
        "{path} has layout version {found}, but this mcomp requires version {ours}: start the \
         version of mcomp that created it, save the memory with `mcomp snapshot create`, stop \
         that version, run `mcomp purge`, start this version, and run `mcomp restore latest`"
    )]
    Layout {
        /// Path of the segment's file.
        path: PathBuf,
        /// Layout version of the segment.
        found: u32,
        /// Layout version of this crate.
        ours: u32,
    },

    /// A field of the header has an unexpected value: the segment has another size, cluster or
    /// boot, or is damaged.
    #[error(
        "{path} has {what} {found} instead of {expected}: use the configuration that created it, \
         or delete the old memory with `mcomp purge`"
    )]
    Mismatch {
        /// Path of the segment's file.
        path: PathBuf,
        /// Name of the field.
        what: &'static str,
        /// Value in the segment.
        found: String,
        /// Value that the configuration or this machine needs.
        expected: String,
    },

    /// There is not enough memory. Nothing was allocated.
    #[error(
        "{needed_bytes} bytes are needed, but {what} has {free_bytes} free of {total_bytes}: \
         {remedy}"
    )]
    Full {
        /// Bytes that were to be allocated.
        needed_bytes: u64,
        /// Free bytes.
        free_bytes: u64,
        /// Size of the exhausted resource.
        total_bytes: u64,
        /// Name of the exhausted resource.
        what: String,
        /// Advice to the operator.
        remedy: &'static str,
    },

    /// The segment does not exist. No server has created it since the last boot.
    #[error(
        "{path} does not exist: its server has not started on this machine, or the file was \
         removed; see `mcomp health`"
    )]
    Missing {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The segment is being created, or its creation was interrupted.
    #[error("{path} is not ready: wait until its server has started")]
    Unfinished {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The segment was purged or replaced while it was being opened.
    #[error("{path} is retired: open the segment again")]
    Retired {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The epoch of a new cut is not newer than that of the segment, or impossibly far ahead.
    #[error(
        "cut epoch {asked} cannot follow epoch {current} of the segment: use {next}",
        next = .current.saturating_add(1)
    )]
    EpochNotNewer {
        /// Requested epoch.
        asked: u64,
        /// Epoch of the segment.
        current: u64,
    },

    /// Writers got no more memory for the blocks that they changed during a cut.
    #[error(
        "the snapshot ran out of memory: copies of the blocks that changed meanwhile took \
         {saved_bytes} bytes, and {what} has {free_bytes} free of {total_bytes}: {remedy}"
    )]
    CutFull {
        /// Bytes of shadow pages.
        saved_bytes: u64,
        /// Free bytes of the resource.
        free_bytes: u64,
        /// Total size of the resource.
        total_bytes: u64,
        /// The resource.
        what: String,
        /// Advice on more memory.
        remedy: &'static str,
    },

    /// A program maps the segment, and does not answer or has not ended.
    #[error(
        "a program still maps {path}: resume or terminate it (`fuser {path}` shows its process id)"
    )]
    Mapped {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The saved memory cannot be loaded, because another file has the name of the segment. Neither
    /// file was changed.
    #[error(
        "the memory is saved in {saved}, but another file has the name of its segment: stop any \
         server that uses that file, run `mv {path} {path}.displaced` as its owner or as root, \
         and start again; if that file holds newer memory of this server, move the saved memory \
         away instead"
    )]
    NameTaken {
        /// Path of the segment's file.
        path: PathBuf,
        /// Path of the saved memory.
        saved: PathBuf,
    },

    /// The previous server is still saving the memory.
    #[error("the previous server is still writing {path}: wait until it exits, and start again")]
    Saving {
        /// Path of the incomplete file.
        path: PathBuf,
    },

    /// The saved memory has a wrong size or checksum.
    #[error(
        "the saved memory {path} is damaged: move it to another folder to start without this memory"
    )]
    Damaged {
        /// Path of the saved memory.
        path: PathBuf,
    },

    /// A system call failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed, as a verb.
        action: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Error of the system call.
        source: io::Error,
    },
}

impl ShmError {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, errno: Errno) -> ShmError {
        ShmError::Io {
            action,
            path: path.into(),
            source: errno.into(),
        }
    }
}

/// Failure of an operation on a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The block is torn.
    #[error(transparent)]
    Torn(#[from] Torn),
    /// A program has stored to the block through its mapping, and has not registered the mapping
    /// since the server restarted. The block had no change.
    #[error("block {block} is mapped by an unresponsive program: resume or terminate that program")]
    Mapped {
        /// Index of the block in the segment.
        block: u64,
    },
}

/// A torn block: its last write was cut off by the death of a server, and recovery could not repeat
/// it.
///
/// The operation that returned this had no effect. A write or fill of the whole block repairs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "block {block} (bytes {first} to {last} of the segment) is torn or lost: write the whole \
     block, or see `mcomp health` for other remedies",
    first = block * 4096,
    last = block * 4096 + 4095
)]
pub struct Torn {
    /// Index of the block in the segment.
    pub block: u64,
}

/// Failure to read a block from a read-only mapping. After each of these errors, the client sends
/// the read to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The block is torn.
    #[error(transparent)]
    Torn(#[from] Torn),
    /// The block changed during every try, a writer has stopped in the middle of a change, or a
    /// program may store to it.
    #[error("block {block} changed during every read: ask the server")]
    Contended {
        /// Index of the block in the segment.
        block: u64,
    },
    /// The segment was purged or replaced.
    #[error("the segment is retired: open it again")]
    Retired,
    /// Replies are withheld because of a cut.
    #[error("a snapshot is holding back replies: ask the server")]
    Held,
    /// A restore has begun, or has ended since the client connected.
    #[error("the memory was restored or is being restored: ask the server")]
    Restored,
}

/// Failure to read a block of a cut. The snapshot fails, because another try would fail as well.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CutError {
    /// The cut has ended, or a newer one has begun.
    #[error(
        "the cut of epoch {asked} is over: the segment is at epoch {current}, {}",
        if *.active { "in another cut" } else { "and its server has ended the cut" }
    )]
    Superseded {
        /// Epoch of the requested cut.
        asked: u64,
        /// Epoch of the segment.
        current: u64,
        /// Whether a cut is active now.
        active: bool,
    },
    /// A change of the block did not end before the deadline.
    #[error(
        "a write to block {block} did not finish before the deadline: its server is frozen or dead"
    )]
    Contended {
        /// Index of the block in the segment.
        block: u64,
    },
    /// The segment was purged or replaced.
    #[error("the segment is retired: it has no memory to save")]
    Retired,
    /// The shadow page could not be read.
    #[error("cannot read the shadow page of block {block}: {source}")]
    Shadow {
        /// Index of the block in the segment.
        block: u64,
        /// Error of the system call.
        source: io::Error,
    },
}
