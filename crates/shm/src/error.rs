//! The error types of this crate.
//!
//! [`ShmError`] concerns a whole segment and usually needs an operator's attention. [`BlockError`],
//! [`ReadError`] and [`CutError`] concern individual reads and writes.

use std::io;
use std::path::PathBuf;

/// A failure that concerns a whole segment, such as opening, creating, listing or removing it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShmError {
    /// The [`SegmentSpec`](crate::SegmentSpec) is invalid, so the configuration must be corrected.
    #[error("invalid segment configuration: {0}")]
    Spec(String),

    /// The segment belongs to another user, so we neither read nor removed it.
    #[error(
        "{path} belongs to user {owner}, but this process runs as user {ours}: run as that user, \
         or choose another cluster name"
    )]
    Foreign {
        /// Path of the segment's file.
        path: PathBuf,
        /// User ID of the file's owner.
        owner: u32,
        /// Effective user ID of this process.
        ours: u32,
    },

    /// Other users have access to the file, so they could have tampered with the memory.
    #[error(
        "{path} has mode {mode:04o} instead of 0600, so other users have access: run `chmod 600 \
         {path}` only if you trust them, because they keep that access while they have it open; \
         otherwise remove it, and restore a snapshot"
    )]
    Exposed {
        /// Path of the segment's file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },

    /// The path refers to something other than a regular file.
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
        /// Process ID of that server, according to the segment's header.
        pid: u32,
    },

    /// The segment uses a different layout version. We left it untouched.
    #[error(
        "{path} has layout version {found}, but this mcomp requires version {ours}: start the \
         version of mcomp that created it, save the memory with `mcomp snapshot create`, stop \
         that version, run `mcomp purge`, start this version, and run `mcomp restore latest`"
    )]
    Layout {
        /// Path of the segment's file.
        path: PathBuf,
        /// The layout version in the segment's header.
        found: u32,
        /// The layout version that this build supports.
        ours: u32,
    },

    /// A header field has an unexpected value. The segment either has a different size, belongs to
    /// another cluster or system boot, or is damaged.
    #[error(
        "{path} has {what} {found} instead of {expected}: if you have edited mcomp.cfg, keep the \
         data by starting with the old settings and running `mcomp snapshot create`. Then stop the \
         cluster, delete the old memory with `mcomp purge`, start with the new settings, and run \
         `mcomp restore latest`. For that, the new cluster must not be smaller"
    )]
    Mismatch {
        /// Path of the segment's file.
        path: PathBuf,
        /// Name of the header field.
        what: &'static str,
        /// The value that the segment contains.
        found: String,
        /// The value that the configuration or this machine requires.
        expected: String,
    },

    /// There is not enough free memory. Nothing was allocated.
    #[error(
        "{needed_bytes} bytes are needed, but {what} has {free_bytes} free of {total_bytes}: \
         {remedy}"
    )]
    Full {
        /// Number of bytes that we needed to allocate.
        needed_bytes: u64,
        /// Free bytes in the exhausted resource.
        free_bytes: u64,
        /// Total size of the exhausted resource, in bytes.
        total_bytes: u64,
        /// Name of the exhausted resource, such as `/dev/shm` or a memory cgroup.
        what: String,
        /// Advice for the operator on how to get more memory.
        remedy: &'static str,
    },

    /// The segment doesn't exist, usually because no server has created it since the last boot.
    #[error(
        "{path} does not exist: its server has not started on this machine, or the file was \
         removed; see `mcomp health`"
    )]
    Missing {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The segment is still being created, or its creation was interrupted.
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

    /// The epoch of a new snapshot cut is either not newer than the segment's current epoch, or
    /// implausibly far ahead.
    #[error(
        "cut epoch {asked} cannot follow epoch {current} of the segment: use {next}",
        next = .current.saturating_add(1)
    )]
    EpochNotNewer {
        /// The requested epoch.
        asked: u64,
        /// The segment's current epoch.
        current: u64,
    },

    /// A snapshot was aborted, because there was no memory left to preserve the old contents of
    /// blocks that were being overwritten.
    #[error(
        "the snapshot ran out of memory: copies of the blocks that changed meanwhile took \
         {saved_bytes} bytes, and {what} has {free_bytes} free of {total_bytes}: pause the \
         writers during the snapshot, or {remedy}"
    )]
    CutFull {
        /// Bytes that the preserved copies (shadow pages) already occupied.
        saved_bytes: u64,
        /// Free bytes in the exhausted resource.
        free_bytes: u64,
        /// Total size of the exhausted resource, in bytes.
        total_bytes: u64,
        /// Name of the exhausted resource, such as `/dev/shm` or a memory cgroup.
        what: String,
        /// Advice for the operator on how to get more memory.
        remedy: &'static str,
    },

    /// The operation is blocked by a program that still maps the segment, or that maps it and
    /// doesn't respond.
    #[error(
        "a program still maps {path}: resume or terminate it (`fuser {path}` shows its process id)"
    )]
    Mapped {
        /// Path of the segment's file.
        path: PathBuf,
    },

    /// The memory that the previous server saved to disk can't be loaded, because another file
    /// occupies the segment's path. Neither file was changed.
    #[error(
        "the memory is saved in {saved}, but another file has the name of its segment: stop any \
         server that uses that file, run `mv {path} {path}.displaced` as its owner or as root, \
         and start again; if that file holds newer memory of this server, move the saved memory \
         away instead"
    )]
    NameTaken {
        /// Path of the segment's file.
        path: PathBuf,
        /// Path of the file that holds the saved memory.
        saved: PathBuf,
    },

    /// The previous server is still saving its memory to disk.
    #[error("the previous server is still writing {path}: wait until it exits, and start again")]
    Saving {
        /// Path of the incomplete file.
        path: PathBuf,
    },

    /// The memory that the previous server saved to disk has the wrong size or checksum.
    #[error(
        "the saved memory {path} is damaged: move it to another folder to start without this memory"
    )]
    Damaged {
        /// Path of the file that holds the saved memory.
        path: PathBuf,
    },

    /// A system call failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed, phrased to complete the message "cannot ...".
        action: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error that the system call returned.
        source: io::Error,
    },
}

