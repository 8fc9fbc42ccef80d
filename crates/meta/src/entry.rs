//! The state machine's input (log entries) and output (replies, and effects on the shared memory).

use mcomp_wire::Status;
use mcomp_wire::control::CLUSTER_ID_RANDOM_BITS;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, Fence};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The time and randomness that the leader added.
    pub stamp: Stamp,
    /// The command, or `None` if the entry only advances the clock.
    pub request: Option<CommandRequest>,
}

/// The nondeterministic inputs of a log entry. The leader chooses them, so that all servers apply
/// the entry identically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The cluster time in milliseconds, by which leases and sessions expire. It never goes
    /// backwards. It can fall behind the wall clock, for example while the cluster has no leader.
    pub now_ms: u64,
    /// 128 random bits, which become the ID of a new session or lease.
    pub random: Uuid,
    /// Whether to spread allocations over the servers, rather than pack them at low addresses.
    pub spread: bool,
}

impl Stamp {
    /// Derives the ID of a log whose first entry has this stamp. The ID is never 0.
    pub fn log_id(&self) -> u64 {
        let random = self.random.as_u128() as u64 % (1 << CLUSTER_ID_RANDOM_BITS);
        ((self.now_ms << CLUSTER_ID_RANDOM_BITS) | random).max(1)
    }
}

/// Identifies a command within the state. A session never uses a command number twice.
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

/// Identifies a request, so that the server can route the reply to the client that is waiting for
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommandKey {
    /// The session ID. Commands without a session put another identifying value here, such as the
    /// token of the session being opened, or the ID of a server's memory.
    pub session: Uuid,
    /// The command's sequence number within the session.
    pub number: u64,
    /// Tells apart two copies of a client that use the same session. See [`CommandRequest::nonce`].
    pub nonce: u64,
}

impl CommandKey {
    /// Returns the key that the reply to `request` will carry.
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
                on_loss,
            } => (memory, ((on_loss as u64) << 32) | u64::from(server)),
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

/// The reason why a command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    /// The machine-readable error code.
    pub status: Status,
    /// The human-readable explanation.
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

/// The output of applying one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// Replies to this entry's command, and to earlier commands that have now finished waiting.
    pub replies: Vec<(CommandKey, Result<CommandReply, CommandError>)>,
    /// Effects to apply to the shared memory, in order.
    pub effects: Vec<MemoryEffect>,
}

/// A change that each server must apply to its own part of the shared memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemoryEffect {
    /// Start accepting requests that carry this allocation generation.
    Begin(u64),
    /// Start rejecting requests that carry this allocation generation, so that the memory can be
    /// reused safely.
    End {
        /// The generation to revoke.
        generation: u64,
        /// The start address of the allocation's memory.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This range is now free, and no program maps it any more. If it was the last allocation in
    /// its block, the range covers the whole block.
    Free {
        /// The start address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Zero this range, typically because it has a new owner.
    Zero {
        /// The start address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This range has a new owner, but keeps its contents.
    Seal {
        /// The start address.
        addr: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Require a lease's fencing token for writes to this range, until the next `Guard` or
    /// `Unguard` for the same address.
    Guard {
        /// The start address.
        addr: u64,
        /// Length in bytes.
        len: u64,
        /// The token that writes must carry.
        fence: Fence,
        /// When the lease expires, in cluster time.
        deadline_ms: u64,
        /// Whether writes without a token are accepted too.
        shared: bool,
    },
    /// Stop requiring a fencing token for the range that starts at this address.
    Unguard {
        /// The start address.
        addr: u64,
    },
    /// A lock was granted, so start accepting this fencing token.
    Hold(Fence),
    /// A lock was released, so start rejecting this fencing token.
    LetGo(Fence),
    /// Reset all access checks: no allocation, lease or lock is valid until later effects announce
    /// it again.
    Clear,
}

/// The serialized form of a [`CommandError`], with the status as a number.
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
