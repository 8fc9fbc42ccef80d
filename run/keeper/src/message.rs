//! Requests to the keeper.
//!
//! The reply to a request is a `Result` with a [`KeeperError`] as its error. Each request names the
//! type of its value, unless that is `()`. Objects and pages belong to a *user*, which exists while
//! a connection has it. Each connection begins with a new one.

use std::fmt::{self, Display};
use std::io;
use std::ops::Range;

use mcomp_client::{Error, MapError, Status};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// A message to the keeper.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Makes the keeper stay until the sending process has ended. It has no reply.
    Hello,
    /// Notes an object that no pattern matches. It has no reply.
    NoteLocal(String),
    /// Asks for the number of this connection's user, a `u64`. With a number, the connection first
    /// takes that user.
    User(Option<u64>),
    /// Gives this connection's user the objects of the user with this number.
    InheritObjects(u64),
    /// Gives this connection's user a heap of its own, with a copy of the pages of the user with
    /// this number.
    InheritHeap(u64),
    /// Opens an object. The reply is its id, a `u64`, and carries a descriptor.
    Open(Opening),
    /// Removes a name.
    Unlink(String),
    /// Asks for the size of the object with this id, a `u64`.
    Size(u64),
    /// Gives an object its size. That is refused if it has another one.
    Resize {
        /// Id of the object.
        object: u64,
        /// Bytes.
        size: u64,
        /// Whether a larger size is no error.
        is_minimum: bool,
    },
    /// Asks for the sources of some bytes, a `Vec<Source>`, and holds the memory for the user.
    /// `None` means all bytes.
    Map(MemoryId, Option<Range<u64>>),
    /// Checks that the memory has had no other owner. From the start of a mapping on, its server
    /// checks that.
    Confirm(MemoryId),
    /// Says that the user has no mapping of the object with this id.
    Release(u64),
    /// Asks whether a mapping may still exist, a `bool`.
    IsMapped {
        /// Id of its object.
        object: u64,
        /// Offset of one of its bytes.
        offset: u64,
        /// Its tag.
        tag: u64,
    },
    /// Takes zeroed pages of the heap. The reply is their offset, an `Option<u64>`.
    Take {
        /// Bytes.
        len: u64,
        /// The only offset that is of use.
        at: Option<u64>,
        /// Whether the keeper waits for a moment, because another process may be ending.
        is_last_attempt: bool,
    },
    /// Returns pages of the heap.
    Return(Range<u64>),
    /// Replaces pages of the heap by zeros.
    Zero(Range<u64>),
    /// Says that the first program has ended. The reply is a [`Report`](crate::Report), when the
    /// servers have its stores.
    Finish,
}

/// Memory that a process maps.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum MemoryId {
    /// The heap of the user.
    Heap,
    /// The object with this id.
    Object(u64),
}

/// The arguments of shm_open(3) or sem_open(3).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Opening {
    /// Name of the allocation.
    pub name: String,
    /// The action for a name that does not exist. Without it, that is an error.
    pub creation: Option<Creation>,
    /// Whether the object must be empty.
    pub truncates: bool,
    /// Whether the descriptor allows stores.
    pub is_writable: bool,
}

/// A new object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Creation {
    /// Whether a name that exists is an error.
    pub is_exclusive: bool,
    /// The bytes that it has from its first instant.
    pub contents: Vec<u8>,
}

/// The failure of a call of the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperError {
    /// Value for `errno`.
    pub errno: i32,
    /// Sentence for the user. An error that the call could also have without mcomp has none.
    pub message: Option<String>,
}

impl KeeperError {
    /// A failure with a sentence.
    pub fn new(errno: Errno, message: impl Display) -> KeeperError {
        KeeperError {
            errno: errno.raw_os_error(),
            message: Some(message.to_string()),
        }
    }

    /// Puts the failed action before the sentence.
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
        let is_full = matches!(
            error,
            Error::Metadata {
                status: Status::Full,
                ..
            }
        );
        KeeperError::new(if is_full { Errno::NOSPC } else { Errno::IO }, error)
    }
}
