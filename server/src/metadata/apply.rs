//! The applier thread, which applies the effects of committed log entries to this server's memory,
//! in log order.
//!
//! Its main job is to hand memory from one owner to the next safely. For each batch of entries, we:
//!
//! 1. Update the table of live allocations and fencing tokens (`fences`).
//! 2. Raise the segment's `ended` index if an allocation here was freed. Clients that read the
//!    segment directly check this index after they copy.
//! 3. Wait for all requests that were admitted under the old table.
//! 4. Zero the memory that has a new owner.
//! 5. Record the applied index and publish it, which releases the reply to the new owner.
//!
//! A previous owner can therefore never touch the next owner's data, whether through a request or a
//! direct read.
//!
//! The applied index is stored in the segment, so a restarted server never zeroes a range twice.
//! With replicas, a server can get a new segment without an index while the data lives on
//! elsewhere, so each block also records the entry for which it was last zeroed. If the other
//! replicas are unreachable, only the zeroing waits; the table is still updated immediately.
//!
//! Zeroing replicated memory takes a Paxos round for each block, so there the ranges take turns,
//! and a new owner waits only for its own. Without replicas, we have to finish them in log order,
//! because a restart zeroes all ranges above the applied index again.

mod closed;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mcomp_consensus::{PeerMessage, RaftPeer};
use mcomp_meta::{MemoryEffect, MetadataState};
use mcomp_pager::{Pager, written_runs};
use mcomp_shm::{AREA_BYTES, Margin, Segment};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::MappingSpec;
use mcomp_wire::members::RemovalCheck;

use super::block_uses::BlockUses;
use super::fences::FenceTable;
use super::freed::FreedBlocks;
use super::pending::AppliedTracker;
use super::raft_transport::RaftTransport;
use super::removal_check::RemovalChecker;
use super::{DriverEvent, MetadataContext};
use crate::connections::Connections;
use crate::move_state::{MoveState, MoveView};
use crate::replica::{NewOwner, Replicas};
use crate::reservations::Reservations;

/// Maximum number of queued batches. When the queue is full, the Raft driver blocks (backpressure).
const QUEUE: usize = 256;
/// Maximum number of bytes that we zero in one step.
const STEP_BYTES: u64 = 16 << 20;
/// After zeroing for this long, we pause if another batch is waiting, so that a large allocation
/// doesn't delay later log entries.
const STEP_TIME: Duration = Duration::from_millis(5);
/// A range with at most this many bytes left is finished in one turn.
const SHORT_BYTES: u64 = 1 << 20;
/// Delay before we retry zeroing a range after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// For how long we don't announce applied entries after a small allocation has found no memory. Its
/// reply then goes out late and says that it isn't ready, so the client's AWAIT gets the error.
/// That takes the module `pending` one Raft tick, which is much shorter.
const SHORTAGE_TIME: Duration = Duration::from_secs(1);

/// The effects of consecutive committed log entries, as the Raft driver passes them to the applier.
pub(super) struct ApplyBatch {
    log_id: u64,
    index: u64,
    /// The highest allocation generation or fencing token number issued so far. Both come from the
    /// same counter.
    serial: u64,
    effects: Vec<(u64, MemoryEffect)>,
    /// The complete metadata state, set when the effects of individual entries are unavailable, for
    /// example after a Raft snapshot.
    full_state: Option<MetadataState>,
    /// All allocated address ranges, set when they can't be derived from `effects`.
    allocated: Option<Vec<Range<u64>>>,
    /// The pending check, if any, of whether a server is empty enough to be removed.
    removal: Option<RemovalCheck>,
    /// What the log says about moving this server to another process. `None` if blocks are
    /// replicated.
    pub(super) moves: Option<MoveView>,
    /// The Raft leader, unless that is this process. We notify it when new memory is ready, so that
    /// it can reply to the client.
    pub(super) report: Option<RaftPeer>,
}

impl ApplyBatch {
    pub(super) fn of(state: &MetadataState, effects: Vec<(u64, MemoryEffect)>) -> ApplyBatch {
        let log_id = state.log_id();
        let index = state.index();
        let serial = state.serial();
        let is_restored = effects
            .iter()
            .any(|(_, effect)| *effect == MemoryEffect::Clear);
        let allocated = is_restored.then(|| state.allocated_ranges());
        let removal = state.members().open_removal().cloned();
        ApplyBatch {
            log_id,
            index,
            serial,
            effects,
            full_state: None,
            allocated,
            removal,
            moves: None,
            report: None,
        }
    }

