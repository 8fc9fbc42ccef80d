//! Serializes the whole state for Raft snapshots.
//!
//! Derived fields are omitted, and recomputed when decoding. The bytes come from a peer or a disk,
//! so [`MetadataState::decode`] rejects any state that violates an invariant.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::lineage::SnapshotRecords;
use mcomp_wire::meta::{MembersReport, Owner, are_extents};
use mcomp_wire::{Malformed, Space, control};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::allocator::MAX_SPACE_BYTES;
use crate::entry::CommandId;
use crate::history::{AllocationMap, Entries};
use crate::records::{BarrierEntry, LeaseState, LockEntry, Retained, SessionEntry, SoftReference};
use crate::reset::StoredTable;
use crate::state::{Expiry, IncomingTable, InvariantResult};
use crate::{MemoryEffect, MetadataState, size};

/// Why a serialized state was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CorruptState {
    /// The bytes cannot be decoded.
    #[error("the metadata is damaged: {0}")]
    Shape(#[from] Malformed),
    /// The state belongs to a cluster with a different amount of memory per server.
    #[error(
        "the metadata belongs to a cluster with k = {their_k} bytes, but mcomp.cfg has k = \
         {our_k}: use an mcomp.cfg with the value of the cluster; or delete the memory with \
         `mcomp purge`, and restore a snapshot"
    )]
    Space {
        /// Bytes per server according to the state.
        their_k: u64,
        /// Bytes per server according to mcomp.cfg.
        our_k: u64,
    },
    /// The state violates an invariant.
    #[error("the metadata is inconsistent: {0}")]
    Contradiction(String),
}

/// The serialized fields of a state. They are borrowed when encoding, and owned after decoding.
#[derive(Serialize, Deserialize)]
struct StateSnapshot<'a> {
    k_bytes: u64,
    n: u32,
    log_id: u64,
    index: u64,
    now_ms: u64,
    serial: u64,
    sessions: Cow<'a, BTreeMap<Uuid, SessionEntry>>,
    allocations: Cow<'a, Entries>,
    leases: Cow<'a, BTreeMap<Uuid, LeaseState>>,
    retained: Cow<'a, BTreeMap<u64, Retained>>,
    locks: Cow<'a, BTreeMap<String, LockEntry>>,
    barriers: Cow<'a, BTreeMap<String, BarrierEntry>>,
    incoming: Option<StoredTable>,
    replaced_by: Option<Uuid>,
    members: Cow<'a, MembersReport>,
    last_incarnation: u16,
    log_was_lost: bool,
    memories: Cow<'a, BTreeMap<u32, Uuid>>,
    restore_epoch: u64,
    snapshots: Cow<'a, SnapshotRecords>,
    closed_slabs: Vec<u64>,
    soft_references: Cow<'a, BTreeMap<CommandId, SoftReference>>,
}

impl MetadataState {
    /// Encodes the state.
    pub fn encode(&self) -> Vec<u8> {
        control::encode(&StateSnapshot {
            k_bytes: self.space.k(),
            n: self.space.n(),
            log_id: self.log_id,
            index: self.index,
            now_ms: self.now_ms,
            serial: self.serial,
            sessions: Cow::Borrowed(&self.sessions),
            allocations: Cow::Borrowed(&self.allocations),
            leases: Cow::Borrowed(&self.leases),
            retained: Cow::Borrowed(&self.retained),
            locks: Cow::Borrowed(&self.locks),
            barriers: Cow::Borrowed(&self.barriers),
            incoming: self.incoming.clone().map(|incoming| incoming.into_stored()),
            replaced_by: self.replaced_by,
            members: Cow::Borrowed(&self.members),
            last_incarnation: self.last_incarnation,
            log_was_lost: self.log_was_lost,
            memories: Cow::Borrowed(&self.memories),
            restore_epoch: self.restore_epoch,
            snapshots: Cow::Borrowed(&self.snapshots),
            closed_slabs: self.allocator.closed_slabs(),
            soft_references: Cow::Borrowed(&self.soft_references),
        })
    }

