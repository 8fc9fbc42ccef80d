//! The allocation table, and the commands that allocate, resize, replace and free memory.
//!
//! Each allocation has a *generation*, a unique number that clients send with their requests. An
//! allocation gets a new generation when it shrinks, so a generation's memory never gets smaller. A
//! server can therefore validate a request by its generation alone, without tracking address
//! ranges.
//!
//! An allocation that is split into several extents is a single entry, keyed by the address of its
//! first extent. So every command acts on all its extents or on none.

mod children;

use std::ops::Range;

use mcomp_wire::meta::{Allocation, AllocationSpec, CommandResult, Lease, Owner, is_name};
use mcomp_wire::{BLOCK_SIZE, Status, limits};
use uuid::Uuid;

use crate::allocator::Run;
use crate::placement::Placement;
use crate::records::AllocationEntry;
use crate::state::{ApplyContext, Expiry, invalid};
use crate::{CommandError, MemoryEffect, MetadataState, mutant, size};

impl AllocationEntry {
    /// Returns the effects that revoke this allocation's current generation.
    pub(crate) fn end(&self, addr: u64) -> impl Iterator<Item = MemoryEffect> {
        self.runs(addr).map(|run| MemoryEffect::End {
            generation: self.generation,
            addr: run.addr,
            len: run.capacity,
        })
    }

    /// Returns the effects that zero this allocation's entire memory.
    pub(crate) fn zero_all(&self, addr: u64) -> impl Iterator<Item = MemoryEffect> {
        self.runs(addr).map(|run| MemoryEffect::Zero {
            addr: run.addr,
            len: run.capacity,
        })
    }

    /// Updates the size and capacity, and returns the effect that zeroes memory, if any is needed.
    /// When growing, we zero the added capacity. When shrinking, we zero the bytes that are cut off
    /// but remain within the capacity, so that they read as zero if the allocation grows again.
    /// `index` is the current log index.
    fn resize(&mut self, addr: u64, size: u64, capacity: u64, index: u64) -> Option<MemoryEffect> {
        let old_size = self.size;
        let old_capacity = self.capacity;
        self.size = size;
        self.capacity = capacity;
        let (from, to) = if capacity > old_capacity {
            (addr + old_capacity, addr + capacity)
        } else {
            (addr + size, addr + old_size.min(capacity))
        };
        self.zeroed.retain(|(at, _)| *at < addr + capacity);
        if from >= to {
            return None;
        }
        self.zeroed.retain(|(at, _)| *at < from);
        self.zeroed.push((from, index));
        Some(MemoryEffect::Zero {
            addr: from,
            len: to - from,
        })
    }
}

impl MetadataState {
    pub(crate) fn allocate(
        &mut self,
        owner: Owner,
        spec: AllocationSpec,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_spec(&spec, context)?;
        let Placement {
            addr,
            capacity,
            extents,
        } = self.place(&spec, context)?;
        let generation = self.next_serial();
        let lease = spec
            .lease_ms
            .map(|lease_ms| self.grant_lease(addr, lease_ms, spec.shared, context));
        if let Some(name) = &spec.name {
            self.names.insert(name.clone(), addr);
        }
        self.link_owner(addr, owner);
        self.extents
            .extend(extents.iter().map(|extent| (extent.addr, addr)));
        self.requested_bytes += spec.size;
        self.text_bytes += size::of_texts(spec.name.as_ref(), &spec.labels);
        let allocation = AllocationEntry {
            size: spec.size,
            capacity,
            generation,
            name: spec.name,
            owner,
            lease,
            labels: spec.labels,
            created_ms: self.now_ms,
            zeroed: vec![(addr, self.index)],
            extents,
            children_version: 0,
        };
        context.effect(MemoryEffect::Begin(generation));
        context.result.effects.extend(allocation.zero_all(addr));
        self.allocations.insert(addr, Box::new(allocation));
        self.emit_guard(addr, context);
        Ok(CommandResult::Allocation(Box::new(self.allocation(addr))))
    }

