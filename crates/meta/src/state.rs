//! The state of the metadata, and the context in which a log entry changes it.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::lineage::SnapshotRecords;
use mcomp_wire::meta::{CommandReply, CommandResult, MembersReport, SessionOrigin};
use mcomp_wire::{ClusterSize, Space, Status};
use uuid::Uuid;

use crate::allocator::{Allocator, FitPolicy};
use crate::entry::CommandId;
use crate::history::AllocationMap;
use crate::records::{BarrierEntry, LeaseState, LockEntry, OriginUsage, Retained, SessionEntry};
use crate::{ApplyResult, CommandError, MemoryEffect, Stamp};

/// State of the metadata after some entries of the log.
///
/// Invariants, checked by [`MetadataState::assert_invariants`]:
/// - `index` and `now_ms` never decrease. `serial` is at least as high as every generation and
///   fence.
/// - Allocations and freed ranges with references do not overlap. Together they are exactly what
///   the allocator has handed out.
/// - A split allocation is one entry of `allocations`, at its first extent. It has no lease.
/// - `retained` counts the references of all sessions.
/// - Each name and each lease belongs to one allocation, which refers back to it.
/// - Each session, lease and waiting command has one entry in `expiries`, at its deadline, which is
///   later than `now_ms`.
/// - A lock has between one holder and as many as it has permits. Commands wait only while all
///   permits are taken.
/// - The address space has as many servers as `members.shape`.
/// - A partly received allocation table belongs to a live session and satisfies the same rules.
#[derive(Clone, Debug)]
pub struct MetadataState {
    pub(crate) space: Space,
    /// Id of the log: random bits of its first entry, or 0 before that.
    pub(crate) log_id: u64,
    /// Index of the last applied entry.
    pub(crate) index: u64,
    pub(crate) now_ms: u64,
    /// The last number that was used for a generation, a fence or a barrier's round.
    pub(crate) serial: u64,
    pub(crate) sessions: BTreeMap<Uuid, SessionEntry>,
    pub(crate) allocations: AllocationMap,
    pub(crate) names: BTreeMap<String, u64>,
    pub(crate) leases: BTreeMap<Uuid, LeaseState>,
    /// Memory with references, by address.
    pub(crate) retained: BTreeMap<u64, Retained>,
    pub(crate) locks: BTreeMap<String, LockEntry>,
    pub(crate) barriers: BTreeMap<String, BarrierEntry>,
    /// An allocation table of a snapshot that is partly received.
    pub(crate) incoming: Option<Box<IncomingTable>>,
    /// The session that last replaced the allocation table. The replacement ended this session, but
    /// its client may send the request again.
    pub(crate) replaced_by: Option<Uuid>,
    /// The servers, with their records and their memory.
    pub(crate) members: MembersReport,
    /// The last used incarnation.
    pub(crate) last_incarnation: u16,
    /// Whether the memory of the first server that joined is older than this log. Then the previous
    /// log was lost, and the memory survived.
    pub(crate) log_was_lost: bool,
    /// The memory of each server without replicas, as a segment id.
    pub(crate) memories: BTreeMap<u32, Uuid>,
    /// See [`MetadataState::restore_epoch`].
    pub(crate) restore_epoch: u64,
    /// Facts about snapshots and restores.
    pub(crate) snapshots: SnapshotRecords,
    /// Deadlines. Derived from the other fields.
    pub(crate) expiries: BTreeSet<(u64, Expiry)>,
    /// Free space. Derived from the other fields.
    pub(crate) allocator: Allocator,
    /// First address of the allocation of each extent, by the address of the extent. Derived from
    /// the other fields.
    pub(crate) extents: BTreeMap<u64, u64>,
    /// Sum of the sizes of all allocations. Derived from the other fields.
    pub(crate) requested_bytes: u64,
    /// Usage by origin. Derived from the other fields.
    pub(crate) origins: BTreeMap<Option<SessionOrigin>, OriginUsage>,
    /// Commands that hold a lock or wait. Derived from the other fields, as are the following ones.
    pub(crate) lock_links: usize,
    /// Bytes of all names and labels of allocations.
    pub(crate) text_bytes: usize,
    /// Bytes of all stored replies.
    pub(crate) reply_bytes: usize,
}

/// An allocation table that is partly received.
#[derive(Clone, Debug)]
pub(crate) struct IncomingTable {
    /// The session that sends it.
    pub(crate) session: Uuid,
    /// Number of received parts.
    pub(crate) parts: u32,
    /// The received allocations, as a state that contains nothing else. They get their generations
    /// at the end.
    pub(crate) table: MetadataState,
}

/// Something that ends at a deadline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expiry {
    Session(Uuid),
    Lease(Uuid),
    LockWaiter(String, CommandId),
    BarrierWaiter(String, CommandId),
}

/// Result of a command; `None` while it waits.
pub(crate) type CommandOutcome = Result<Option<CommandResult>, CommandError>;

/// The result of checking the state's invariants. The error describes the violated invariant.
// No caller distinguishes between violations, so a description is enough.
// ast-grep-ignore: string-error
pub(crate) type InvariantResult<T = ()> = Result<T, String>;

/// The entry that is being applied, and its results so far.
pub(crate) struct ApplyContext {
    pub(crate) stamp: Stamp,
    pub(crate) result: ApplyResult,
}

impl MetadataState {
    /// The state before the first entry, without allocations.
    pub fn new(space: Space) -> MetadataState {
        MetadataState {
            space,
            log_id: 0,
            index: 0,
            now_ms: 0,
            serial: 0,
            sessions: BTreeMap::new(),
            allocations: AllocationMap::default(),
            names: BTreeMap::new(),
            leases: BTreeMap::new(),
            retained: BTreeMap::new(),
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
            requested_bytes: 0,
            origins: BTreeMap::new(),
            lock_links: 0,
            text_bytes: 0,
            reply_bytes: 0,
        }
    }

    /// The address space. It grows when a server is added.
    pub fn space(&self) -> Space {
        self.space
    }

    /// Index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Id of the log, so that data from another log is recognised.
    pub fn log_id(&self) -> u64 {
        self.log_id
    }

    /// The cluster's time at the last entry, in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The highest fence so far.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// The next deadline. The leader proposes an entry with this time.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.expiries.first().map(|(due_ms, _)| *due_ms)
    }

    /// Skips an entry that does not concern this state machine.
    pub fn skip(&mut self, index: u64) {
        assert!(
            index > self.index,
            "entry {index} follows entry {}",
            self.index
        );
        self.index = index;
        self.allocations.begin_entry(index);
    }

    /// Takes the log's position, the servers and the records of snapshots from the state that this
    /// one replaces.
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

    /// The next serial number. Numbers are never repeated.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// The time `ms` milliseconds from now.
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

/// The error for an invalid value.
pub(crate) fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(Status::Invalid, message)
}
