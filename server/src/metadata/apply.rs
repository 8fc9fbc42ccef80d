//! Applies committed entries to this server's memory, in log order.
//!
//! Each batch takes five steps: change the table of generations and fences; raise the segment's
//! word `ended`, if an allocation has ended here; wait for all requests that were admitted under
//! the old table; zero the memory with a new owner; record the index. So neither a request nor a
//! reader of the segment can use the memory of the next owner.
//!
//! Then the index of the entry is published, and the owner gets its reply. The segment stores the
//! applied index, so a restart zeroes nothing twice. A new segment has no index. With replicas,
//! each block then stores for which entry it was zeroed last. Until the other replicas can be
//! reached, only the zeroing waits; fences are applied at once.

mod closed;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mcomp_consensus::{PeerMessage, RaftPeer};
use mcomp_meta::{MemoryEffect, MetadataState};
use mcomp_pager::{Pager, written_runs};
use mcomp_shm::Segment;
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

/// Maximum number of batches that wait. Beyond that, the driver waits for the memory.
const QUEUE: usize = 256;
/// Bytes that are zeroed in one step.
const STEP_BYTES: u64 = 16 << 20;
/// Time for steps while a batch waits. So a batch need not wait until a large allocation is zeroed.
const STEP_TIME: Duration = Duration::from_millis(5);
/// Delay before replicas are zeroed again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Effects of committed entries.
pub(super) struct ApplyBatch {
    log_id: u64,
    index: u64,
    /// Highest generation or number of a fencing token.
    serial: u64,
    effects: Vec<(u64, MemoryEffect)>,
    /// The whole state, if the effects of the single entries are not known.
    whole: Option<MetadataState>,
    /// Addresses of all allocated memory, if the effects do not tell them.
    allocated: Option<Vec<Range<u64>>>,
    /// The check that is open after these entries.
    removal: Option<RemovalCheck>,
    /// Set unless blocks are replicated.
    pub(super) moves: Option<MoveView>,
    /// The leader, if that is another server. It is told when memory is ready.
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
            whole: None,
            allocated,
            removal,
            moves: None,
            report: None,
        }
    }

    pub(super) fn whole(state: &MetadataState) -> ApplyBatch {
        let allocated = Some(state.allocated_ranges());
        ApplyBatch {
            whole: Some(state.clone()),
            allocated,
            ..ApplyBatch::of(state, Vec::new())
        }
    }
}

/// State of the thread.
pub(super) struct Applier {
    id: u32,
    /// This server's part of the address space.
    own: Range<u64>,
    segment: Arc<Segment>,
    connections: Arc<Connections>,
    replicas: Option<Arc<Replicas>>,
    pager: Option<Arc<Pager>>,
    fences: Arc<FenceTable>,
    applied: Arc<AppliedTracker>,
    transport: RaftTransport,
    batches: Receiver<ApplyBatch>,
    /// A batch that has arrived while memory was zeroed.
    next: Option<ApplyBatch>,
    last: AppliedLog,
    /// Ranges that are not prepared yet, in log order.
    pending: VecDeque<NewOwner>,
    /// Time of the next attempt to prepare them.
    retry_at: Instant,
    /// Set unless blocks are replicated.
    freed: Option<FreedBlocks>,
    uses: Option<BlockUses>,
    removal: RemovalChecker,
    moves: Arc<MoveState>,
    mode: closed::ApplyMode,
    events: SyncSender<DriverEvent>,
}

/// Position in the log of the last batch.
#[derive(Clone, Copy, Default)]
struct AppliedLog {
    log_id: u64,
    index: u64,
    /// See [`ApplyBatch::report`].
    report: Option<RaftPeer>,
}

