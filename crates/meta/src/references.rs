//! Reference counts for allocations that programs have mapped or are reading.
//!
//! A mapped allocation behaves like an open file. Freeing it removes its name immediately, but its
//! memory is not reused until the last reference is dropped. References belong to sessions, so a
//! dead program's references expire with its session.
//!
//! Small allocations share a block (a slab) with others. If a machine becomes unresponsive, its
//! pager can hold that block long after the last reference is gone, and a new allocation in the
//! block would have to wait for it. So taking a reference closes the slab to new allocations.
//!
//! A reader that races with a writer takes a *soft* reference. Like its namesake in Java, it keeps
//! freed memory alive only until another command needs the room, so a stopped reader can't make a
//! writer fail. The reader accesses the memory under a generation of its own. That way, other
//! handles still fail as soon as the allocation is freed, and we can revoke the reference by ending
//! that generation.

use std::collections::BTreeMap;

use mcomp_wire::Status;
use mcomp_wire::meta::{CommandResult, Owner};

use crate::allocator::Run;
use crate::entry::CommandId;
use crate::records::{AllocationEntry, Retained, SoftReference};
use crate::state::ApplyContext;
use crate::{CommandError, MemoryEffect, MetadataState, size};

impl MetadataState {
    pub(crate) fn retain(
        &mut self,
        id: CommandId,
        addr: u64,
        generation: u64,
        size: u64,
    ) -> Result<CommandResult, CommandError> {
        // A freed allocation can be mapped again only while another mapping keeps it alive.
        let own = self.retained.get(&addr).filter(|retained| {
            retained.generation == generation
                && retained.count > self.soft_references_to(addr).len() as u64
        });
        let present = match own.and_then(|retained| retained.freed.as_ref()) {
            Some(runs) => runs.iter().map(|run| run.capacity).sum(),
            None => self.find(addr, Some(generation))?.size,
        };
        if present < size {
            let message = format!(
                "the allocation at {addr} has only {present} of {size} bytes: it has shrunk"
            );
            return Err(CommandError::new(Status::OutOfRange, message));
        }
        self.add_reference(id, addr, generation);
        self.allocator.close_slab(addr);
        Ok(CommandResult::Done)
    }

    pub(crate) fn retain_softly(
        &mut self,
        id: CommandId,
        name: &str,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = self.addr_named(name)?;
        let allocation = Box::new(self.allocation(addr));
        let generation = self.next_serial();
        let entry = AllocationEntry {
            generation,
            name: None,
            owner: Owner::Cluster,
            lease: None,
            labels: Vec::new(),
            ..*self.allocations[&addr].clone()
        };
        self.add_reference(id, addr, allocation.generation);
        let reference = SoftReference { addr, entry };
        self.change_session(id.session, |session| {
            session.soft_reference_bytes += size::of_soft_reference(&reference);
        });
        self.soft_references.insert(id, reference);
        context.effect(MemoryEffect::Begin(generation));
        Ok(CommandResult::RetainedSoftly {
            allocation,
            generation,
        })
    }

    fn add_reference(&mut self, id: CommandId, addr: u64, generation: u64) {
        self.change_session(id.session, |session| {
            session.references.insert(id.number, addr)
        });
        let retained = self.retained.entry(addr).or_insert(Retained {
            generation,
            count: 0,
            freed: None,
        });
        retained.count += 1;
    }

    pub(crate) fn unretain(
        &mut self,
        id: CommandId,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = self
            .change_session(id.session, |session| session.references.remove(&id.number))
            .flatten();
        let Some(addr) = addr else {
            let message = format!("command {} of this session holds no reference", id.number);
            return Err(CommandError::new(Status::NotFound, message));
        };
        self.end_reference(id, addr, context);
        Ok(CommandResult::Done)
    }

    /// Ends the reference that command `id` took, after it has been removed from its session.
    pub(crate) fn end_reference(&mut self, id: CommandId, addr: u64, context: &mut ApplyContext) {
        if let Some(reference) = self.soft_references.remove(&id) {
            self.change_session(id.session, |session| {
                session.soft_reference_bytes -= size::of_soft_reference(&reference);
            });
            context.result.effects.extend(reference.entry.end(addr));
        }
        let retained = self
            .retained
            .get_mut(&addr)
            .expect("each reference is counted");
        retained.count -= 1;
        if retained.count > 0 {
            return;
        }
        let freed = retained.freed.take();
        self.retained.remove(&addr);
        for run in freed.unwrap_or_default() {
            self.free_memory(run, context);
        }
    }