    /// Decodes and validates a state. `space` comes from mcomp.cfg. Only its bytes per server must
    /// match, since servers can be added and removed.
    pub fn decode(bytes: &[u8], space: Space) -> Result<MetadataState, CorruptState> {
        let stored: StateSnapshot<'_> = control::decode(bytes)?;
        let shape = stored.members.shape;
        if stored.n != shape.n || !shape.is_sound() {
            return Err(CorruptState::Contradiction(format!(
                "{} servers, and {shape:?}",
                stored.n
            )));
        }
        if stored.k_bytes != space.k() {
            return Err(CorruptState::Space {
                their_k: stored.k_bytes,
                our_k: space.k(),
            });
        }
        let space = Space::new(stored.k_bytes, stored.n);
        let space = space.filter(|space| space.size() <= MAX_SPACE_BYTES);
        let space = space
            .ok_or_else(|| CorruptState::Contradiction("the address space is too large".into()))?;
        let mut state = MetadataState {
            log_id: stored.log_id,
            index: stored.index,
            now_ms: stored.now_ms,
            serial: stored.serial,
            sessions: stored.sessions.into_owned(),
            allocations: AllocationMap::new(stored.allocations.into_owned(), stored.index),
            leases: stored.leases.into_owned(),
            retained: stored.retained.into_owned(),
            soft_references: stored.soft_references.into_owned(),
            locks: stored.locks.into_owned(),
            barriers: stored.barriers.into_owned(),
            replaced_by: stored.replaced_by,
            members: stored.members.into_owned(),
            last_incarnation: stored.last_incarnation,
            log_was_lost: stored.log_was_lost,
            memories: stored.memories.into_owned(),
            restore_epoch: stored.restore_epoch,
            snapshots: stored.snapshots.into_owned(),
            ..MetadataState::new(space)
        };
        if let Some(table) = stored.incoming {
            state.incoming = Some(Box::new(
                IncomingTable::from_stored(table, space).map_err(CorruptState::Contradiction)?,
            ));
        }
        state.check_members().map_err(CorruptState::Contradiction)?;
        state
            .check_removals()
            .map_err(CorruptState::Contradiction)?;
        state.derive().map_err(CorruptState::Contradiction)?;
        for addr in &stored.closed_slabs {
            state.allocator.close_slab(*addr);
        }
        if state.allocator.closed_slabs() != stored.closed_slabs {
            return Err(CorruptState::Contradiction(
                "a closed slab has no allocation".into(),
            ));
        }
        state
            .check_invariants()
            .map_err(CorruptState::Contradiction)?;
        Ok(state)
    }

    /// Returns the effects that rebuild a server's access checks from scratch: the valid allocation
    /// generations, and the fencing tokens of all leases and locks.
    pub fn guards(&self) -> Vec<MemoryEffect> {
        let mut effects = vec![MemoryEffect::Clear];
        effects.extend(
            self.allocations
                .values()
                .map(|allocation| MemoryEffect::Begin(allocation.generation)),
        );
        effects.extend(
            self.soft_references
                .values()
                .map(|reference| MemoryEffect::Begin(reference.entry.generation)),
        );
        effects.extend(
            self.leases
                .values()
                .filter_map(|lease| self.guard_of(lease.addr)),
        );
        for (name, lock) in &self.locks {
            effects.extend(
                lock.holders
                    .values()
                    .map(|number| MemoryEffect::Hold(lock.fence(name, *number))),
            );
        }
        effects
    }

    /// Returns the `Zero` and `Seal` effects of entries after `index` that still matter, each with
    /// its log index, in log order. A server that has applied the log up to `index` and then jumps
    /// to this state uses them to catch up on changes of ownership.
    pub fn new_owners_since(&self, index: u64) -> Vec<(u64, MemoryEffect)> {
        // Readers can still reach freed memory through soft references, so it needs zeroing too.
        let mut entries = BTreeMap::new();
        for reference in self.soft_references.values() {
            entries.insert(reference.addr, &reference.entry);
        }
        entries.retain(|addr, _| self.allocations.get(addr).is_none());
        let live = self
            .allocations
            .iter()
            .map(|(addr, allocation)| (*addr, &**allocation));
        let mut effects = Vec::new();
        for (addr, allocation) in live.chain(entries) {
            if !allocation.extents.is_empty() {
                let (_, zeroed_at) = allocation.zeroed[0];
                effects.extend(allocation.zero_all(addr).map(|effect| (zeroed_at, effect)));
                continue;
            }
            let end = addr + allocation.capacity;
            for (at, &(from, zeroed_at)) in allocation.zeroed.iter().enumerate() {
                let end = allocation.zeroed.get(at + 1).map_or(end, |(next, _)| *next);
                effects.push((
                    zeroed_at,
                    MemoryEffect::Zero {
                        addr: from,
                        len: end - from,
                    },
                ));
            }
            if let Some(id) = allocation.lease {
                let seal = MemoryEffect::Seal {
                    addr,
                    len: end - addr,
                };
                effects.push((self.leases[&id].moved_at, seal));
            }
        }
        effects.retain(|(entry, _)| *entry > index);
        effects.sort_by_key(|(entry, _)| *entry);
        effects
    }