    pub(super) fn full_state(state: &MetadataState) -> ApplyBatch {
        let allocated = Some(state.allocated_ranges());
        ApplyBatch {
            full_state: Some(state.clone()),
            allocated,
            ..ApplyBatch::of(state, Vec::new())
        }
    }
}

/// The state of the applier thread.
pub(super) struct Applier {
    id: u32,
    /// The address range that this server is the home of.
    own: Range<u64>,
    segment: Arc<Segment>,
    connections: Arc<Connections>,
    replicas: Option<Arc<Replicas>>,
    pager: Option<Arc<Pager>>,
    fences: Arc<FenceTable>,
    applied: Arc<AppliedTracker>,
    transport: RaftTransport,
    batches: Receiver<ApplyBatch>,
    /// A batch that we have already received from the channel but not yet applied.
    next: Option<ApplyBatch>,
    last: AppliedLog,
    /// Ranges that still have to be prepared (usually zeroed) for their new owners, in log order.
    pending: VecDeque<NewOwner>,
    /// The position in `pending` of the range that gets the next step.
    turn: usize,
    /// The number of `pending` ranges in the current pass. Later ones wait for the next pass, so
    /// that a stream of small allocations can't starve a large one.
    pass_len: usize,
    /// The earliest time for the next attempt to prepare the `pending` ranges.
    retry_at: Instant,
    /// `None` if blocks are replicated.
    freed: Option<FreedBlocks>,
    uses: Option<BlockUses>,
    reservations: Option<Arc<Reservations>>,
    /// When we last failed to reserve the memory of a small allocation.
    shortage_at: Option<Instant>,
    removal: RemovalChecker,
    moves: Arc<MoveState>,
    mode: closed::ApplyMode,
    events: SyncSender<DriverEvent>,
}

/// The log position of the most recently applied batch.
#[derive(Clone, Copy, Default)]
struct AppliedLog {
    log_id: u64,
    index: u64,
    /// See [`ApplyBatch::report`].
    report: Option<RaftPeer>,
}

impl Applier {
    /// Creates the applier, and the channel through which the Raft driver sends it batches.
    pub(super) fn new(
        id: u32,
        own: Range<u64>,
        context: &MetadataContext,
        fences: Arc<FenceTable>,
        applied: Arc<AppliedTracker>,
        transport: RaftTransport,
        events: SyncSender<DriverEvent>,
    ) -> (Applier, SyncSender<ApplyBatch>) {
        let (sender, batches) = sync_channel(QUEUE);
        let MetadataContext {
            segment,
            connections,
            replicas,
            ..
        } = context;
        let segment = Arc::clone(segment);
        let connections = Arc::clone(connections);
        let replicas = replicas.clone();
        let freed = context
            .pager
            .clone()
            .map(|pager| FreedBlocks::new(Arc::clone(&segment), pager));
        let applier = Applier {
            id,
            own,
            segment,
            connections,
            replicas,
            pager: context.pager.clone(),
            fences,
            applied,
            transport,
            batches,
            next: None,
            last: AppliedLog::default(),
            pending: VecDeque::new(),
            turn: 0,
            pass_len: 0,
            retry_at: Instant::now(),
            freed,
            uses: context
                .pager
                .as_ref()
                .map(|pager| BlockUses::new(&context.segment, pager)),
            reservations: context.reservations.clone(),
            shortage_at: None,
            removal: RemovalChecker::new(id, context, events.clone()),
            moves: Arc::clone(&context.moves),
            mode: closed::ApplyMode::Applying,
            events,
        };
        (applier, sender)
    }