    fn check_spec(
        &self,
        spec: &AllocationSpec,
        context: &ApplyContext,
    ) -> Result<(), CommandError> {
        if self.allocations.len() >= limits::MAX_ALLOCATIONS {
            let message = format!(
                "the limit of {} allocations is reached",
                limits::MAX_ALLOCATIONS
            );
            return Err(CommandError::new(Status::Full, message));
        }
        if let Some(name) = &spec.name {
            check_name(name)?;
            if let Some(addr) = self.names.get(name) {
                return Err(name_in_use(name, *addr));
            }
        }
        if let Some(lease_ms) = spec.lease_ms {
            self.check_lease(lease_ms)?;
            if self.leases.contains_key(&context.stamp.random) {
                return Err(CommandError::new(
                    Status::Busy,
                    "the random id of the lease is in use: try again",
                ));
            }
        }
        if spec.avoid.len() > limits::MAX_SERVERS as usize {
            return Err(invalid(format!(
                "more than {} servers to avoid",
                limits::MAX_SERVERS
            )));
        }
        check_labels(&spec.labels)
    }

    pub(crate) fn free(
        &mut self,
        addr: u64,
        generation: Option<u64>,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_unleased(addr, generation)?;
        self.check_not_child(addr)?;
        Ok(CommandResult::Freed {
            allocations: 1,
            bytes: self.remove(addr, context),
        })
    }

    pub(crate) fn resize(
        &mut self,
        session: Uuid,
        addr: u64,
        size: u64,
        generation: Option<u64>,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_changeable(session, addr, generation)?;
        let allocation = self.find(addr, generation)?;
        let old = Run {
            addr,
            capacity: allocation.capacity,
        };
        if size == 0 {
            return Err(invalid(
                "an allocation cannot have 0 bytes: free it instead",
            ));
        }
        let shrinks = size < allocation.size;
        if shrinks {
            self.check_unmapped(addr)?;
            self.check_childless(addr)?;
        }
        if size > old.capacity && !self.can_resize(old, size) {
            self.reclaim_until(context, |state| state.can_resize(old, size));
        }
        // A slab is closed once a program has mapped part of it. That program's machine might be
        // unresponsive and still cache the block, and zeroing the cut-off bytes would have to wait
        // for it. So we refuse to shrink in place.
        let must_move = shrinks && self.allocator.is_slab_closed(addr);
        let resized = if must_move {
            None
        } else {
            self.resize_run(old, size)
        };
        let Some(run) = resized else {
            self.check_unmapped(addr)?;
            self.check_childless(addr)?;
            let message =
                format!("the allocation at {addr} cannot have {size} bytes at its present address");
            return Err(CommandError::new(Status::Full, message));
        };
        self.revoke_soft_references(&[addr], context);
        mutant!(ShrinkingKeepsGeneration, shrinks = false);
        if shrinks {
            self.renew_generation(addr, context);
        }
        if run.capacity < old.capacity {
            context.effect(MemoryEffect::Free {
                addr: addr + run.capacity,
                len: old.capacity - run.capacity,
            });
        }
        let index = self.index;
        let allocation = self
            .allocations
            .get_mut(&addr)
            .expect("the allocation was found");
        self.requested_bytes = self.requested_bytes - allocation.size + size;
        if let Some(zero) = allocation.resize(addr, size, run.capacity, index) {
            context.effect(zero);
        }
        self.emit_guard(addr, context);
        Ok(CommandResult::Allocation(Box::new(self.allocation(addr))))
    }

    /// Revokes an allocation's generation and assigns it a new one, which invalidates existing
    /// handles.
    pub(crate) fn renew_generation(&mut self, addr: u64, context: &mut ApplyContext) {
        let generation = self.next_serial();
        let allocation = self
            .allocations
            .get_mut(&addr)
            .expect("the allocation was found");
        context.result.effects.extend(allocation.end(addr));
        context.effect(MemoryEffect::Begin(generation));
        allocation.generation = generation;
    }

    /// Whether the allocator can resize `old` in place to hold `size` bytes.
    fn can_resize(&mut self, old: Run, size: u64) -> bool {
        let Some(run) = self.allocator.resize(old, size) else {
            return false;
        };
        self.allocator.resize(run, old.capacity);
        true
    }

    /// Resizes `old` in place to hold `size` bytes, or returns `None` if there is no room.
    /// Shrinking always succeeds, if necessary by keeping the old capacity.
    fn resize_run(&mut self, old: Run, size: u64) -> Option<Run> {
        if let Some(run) = self.allocator.resize(old, size) {
            return Some(run);
        }
        // A run of whole pages cannot turn into a slab slot in place, so we shrink it to one page.
        if size <= BLOCK_SIZE
            && old.capacity > BLOCK_SIZE
            && let Some(run) = self.allocator.resize(old, BLOCK_SIZE)
        {
            return Some(run);
        }
        (size <= old.capacity).then_some(old)
    }