    /// Computes the fields that are not serialized. Fails if the serialized fields contradict each
    /// other.
    pub(crate) fn derive(&mut self) -> InvariantResult {
        for (&addr, allocation) in self.allocations.iter() {
            if !are_extents(
                &allocation.extents,
                addr,
                allocation.size,
                allocation.capacity,
            ) {
                return Err(format!("the allocation at {addr} has invalid extents"));
            }
            for run in allocation.runs(addr) {
                self.allocator
                    .reserve(run)
                    .map_err(|_| format!("the allocation at {addr} overlaps"))?;
            }
            self.extents
                .extend(allocation.extents.iter().map(|extent| (extent.addr, addr)));
            self.requested_bytes = self
                .requested_bytes
                .checked_add(allocation.size)
                .ok_or("the sum of the sizes is too large")?;
            self.text_bytes += size::of_texts(allocation.name.as_ref(), &allocation.labels);
            if let Some(name) = &allocation.name
                && self.names.insert(name.clone(), addr).is_some()
            {
                return Err(format!("two allocations are named {name:?}"));
            }
            if let Owner::Session(id) = allocation.owner {
                let owner = self
                    .sessions
                    .get_mut(&id)
                    .ok_or_else(|| format!("{addr} has no owner"))?;
                owner.owned.insert(addr);
            }
            if let Owner::Parent {
                addr: parent,
                position,
            } = allocation.owner
            {
                self.children.insert((parent, position), addr);
            }
        }
        for run in self.withheld().collect::<Vec<_>>() {
            self.allocator
                .reserve(run)
                .map_err(|_| format!("the freed memory at {} overlaps", run.addr))?;
        }
        if let Some(run) = self.closed_run() {
            self.allocator
                .reserve(run)
                .map_err(|_| "the server that is being removed has an allocation")?;
        }
        self.expiries.extend(
            self.sessions
                .iter()
                .map(|(id, session)| (session.deadline_ms, Expiry::Session(*id))),
        );
        self.expiries.extend(
            self.leases
                .iter()
                .map(|(id, lease)| (lease.deadline_ms, Expiry::Lease(*id))),
        );
        for (id, reference) in &self.soft_references {
            let session = self.sessions.get_mut(&id.session);
            let session = session.ok_or("a soft reference is held by an unknown session")?;
            session.soft_reference_bytes += size::of_soft_reference(reference);
        }
        self.derive_locks()?;
        self.origins = self.count_origins();
        self.reply_bytes = self.origins.values().map(|usage| usage.reply_bytes).sum();
        Ok(())
    }

    fn derive_locks(&mut self) -> InvariantResult {
        let mut linked: BTreeSet<(CommandId, String)> = BTreeSet::new();
        for (name, lock) in &self.locks {
            linked.extend(lock.holders.keys().map(|key| (*key, name.clone())));
            for waiter in &lock.waiting {
                linked.insert((waiter.id(), name.clone()));
                self.expiries.insert((
                    waiter.deadline_ms,
                    Expiry::LockWaiter(name.clone(), waiter.id()),
                ));
            }
        }
        for (name, barrier) in &self.barriers {
            for waiter in &barrier.arrived {
                linked.insert((waiter.id(), name.clone()));
                self.expiries.insert((
                    waiter.deadline_ms,
                    Expiry::BarrierWaiter(name.clone(), waiter.id()),
                ));
            }
        }
        self.lock_links = linked.len();
        for (key, name) in linked {
            let session = self.sessions.get_mut(&key.session);
            let session =
                session.ok_or_else(|| format!("{name:?} is held by an unknown session"))?;
            session.locks.insert((name, key.number));
        }
        Ok(())
    }
}
