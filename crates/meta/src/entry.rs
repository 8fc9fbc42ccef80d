//! Input and output of the state machine.

use mcomp_wire::Status;
use mcomp_wire::control::CLUSTER_ID_RANDOM_BITS;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, Fence};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Time and randomness, added by the leader.
    pub stamp: Stamp,
    /// The command; `None` if the entry only advances the time.
    pub request: Option<CommandRequest>,
}

/// Values that the leader adds to each entry, because a state machine has no clock and no
/// randomness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The cluster's time in milliseconds. It advances only while there is a leader, never goes
    /// back, and is unrelated to the time of day.
    pub now_ms: u64,
    /// 128 random bits, used as the id of a new session or lease.
    pub random: Uuid,
    /// Whether allocations are spread over the servers instead of packed.
    pub spread: bool,
}

impl Stamp {
    /// Id of the log that begins with this stamp. It is never 0.
    pub fn log_id(&self) -> u64 {
        let random = self.random.as_u128() as u64 % (1 << CLUSTER_ID_RANDOM_BITS);
        ((self.now_ms << CLUSTER_ID_RANDOM_BITS) | random).max(1)
    }
}

/// Identifies a command in the state, where a session uses each number once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CommandId {
    pub(crate) session: Uuid,
    pub(crate) number: u64,
}

impl CommandId {
    pub(crate) fn key(self, nonce: u64) -> CommandKey {
        CommandKey {
            session: self.session,
            number: self.number,
            nonce,
        }
    }
}

/// Identifies a request, so that the reply reaches its client and no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommandKey {
    /// The session. For a command without one: the token of the new session, or the memory of the
    /// server.
    pub session: Uuid,
    /// Number of the command in the session.
    pub number: u64,
    /// See [`CommandRequest::nonce`].
    pub nonce: u64,
}

impl CommandKey {
    /// The key of a request.
    pub fn of(request: &CommandRequest) -> CommandKey {
        let (session, number) = match request.command {
            Command::OpenSession { token, .. } | Command::OpenSessionFrom { token, .. } => {
                (token, 0)
            }
            Command::EndSession { session } => (session, u64::MAX),
            Command::Join { server, memory, .. } => (memory, server.into()),
            Command::ReportMemory {
                server,
                memory,
                replaces,
            } => (memory, (u64::from(replaces) << 32) | u64::from(server)),
            Command::CopiesReceived {
                server,
                memory,
                shape,
                ..
            } => (memory, (u64::from(shape.step) << 32) | u64::from(server)),
            Command::Describe { server, disk, .. } | Command::AdmitDisk { server, disk, .. } => {
                (Uuid::from_u128(disk.into()), server.into())
            }
            Command::RemovalChecked { server, epoch, .. } => {
                (Uuid::from_u64_pair(u64::MAX, epoch), server.into())
            }
            Command::DecideMove {
                server,
                attempt,
                switches,
            } => (
                Uuid::from_u64_pair(1, attempt),
                (u64::from(switches) << 32) | u64::from(server),
            ),
            _ => (request.session, request.number),
        };
        CommandKey {
            session,
            number,
            nonce: request.nonce,
        }
    }
}

/// A rejected command. It had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    /// The reason, for programs.
    pub status: Status,
    /// The reason, for people.
    pub message: String,
}

impl CommandError {
    pub(crate) fn new(status: Status, message: impl Into<String>) -> CommandError {
        CommandError {
            status,
            message: message.into(),
        }
    }
}

/// Results of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// Replies to the command of this entry and to earlier commands that waited.
    pub replies: Vec<(CommandKey, Result<CommandReply, CommandError>)>,
    /// Effects on the memory, in order.
    pub effects: Vec<MemoryEffect>,
}

/// A change that each server applies to its own part of the memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemoryEffect {
    /// Requests with this generation are accepted from now on.
    Begin(u64),
    /// Requests with this generation are rejected from now on, and its memory may get another
    /// owner.
    End {
        /// The generation.
        generation: u64,
        /// First address of its memory.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This range has lost its owner and its last reference. It includes the rest of a block whose
    /// last allocation it was.
    Free {
        /// First address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This range has a new owner, and is zeroed.
    Zero {
        /// First address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This range has a new owner, and keeps its contents.
    Seal {
        /// First address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Writes to this range need a fencing token, until the next `Guard` or `Unguard` for its
    /// address.
    Guard {
        /// First address.
        addr: u64,
        /// Length in bytes.
        len: u64,
        /// The token that writes need.
        fence: Fence,
        /// End of the lease, in the cluster's time.
        deadline_ms: u64,
        /// Whether writes without a token are accepted too.
        shared: bool,
    },
    /// Removes the `Guard` of the range at this address.
    Unguard {
        /// First address.
        addr: u64,
    },
    /// The fencing token of a lock is valid from now on.
    Hold(Fence),
    /// The fencing token of a lock is no longer valid.
    LetGo(Fence),
    /// Ends all generations, and removes all guards and the tokens of all locks.
    Clear,
}

/// A [`CommandError`] as it is stored. The status is a number.
#[derive(Serialize, Deserialize)]
struct StoredError {
    status: u16,
    message: String,
}

impl Serialize for CommandError {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredError {
            status: self.status as u16,
            message: self.message.clone(),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CommandError {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<CommandError, D::Error> {
        let StoredError { status, message } = StoredError::deserialize(deserializer)?;
        Ok(CommandError {
            status: Status::from_wire(status),
            message,
        })
    }
}
