//! Errors of mappings.

use std::io;

use mcomp_net::Cancelled;
use mcomp_shm::ShmError;

/// Failure to map memory, or a mapping that has ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MapError {
    /// This process may not use userfaultfd(2).
    #[error(
        "this user may not use userfaultfd: run `sudo setfacl -m u:$USER:rw /dev/userfaultfd`; in \
         a container, also allow the system call userfaultfd; release mode and `mapping.users` \
         need neither ({0})"
    )]
    NotPermitted(io::Error),
    /// The kernel has no userfaultfd(2) for shared memory.
    #[error(
        "this kernel cannot report stores to shared memory: mapping needs Linux 5.19 or newer \
         ({0})"
    )]
    Kernel(io::Error),
    /// The segment could not be opened.
    #[error(transparent)]
    Segment(#[from] ShmError),
    /// The pager of this machine, or a server on it, does not reply.
    #[error(
        "the pager does not reply: {0}; check that neither the server nor `mcomp pager` is stopped"
    )]
    NoPager(io::Error),
    /// The command `mcomp pager` could not be started.
    #[error(
        "cannot start the pager of this machine ({0}): install `mcomp` on the PATH, or name it in \
         MCOMP_PROGRAM"
    )]
    PagerStart(String),
    /// The server or the pager has rejected the mapping.
    #[error("the mapping was refused: {0}")]
    Rejected(String),
    /// The mapping has ended, and its memory is not accessible any more.
    #[error("the mapping has ended: {0}")]
    Ended(String),
    /// The program was stopped or cut off, and does not know yet whether its allocation still has
    /// this memory.
    #[error(
        "the servers have not confirmed that the mapped allocation still exists: see `mcomp \
         health`, and try again"
    )]
    Unconfirmed,
    /// The program has cancelled a wait.
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    /// Pages were not pinned all the time.
    #[error(
        "the pages have not stayed with this program: {0}; try again with fewer bytes, and unpin \
         them sooner"
    )]
    NotPinned(&'static str),
    /// The place is outside of the mapping, or not aligned.
    #[error("{0}")]
    Place(String),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// The action that failed, as a verb.
        action: &'static str,
        /// Error of the system call.
        source: io::Error,
    },
}

impl MapError {
    /// Whether the system has no userfaultfd(2) for this process. Only
    /// [`UserfaultLevel::Plain`](mcomp_wire::mapping::UserfaultLevel::Plain) is possible then.
    pub fn is_no_userfault(&self) -> bool {
        matches!(self, MapError::NotPermitted(_) | MapError::Kernel(_))
    }

    pub(crate) fn io(action: &'static str) -> impl Fn(io::Error) -> MapError {
        move |source| MapError::Io { action, source }
    }
}
