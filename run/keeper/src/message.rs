//! The requests that the preloaded library and `mcomp run` send to the keeper.
//!
//! Each reply is a `Result<T, KeeperError>`, where `T` is `()` unless the request's documentation
//! says otherwise.
//!
//! The keeper lists a process's mapped objects and heap pages in a *process record*, which lives as
//! long as some connection is attached to it. Each connection starts out with a new, empty record.

use std::fmt::{self, Display};
use std::io;
use std::ops::Range;

use mcomp_client::{Error, MapError, Status};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// A request to the keeper process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Keeps the keeper running until the sending process exits. There is no reply.
    Hello,
    /// Reports the name of an object that stays local because no `--share` pattern matches it.
    /// There is no reply.
    NoteLocal(String),
    /// Replies with the ID (`u64`) of the record that lists the memory held for this connection. If
    /// an ID is given, the connection first attaches to that existing record.
    Attach(Option<u64>),
    /// Prepares for a fork: the child's connection takes a reference to every object that the
    /// parent has mapped. The value is the parent's ID from [`Request::Attach`].
    InheritObjects(u64),
    /// Prepares for a fork: the child's connection gets its own heap, with a copy of the parent's
    /// pages. The value is the parent's ID from [`Request::Attach`].
    InheritHeap(u64),
    /// Opens a shared object. The reply is the object's ID (`u64`), with a file descriptor
    /// attached.
    Open(OpenArgs),
    /// Removes a shared object's name, like shm_unlink(3).
    Unlink(String),
    /// Replies with the size in bytes (`u64`) of the object with this ID.
    Size(u64),
    /// Sets the size of an empty object. Once an object has a nonzero size, changing it is an
    /// error.
    Resize {
        /// The object's ID.
        object: u64,
        /// The requested size in bytes.
        size: u64,
        /// Whether to succeed if the object is already larger than `size`, as fallocate(2) does.
        is_minimum: bool,
    },
    /// Replies with the `Vec<Source>` that a process needs in order to map this byte range, or all
    /// bytes for `None`. The keeper then keeps the memory alive for that process.
    Map(MemoryId, Option<Range<u64>>),
    /// Checks that the memory hasn't been reassigned to another owner. A process sends this right
    /// after it has created a mapping; from then on, the server revokes the mapping if the owner
    /// changes.
    Confirm(MemoryId),
    /// Tells the keeper that the process no longer maps the object with this ID.
    Release(u64),
    /// Asks whether a mapping with this tag might still exist on any machine. The reply is a
    /// `bool`. This is how we detect that the owner of a robust mutex has died.
    IsMapped {
        /// The ID of the mapped object.
        object: u64,
        /// The offset of a mapped byte in the object. We ask the server that stores this byte.
        offset: u64,
        /// The random tag that the process attached to its mappings of the object.
        tag: u64,
    },
    /// Allocates zeroed pages from the heap. The reply is an `Option<u64>` with their offset, or
    /// `None` if they don't fit.
    Allocate {
        /// The number of bytes to allocate.
        len: u64,
        /// If set, the pages must start at exactly this offset. This is used to grow a block in
        /// place.
        at: Option<u64>,
        /// If set and the heap is full, the keeper waits briefly before it gives up, in case
        /// another process is just exiting and freeing its pages.
        is_last_attempt: bool,
    },
    /// Returns this byte range of the heap to the keeper, for reuse by any process.
    Free(Range<u64>),
    /// Zeroes this byte range of the heap.
    Zero(Range<u64>),
    /// Asks the pager to shrink its cache because a process is allocating more local memory, and
    /// waits until it has. The value is the number of bytes that the process has allocated but not
    /// touched yet.
    MakeRoom(u64),
    /// Tells the keeper that the main program has exited. It replies with a
    /// [`Report`](crate::Report) once the program's stores have reached the servers.
    Finish,
}

/// Identifies the cluster memory that a process wants to map.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum MemoryId {
    /// The requesting process's cluster heap.
    Heap,
    /// The shared object with this ID.
    Object(u64),
}

/// The arguments of shm_open(3) or sem_open(3).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenArgs {
    /// The name of the cluster allocation, such as `shm/NAME` or `sem/NAME`.
    pub name: String,
    /// How to create the object if it doesn't exist (`O_CREAT`). With `None`, a missing object is
    /// an error.
    pub create: Option<CreateArgs>,
    /// Whether `O_TRUNC` was given. We can't shrink an object, so opening fails unless it is empty.
    pub truncates: bool,
    /// Whether the object is opened for writing.
    pub is_writable: bool,
}

/// How to create a shared object that doesn't exist yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreateArgs {
    /// Whether to fail if the object already exists (`O_EXCL`).
    pub is_exclusive: bool,
    /// The initial contents, such as a semaphore's value. They are written before the name becomes
    /// visible.
    pub contents: Vec<u8>,
}

/// An error to report to the program from an intercepted C library call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperError {
    /// The value to store in `errno`.
    pub errno: i32,
    /// An explanation to print on stderr. It is `None` for ordinary errors that could also occur
    /// without mcomp, such as `ENOENT`.
    pub message: Option<String>,
}

impl KeeperError {
    /// Creates an error with an explanation for the user.
    pub fn new(errno: Errno, message: impl Display) -> KeeperError {
        KeeperError {
            errno: errno.raw_os_error(),
            message: Some(message.to_string()),
        }
    }

    /// Prefixes the message, if there is one, with "cannot `action`: ".
    #[must_use]
    pub fn during(self, action: impl Display) -> KeeperError {
        KeeperError {
            message: self
                .message
                .map(|message| format!("cannot {action}: {message}")),
            ..self
        }
    }
}

impl Display for KeeperError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.message {
            Some(message) => f.write_str(message),
            None => io::Error::from_raw_os_error(self.errno).fmt(f),
        }
    }
}

impl From<Errno> for KeeperError {
    fn from(errno: Errno) -> KeeperError {
        KeeperError {
            errno: errno.raw_os_error(),
            message: None,
        }
    }
}

impl From<io::Error> for KeeperError {
    fn from(error: io::Error) -> KeeperError {
        KeeperError::new(Errno::from_io_error(&error).unwrap_or(Errno::IO), error)
    }
}

impl From<MapError> for KeeperError {
    fn from(error: MapError) -> KeeperError {
        KeeperError::new(Errno::IO, error)
    }
}

impl From<Error> for KeeperError {
    fn from(error: Error) -> KeeperError {
        let is_full = error.is_metadata(Status::Full) || error.is_metadata(Status::ExceedsCluster);
        KeeperError::new(if is_full { Errno::NOSPC } else { Errno::IO }, error)
    }
}
