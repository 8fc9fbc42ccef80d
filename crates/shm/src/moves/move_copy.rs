//! Copies a segment when its server moves to another machine. The old server (the source) reads its
//! blocks and some header state, and the new server (the target) stores them.
//!
//! The target doesn't log these writes in redo slots, because an interrupted copy starts over with
//! [`Segment::wipe`]. Its memory is closed to requests meanwhile, so nobody relies on the bytes.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};

use crate::copy;
use crate::layout::{BLOCK_BYTES, FLAG_LOST, FLAG_TORN};
use crate::lifecycle::open::{FIRST_EPOCH, store_bytes};
use crate::register::ReplicaState;
use crate::segment::Segment;
use crate::written::BlockUse;

/// The metadata that is copied along with a block when its server moves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockState {
    /// The snapshot epoch of the block's last change, or 0 if it was never written.
    pub change_epoch: u64,
    /// Whether the block is poisoned, because it is either half-written or lost.
    pub is_torn: bool,
    /// Whether the block's newest contents were lost with a remote pager.
    pub is_lost: bool,
    /// Whether the block belongs to a live or freed allocation. This can change without advancing
    /// the block's sequence number.
    pub block_use: BlockUse,
}

/// The header words that the source of a move sent are not valid for this segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the header words of the source are invalid, or belong to another layout")]
pub struct InvalidWords;

/// Indices into the list that [`Segment::inherited_words`] returns.
const CUT: usize = 0;
const RESTORE_EPOCH: usize = 1;
const INCARNATION: usize = 2;

impl Segment {
    /// Returns the block's sequence number, or `None` if the block was never written. The number
    /// grows whenever the block's bytes or poison flags change, except for stores through mappings
    /// without userfaultfd.
    #[inline]
    pub fn written_seq(&self, block: u64) -> Option<u64> {
        let entry = self.map.entry(block);
        let seq = entry.seq.load(Acquire);
        (seq != 0 || entry.change_epoch.load(Relaxed) != 0).then_some(seq)
    }

    /// Copies a block for a move to another machine, even if the block is poisoned. Returns its
    /// sequence number and metadata, or `None` if local programs can currently store to it.
    pub fn read_for_move(
        &self,
        block: u64,
        bytes: &mut [u8; BLOCK_BYTES],
    ) -> Option<(u64, BlockState)> {
        let guard = self.lock_block(block);
        if guard.is_exported() {
            return None;
        }
        // SAFETY: the block is mapped, and `bytes` is exactly one block long.
        unsafe { copy::from_shared(self.map.block(block), bytes.as_mut_ptr(), BLOCK_BYTES) };
        let state = BlockState {
            change_epoch: self.map.entry(block).change_epoch.load(Relaxed),
            is_torn: self.is_torn(block),
            is_lost: self.is_lost(block),
            block_use: self.block_use(block),
        };
        Some((guard.seq, state))
    }

    /// Stores a block that was received from the source of a move. The move must be keeping this
    /// segment closed to requests.
    pub fn write_for_move(&self, block: u64, state: BlockState, bytes: &[u8; BLOCK_BYTES]) {
        debug_assert!(
            self.is_closed_by_move(),
            "block {block} arrives in open memory"
        );
        let entry = self.map.entry(block);
        let guard = self.lock_block(block);
        // Make `seq` nonzero before writing, so that `wipe` knows to clear this block if we are
        // killed.
        entry.seq.store((guard.seq | 1).wrapping_add(1), SeqCst);
        // SAFETY: the block is mapped writably, and `bytes` is exactly one block long.
        unsafe { copy::to_shared(bytes.as_ptr(), self.map.block(block), BLOCK_BYTES) };
        entry.change_epoch.store(state.change_epoch, Relaxed);
        let flags = match state {
            BlockState { is_lost: true, .. } => FLAG_TORN | FLAG_LOST,
            BlockState { is_torn: true, .. } => FLAG_TORN,
            _ => 0,
        };
        let old_flags = entry.flags.swap(flags, Release);
        self.torn.fetch_add(u64::from(flags & FLAG_TORN), Relaxed);
        self.torn
            .fetch_sub(u64::from(old_flags & FLAG_TORN), Relaxed);
        self.set_block_use(block, state.block_use);
    }

