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
//! writer fail. Servers check a generation number on every access, and each soft reference gets its
//! own. That way, other handles still fail as soon as the allocation is freed, and we can revoke
//! the reference by invalidating its generation.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::Status;
use mcomp_wire::meta::{CommandResult, Owner};

use crate::allocator::Run;
use crate::entry::CommandId;
use crate::records::{AllocationEntry, Retained, SoftReference};
use crate::state::ApplyContext;
use crate::{CommandError, MemoryEffect, MetadataState, size};

/// The maximum number of dry runs per command that try to avoid a revocation.
///
/// A freed allocation keeps its memory while it has soft references. Before revoking them to make
/// room, we test whether the request would fit without that memory. Each test repeats the whole
/// request, during which Raft can apply no other entry.
const MAX_SPARED: usize = 64;

/// A freed allocation whose memory we could reclaim by revoking its readers' soft references.
struct Candidate {
    runs: Vec<Run>,
    /// Whether the allocation is in a slab (a block shared by small allocations) that is closed to
    /// new allocations. The allocator clears that flag when the slab becomes empty, so we have to
    /// restore it after a trial free.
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
            None => {
                let allocation = self.find(addr, Some(generation))?;
                self.check_not_child(addr)?;
                allocation.size
            }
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

    /// Releases the reference that command `id` took, and frees the memory if this was the last
    /// reference to a freed allocation. The caller has already removed it from its session.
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

    /// Revokes all soft references to the allocations at `addrs`. Further reads through those
    /// references fail.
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

    /// Reclaims all freed allocations that only soft references keep alive.
    pub(crate) fn reclaim_all(&mut self, context: &mut ApplyContext) -> CommandResult {
        let addrs: Vec<u64> = self.reclaimable().iter().map(|runs| runs[0].addr).collect();
        self.revoke_soft_references(&addrs, context);
        CommandResult::Done
    }

    /// Makes room for a request by reclaiming freed allocations that only soft references keep
    /// alive. `fits` reports whether the request would now succeed. If it would fail even after
    /// reclaiming all of them, we revoke no references.
    ///
    /// We select allocations in the order of their creation, until the request fits. Then we
    /// recheck the last [`MAX_SPARED`] of them, and spare any that the request fits without.
    ///
    /// `fits` must be a dry run that depends only on the allocator and leaves it unchanged.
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
        // Revoking the references frees the memory for real, so undo all trial frees first.
        // Otherwise, we could release a whole block that looks empty only because we have pretended
        // to free its other allocations.
        self.undo_free(needed);
        self.revoke_soft_references(&addrs, context);
    }

    /// Finds by binary search the smallest `n` for which freeing `candidates[..n]` makes `fits`
    /// return true. Returns `None` if even freeing all candidates isn't enough.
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
        // Between iterations, `candidates[..low]` remain marked as free in the allocator. Each
        // iteration then only has to free half as many candidates as the previous one.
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

    /// Marks the memory of `candidates` as free in the allocator, for a dry run. The memory's
    /// contents and the references to it are unaffected.
    fn pretend_free<'a>(&mut self, candidates: impl IntoIterator<Item = &'a Candidate>) {
        for candidate in candidates {
            for run in &candidate.runs {
                self.allocator.free(*run);
            }
        }
    }

    /// Reverses [`Self::pretend_free`] by marking the memory of `candidates` as allocated again.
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

    /// Whether any program has mapped the allocation at `addr`. Mappings hold ordinary references,
    /// so this is the case if the allocation has more references than just its soft ones.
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

    /// Returns the memory ranges of each freed allocation that only soft references keep alive. The
    /// oldest allocation comes first, because its readers are the most likely to be stalled rather
    /// than still reading.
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

    /// Fails if a program has mapped the allocation at `addr`. Call this before moving or shrinking
    /// the allocation. Soft references don't make this check fail, so the caller must revoke them,
    /// but only once its command is certain to succeed.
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