    /// Applies batches until the Raft driver drops its end of the channel.
    pub(super) fn run(mut self) {
        loop {
            let batch = match (self.next.take(), self.due()) {
                (Some(batch), _) => Ok(batch),
                (None, None) => self
                    .batches
                    .recv()
                    .map_err(|_| RecvTimeoutError::Disconnected),
                (None, Some(due)) => self
                    .batches
                    .recv_timeout(due.saturating_duration_since(Instant::now())),
            };
            match batch {
                Ok(batch) => {
                    let batch = self.merge_queued(batch);
                    self.handle_batch(batch);
                }
                Err(RecvTimeoutError::Timeout) => self.continue_work(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.removal.step();
        }
        self.fences.close();
        self.applied.send_late_replies(u64::MAX);
    }

    /// Returns when the next background task is due, so that we wake up even if no batch arrives.
    fn due(&self) -> Option<Instant> {
        let retry_at = if self.pending.is_empty() {
            self.mode.due()
        } else {
            Some(self.retry_at)
        };
        let freed_at = self.freed.as_ref().and_then(FreedBlocks::due);
        [retry_at, freed_at, self.removal.due()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Merges the queued batches into `batch`. Applying a batch waits for all requests in progress,
    /// so if we applied them one at a time, we might never catch up.
    fn merge_queued(&mut self, mut batch: ApplyBatch) -> ApplyBatch {
        for _ in 0..QUEUE {
            let Ok(next) = self.batches.try_recv() else {
                break;
            };
            if batch.allocated.is_some() || next.allocated.is_some() || next.log_id != batch.log_id
            {
                self.next = Some(next);
                break;
            }
            batch.effects.extend(next.effects);
            batch = ApplyBatch {
                effects: batch.effects,
                ..next
            };
        }
        batch
    }

    fn apply_entries(&mut self, batch: ApplyBatch) {
        let applied = self.segment.applied_index(batch.log_id);
        if let Some(reservations) = &self.reservations
            && batch.allocated.is_some()
        {
            reservations.suspend();
        }
        let effects = match batch.full_state {
            None => batch.effects,
            Some(state) => {
                self.adopt_recovery(state.restore_epoch());
                self.pending.clear();
                state
                    .guards()
                    .into_iter()
                    .map(|effect| (0, effect))
                    .chain(state.new_owners_since(applied))
                    .collect()
            }
        };
        if let Some(replicas) = &self.replicas {
            replicas.set_log_id(batch.log_id);
        }
        let old_log = self.segment.log_id();
        if batch.log_id != 0 && old_log != 0 && batch.log_id != old_log {
            // The old log is lost. Nobody has freed the allocations that the new one lacks, so
            // snapshots must keep their bytes.
            self.segment
                .set_handle_only(0..self.segment.blocks(), false);
        }
        self.note_allocations(batch.allocated.as_deref(), &effects, batch.index, applied);
        self.fences
            .apply(batch.index, effects.iter().map(|(_, effect)| effect));
        let frees_memory = self.frees_own_memory(batch.log_id, &effects);
        if frees_memory {
            self.segment.raise_ended_index(batch.log_id, batch.index);
        }
        self.revoke_mappings(&effects, batch.index, applied);
        if !effects.is_empty() {
            // When this returns, every request that was admitted under the old fence table has
            // finished.
            self.connections.wait_for_requests(0);
        }
        if let Some(reservations) = &self.reservations {
            let is_current = batch.log_id != 0 && batch.index >= applied;
            reservations.apply(batch.allocated.as_deref(), &effects, is_current);
        }
        // While a restarted server replays its log, the fence table can be older than the memory:
        // it can list allocations whose memory already belongs to someone else. So we don't accept
        // requests that carry an allocation generation or a fencing token until the replay has
        // reached the last entry that freed memory on this server.
        if batch.index >= self.segment.ended_index(batch.log_id) {
            self.fences.accept_up_to(batch.serial);
        }
        // After a restart, we replay all entries since the last Raft snapshot. The memory already
        // reflects those up to `applied`, so we must not zero their ranges again.
        for (index, effect) in effects {
            if index > applied || effect == MemoryEffect::Clear {
                self.note_owner(index, effect);
            }
        }
        self.removal
            .set_pending(batch.removal.as_ref(), batch.log_id, batch.index);
        self.last = AppliedLog {
            log_id: batch.log_id,
            index: batch.index,
            report: batch.report,
        };
        self.prepare_pending(frees_memory);
    }

    /// Revokes all mappings and raises the segment's restore epoch if `mcomp member recover` has
    /// started a new log since this memory was last used. The new epoch makes us reject requests
    /// from before the recovery.
    fn adopt_recovery(&self, restore_epoch: u64) {
        if let Some(replicas) = &self.replicas {
            replicas.set_recovery_epoch(restore_epoch);
        }
        if restore_epoch <= self.segment.restore_epoch() {
            return;
        }
        if let Some(pager) = &self.pager {
            // A failure is harmless, because we revoke the mapping again before its memory gets a
            // new owner.
            let _ = pager.revoke("the metadata was recovered", 0..u64::MAX, |_| true);
        }
        // The recovered log can lack allocations that nobody has freed.
        self.segment
            .set_handle_only(0..self.segment.blocks(), false);
        self.segment.raise_restore_epoch(restore_epoch);
    }

    /// Updates the per-block record of which blocks are allocated, as of log entry `last`. `all`
    /// lists every allocated range if `effects` alone is not enough.
    ///
    /// Without replicas, this record is stored in the segment and already reflects the entries up
    /// to `applied`.
    fn note_allocations(
        &self,
        all: Option<&[Range<u64>]>,
        effects: &[(u64, MemoryEffect)],
        last: u64,
        applied: u64,
    ) {
        let effects_after = |first| {
            effects
                .iter()
                .filter(move |(index, _)| *index > first)
                .map(|(_, effect)| effect)
        };
        match (&self.replicas, &self.uses, all) {
            (Some(replicas), _, Some(all)) => replicas.set_allocations(all),
            (Some(replicas), _, None) => {
                for effect in effects_after(0) {
                    replicas.update_allocated(effect);
                }
            }
            (_, Some(uses), Some(all)) if last > applied => {
                uses.set_allocations(all);
                if effects_after(applied).any(|effect| *effect == MemoryEffect::Clear)
                    && self.segment.is_restoring()
                {
                    uses.set_restored(all);
                }
            }
            (_, Some(uses), None) => {
                for effect in effects_after(applied) {
                    uses.apply(effect);
                }
            }
            _ => {}
        }
    }

    /// Queues the work that is needed when memory gains or loses an owner.
    fn note_owner(&mut self, index: u64, effect: MemoryEffect) {
        let Applier {
            own,
            pending,
            freed,
            ..
        } = self;
        let Some(freed) = freed else {
            pending.extend(NewOwner::of((index, effect), own));
            return;
        };
        match effect {
            MemoryEffect::Clear => freed.clear(),
            MemoryEffect::Free { addr, len } if addr < own.end && own.start < addr + len => {
                // Drop pending ranges that have been freed again. One of them might be stuck
                // waiting for an expired pager, and would block all later ranges even though its
                // owner no longer wants it.
                pending.retain(|range| range.addr < addr || addr + len < range.addr + range.len);
                freed.free(addr.max(own.start) - own.start..(addr + len).min(own.end) - own.start);
            }
            _ => {
                if let Some(range) = NewOwner::of((index, effect), own) {
                    let start = range.addr - own.start;
                    let bytes = freed.allocate(start..start + range.len);
                    pending.push_back(NewOwner {
                        addr: own.start + bytes.start,
                        len: bytes.end - bytes.start,
                        ..range
                    });
                }
            }
        }
    }

    /// Returns whether a batch might free allocations in this server's memory. A Raft snapshot can
    /// free any of them, and switching to a new log frees them all.
    fn frees_own_memory(&self, log_id: u64, effects: &[(u64, MemoryEffect)]) -> bool {
        let ends = |(_, effect): &(u64, MemoryEffect)| match *effect {
            MemoryEffect::End { addr, len, .. } => {
                addr < self.own.end && self.own.start < addr + len
            }
            MemoryEffect::Clear => true,
            _ => false,
        };
        log_id != 0 && (log_id != self.segment.log_id() || effects.iter().any(ends))
    }

    /// Revokes the mappings of newly leased memory, except those that carry the lease's fencing
    /// token. We can't check a program's individual stores, so fencing has to remove the whole
    /// mapping.
    ///
    /// `effects` covers the entries up to `last`. The entries up to `applied` were already applied
    /// before a restart, and their leases might have expired since. So we don't revoke anything
    /// while replaying them, and check all mappings once when the replay is done.
    fn revoke_mappings(&self, effects: &[(u64, MemoryEffect)], last: u64, applied: u64) {
        let Some(pager) = &self.pager else {
            return;
        };
        if last < applied {
            return;
        }
        let reason = "another program has the lease of it";
        let is_rejected = |MappingSpec { bytes, fence, .. }: &MappingSpec| {
            let addr = self.own.start + bytes.start;
            let len = bytes.end - bytes.start;
            self.fences.check_mapping(addr, len, *fence).is_err()
        };
        if self.last.index < applied {
            pager.revoke_known(reason, is_rejected);
        }
        // Leases that come from a Raft snapshot have index 0.
        let is_new = |index: u64| index > applied || (index == 0 && last > applied);
        for (_, effect) in effects.iter().filter(|(index, _)| is_new(*index)) {
            if let MemoryEffect::Guard {
                addr,
                len,
                shared: false,
                ..
            } = *effect
                && addr < self.own.end
                && self.own.start < addr + len
            {
                let leased = addr.saturating_sub(self.own.start)..addr + len - self.own.start;
                // A failure is harmless, because the mapping is rejected when it registers again.
                let _ = pager.revoke(reason, leased, is_rejected);
            }
        }
    }

    fn has_next_batch(&mut self) -> bool {
        if self.next.is_none() {
            self.next = self.batches.try_recv().ok();
        }
        self.next.is_some()
    }

    /// Gives each pending range a turn at being prepared for its new owner, and then publishes the
    /// applied index. Stops early if [`STEP_TIME`] has passed and another batch is waiting.
    ///
    /// We also report the index to the leader if a range has become ready, or if `is_awaited` says
    /// that the leader might be holding back a reply until we have applied that index.
    fn prepare_pending(&mut self, mut is_awaited: bool) {
        if let Some(freed) = &mut self.freed {
            freed.zero_poisoned();
        }
        if self.turn >= self.pass_len.min(self.pending.len()) || self.turn == 0 {
            self.turn = 0;
            self.pass_len = self.pending.len();
        }
        let began = Instant::now();
        while began >= self.retry_at
            && self.turn < self.pass_len
            && let Some(&range) = self.pending.get(self.turn)
        {
            let precedes =
                |earlier: &NewOwner| self.replicas.is_none() || earlier.shares_block(&range);
            if self.pending.range(..self.turn).rev().any(precedes) {
                self.turn += 1;
                continue;
            }
            let left = self.prepare_step(&range);
            if left.is_some() {
                self.fences.count_step();
            }
            match left {
                Some(0) => {
                    is_awaited = true;
                    self.reserve_if_small(&range);
                    self.pending.remove(self.turn);
                    self.pass_len -= 1;
                }
                Some(left) => {
                    self.pending[self.turn].len = left;
                    if left > SHORT_BYTES {
                        self.turn += 1;
                    }
                }
                None => {
                    self.retry_at = Instant::now() + RETRY_DELAY;
                    self.turn += 1;
                }
            }
            if began.elapsed() >= STEP_TIME && self.has_next_batch() {
                break;
            }
        }
        let AppliedLog {
            log_id,
            index: fences_index,
            report,
        } = self.last;
        let index = self
            .pending
            .front()
            .map_or(fences_index, |next| next.index - 1);
        if log_id != 0 && index > self.segment.applied_index(log_id) {
            self.segment.set_applied_index(log_id, index);
        }
        let unprepared = self.replicas.is_some().then(|| self.pending.clone().into());
        self.fences.publish(index, fences_index, unprepared);
        if self
            .shortage_at
            .is_some_and(|at| at.elapsed() < SHORTAGE_TIME)
        {
            return;
        }
        self.applied.set_applied(self.id, index);
        if is_awaited && let Some(leader) = report {
            self.transport
                .send(vec![(leader, PeerMessage::Applied(index))]);
        }
    }

    /// Reserves the memory of a small allocation, so that its client needn't send AWAIT.
    fn reserve_if_small(&mut self, range: &NewOwner) {
        if !self.segment.is_on_demand() || range.len > AREA_BYTES {
            return;
        }
        let blocks = self
            .segment
            .blocks_overlapping(range.addr..range.addr + range.len);
        if self
            .segment
            .reserve(&[blocks], Margin::Narrow, || false)
            .is_err()
        {
            self.shortage_at = Some(Instant::now());
        }
    }

    /// Prepares the tail end of `range` for its new owner, unless that was already done. Returns
    /// the number of bytes left at the start of the range, or `None` if the step must be retried.
    fn prepare_step(&self, range: &NewOwner) -> Option<u64> {
        if let Some(replicas) = &self.replicas {
            return replicas.prepare_step(range);
        }
        if range.keeps_contents {
            return Some(0);
        }
        let NewOwner { addr, len, .. } = *range;
        let reason = "it was freed, and has another owner";
        let bytes = addr - self.own.start..addr + len - self.own.start;
        if let Some(pager) = &self.pager
            && let Err(error) = pager.revoke(reason, bytes.clone(), |spec| spec.is_allocation)
        {
            return self.zero_later(&error);
        }
        // Blocks without memory are zero already.
        let blocks = self.segment.blocks_overlapping(addr..addr + len);
        let Some(reserved) = self.segment.reserved_ranges(blocks).last() else {
            return Some(0);
        };
        let end = bytes.end.min(reserved.end * BLOCK_SIZE);
        let from = bytes.start.max(end.saturating_sub(STEP_BYTES));
        match self.zero(from..end) {
            Ok(()) => Some(from - bytes.start),
            Err(error) => self.zero_later(&*error),
        }
    }

    /// Zeroes a byte range of the segment, after recalling its blocks from pagers on other
    /// machines.
    ///
    /// A pager whose lease has expired might never return its blocks. If we overwrite such a block
    /// completely, we simply take it away from the pager. If we overwrite only part of it, we have
    /// to wait for the pager, because the rest of the block belongs to other owners. The allocator
    /// avoids this case, but can't do so if a program has mapped the block by plain address rather
    /// than through an allocation.
    fn zero(&self, bytes: Range<u64>) -> Result<(), Box<dyn std::error::Error>> {
        let _pin = self
            .pager
            .as_ref()
            .map(|pager| pager.pin(written_runs(bytes.clone()).collect()))
            .transpose()?;
        let span = self.segment.span(bytes.start, bytes.end - bytes.start);
        self.segment.zero(span.expect("this server's own part"))?;
        // A program that maps these blocks by plain address can go on storing to them.
        for mapped in self
            .pager
            .iter()
            .flat_map(|pager| pager.mapped_by_address())
        {
            let first = mapped.start.max(bytes.start / BLOCK_SIZE);
            let end = mapped.end.min(bytes.end / BLOCK_SIZE);
            self.segment.set_handle_only(first..end, false);
        }
        Ok(())
    }

    /// Logs that zeroing failed and returns `None` to request a retry. The new owner has to wait
    /// until the previous owner's program responds or exits.
    fn zero_later(&self, error: &dyn std::error::Error) -> Option<u64> {
        let path = self.segment.path().display();
        tracing::warn!(%error, %path, "memory with a new owner cannot be zeroed yet");
        None
    }
}

#[cfg(test)]
mod tests {
    use mcomp_meta::{Entry, Stamp};
    use mcomp_wire::Space;
    use uuid::Uuid;

    use super::*;
    use crate::metadata::peers::PeerStates;
    use crate::peers::peer_connect::PeerConnector;
    use crate::test_support::{K_BYTES, Scratch};
    use crate::threads::spawn;

    fn applier(scratch: &Scratch) -> (Applier, SyncSender<ApplyBatch>) {
        let config = scratch.cluster.config();
        let connections = Connections::new(4, None, 0);
        let connector = PeerConnector::new(&config, 0, None, Arc::clone(&scratch.segment));
        let transport = RaftTransport::new(
            0,
            sync_channel(1).0,
            connector,
            Arc::new(PeerStates::new(0, 2)),
            spawn,
        );
        let context = MetadataContext {
            reservations: None,
            segment: Arc::clone(&scratch.segment),
            connections,
            replicas: None,
            pager: None,
            is_removed: false,
            moves: MoveState::new(Arc::clone(&scratch.segment)),
            on_resized: None,
            on_removed: None,
            on_moved: None,
            versions: Default::default(),
        };
        Applier::new(
            0,
            0..K_BYTES,
            &context,
            Arc::default(),
            Arc::default(),
            transport,
            sync_channel(1).0,
        )
    }

    /// Applies batches as a server that has just started.
    fn apply(scratch: &Scratch, batches: Vec<ApplyBatch>) {
        let (mut applier, _) = applier(scratch);
        for batch in batches {
            applier.apply_entries(batch);
        }
    }

    fn byte(scratch: &Scratch) -> u8 {
        let mut byte = [0];
        scratch
            .segment
            .read_into(scratch.segment.span(0, 1).unwrap(), &mut byte)
            .unwrap();
        byte[0]
    }

    #[test]
    fn a_restart_does_not_zero_memory_again() {
        let scratch = Scratch::new();
        let mut state = MetadataState::new(Space::new(K_BYTES, 1).unwrap());
        let stamp = Stamp {
            random: Uuid::from_u128(7),
            ..Stamp::default()
        };
        state.apply(
            1,
            Entry {
                stamp,
                request: None,
            },
        );
        let early = ApplyBatch::full_state(&state);
        state.skip(5);
        let zero = || vec![(5, MemoryEffect::Zero { addr: 0, len: 1 })];
        scratch
            .segment
            .fill(scratch.segment.span(0, 1).unwrap(), 9)
            .unwrap();
        apply(&scratch, vec![ApplyBatch::of(&state, zero())]);
        assert_eq!(byte(&scratch), 0);
        scratch
            .segment
            .fill(scratch.segment.span(0, 1).unwrap(), 9)
            .unwrap();
        apply(&scratch, vec![early, ApplyBatch::of(&state, zero())]);
        assert_eq!(byte(&scratch), 9, "the owner has written since");
        assert_eq!(scratch.segment.applied_index(state.log_id()), 5);
    }

    /// A state at entry 1, and one at entry 5.
    fn early_and_late_state() -> [MetadataState; 2] {
        let mut early = MetadataState::new(Space::new(K_BYTES, 1).unwrap());
        let stamp = Stamp {
            now_ms: 1,
            random: Uuid::from_u128(7),
            ..Stamp::default()
        };
        early.apply(
            1,
            Entry {
                stamp,
                request: None,
            },
        );
        let mut late = early.clone();
        late.skip(5);
        [early, late]
    }

    #[test]
    fn a_raft_snapshot_may_end_any_allocation() {
        let scratch = Scratch::new();
        let [early, late] = early_and_late_state();
        apply(
            &scratch,
            vec![
                ApplyBatch::full_state(&early),
                ApplyBatch::full_state(&late),
            ],
        );
        assert_eq!(scratch.segment.ended_index(late.log_id()), 5);
    }

    #[test]
    fn a_restart_accepts_no_generation_before_the_last_end() {
        let scratch = Scratch::new();
        let [early, late] = early_and_late_state();
        let end = || {
            ApplyBatch::of(
                &late,
                vec![(
                    5,
                    MemoryEffect::End {
                        generation: late.serial(),
                        addr: 0,
                        len: 1,
                    },
                )],
            )
        };
        apply(&scratch, vec![ApplyBatch::full_state(&early), end()]);
        let (mut restarted, _) = applier(&scratch);
        restarted.apply_entries(ApplyBatch::full_state(&early));
        assert_eq!(
            scratch.segment.ended_index(late.log_id()),
            5,
            "a replay does not lower the word"
        );
        assert!(!restarted.fences.has_applied(late.serial()));
        restarted.apply_entries(end());
        assert!(restarted.fences.has_applied(late.serial()));
    }

    /// On a busy server, a batch always waits. Each one may bring hundreds of new owners.
    #[test]
    fn small_ranges_do_not_take_turns_with_batches() {
        let scratch = Scratch::new();
        let (mut applier, batches) = applier(&scratch);
        let mut state = MetadataState::new(Space::new(K_BYTES, 1).unwrap());
        state.skip(100);
        batches.send(ApplyBatch::of(&state, Vec::new())).unwrap();
        let began = Instant::now();
        let effects = (1..=100).map(|index| {
            (
                index,
                MemoryEffect::Zero {
                    addr: index,
                    len: 1,
                },
            )
        });
        applier.apply_entries(ApplyBatch::of(&state, effects.collect()));
        assert!(
            applier.pending.is_empty() || began.elapsed() >= STEP_TIME,
            "{} are left",
            applier.pending.len()
        );
    }
}
