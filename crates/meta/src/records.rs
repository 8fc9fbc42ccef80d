//! The record types that make up the state. The logic for each is in `table.rs`, `leases.rs`,
//! `references.rs`, `locks.rs` and `sessions.rs`.
//!
//! Raft snapshots serialize the fields in declaration order, so changing them changes the on-disk
//! format.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mcomp_wire::meta::{
    Allocation, CommandReply, Extent, Lease, Owner, SessionOrigin, reserved_ranges,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::allocator::Run;
use crate::entry::{CommandError, CommandId};

/// An allocation. Its address is its key in the allocation table.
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
    /// When each part of the memory was last zeroed, as (start address, log index) in address
    /// order. Each part extends to the start of the next. The first starts at the allocation's
    /// address, and resizing adds more. A split allocation has a single item, which covers all its
    /// extents.
    pub(crate) zeroed: Vec<(u64, u64)>,
    /// The parts of an allocation that is split over several ranges. Otherwise empty.
    pub(crate) extents: Vec<Extent>,
    /// How often this allocation's children have changed.
    pub(crate) children_version: u64,
}

impl AllocationEntry {
    /// Returns the address ranges of this allocation, which starts at `addr`, in the order of its
    /// contents.
    pub(crate) fn runs(&self, addr: u64) -> impl Iterator<Item = Run> {
        reserved_ranges(addr, self.capacity, &self.extents)
            .map(|(addr, capacity)| Run { addr, capacity })
    }

    /// Returns this allocation, which starts at `addr`, as reported to clients.
    pub(crate) fn report(&self, addr: u64, lease: Option<Lease>, ready_at: u64) -> Allocation {
        Allocation {
            addr,
            size: self.size,
            capacity: self.capacity,
            generation: self.generation,
            name: self.name.clone(),
            owner: self.owner,
            lease,
            labels: self.labels.clone(),
            created_ms: self.created_ms,
            ready_at,
            extents: self.extents.clone(),
        }
    }

    /// Returns the index of the last log entry that zeroed part of this allocation.
    pub(crate) fn zeroed_at(&self) -> u64 {
        self.zeroed
            .iter()
            .map(|(_, index)| *index)
            .max()
            .unwrap_or_default()
    }
}

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseState {
    pub(crate) addr: u64,
    pub(crate) fence: u64,
    pub(crate) deadline_ms: u64,
    pub(crate) shared: bool,
    /// The index of the last log entry that transferred the lease to another holder or allocation,
    /// or 0 if none has.
    pub(crate) moved_at: u64,
}

/// A reader's revocable reference to an allocation. It is also counted in [`Retained`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SoftReference {
    pub(crate) addr: u64,
    /// A copy of the allocation's entry with the reference's own generation, and without a name,
    /// labels or lease. We need it to describe the memory after the allocation has been freed.
    pub(crate) entry: AllocationEntry,
}

/// The reference count of an allocation that programs map or read. It can outlive the allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    pub(crate) generation: u64,
    /// The number of references, which is at least 1.
    pub(crate) count: u64,
    /// If the allocation has been freed, the memory to release when the last reference is dropped.
    pub(crate) freed: Option<Vec<Run>>,
}

/// A lock or semaphore. The entry exists only while at least one permit is held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockEntry {
    pub(crate) permits: u32,
    /// The commands that hold a permit, each with the number of its fencing token.
    pub(crate) holders: BTreeMap<CommandId, u64>,
    /// The commands waiting for a permit, in order of arrival.
    pub(crate) waiting: VecDeque<WaitingCommand>,
}

/// A barrier. The entry exists only while at least one command is waiting at it.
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

/// A client session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionEntry {
    pub(crate) origin: Option<SessionOrigin>,
    pub(crate) ttl_ms: u64,
    pub(crate) deadline_ms: u64,
    /// Whether we have caught two copies of the client, such as clones of a virtual machine, using
    /// this session.
    pub(crate) is_copied: bool,
    /// The client has acknowledged the replies to all commands up to this number.
    pub(crate) acked_up_to: u64,
    /// Cached replies that the client has not acknowledged yet, by command number.
    pub(crate) replies: BTreeMap<u64, StoredCommand>,
    /// The commands that can block on a lock or barrier. They have their own range of numbers.
    pub(crate) waits: WaitingCommands,
    /// The addresses of the allocations that the session maps or reads, keyed by the number of the
    /// command that took the reference.
    pub(crate) references: BTreeMap<u64, u64>,
    /// The estimated memory use of the session's soft references. Derived from their table.
    #[serde(skip)]
    pub(crate) soft_reference_bytes: usize,
    /// The addresses of the allocations that the session owns. Derived from the allocation table.
    #[serde(skip)]
    pub(crate) owned: BTreeSet<u64>,
    /// The locks and barriers that the session holds or waits for, as (name, command number).
    /// Derived from the lock and barrier tables.
    #[serde(skip)]
    pub(crate) locks: BTreeSet<(String, u64)>,
}

pub(crate) type StoredReply = Result<CommandReply, CommandError>;

/// What a session remembers about an executed command, to deduplicate retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredCommand {
    pub(crate) nonce: u64,
    /// The cached reply, or `None` while the command is still waiting.
    pub(crate) reply: Option<StoredReply>,
}

/// Deduplication state for a session's commands that can block on a lock or barrier.
///
/// These complete in any order, so the client cannot acknowledge them cumulatively. Instead we
/// track which command numbers have been used.
///
/// Invariant: `unused` and the keys of `replies` are disjoint, and none exceeds `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingCommands {
    /// The highest command number used so far.
    pub(crate) last: u64,
    /// Numbers below `last` whose commands have not arrived yet. We keep at most
    /// [`mcomp_wire::limits::MAX_WAITING`] of them, and treat older ones as used.
    pub(crate) unused: BTreeSet<u64>,
    /// Commands that are still waiting or have a cached reply, at most
    /// [`mcomp_wire::limits::MAX_WAITING`].
    pub(crate) replies: BTreeMap<u64, StoredCommand>,
}

/// The resources used by all sessions from one origin (a client address or local user), for
/// enforcing quotas. Allocations don't count, because they can outlive their session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OriginUsage {
    pub(crate) sessions: usize,
    /// The number of commands that hold a lock, or wait for a lock or barrier.
    pub(crate) lock_links: usize,
    pub(crate) reply_bytes: usize,
}
