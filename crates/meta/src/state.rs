//! The state of the metadata, and the execution of one log entry.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult, MembersReport, Owner, SessionOrigin};
use mcomp_wire::{ClusterSize, Space, Status, limits};
use uuid::Uuid;

use crate::allocator::{Allocator, FitPolicy};
use crate::entry::CommandId;
use crate::leases::LeaseState;
use crate::locks::{BarrierEntry, LockEntry};
use crate::references::Retained;
use crate::reset::IncomingTable;
use crate::sessions::{Known, SessionEntry};
use crate::size::OriginUsage;
use crate::table::AllocationEntry;
use crate::{ApplyResult, CommandError, CommandKey, Entry, MemoryEffect, Stamp};

/// Serial numbers of a new log for each millisecond of its initial time, which is the time of day. No cluster uses more of
/// them, so the fencing tokens of an earlier log are lower.
const SERIALS_PER_MS: u64 = 16;

/// State of the metadata after some entries of the log.
///
/// Invariants, checked by [`MetadataState::assert_invariants`]:
/// - `index` and `now_ms` never decrease. `serial` is at least as high as every generation and fence.
/// - Allocations, quarantined ranges and freed ones with references do not overlap. Together they are exactly what the
///   allocator has handed out.
/// - `retained` counts the references of all sessions.
/// - Each name and each lease belongs to one allocation, which refers back to it.
/// - Each session, lease, waiting command and quarantine has one entry in `expiries`, at its deadline, which is later
///   than `now_ms`.
/// - A lock has between one holder and as many as it has permits. Commands wait only while all permits are taken.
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
    /// Boxed, because a search through the keys then touches few cache lines.
    pub(crate) allocations: BTreeMap<u64, Box<AllocationEntry>>,
    pub(crate) names: BTreeMap<String, u64>,
    pub(crate) leases: BTreeMap<Uuid, LeaseState>,
    /// Ranges that are neither allocated nor free yet, by address: capacity and end of the quarantine.
    pub(crate) quarantine: BTreeMap<u64, (u64, u64)>,
    /// Memory with references, by address.
    pub(crate) retained: BTreeMap<u64, Retained>,
    pub(crate) locks: BTreeMap<String, LockEntry>,
    pub(crate) barriers: BTreeMap<String, BarrierEntry>,
    /// An allocation table of a snapshot that is partly received.
    pub(crate) incoming: Option<Box<IncomingTable>>,
    /// The session that last replaced the allocation table. The replacement ended this session, but its client may send
    /// the request again.
    pub(crate) replaced_by: Option<Uuid>,
    /// The servers that store replicated blocks.
    pub(crate) members: MembersReport,
    /// The last used incarnation.
    pub(crate) last_incarnation: u16,
    /// Whether the memory of the first server that joined is older than this log. Then the previous log was lost, and
    /// the memory survived.
    pub(crate) log_was_lost: bool,
    /// The memory of each server without replicas, as a segment id.
    pub(crate) memories: BTreeMap<u32, Uuid>,
    /// Deadlines. Derived from the other fields.
    pub(crate) expiries: BTreeSet<(u64, Expiry)>,
    /// Free space. Derived from the other fields.
    pub(crate) allocator: Allocator,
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

/// Something that ends at a deadline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expiry {
    Session(Uuid),
    Lease(Uuid),
    Quarantine(u64),
    LockWaiter(String, CommandId),
    BarrierWaiter(String, CommandId),
}