impl Applier {
    /// Makes an applier, and the sender of its batches.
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
            retry_at: Instant::now(),
            freed,
            uses: context
                .pager
                .as_ref()
                .and_then(|pager| BlockUses::new(&context.segment, pager)),
            removal: RemovalChecker::new(id, context, events.clone()),
            moves: Arc::clone(&context.moves),
            mode: closed::ApplyMode::Applying,
            events,
        };
        (applier, sender)
    }

    /// Runs until the sender of batches is dropped.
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
                    let batch = self.join_waiting(batch);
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

    /// Time at which there is work without a batch.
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

    /// Appends the batches that wait. Each batch waits for all requests in progress, so single ones
    /// could fall behind for ever.
    fn join_waiting(&mut self, mut batch: ApplyBatch) -> ApplyBatch {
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
        let effects = match batch.whole {
            None => batch.effects,
            Some(state) => {
                self.follow_recovery(state.restore_epoch());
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
            replicas.follow_log(batch.log_id);
        }
        self.note_allocations(batch.allocated.as_deref(), &effects, batch.index, applied);
        self.fences
            .apply(batch.index, effects.iter().map(|(_, effect)| effect));
        let has_ended = self.ends_own_memory(batch.log_id, &effects);
        if has_ended {
            self.segment.raise_ended_index(batch.log_id, batch.index);
        }
        self.end_mappings(&effects, batch.index, applied);
        if !effects.is_empty() {
            // Afterwards, all requests that were admitted under the old fences have ended.
            self.connections.wait_for_requests(0);
        }
        // A restarted server may have an older table than its memory, with generations whose memory
        // is zeroed already.
        if batch.index >= self.segment.ended_index(batch.log_id) {
            self.fences.accept_up_to(batch.serial);
        }
        // After a restart, entries are applied again from the last Raft snapshot on. The memory
        // already has those up to `applied`.
        for (index, effect) in effects {
            if index > applied || effect == MemoryEffect::Clear {
                self.note_owner(index, effect);
            }
        }
        self.removal
            .follow(batch.removal.as_ref(), batch.log_id, batch.index);
        self.last = AppliedLog {
            log_id: batch.log_id,
            index: batch.index,
            report: batch.report,
        };
        self.prepare_pending(has_ended);
    }

    /// Ends all mappings and raises the restore epoch, if a recovery has begun the log since this
    /// memory was used.
    fn follow_recovery(&self, restore_epoch: u64) {
        if restore_epoch <= self.segment.restore_epoch() {
            return;
        }
        if let Some(pager) = &self.pager {
            // A mapping that remains is revoked again before its memory gets another owner.
            let _ = pager.revoke("the metadata was recovered", 0..u64::MAX, |_| true);
        }
        self.segment.raise_restore_epoch(restore_epoch);
    }

    /// Notes which blocks are allocated after entry `last`. The flags in the segment have the
    /// entries up to `applied` already.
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
                    replicas.follow_allocation(effect);
                }
            }
            (_, Some(uses), Some(all)) if last > applied => uses.set_allocations(all),
            (_, Some(uses), None) => {
                for effect in effects_after(applied) {
                    uses.follow(effect);
                }
            }
            _ => {}
        }
    }

    /// Notes the work for memory that gets or loses an owner.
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
                // The ranges behind one that waits for an expired pager continue, when its owner
                // has given up.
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

    /// Whether a batch may end allocations in this server's memory. A Raft snapshot may end any,
    /// and a new log ends all.
    fn ends_own_memory(&self, log_id: u64, effects: &[(u64, MemoryEffect)]) -> bool {
        let ends = |(_, effect): &(u64, MemoryEffect)| match *effect {
            MemoryEffect::End { addr, len, .. } => {
                addr < self.own.end && self.own.start < addr + len
            }
            MemoryEffect::Clear => true,
            _ => false,
        };
        log_id != 0 && (log_id != self.segment.log_id() || effects.iter().any(ends))
    }

    /// Ends the mappings of newly leased memory, except those with its fence. Their stores are not
    /// checked one by one.
    ///
    /// The effects reach up to entry `last`. An earlier server has applied those up to `applied`,
    /// and their leases may have ended since. So the mappings are checked once after all of them.
    fn end_mappings(&self, effects: &[(u64, MemoryEffect)], last: u64, applied: u64) {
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
        // The leases of a Raft snapshot have no index.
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
                // A mapping that remains is rejected when it registers again.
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

    /// Prepares pending ranges until a batch has waited for [`STEP_TIME`], and publishes the
    /// applied index. The leader learns of it if a range has become ready, or if `is_awaited`.
    fn prepare_pending(&mut self, mut is_awaited: bool) {
        if let Some(freed) = &mut self.freed {
            freed.zero_poisoned();
        }
        let began = Instant::now();
        while began >= self.retry_at
            && let Some(range) = self.pending.front()
        {
            match (self.prepare_step(range), self.pending.front_mut()) {
                (Some(left), Some(range)) if left > 0 => range.len = left,
                (Some(_), _) => {
                    is_awaited = true;
                    self.pending.pop_front();
                }
                (None, _) => self.retry_at = Instant::now() + RETRY_DELAY,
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
        self.fences.publish(index, fences_index);
        self.applied.set_applied(self.id, index);
        if is_awaited && let Some(leader) = report {
            self.transport
                .send(vec![(leader, PeerMessage::Applied(index))]);
        }
    }

    /// Prepares the last part of a range, unless this was done before for its entry. Returns the
    /// number of bytes that are left, or `None` if the step must be repeated.
    fn prepare_step(&self, range: &NewOwner) -> Option<u64> {
        if let Some(replicas) = &self.replicas {
            return replicas.prepare_step(range);
        }
        if range.keeps_contents {
            return Some(0);
        }
        let NewOwner { addr, len, .. } = *range;
        let left = len.saturating_sub(STEP_BYTES);
        let from = addr + left - self.own.start;
        let end = addr + len - self.own.start;
        let reason = "it was freed, and has another owner";
        let bytes = addr - self.own.start..end;
        if let Some(pager) = &self.pager
            && let Err(error) = pager.revoke(reason, bytes, |spec| spec.is_allocation)
        {
            return self.zero_later(&error);
        }
        match self.zero(from..end) {
            Ok(()) => Some(left),
            Err(error) => self.zero_later(&*error),
        }
    }

    /// Zeroes bytes of the segment. Whole blocks are taken from an expired pager. A part of a block
    /// waits for it, because the rest has other owners. The allocator avoids such blocks, unless
    /// they are mapped by plain addresses.
    fn zero(&self, bytes: Range<u64>) -> Result<(), Box<dyn std::error::Error>> {
        let _pin = self
            .pager
            .as_ref()
            .map(|pager| pager.pin(written_runs(bytes.clone()).collect()))
            .transpose()?;
        let span = self.segment.span(bytes.start, bytes.end - bytes.start);
        self.segment.zero(span.expect("this server's own part"))?;
        Ok(())
    }

    /// The new owner waits until the program of the old one has ended or answers.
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
        let connector = PeerConnector::new(&config, 0, None, None, Arc::clone(&scratch.segment));
        let transport = RaftTransport::new(
            0,
            sync_channel(1).0,
            connector,
            Arc::new(PeerStates::new(0, 2)),
            spawn,
        );
        let context = MetadataContext {
            segment: Arc::clone(&scratch.segment),
            connections,
            replicas: None,
            pager: None,
            is_removed: false,
            moves: MoveState::new(Arc::clone(&scratch.segment)),
            on_grown: None,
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
        let early = ApplyBatch::whole(&state);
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
            vec![ApplyBatch::whole(&early), ApplyBatch::whole(&late)],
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
        apply(&scratch, vec![ApplyBatch::whole(&early), end()]);
        let (mut restarted, _) = applier(&scratch);
        restarted.apply_entries(ApplyBatch::whole(&early));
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