    /// Transfers the name, lease, owner and labels of the allocation at `from` to the one at `to`,
    /// and frees the former. This is the last step when a client resizes an allocation by copying
    /// it.
    pub(crate) fn replace(
        &mut self,
        session: Uuid,
        from: u64,
        (to, generation): (u64, u64),
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_changeable(session, from, None)?;
        self.check_unmapped(from)?;
        self.check_childless(from)?;
        let old = self.find(from, None)?;
        let new = self.find(to, Some(generation))?;
        check_not_split(to, new)?;
        self.check_childless(to)?;
        if old.generation > new.generation {
            let message =
                format!("the allocation at {from} is newer than its copy: another one was copied");
            return Err(CommandError::new(Status::Fenced, message));
        }
        if from == to
            || new.name.is_some()
            || new.lease.is_some()
            || new.owner != Owner::Session(session)
        {
            let message = format!(
                "the allocation at {to} cannot replace another one: it has a name, a lease or \
                 another owner"
            );
            return Err(invalid(message));
        }
        self.revoke_soft_references(&[from], context);
        let old = self
            .allocations
            .get_mut(&from)
            .expect("the allocation was found");
        let name = old.name.take();
        let lease = old.lease.take();
        let owner = old.owner;
        let labels = std::mem::take(&mut old.labels);
        let created_ms = old.created_ms;
        if lease.is_some() {
            context.effect(MemoryEffect::Unguard { addr: from });
        }
        if let Some(name) = &name {
            self.names.insert(name.clone(), to);
        }
        self.set_owner(to, owner);
        let new = self
            .allocations
            .get_mut(&to)
            .expect("the allocation was found");
        // The new allocation's own labels are overwritten below.
        self.text_bytes -= size::of_texts(None, &new.labels);
        new.name = name;
        new.lease = lease;
        new.labels = labels;
        new.created_ms = created_ms;
        self.remove(from, context);
        if let Some(lease) = lease {
            self.move_lease(lease, to, context);
        }
        Ok(CommandResult::Allocation(Box::new(self.allocation(to))))
    }

    /// Frees all allocations whose session has expired, except those that still have a lease.
    pub(crate) fn free_orphans(&mut self, context: &mut ApplyContext) -> CommandResult {
        let is_orphan = |allocation: &AllocationEntry| {
            allocation.owner == Owner::Orphaned && allocation.lease.is_none()
        };
        let addrs = self
            .allocations
            .iter()
            .filter(|(_, allocation)| is_orphan(allocation))
            .map(|(addr, _)| *addr);
        let addrs: Vec<u64> = addrs.collect();
        self.free_all(&addrs, context)
    }

    /// Frees the allocations at `addrs`, and reports their number and total size.
    pub(crate) fn free_all(&mut self, addrs: &[u64], context: &mut ApplyContext) -> CommandResult {
        let mut bytes = 0;
        for addr in addrs {
            bytes += self.remove(*addr, context);
        }
        CommandResult::Freed {
            allocations: addrs.len() as u64,
            bytes,
        }
    }

    /// Removes an allocation along with its name, lease and children, and returns its own size. If
    /// it is still mapped, its memory is released only when the last reference is dropped.
    pub(crate) fn remove(&mut self, addr: u64, context: &mut ApplyContext) -> u64 {
        self.remove_children(addr, context);
        let allocation = self
            .allocations
            .remove(&addr)
            .expect("the allocation was found");
        context.result.effects.extend(allocation.end(addr));
        for extent in &allocation.extents {
            self.extents.remove(&extent.addr);
        }
        if let Some(name) = &allocation.name {
            self.names.remove(name);
        }
        if let Some(id) = allocation.lease {
            let lease = self
                .leases
                .remove(&id)
                .expect("the lease of an allocation exists");
            self.expiries
                .remove(&(lease.deadline_ms, Expiry::Lease(id)));
            context.effect(MemoryEffect::Unguard { addr });
        }
        self.unlink_owner(addr, allocation.owner);
        self.requested_bytes -= allocation.size;
        self.text_bytes -= size::of_texts(allocation.name.as_ref(), &allocation.labels);
        match self.retained.get_mut(&addr) {
            Some(retained) => retained.freed = Some(allocation.runs(addr).collect()),
            None => {
                for run in allocation.runs(addr) {
                    self.free_memory(run, context);
                }
            }
        }
        allocation.size
    }