    /// Ends all soft references to the memory at `addr`, which makes their readers fail.
    pub(crate) fn revoke_soft_references(&mut self, addr: u64, context: &mut ApplyContext) {
        for id in self.soft_references_to(addr) {
            self.change_session(id.session, |session| session.references.remove(&id.number));
            self.end_reference(id, addr, context);
        }
    }

    /// Takes freed allocations back from their readers, so that `fits` becomes true. We revoke
    /// nothing if that is impossible, and spare each reader whose memory isn't needed, the newest
    /// first.
    ///
    /// `fits` is a dry run: it must depend only on the allocator, and leave it as it was.
    pub(crate) fn reclaim_until(
        &mut self,
        context: &mut ApplyContext,
        fits: impl Fn(&mut MetadataState) -> bool,
    ) {
        let mut candidates = Vec::new();
        for runs in self.reclaimable() {
            let is_closed = self.allocator.is_slab_closed(runs[0].addr);
            self.pretend_free(&runs);
            candidates.push((runs, is_closed));
        }
        let is_possible = !candidates.is_empty() && fits(self);
        let mut needed = Vec::new();
        for (runs, is_closed) in candidates.into_iter().rev() {
            self.undo_free(&runs, is_closed);
            if is_possible && !fits(self) {
                self.pretend_free(&runs);
                needed.push((runs, is_closed));
            }
        }
        // The effects of freeing a slot depend on the rest of its slab, so we first undo it all.
        for (runs, is_closed) in &needed {
            self.undo_free(runs, *is_closed);
        }
        for (runs, _) in needed {
            self.revoke_soft_references(runs[0].addr, context);
        }
    }

    /// Frees `runs` in the allocator only, without any effect on the memory.
    fn pretend_free(&mut self, runs: &[Run]) {
        for run in runs {
            self.allocator.free(*run);
        }
    }

    /// Undoes `pretend_free`. `is_closed` says whether the memory was in a closed slab.
    fn undo_free(&mut self, runs: &[Run], is_closed: bool) {
        for run in runs {
            self.allocator.reserve(*run).expect("we just freed it");
        }
        if is_closed {
            self.allocator.close_slab(runs[0].addr);
        }
    }

    fn soft_references_to(&self, addr: u64) -> Vec<CommandId> {
        self.soft_references
            .iter()
            .filter(|(_, reference)| reference.addr == addr)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the ranges of each freed allocation that only soft references keep alive. The oldest
    /// allocation comes first, because its readers are the most likely to have been stopped.
    pub(crate) fn reclaimable(&self) -> Vec<Vec<Run>> {
        let mut counts = BTreeMap::<u64, u64>::new();
        for reference in self.soft_references.values() {
            *counts.entry(reference.addr).or_default() += 1;
        }
        let mut by_generation = BTreeMap::new();
        for (addr, count) in counts {
            let retained = &self.retained[&addr];
            if let Some(runs) = &retained.freed
                && retained.count == count
            {
                by_generation.insert(retained.generation, runs.clone());
            }
        }
        by_generation.into_values().collect()
    }

    /// Fails if the allocation at `addr` is mapped. Call this before moving or shrinking it.
    pub(crate) fn check_unmapped(&self, addr: u64) -> Result<(), CommandError> {
        if !self.retained.contains_key(&addr) {
            return Ok(());
        }
        let message = format!(
            "the allocation at {addr} is mapped, so it cannot move or shrink: end its mappings \
             (`mcomp map ls`) first"
        );
        Err(CommandError::new(Status::Locked, message))
    }

    /// Returns the memory that has been freed but cannot be reused yet, because programs still map
    /// or read it.
    pub(crate) fn withheld(&self) -> impl Iterator<Item = Run> {
        self.retained
            .values()
            .flat_map(|retained| retained.freed.iter().flatten().copied())
    }
}
