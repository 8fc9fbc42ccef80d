//! The errors that programs, pagers and servers report about mapped memory.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use mcomp_net::Cancelled;
use mcomp_shm::ShmError;
use mcomp_wire::limits::MAX_MAPPING_SPECS;

/// An error returned by a callback. The pager only displays it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error from creating or using a mapping.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MapError {
    /// This process isn't permitted to use userfaultfd(2).
    #[error(
        "this user may not use userfaultfd: run `sudo setfacl -m u:$USER:rw /dev/userfaultfd`; in \
         a container, also allow the system call userfaultfd; `map_copy` and `mapping.users` \
         need neither ({0})"
    )]
    NotPermitted(io::Error),
    /// The kernel doesn't support userfaultfd(2) write protection for shared memory.
    #[error(
        "this kernel cannot report stores to shared memory: mapping the memory of another \
         machine and `mcomp run` need Linux 5.19 or newer (6.10 on AArch64); arrays, `put`, \
         `get`, locks, snapshots and `map_copy` work without it ({0})"
    )]
    Kernel(io::Error),
    /// We only need userfaultfd(2) because we can't open a local server's anonymous segment.
    #[error(
        "the server's memory is hidden from this program, as in another PID namespace: start the \
         scratch cluster with a size= (--size) that fits into /dev/shm twice. Mapping it through a \
         pager has failed too: {0}"
    )]
    HiddenSegment(Box<MapError>),
    /// This machine's pages aren't the size of a block.
    #[error(
        "this machine has pages of {bytes} bytes, but mappings and `mcomp run` need 4096: use a \
         kernel with 4 KiB pages, or ordinary reads and writes, or `map_copy`"
    )]
    PageSize {
        /// The size of this machine's pages.
        bytes: u64,
    },
    /// The local server's shared memory segment could not be opened.
    #[error(transparent)]
    Segment(#[from] ShmError),
    /// The process that should serve our page faults (`mcomp pager` or a local server) is
    /// unreachable or unresponsive.
    #[error(
        "the pager does not reply: {0}; check that neither the server nor `mcomp pager` is stopped"
    )]
    NoPager(io::Error),
    /// The `mcomp pager` process could not be started.
    #[error(
        "cannot start the pager of this machine ({0}): install `mcomp` on the PATH, or name it in \
         MCOMP_PROGRAM"
    )]
    PagerStart(String),
    /// The server or the pager rejected the mapping, for the given reason.
    #[error("the mapping was rejected: {0}")]
    Rejected(String),
    /// The mapping was revoked or inherited through a fork, so its memory is no longer accessible.
    #[error("the mapping has ended: {0}")]
    Ended(String),
    /// The program was stopped or disconnected for a while, and the servers haven't yet confirmed
    /// that its allocation still owns the mapped memory.
    #[error(
        "the servers have not confirmed that the mapped allocation still exists: see `mcomp \
         health`, and try again"
    )]
    Unconfirmed,
    /// The program cancelled the operation while it was waiting.
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    /// The pages could not be pinned, or the pin ended before the program released it.
    #[error(
        "the pages could not be kept pinned: {0}; try again with fewer bytes, and unpin them \
         sooner"
    )]
    NotPinned(&'static str),
    /// The requested bytes are outside the mapping, misaligned or read-only, or the requested
    /// mapping address is unavailable.
    #[error("{0}")]
    Place(String),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// What we were trying to do, as a verb phrase such as "map memory".
        action: &'static str,
        /// The error that the system call returned.
        source: io::Error,
    },
}

impl MapError {
    /// Whether the error means that this process can't use userfaultfd(2) at all, so that only
    /// [`UserfaultLevel::Plain`](mcomp_wire::mapping::UserfaultLevel::Plain) mappings are possible.
    pub fn is_no_userfault(&self) -> bool {
        matches!(
            self,
            MapError::NotPermitted(_) | MapError::Kernel(_) | MapError::HiddenSegment(_)
        )
    }

    pub(crate) fn io(action: &'static str) -> impl Fn(io::Error) -> MapError {
        move |source| MapError::Io { action, source }
    }
}

/// The server needs blocks that another machine's pager has not returned.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotReturned {
    /// The pager on the named machine has a valid lease, but did not answer the recall in time.
    #[error("the pager of machine {0:?} has not returned mapped memory: try again")]
    Late(Arc<str>),
    /// The pager on the named machine let its lease expire, and may hold dirty copies of the
    /// blocks.
    #[error(
        "the pager of machine {0:?} is expired, and has not returned mapped memory: wait for that \
         machine, or discard its unsent stores with `mcomp map accept-loss`"
    )]
    Expired(Arc<str>),
}

/// Why a server or a pager rejects a program or a mapping. The program receives only the text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("too many processes map this server's memory (the limit is {max}): stop some of them")]
    TooManyPrograms { max: usize },
    #[error("too many mappings of this server in one process (the limit is {max}): unmap some")]
    TooManyMappings { max: usize },
    #[error(
        "too many different ranges of this server are mapped (the limit is {MAX_MAPPING_SPECS}): \
         unmap some"
    )]
    TooManyRanges,
    #[error("bytes {} to {} cannot be mapped at {base:#x}", .bytes.start, .bytes.end)]
    BadPlacement { bytes: Range<u64>, base: u64 },
    #[error("bytes {0:?} are outside of the server's memory")]
    BytesOutside(Range<u64>),
    #[error("blocks {0:?} are outside of the server's memory")]
    BlocksOutside(Range<u64>),
    #[error("the segment has no mapping {0}")]
    UnknownMapping(u32),
    #[error("a restore is running or was interrupted: see `mcomp health`")]
    Restoring,
    #[error("its server is moving to another machine")]
    Moving,
    #[error(
        "the memory is mapped with a fence, and this program has no userfaultfd: see `mcomp doctor`"
    )]
    FenceNeedsUserfault,
    #[error(
        "another machine or user maps the memory, and this program has no userfaultfd: see `mcomp \
         doctor`"
    )]
    SharingNeedsUserfault,
    #[error(
        "a program on the server's machine maps it without userfaultfd: `mcomp map ls` lists it"
    )]
    MappedPlain,
    #[error("the block at {addr} is lost, and `mcomp health` names the remedy")]
    LostBlock { addr: u64 },
    /// The server has already revoked this mapping, for the given reason.
    #[error("{reason}")]
    Revoked { reason: String },
    /// The callback of [`Pager::set_check`](crate::Pager::set_check) vetoed the mapping.
    #[error("{0}")]
    Check(BoxError),
    #[error(transparent)]
    NotReturned(#[from] NotReturned),
    #[error(transparent)]
    Segment(#[from] ShmError),
}