    /// Returns memory to the allocator once it is neither allocated nor mapped.
    pub(crate) fn free_memory(&mut self, run: Run, context: &mut ApplyContext) {
        self.allocator.free(run);
        let Run { addr, capacity } = run;
        let effect = if self.allocator.is_page_free(addr) {
            MemoryEffect::Free {
                addr: addr - addr % BLOCK_SIZE,
                len: capacity.max(BLOCK_SIZE),
            }
        } else {
            MemoryEffect::Free {
                addr,
                len: capacity,
            }
        };
        context.effect(effect);
    }

    /// Changes the owner of an allocation.
    pub(crate) fn set_owner(&mut self, addr: u64, owner: Owner) {
        let allocation = self
            .allocations
            .get_mut(&addr)
            .expect("the allocation was found");
        let before = std::mem::replace(&mut allocation.owner, owner);
        self.unlink_owner(addr, before);
        self.link_owner(addr, owner);
    }

    /// Adds the allocation at `addr` to the index of what `owner` owns.
    pub(crate) fn link_owner(&mut self, addr: u64, owner: Owner) {
        if let Owner::Session(id) = owner
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.owned.insert(addr);
        }
        if let Owner::Parent {
            addr: parent,
            position,
        } = owner
        {
            self.children.insert((parent, position), addr);
        }
    }

    /// Reverses [`Self::link_owner`].
    fn unlink_owner(&mut self, addr: u64, owner: Owner) {
        if let Owner::Session(id) = owner
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.owned.remove(&addr);
        }
        if let Owner::Parent {
            addr: parent,
            position,
        } = owner
        {
            self.children.remove(&(parent, position));
        }
    }

    /// Looks up the allocation that starts at `addr`. If `generation` is given, it must match.
    pub(crate) fn find(
        &self,
        addr: u64,
        generation: Option<u64>,
    ) -> Result<&AllocationEntry, CommandError> {
        let Some(allocation) = self.allocations.get(&addr) else {
            return Err(self.no_allocation_error(addr));
        };
        match generation {
            Some(generation) if generation != allocation.generation => {
                let message = format!(
                    "the allocation at {addr} has generation {}, not {generation}: the earlier \
                     one was freed",
                    allocation.generation
                );
                Err(CommandError::new(Status::Fenced, message))
            }
            _ => Ok(allocation),
        }
    }

    /// Checks that the allocation exists, as [`MetadataState::find`] does, and that it has no
    /// lease.
    pub(crate) fn check_unleased(
        &self,
        addr: u64,
        generation: Option<u64>,
    ) -> Result<(), CommandError> {
        match self.find(addr, generation)?.lease {
            None => Ok(()),
            Some(_) => {
                let message =
                    format!("the allocation at {addr} has a lease: release the lease instead");
                Err(CommandError::new(Status::Fenced, message))
            }
        }
    }

    /// Checks that `session` is allowed to resize or replace the allocation at `addr`. The
    /// allocation must not be a child, or split into extents. Nor can another session hold an
    /// exclusive lease on it, because that session would lose writes while the memory is copied.
    fn check_changeable(
        &self,
        session: Uuid,
        addr: u64,
        generation: Option<u64>,
    ) -> Result<(), CommandError> {
        let allocation = self.find(addr, generation)?;
        self.check_not_child(addr)?;
        check_not_split(addr, allocation)?;
        let is_foreign = |lease: Uuid| {
            !self.leases[&lease].shared && allocation.owner != Owner::Session(session)
        };
        if allocation.lease.is_some_and(is_foreign) {
            let message = format!(
                "the allocation at {addr} has a lease: only the session that owns it can change \
                 its size"
            );
            return Err(CommandError::new(Status::Fenced, message));
        }
        Ok(())
    }

    fn no_allocation_error(&self, addr: u64) -> CommandError {
        if addr >= self.space.size() {
            let message = format!(
                "address {addr} is outside the address space of {} bytes",
                self.space.size()
            );
            return CommandError::new(Status::OutOfRange, message);
        }
        match self.base_of(addr) {
            Some(base) => {
                let message =
                    format!("address {addr} is inside the allocation at {base}: use that address");
                CommandError::new(Status::Invalid, message)
            }
            None => CommandError::new(
                Status::NotFound,
                format!("no allocation at {addr}: it may have been freed"),
            ),
        }
    }

    /// Returns the start address of the allocation that contains `addr`.
    pub(crate) fn base_of(&self, addr: u64) -> Option<u64> {
        let nearest = self
            .allocations
            .range(..=addr)
            .next_back()
            .map(|(base, _)| *base);
        let of_nearest_extent = self
            .extents
            .range(..=addr)
            .next_back()
            .map(|(_, base)| *base);
        let contains = |run: Run| (run.addr..run.addr + run.capacity).contains(&addr);
        nearest
            .into_iter()
            .chain(of_nearest_extent)
            .find(|base| self.allocations[base].runs(*base).any(contains))
    }

    /// Returns all memory that is in use: the allocations, plus freed memory that is still mapped.
    pub(crate) fn taken_runs(&self) -> Vec<Run> {
        let allocated = self
            .allocations
            .iter()
            .flat_map(|(addr, allocation)| allocation.runs(*addr));
        allocated.chain(self.withheld()).collect()
    }

    /// Returns the address ranges of all allocations, and of freed memory that is still mapped.
    pub fn allocated_ranges(&self) -> Vec<Range<u64>> {
        self.taken_runs()
            .into_iter()
            .map(|run| run.addr..run.addr + run.capacity)
            .collect()
    }

    /// Returns the allocation at `addr` as reported to clients. Panics if it does not exist.
    pub(crate) fn allocation(&self, addr: u64) -> Allocation {
        let allocation = &self.allocations[&addr];
        let lease = allocation.lease.map(|id| self.lease(id));
        allocation.report(addr, lease, self.owned_since(addr))
    }

    /// Returns the index of the last log entry that zeroed part of this allocation or transferred
    /// its lease.
    fn owned_since(&self, addr: u64) -> u64 {
        let allocation = &self.allocations[&addr];
        let moved_at = allocation.lease.map(|id| self.leases[&id].moved_at);
        allocation.zeroed_at().max(moved_at.unwrap_or_default())
    }

    /// If the allocation at `addr` has a lease, emits the effect that makes servers check its
    /// fencing token.
    pub(crate) fn emit_guard(&self, addr: u64, context: &mut ApplyContext) {
        context.result.effects.extend(self.guard_of(addr));
    }

    pub(crate) fn guard_of(&self, addr: u64) -> Option<MemoryEffect> {
        let allocation = &self.allocations[&addr];
        let Lease {
            id,
            fence,
            deadline_ms,
            shared,
            ..
        } = self.lease(allocation.lease?);
        let fence = mcomp_wire::meta::Fence { id, number: fence };
        Some(MemoryEffect::Guard {
            addr,
            len: allocation.capacity,
            fence,
            deadline_ms,
            shared,
        })
    }
}

fn check_not_split(addr: u64, allocation: &AllocationEntry) -> Result<(), CommandError> {
    if allocation.extents.is_empty() {
        return Ok(());
    }
    Err(invalid(format!(
        "the allocation at {addr} is split, so its size is fixed: copy it into a new allocation"
    )))
}

pub(crate) fn name_in_use(name: &str, addr: u64) -> CommandError {
    let message = format!(
        "{name:?} is the name of the allocation at {addr}: free that one, or use another name"
    );
    CommandError::new(Status::Exists, message)
}

/// Checks the limits on the number and size of labels.
pub(crate) fn check_labels(labels: &[(String, String)]) -> Result<(), CommandError> {
    if limits::are_labels(labels) {
        return Ok(());
    }
    Err(invalid(format!(
        "at most {} labels are allowed, each with a key and at most {} bytes, and {} bytes \
         together",
        limits::MAX_LABELS,
        limits::MAX_LABEL,
        limits::MAX_LABEL_BYTES
    )))
}

/// Checks that `name` is valid for an allocation, lock or barrier.
pub(crate) fn check_name(name: &str) -> Result<(), CommandError> {
    if is_name(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "{name:?} is not a valid name: use 1 to {} bytes without control characters",
        limits::MAX_NAME
    )))
}