/// Result of a command; `None` while it waits.
pub(crate) type CommandOutcome = Result<Option<CommandResult>, CommandError>;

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
            allocations: BTreeMap::new(),
            names: BTreeMap::new(),
            leases: BTreeMap::new(),
            quarantine: BTreeMap::new(),
            retained: BTreeMap::new(),
            locks: BTreeMap::new(),
            barriers: BTreeMap::new(),
            incoming: None,
            replaced_by: None,
            members: MembersReport { shape: ClusterSize { n: space.n(), step: 0 }, ..MembersReport::default() },
            last_incarnation: 0,
            log_was_lost: false,
            memories: BTreeMap::new(),
            expiries: BTreeSet::new(),
            allocator: Allocator::new(space.k(), space.n()),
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
        assert!(index > self.index, "entry {index} follows entry {}", self.index);
        self.index = index;
    }

    /// Applies the entry at `index`, which must be higher than all earlier ones.
    pub fn apply(&mut self, index: u64, entry: Entry) -> ApplyResult {
        self.skip(index);
        self.now_ms = self.now_ms.max(entry.stamp.now_ms);
        if self.log_id == 0 {
            self.log_id = entry.stamp.log_id();
            self.serial = (self.now_ms.saturating_mul(SERIALS_PER_MS)).min(limits::MAX_SERIAL_GIVEN);
        }
        let mut context = ApplyContext { stamp: entry.stamp, result: ApplyResult::default() };
        self.expire(&mut context);
        if let Some(request) = entry.request {
            let key = CommandKey::of(&request);
            if let Some(reply) = self.execute(request, &mut context) {
                context.result.replies.push((key, reply));
            }
        }
        context.result
    }

    /// Ends everything whose deadline has passed.
    fn expire(&mut self, context: &mut ApplyContext) {
        while let Some((due_ms, _)) = self.expiries.first()
            && *due_ms <= self.now_ms
        {
            let (_, expiry) = self.expiries.pop_first().expect("the set is not empty");
            match expiry {
                Expiry::Session(id) => self.end_session(id, Owner::Orphaned, context),
                Expiry::Lease(id) => self.expire_lease(id, context),
                Expiry::Quarantine(addr) => self.end_quarantine(addr),
                Expiry::LockWaiter(name, id) => self.expire_lock_waiter(&name, id, context),
                Expiry::BarrierWaiter(name, id) => self.expire_barrier_waiter(&name, id, context),
            }
        }
    }

    /// Executes a command, or returns the stored reply if it was executed before. `None` means that the reply follows
    /// later.
    fn execute(
        &mut self,
        request: CommandRequest,
        context: &mut ApplyContext,
    ) -> Option<Result<CommandReply, CommandError>> {
        let opened = match request.command {
            Command::OpenSession { ttl_ms, .. } => Some(self.open_session(ttl_ms, None, context)),
            Command::OpenSessionFrom { ttl_ms, origin, .. } => Some(self.open_session(ttl_ms, Some(origin), context)),
            _ => None,
        };
        if let Some(opened) = opened {
            return Some(opened.map(|result| self.reply_with(result)));
        }
        if let Command::EndSession { session } = request.command {
            if !self.sessions.contains_key(&session) {
                let message = format!("no session {session}: it has ended");
                return Some(Err(CommandError::new(Status::NotFound, message)));
            }
            self.end_session(session, Owner::Orphaned, context);
            return Some(Ok(self.reply_with(CommandResult::Done)));
        }
        if let Command::Join { server, memory, address_version, address, epoch } = request.command {
            self.raise_epoch(epoch);
            return Some(
                self.join(server, memory, address_version, address, epoch).map(|result| self.reply_with(result)),
            );
        }
        if let Command::CopiesReceived { server, memory, shape, replicas, epoch } = request.command {
            return Some(
                self.copies_received(server, memory, shape, replicas, epoch).map(|result| self.reply_with(result)),
            );
        }
        if let Command::ReportMemory { server, memory, replaces } = request.command {
            return Some(self.report_memory(server, memory, replaces).map(|result| self.reply_with(result)));
        }
        if self.is_repeated_replacement(&request) {
            return Some(Ok(self.reply_with(CommandResult::Done)));
        }
        let key = CommandKey::of(&request);
        match self.session_for(&request) {
            Ok(Known::New) => {}
            Ok(Known::Waits) => return None,
            Ok(Known::Done(reply)) => return Some(reply),
            Ok(Known::Heartbeat) => return Some(Ok(self.reply_with(CommandResult::Done))),
            Ok(Known::Copied) => return Some(Err(self.reject_copies(key.session, context))),
            Err(error) => return Some(Err(error)),
        }
        let outcome = self.run_command(key.session, key.number, request.command, context);
        let reply = match outcome {
            Ok(None) => None,
            Ok(Some(result)) => Some(Ok(self.reply_with(result))),
            Err(error) => Some(Err(error)),
        };
        self.store_reply(key, reply.clone());
        reply
    }

    fn run_command(
        &mut self,
        session: Uuid,
        number: u64,
        command: Command,
        context: &mut ApplyContext,
    ) -> CommandOutcome {
        let id = CommandId { session, number };
        self.check_no_restore(&command)?;
        let origin = self.sessions[&session].origin;
        match command {
            Command::Allocate(_) | Command::Resize { .. } | Command::Replace { .. } | Command::Publish { .. } => {
                self.check_memory_for_allocation(origin)?
            }
            Command::Acquire { .. } | Command::Arrive { .. } | Command::Retain { .. } => self.check_memory(origin)?,
            _ => {}
        }
        match command {
            Command::KeepAlive => Ok(Some(CommandResult::Done)),
            Command::CloseSession => {
                self.end_session(session, Owner::Cluster, context);
                Ok(Some(CommandResult::Done))
            }
            Command::Allocate(spec) => self.allocate(session, spec, context).map(Some),
            Command::Free { addr, generation } => self.free(addr, generation, context).map(Some),
            Command::Resize { addr, size, generation } => {
                self.resize(session, addr, size, generation, context).map(Some)
            }
            Command::Replace { from, to } => self.replace(session, from, to, context).map(Some),
            Command::Publish { addr, name, labels, replace } => {
                self.publish(session, addr, (name, labels), replace, context).map(Some)
            }
            Command::Retain { addr, generation, size } => self.retain(id, addr, generation, size).map(Some),
            Command::Unretain { taken_by } => self.unretain(CommandId { session, number: taken_by }).map(Some),
            Command::Renew { lease, lease_ms } => self.renew_lease(lease, lease_ms, context).map(Some),
            Command::Release { lease } => self.release_lease(lease, context).map(Some),
            Command::Transfer { lease, to } => self.transfer_lease(lease, to, context).map(Some),
            Command::Acquire { name, permits, wait_ms } => self.acquire(id, name, permits, wait_ms, context),
            Command::Unlock { name, taken_by } => {
                self.unlock(CommandId { session, number: taken_by }, &name, context).map(Some)
            }
            Command::Arrive { name, parties, wait_ms } => self.arrive(id, name, parties, wait_ms, context),
            Command::FreeOrphans => Ok(Some(self.free_orphans(context))),
            Command::ReplaceAllocations { part, last, above, allocations } => {
                self.replace_allocations(session, part, last.then_some(above), allocations, context).map(Some)
            }
            Command::Move { server, address } => self.move_server(server, address).map(Some),
            Command::AddServer { server, address, replicas, epoch } => {
                self.add_server(server, address, replicas, epoch).map(Some)
            }
            Command::OpenSession { .. }
            | Command::OpenSessionFrom { .. }
            | Command::EndSession { .. }
            | Command::Join { .. }
            | Command::CopiesReceived { .. }
            | Command::ReportMemory { .. }
            | Command::ReportCopy => unreachable!("executed without a stored reply"),
        }
    }

    pub(crate) fn reply_with(&self, result: CommandResult) -> CommandReply {
        CommandReply { index: self.index, result }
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
        if self.stamp.spread { FitPolicy::Spread } else { FitPolicy::Pack }
    }
}

/// The error for an invalid value.
pub(crate) fn invalid(message: impl Into<String>) -> CommandError {
    CommandError::new(Status::Invalid, message)
}
