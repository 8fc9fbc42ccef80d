//! Defines the metadata state, and the context in which a log entry is applied to it.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::lineage::SnapshotRecords;
use mcomp_wire::meta::{CommandReply, CommandResult, MembersReport, SessionOrigin};
use mcomp_wire::{ClusterSize, Space, Status};
use uuid::Uuid;

use crate::allocator::{Allocator, FitPolicy};
use crate::entry::CommandId;
use crate::history::AllocationMap;
use crate::history::expired::ExpiredSessions;
use crate::records::{
    BarrierEntry, LeaseState, LockEntry, OriginUsage, Retained, SessionEntry, SoftReference,
};
use crate::{ApplyResult, CommandError, MemoryEffect, Stamp};

/// The cluster's metadata as of some log entry.
///
/// Invariants, most of which [`MetadataState::assert_invariants`] checks:
/// - `index` and `now_ms` never decrease. No generation or fencing token exceeds `serial`.
/// - Allocations and freed ranges that are still mapped never overlap. Together with the range of a
///   server being removed, they are exactly what the allocator has handed out.
/// - A split allocation is a single entry in `allocations`, keyed by its first extent. It has no
///   lease.
/// - A child has neither a name nor a lease. Its parent exists and is no child. The positions of a
///   parent's children count up from 0.
/// - `retained` counts the references held by all sessions.
/// - Each name and each lease belongs to one allocation, which refers back to it.
/// - Each session, lease and waiting command has one entry in `expiries`, at a deadline no earlier
///   than `now_ms`.
/// - A lock has at least one holder, and at most one per permit. Commands wait only while all
///   permits are taken.
/// - `space` and `members.shape` agree on the number of servers.
/// - A partially uploaded allocation table belongs to a live session, and satisfies the same
///   invariants.
#[derive(Clone, Debug)]
pub struct MetadataState {
    pub(crate) space: Space,
    /// The log's ID, derived from the time and random bits of its first entry. 0 before that entry.
    pub(crate) log_id: u64,
    /// Index of the last applied entry.
    pub(crate) index: u64,
    pub(crate) now_ms: u64,
    /// The last serial number handed out. Generations, fencing tokens and barrier rounds all share
    /// this counter.
    pub(crate) serial: u64,
    pub(crate) sessions: BTreeMap<Uuid, SessionEntry>,
    pub(crate) expired_sessions: ExpiredSessions,
    pub(crate) allocations: AllocationMap,
    pub(crate) names: BTreeMap<String, u64>,
    pub(crate) leases: BTreeMap<Uuid, LeaseState>,
    /// Reference counts of mapped allocations, by address.
    pub(crate) retained: BTreeMap<u64, Retained>,
    /// The references that are soft, by the command that took them.
    pub(crate) soft_references: BTreeMap<CommandId, SoftReference>,
    pub(crate) locks: BTreeMap<String, LockEntry>,
    pub(crate) barriers: BTreeMap<String, BarrierEntry>,
    /// The allocation table that a restore is uploading, if any.
    pub(crate) incoming: Option<Box<IncomingTable>>,
    /// The session whose restore last replaced the allocation table. The restore ended that
    /// session, so we need this to recognize a retry of its final request.
    pub(crate) replaced_by: Option<Uuid>,
    /// The list of servers, with their addresses and the identity of their memory.
    pub(crate) members: MembersReport,
    /// The last incarnation number assigned to a server's memory.
    pub(crate) last_incarnation: u16,
    /// Whether the servers' memory predates this log, which means that an earlier log was lost
    /// while the memory survived.
    pub(crate) log_was_lost: bool,
    /// The ID of each server's shared memory segment, by server ID. Used only without replication.
    pub(crate) memories: BTreeMap<u32, Uuid>,
    /// See [`MetadataState::restore_epoch`].
    pub(crate) restore_epoch: u64,
    /// The record of past memory snapshots and restores.
    pub(crate) snapshots: SnapshotRecords,
    /// All pending deadlines, earliest first. This and the following fields are derived from the
    /// ones above, and are not serialized.
    pub(crate) expiries: BTreeSet<(u64, Expiry)>,
    /// Tracks the free address ranges.
    pub(crate) allocator: Allocator,
    /// Maps the address of each extent of a split allocation to the allocation's own address.
    pub(crate) extents: BTreeMap<u64, u64>,
    /// The address of each child allocation, by its parent's address and its position among that
    /// parent's children.
    pub(crate) children: BTreeMap<(u64, u32), u64>,
    /// The total requested size of all allocations.
    pub(crate) requested_bytes: u64,
    /// Resource usage per client origin (address or local user), for enforcing quotas.
    pub(crate) origins: BTreeMap<Option<SessionOrigin>, OriginUsage>,
    /// The number of commands that hold a lock, or wait for a lock or barrier.
    pub(crate) lock_links: usize,
    /// Estimated bytes used by all allocation names and labels.
    pub(crate) text_bytes: usize,
    /// Estimated bytes used by the sessions' cached replies, skipped command numbers and
    /// references.
    pub(crate) reply_bytes: usize,
}