impl ShmError {
    /// Returns the exit code of the `mcomp` command for this error, and the keyword that scripts
    /// match on. The codes follow sysexits(3).
    pub fn exit_code_and_kind(&self) -> (u8, &'static str) {
        match self {
            ShmError::Full { .. } => (73, "full"),
            ShmError::Busy { .. } | ShmError::Unfinished { .. } | ShmError::Saving { .. } => {
                (75, "busy")
            }
            ShmError::Foreign { .. } => (77, "denied"),
            ShmError::Layout { .. } => (76, "version"),
            ShmError::Mismatch { .. } | ShmError::Spec(_) => (78, "config"),
            _ => (74, "io"),
        }
    }

    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
        source: impl Into<io::Error>,
    ) -> ShmError {
        ShmError::Io {
            action,
            path: path.into(),
            source: source.into(),
        }
    }
}

/// The reason why the server can't read or write a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The block is poisoned, because it was left half-written or its contents were lost.
    #[error(transparent)]
    Torn(#[from] Torn),
    /// The block has no memory, and there is none to reserve for it.
    #[error(transparent)]
    NoMemory(#[from] NoMemory),

    /// A program can store to the block through its own mapping, but hasn't re-registered that
    /// mapping since the server restarted. So we can't revoke its write access, and left the block
    /// unchanged.
    #[error("block {block} is mapped by an unresponsive program: resume or terminate that program")]
    Mapped {
        /// Index of the block in the segment.
        block: u64,
    },
}

/// An on-demand segment can't grow, because its machine or cgroup has too little free memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no memory for another {needed_bytes} bytes")]
pub struct NoMemory {
    /// The size of the data that still lacks memory.
    pub needed_bytes: u64,
}

/// Why [`crate::Segment::accumulate_once`] stopped. Positions count operand bytes from the start
/// of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// Bytes that precede the request are missing, and advancing the record would count them too.
    #[error(
        "the request starts at byte {position} of its call, but only {applied} bytes have been \
         applied: repeat the call from its start"
    )]
    Gap {
        /// The value of the record.
        applied: u64,
        /// The position of the first byte that we were to apply.
        position: u64,
    },
    /// The record points into the middle of one of the request's elements.
    #[error(
        "{applied} bytes of the call have been applied, which is inside an element of the request \
         at byte {position}: use a record for only one call"
    )]
    InsideElement {
        /// The value of the record.
        applied: u64,
        /// The position of the first byte that we were to apply.
        position: u64,
    },
    /// The block of the record or of an element can't be accessed.
    #[error(transparent)]
    Block(#[from] BlockError),
}

/// The block is poisoned. Either a server crashed while writing it and recovery couldn't replay the
/// write, or its newest contents were lost with the machine that cached them.
///
/// The operation that returned this error didn't change the block. Writing or filling the whole
/// block repairs it.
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

/// The reason why a client can't read directly from the segment. In every case, the client should
/// send the read to the server instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The block is poisoned, because it was left half-written or its contents were lost.
    #[error(transparent)]
    Torn(#[from] Torn),
    /// We couldn't get a consistent copy. Either every attempt raced with a write, a writer has
    /// stalled halfway, or a program on this or another machine has write access to the block.
    #[error("block {block} changed during every read: ask the server")]
    Contended {
        /// Index of the block in the segment.
        block: u64,
    },
    /// The segment was purged or replaced.
    #[error("the segment is retired: open it again")]
    Retired,
    /// The server is holding back its replies while a snapshot begins.
    #[error("a snapshot is holding back replies: ask the server")]
    Held,
    /// A snapshot has been restored since the client connected, or the memory is closed to
    /// requests, for example during a restore or a move to another machine.
    #[error("the memory was restored or is being restored: ask the server")]
    Restored,
}

/// The reason why a block can't be read for a snapshot. Retrying wouldn't help, so the snapshot
/// fails.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CutError {
    /// The server has ended the snapshot cut that we are reading, or has started a newer one.
    #[error(
        "the cut of epoch {asked} is over: the segment is at epoch {current}, {}",
        if *.active { "in another cut" } else { "and its server has ended the cut" }
    )]
    Superseded {
        /// The epoch of the cut that we tried to read.
        asked: u64,
        /// The segment's current epoch.
        current: u64,
        /// Whether another cut is active now.
        active: bool,
    },
    /// A write to the block was still in progress at the deadline.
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
    /// Reading the block's shadow page, which holds its contents as of the snapshot, failed.
    #[error("cannot read the shadow page of block {block}: {source}")]
    Shadow {
        /// Index of the block in the segment.
        block: u64,
        /// The error that the system call returned.
        source: io::Error,
    },
}