    /// Resets the segment to its newly created state with a new segment ID, before it receives a
    /// move. The segment must be closed to requests, and no program may have it mapped.
    ///
    /// We raise the server's incarnation number first. That lets a client which was reading the old
    /// contents notice the reset, even if it never saw the segment closed.
    pub fn wipe(&self) {
        let header = self.header();
        let incarnation = header.incarnation.fetch_add(1, SeqCst).wrapping_add(1);
        self.set_replica_state(ReplicaState::Unknown);
        for word in self.inherited().skip(INCARNATION + 1) {
            word.store(0, SeqCst);
        }
        store_bytes(&header.segment_id, uuid::Uuid::new_v4().as_bytes());
        header.created_unix_ms.store(incarnation, SeqCst);
        header.cut.store(FIRST_EPOCH << 1, SeqCst);
        header.restore_epoch.store(FIRST_EPOCH, SeqCst);
        for block in 0..self.blocks() {
            self.wipe_block(block);
        }
    }

    fn wipe_block(&self, block: u64) {
        let entry = self.map.entry(block);
        if self.written_seq(block).is_some() {
            self.write_for_move(block, BlockState::default(), &[0; BLOCK_BYTES]);
            entry.shadow_epoch.store(0, Relaxed);
            entry.seq.store(0, SeqCst);
        }
        self.set_block_use(block, BlockUse::Plain);
        self.set_handle_only(block..block + 1, false);
        if self.holders(block) != 0 {
            self.set_holders(block, 0, false);
        }
    }

    /// Returns the header fields and progress records that the target of a move takes over from
    /// this segment. No thread may change them during the call.
    pub fn inherited_words(&self) -> Vec<u64> {
        self.inherited().map(|word| word.load(SeqCst)).collect()
    }

    /// Takes over the [`Segment::inherited_words`] of a move's source. The move must be keeping
    /// this segment closed to requests.
    ///
    /// # Errors
    /// Returns [`InvalidWords`] without changing anything.
    pub fn inherit(&self, words: &[u64]) -> Result<(), InvalidWords> {
        if words.len() != self.inherited().count() {
            return Err(InvalidWords);
        }
        let has_epochs = words[CUT] >> 1 >= FIRST_EPOCH && words[RESTORE_EPOCH] >= FIRST_EPOCH;
        let is_cut_active = words[CUT] & 1 == 1;
        if !has_epochs || is_cut_active {
            return Err(InvalidWords);
        }
        let incarnation = self.incarnation().max(words[INCARNATION].saturating_add(1));
        for (at, (word, value)) in self.inherited().zip(words).enumerate() {
            let value = if at == INCARNATION {
                incarnation
            } else {
                *value
            };
            word.store(value, SeqCst);
        }
        Ok(())
    }

    /// Yields the words that the target of a move takes over from the source, in the order that
    /// `docs/internals/segment.md` specifies.
    fn inherited(&self) -> impl Iterator<Item = &AtomicU64> {
        let header = self.header();
        let epochs = [
            &header.cut,
            &header.restore_epoch,
            &header.incarnation,
            &header.created_unix_ms,
        ];
        let log = [&header.applied_log, &header.applied_index, &header.ended];
        let pager_states = [
            &header.expired_pagers,
            &header.broken_leases,
            &header.uninformed_pagers,
        ];
        let pagers = header
            .pagers
            .iter()
            .chain(&header.pager_spans)
            .chain(pager_states.into_iter().flatten());
        let records = (0..self.progress_records()).map(|record| self.map.progress(record));
        let records = records.flat_map(|record| {
            record.session.iter().chain(&record.origin).chain([
                &record.left_at,
                &record.word,
                &record.chain_start,
                &record.old_value,
            ])
        });
        let identity = epochs.into_iter().chain(&header.segment_id).chain(log);
        identity
            .chain(pagers)
            .chain([&header.pager_lease_ms])
            .chain(records)
    }
}