/// An allocation table that a restore has partially uploaded.
#[derive(Clone, Debug)]
pub(crate) struct IncomingTable {
    /// The session that is uploading the table.
    pub(crate) session: Uuid,
    /// The number of parts received so far.
    pub(crate) parts: u32,
    /// The allocations received so far, held in an otherwise empty state. They get their
    /// generations when the table is installed.
    pub(crate) table: MetadataState,
}

/// Something that expires at a deadline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expiry {
    Session(Uuid),
    Lease(Uuid),
    LockWaiter(String, CommandId),
    BarrierWaiter(String, CommandId),
}

/// The result of a command. `Ok(None)` means that it is waiting for a lock or barrier.
pub(crate) type CommandOutcome = Result<Option<CommandResult>, CommandError>;

/// The result of checking the state's invariants. The error describes the violated invariant.
// No caller distinguishes between violations, so a description is enough.
// ast-grep-ignore: string-error
pub(crate) type InvariantResult<T = ()> = Result<T, String>;

/// The stamp of the log entry being applied, and the replies and effects that it has produced so
/// far.
pub(crate) struct ApplyContext {
    pub(crate) stamp: Stamp,
    pub(crate) result: ApplyResult,
}

impl MetadataState {
    /// Creates the empty state that precedes the first log entry.
    pub fn new(space: Space) -> MetadataState {
        MetadataState {
            space,
            log_id: 0,
            index: 0,
            now_ms: 0,
            serial: 0,
            sessions: BTreeMap::new(),
            expired_sessions: ExpiredSessions::default(),
            allocations: AllocationMap::default(),
            names: BTreeMap::new(),
            leases: BTreeMap::new(),
            retained: BTreeMap::new(),
            soft_references: BTreeMap::new(),
            locks: BTreeMap::new(),
            barriers: BTreeMap::new(),
            incoming: None,
            replaced_by: None,
            members: MembersReport {
                shape: ClusterSize {
                    n: space.n(),
                    step: 0,
                },
                first_servers: space.n(),
                ..MembersReport::default()
            },
            last_incarnation: 0,
            log_was_lost: false,
            memories: BTreeMap::new(),
            restore_epoch: 0,
            snapshots: SnapshotRecords::default(),
            expiries: BTreeSet::new(),
            allocator: Allocator::new(space.k(), space.n()),
            extents: BTreeMap::new(),
            children: BTreeMap::new(),
            requested_bytes: 0,
            origins: BTreeMap::new(),
            lock_links: 0,
            text_bytes: 0,
            reply_bytes: 0,
        }
    }

    /// Returns the address space, which changes when servers are added or removed.
    pub fn space(&self) -> Space {
        self.space
    }

    /// Index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the log's ID, by which servers recognize data that belongs to a different cluster.
    pub fn log_id(&self) -> u64 {
        self.log_id
    }

    /// Returns the timestamp of the last applied entry, in milliseconds of cluster time.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the last serial number handed out, which is an upper bound for all generations and
    /// fencing tokens.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Returns the earliest pending deadline. Nothing expires by itself: the leader must propose an
    /// entry once this time has come.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.expiries.first().map(|(due_ms, _)| *due_ms)
    }

    /// Advances the applied index past an entry that is only meaningful to Raft, such as a
    /// membership change.
    pub fn skip(&mut self, index: u64) {
        assert!(
            index > self.index,
            "entry {index} follows entry {}",
            self.index
        );
        self.index = index;
        self.allocations.begin_entry(index);
    }

    /// Carries over what survives a replacement of the allocation table: the log position and time,
    /// the servers, and the snapshot history.
    pub(crate) fn inherit(&mut self, before: MetadataState) {
        self.log_id = before.log_id;
        self.index = before.index;
        self.now_ms = before.now_ms;
        self.members = before.members;
        self.last_incarnation = before.last_incarnation;
        self.log_was_lost = before.log_was_lost;
        self.memories = before.memories;
        self.restore_epoch = before.restore_epoch;
        self.snapshots = before.snapshots;
    }

    pub(crate) fn reply_with(&self, result: CommandResult) -> CommandReply {
        CommandReply {
            index: self.index,
            result,
            ended_on: Vec::new(),
        }
    }

    /// Returns a new serial number, higher than all earlier ones.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Returns the cluster time `ms` milliseconds from now.
    pub(crate) fn deadline_in(&self, ms: u64) -> u64 {
        self.now_ms.saturating_add(ms)
    }
}

impl ApplyContext {
    pub(crate) fn effect(&mut self, effect: MemoryEffect) {
        self.result.effects.push(effect);
    }

    pub(crate) fn fit_policy(&self) -> FitPolicy {
        if self.stamp.spread {
            FitPolicy::Spread
        } else {
            FitPolicy::Pack
        }
    }
}

/// Builds an error with the status `Invalid`.
pub(crate) fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(Status::Invalid, message)
}
