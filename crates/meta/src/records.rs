//! The records that the state stores. The modules of allocations, leases, references, locks and
//! sessions have their rules.
//!
//! A Raft snapshot has the serialized fields in this order, so a change here changes its format.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mcomp_wire::meta::{CommandReply, Extent, Owner, SessionOrigin, reserved_ranges};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::allocator::Run;
use crate::entry::{CommandError, CommandId};

/// An allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AllocationEntry {
    pub(crate) size: u64,
    pub(crate) capacity: u64,
    pub(crate) generation: u64,
    pub(crate) name: Option<String>,
    pub(crate) owner: Owner,
    pub(crate) lease: Option<Uuid>,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) created_ms: u64,
    /// Addresses from which the memory was last zeroed, with the index of the entry that did it.
    /// The first one is the start of the allocation. Each later growth or cut adds one, until a
    /// further cut makes it obsolete. A split allocation has only one, which applies to all
    /// extents.
    pub(crate) zeroed: Vec<(u64, u64)>,
    /// The memory of a split allocation. Empty for all others.
    pub(crate) extents: Vec<Extent>,
}

impl AllocationEntry {
    /// The memory of the allocation at `addr`, in the order of its contents.
    pub(crate) fn runs(&self, addr: u64) -> impl Iterator<Item = Run> {
        reserved_ranges(addr, self.capacity, &self.extents)
            .map(|(addr, capacity)| Run { addr, capacity })
    }
}

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseState {
    pub(crate) addr: u64,
    pub(crate) fence: u64,
    pub(crate) deadline_ms: u64,
    pub(crate) shared: bool,
    /// Index of the last entry that gave the lease to another holder, or to other memory; 0 if none
    /// did.
    pub(crate) moved_at: u64,
}

/// Memory with references. Its allocation may be freed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    pub(crate) generation: u64,
    /// Number of references; at least 1.
    pub(crate) count: u64,
    /// Memory of the allocation, once it is freed.
    pub(crate) freed: Option<Vec<Run>>,
}

/// A lock or a semaphore. It exists only while a session holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockEntry {
    pub(crate) permits: u32,
    /// The holders, with the numbers of their fencing tokens.
    pub(crate) holders: BTreeMap<CommandId, u64>,
    /// In the order of their arrival.
    pub(crate) waiting: VecDeque<WaitingCommand>,
}

/// A barrier. It exists only while a session waits at it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BarrierEntry {
    pub(crate) parties: u32,
    pub(crate) arrived: Vec<WaitingCommand>,
}

/// A command that waits for a lock or at a barrier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingCommand {
    pub(crate) session: Uuid,
    pub(crate) number: u64,
    pub(crate) deadline_ms: u64,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionEntry {
    pub(crate) origin: Option<SessionOrigin>,
    pub(crate) ttl_ms: u64,
    pub(crate) deadline_ms: u64,
    /// Whether two copies of the client have used the session.
    pub(crate) is_copied: bool,
    /// The client has acknowledged the replies up to this number.
    pub(crate) acked_up_to: u64,
    /// Replies to later commands.
    pub(crate) replies: BTreeMap<u64, StoredCommand>,
    /// Commands that may wait, by number.
    pub(crate) waits: WaitingCommands,
    /// Addresses of its references, by the number of the command that took each.
    pub(crate) references: BTreeMap<u64, u64>,
    /// Allocations owned by the session. Derived from the allocation table.
    #[serde(skip)]
    pub(crate) owned: BTreeSet<u64>,
    /// Names of the locks that the session holds or waits for, and of the barriers at which it
    /// waits, each with the number of the command. Derived from them.
    #[serde(skip)]
    pub(crate) locks: BTreeSet<(String, u64)>,
}

pub(crate) type StoredReply = Result<CommandReply, CommandError>;

/// An executed command, as its session stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredCommand {
    pub(crate) nonce: u64,
    /// `None` while the command waits.
    pub(crate) reply: Option<StoredReply>,
}

/// Commands of a session that may wait.
///
/// They end in any order, so the client cannot acknowledge all up to a number. Instead, the session
/// knows which numbers were used. Invariant: `unused` and the keys of `replies` are at most `last`,
/// and disjoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingCommands {
    /// The highest number that was used.
    pub(crate) last: u64,
    /// Lower numbers that were not used yet, at most [`mcomp_wire::limits::MAX_WAITING`]. Older
    /// ones count as used.
    pub(crate) unused: BTreeSet<u64>,
    /// Commands that wait or have a reply, at most [`mcomp_wire::limits::MAX_WAITING`].
    pub(crate) replies: BTreeMap<u64, StoredCommand>,
}

/// Part of the state that belongs to the sessions of one origin. Allocations outlive sessions, so
/// they do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OriginUsage {
    pub(crate) sessions: usize,
    /// Commands that hold a lock or wait.
    pub(crate) lock_links: usize,
    pub(crate) reply_bytes: usize,
}
