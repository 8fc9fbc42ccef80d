//! Replicated blocks: each has a register of ballots and results beside its contents.
//!
//! The server interprets the bytes of a register. This module changes a block and its register
//! together: after a crash, recovery gives either both old or both new values. A promise is a
//! single word.
//!
//! Lock order: as for any write. The caller excludes other threads from a block's register, because
//! comparing and setting ballots takes several steps.

use crate::change::BlockGuard;
use crate::copy;
use crate::layout::{BLOCK_BYTES, FLAG_REBUILT, REGISTER_BYTES};
use crate::map::Map;
use crate::mutant;
use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Acquire, Release, SeqCst};

/// Whether a segment contains the memory of its server, and which of its replicas vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// No majority of the servers has accepted the memory yet.
    Unknown,
    /// All blocks vote: no memory was lost since their first vote. Blocks without replicas are
    /// always complete.
    Complete,
    /// Only rebuilt blocks vote, because the earlier memory was lost.
    Rebuilding,
}

impl ReplicaState {
    const COMPLETE: u64 = 1;
    const REBUILDING: u64 = 2;
}

impl SegmentReader {
    /// Whether a majority of the servers has accepted this memory.
    pub fn is_accepted(&self) -> bool {
        self.header().replica_state.load(Acquire) != 0
    }
}

impl Segment {
    /// Number of servers of the cluster.
    pub fn servers(&self) -> u32 {
        self.header().n.load(Acquire)
    }

    /// Sets the number of servers. Programs whose mcomp.cfg has a higher number do not use the
    /// segment.
    pub fn set_servers(&self, n: u32) {
        self.header().n.store(n, Release);
    }

    /// Whether the blocks are replicated.
    pub fn has_registers(&self) -> bool {
        self.map.regions().has_registers()
    }

    /// State of the blocks that may vote.
    pub fn life(&self) -> ReplicaState {
        match self.header().replica_state.load(Acquire) {
            ReplicaState::COMPLETE => ReplicaState::Complete,
            ReplicaState::REBUILDING => ReplicaState::Rebuilding,
            _ => ReplicaState::Unknown,
        }
    }

    /// Sets which of the blocks vote.
    pub fn set_life(&self, state: ReplicaState) {
        let word = match state {
            ReplicaState::Unknown => 0,
            ReplicaState::Complete => ReplicaState::COMPLETE,
            ReplicaState::Rebuilding => ReplicaState::REBUILDING,
        };
        self.header().replica_state.store(word, Release);
    }

    /// Highest membership epoch in which this memory has replied.
    pub fn replica_epoch(&self) -> u64 {
        self.header().replica_epoch.load(Acquire)
    }

    /// Raises the membership epoch. Call it before the first reply in that epoch.
    pub fn set_replica_epoch(&self, epoch: u64) {
        self.header().replica_epoch.fetch_max(epoch, SeqCst);
    }

    /// Whether a block was rebuilt since the memory was lost.
    #[inline]
    pub fn is_filled(&self, block: u64) -> bool {
        self.map.entry(block).flags.load(Acquire) & FLAG_REBUILT != 0
    }

    /// Marks a block as rebuilt: it votes.
    pub fn mark_rebuilt(&self, block: u64) {
        self.map.entry(block).flags.fetch_or(FLAG_REBUILT, Release);
    }

    /// Marks a block as missing: it does not vote until it is rebuilt.
    pub fn mark_missing(&self, block: u64) {
        self.map
            .entry(block)
            .flags
            .fetch_and(!FLAG_REBUILT, Release);
    }

    /// Promised and accepted ballot of a block.
    #[inline]
    pub fn ballots(&self, block: u64) -> (u64, u64) {
        let entry = self.map.entry(block);
        (entry.promised.load(Acquire), entry.accepted.load(Acquire))
    }

    /// Sets the promised ballot of a block.
    #[inline]
    pub fn promise(&self, block: u64, ballot: u64) {
        self.map.entry(block).promised.store(ballot, Release);
    }

    /// Copies the contents of a block to `page`, and its register to `register`.
    pub fn register(
        &self,
        block: u64,
        page: &mut [u8; BLOCK_BYTES],
        register: &mut [u8; REGISTER_BYTES],
    ) {
        let guard = self.lock_block(block);
        // SAFETY: the block and its register are mapped and have these sizes. No thread changes
        // them while the block is locked.
        unsafe {
            copy::from_shared(self.map.block(block), page.as_mut_ptr(), BLOCK_BYTES);
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            );
        }
        self.put_ballots(block, register, &guard);
    }

    /// The eight bytes at `at` of a block's register, read without a lock. `at` is a multiple of 8.
    pub fn register_word(&self, block: u64, at: usize) -> u64 {
        assert!(
            at.is_multiple_of(8) && at < REGISTER_BYTES,
            "byte {at} of a register"
        );
        // SAFETY: the register is mapped and aligned to eight bytes, and contains this word by the
        // assertion.
        unsafe { copy::word_at(self.map.register(block), at) }.load(Acquire)
    }

    /// Copies the register of a block without the contents.
    pub fn register_alone(&self, block: u64, register: &mut [u8; REGISTER_BYTES]) {
        let guard = self.lock_block(block);
        // SAFETY: as in `register`.
        unsafe {
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            )
        };
        self.put_ballots(block, register, &guard);
    }

    /// Puts the ballots, which are in the block table, into a copy of the register. The block is
    /// still locked.
    fn put_ballots(
        &self,
        block: u64,
        register: &mut [u8; REGISTER_BYTES],
        _guard: &BlockGuard<'_>,
    ) {
        let (promised, accepted) = self.ballots(block);
        register[..8].copy_from_slice(&promised.to_le_bytes());
        register[8..16].copy_from_slice(&accepted.to_le_bytes());
    }

    /// Replaces the contents and the register of a block. The register begins with the promised and
    /// the accepted ballot.
    pub fn set_register(
        &self,
        block: u64,
        page: &[u8; BLOCK_BYTES],
        register: &[u8; REGISTER_BYTES],
    ) {
        let part = BlockSpan {
            block,
            within: 0,
            len_bytes: BLOCK_BYTES,
            skip_bytes: 0,
        };
        let slot = RedoSlot::lock(&self.map);
        slot.record_block(&part, page, register);
        let guard = self.lock_block(block);
        self.change(block, &guard, &slot, true, || {
            store(&self.map, block, register);
            let from = page.as_ptr();
            let to = self.map.block(block);
            // SAFETY: the block is mapped and writable, and `page` has its size.
            let done = mutant::pause_in_copy(BLOCK_BYTES, |half| unsafe {
                copy::to_shared(from, to, half)
            });
            // SAFETY: as above.
            unsafe { copy::to_shared(from.add(done), to.add(done), BLOCK_BYTES - done) };
        });
    }
}

/// Stores the register of a block, and its ballots in the block table. The `seq` of the block is
/// odd.
pub(crate) fn store(map: &Map, block: u64, register: &[u8; REGISTER_BYTES]) {
    let word =
        |at: usize| u64::from_le_bytes(register[at..at + 8].try_into().expect("eight bytes"));
    let entry = map.entry(block);
    entry.promised.store(word(0), Release);
    entry.accepted.store(word(8), Release);
    // SAFETY: the block's register is mapped and writable, and has this size.
    unsafe { copy::to_shared(register.as_ptr(), map.register(block), REGISTER_BYTES) };
}
