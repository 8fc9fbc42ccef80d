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

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::Status;
use mcomp_wire::meta::{CommandResult, Owner};

use crate::allocator::Run;
use crate::entry::CommandId;
use crate::records::{AllocationEntry, Retained, SoftReference};
use crate::state::ApplyContext;
use crate::{CommandError, MemoryEffect, MetadataState, size};

/// The most freed allocations that one command tries to spare individually. Each attempt is a dry
/// run of the whole placement, during which Raft applies no other entry.
const MAX_SPARED: usize = 64;

/// A freed allocation that we could take back from its readers.
struct Candidate {
    runs: Vec<Run>,
    /// The allocator forgets this when the slab becomes empty, so a dry run has to restore it.
    is_slab_closed: bool,
}

impl MetadataState {
    pub(crate) fn retain(
        &mut self,
        id: CommandId,
        addr: u64,
        generation: u64,
        size: u64,
    ) -> Result<CommandResult, CommandError> {
        // A freed allocation can be mapped again only while another mapping keeps it alive.
        let own = self
            .retained
            .get(&addr)
            .filter(|retained| retained.generation == generation && self.is_mapped(addr));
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

    /// Ends all soft references to the memory at `addrs`, which makes their readers fail.
    pub(crate) fn revoke_soft_references(&mut self, addrs: &[u64], context: &mut ApplyContext) {
        let addrs: BTreeSet<&u64> = addrs.iter().collect();
        let revoked: Vec<(CommandId, u64)> = self
            .soft_references
            .iter()
            .map(|(id, reference)| (*id, reference.addr))
            .filter(|(_, addr)| addrs.contains(addr))
            .collect();
        for (id, addr) in revoked {
            self.change_session(id.session, |session| session.references.remove(&id.number));
            self.end_reference(id, addr, context);
        }
    }

    /// Takes freed allocations back from their readers, so that `fits` becomes true. We revoke
    /// nothing if that is impossible. Otherwise we take the shortest oldest-first prefix of them
    /// that is enough, but spare each of its newest [`MAX_SPARED`] whose memory isn't needed.
    ///
    /// `fits` is a dry run: it must depend only on the allocator, and leave it as it was.
    pub(crate) fn reclaim_until(
        &mut self,
        context: &mut ApplyContext,
        fits: impl Fn(&mut MetadataState) -> bool,
    ) {
        let mut candidates = Vec::new();
        for runs in self.reclaimable() {
            let is_slab_closed = self.allocator.is_slab_closed(runs[0].addr);
            candidates.push(Candidate {
                runs,
                is_slab_closed,
            });
        }
        let Some(len) = self.shortest_prefix(&candidates, &fits) else {
            return;
        };
        let (oldest, newest) = candidates[..len].split_at(len.saturating_sub(MAX_SPARED));
        let mut needed: Vec<&Candidate> = oldest.iter().collect();
        self.pretend_free(&candidates[..len]);
        for candidate in newest.iter().rev() {
            self.undo_free([candidate]);
            if !fits(self) {
                self.pretend_free([candidate]);
                needed.push(candidate);
            }
        }
        let addrs: Vec<u64> = needed.iter().map(|each| each.runs[0].addr).collect();
        // The effects of freeing a slot depend on the rest of its slab, so we first undo it all.
        self.undo_free(needed);
        self.revoke_soft_references(&addrs, context);
    }

    /// Bisects for the number of leading `candidates` that we must free to make `fits` true.
    /// Returns `None` if even all of them aren't enough.
    fn shortest_prefix(
        &mut self,
        candidates: &[Candidate],
        fits: impl Fn(&mut MetadataState) -> bool,
    ) -> Option<usize> {
        if candidates.is_empty() {
            return None;
        }
        self.pretend_free(candidates);
        let is_possible = fits(self);
        self.undo_free(candidates);
        if !is_possible {
            return None;
        }
        // The first `low` candidates stay freed, so each step touches half as many as the last.
        let mut low = 0;
        let mut high = candidates.len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            self.pretend_free(&candidates[low..middle]);
            if fits(self) {
                self.undo_free(&candidates[low..middle]);
                high = middle;
            } else {
                low = middle;
            }
        }
        self.undo_free(&candidates[..low]);
        Some(high)
    }

    /// Frees `candidates` in the allocator only, without any effect on the memory.
    fn pretend_free<'a>(&mut self, candidates: impl IntoIterator<Item = &'a Candidate>) {
        for candidate in candidates {
            for run in &candidate.runs {
                self.allocator.free(*run);
            }
        }
    }

    /// Undoes `pretend_free`.
    fn undo_free<'a>(&mut self, candidates: impl IntoIterator<Item = &'a Candidate>) {
        for candidate in candidates {
            for run in &candidate.runs {
                self.allocator.reserve(*run).expect("we just freed it");
            }
            if candidate.is_slab_closed {
                self.allocator.close_slab(candidate.runs[0].addr);
            }
        }
    }

    /// Whether a program maps the memory at `addr`, that is, holds a reference that isn't soft.
    fn is_mapped(&self, addr: u64) -> bool {
        let Some(retained) = self.retained.get(&addr) else {
            return false;
        };
        let soft = self
            .soft_references
            .values()
            .filter(|reference| reference.addr == addr);
        retained.count > soft.count() as u64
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

    /// Fails if the allocation at `addr` is mapped. Call this before moving or shrinking it,
    /// and revoke its soft references once the command can no longer fail.
    pub(crate) fn check_unmapped(&self, addr: u64) -> Result<(), CommandError> {
        if !self.is_mapped(addr) {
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
