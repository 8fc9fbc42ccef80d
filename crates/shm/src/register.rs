//! Storage for replicated blocks. Besides its contents, each block has a *register*: its Paxos
//! state, which consists of the ballots and the results of recent operations.
//!
//! The server interprets the register's bytes. This module makes sure that a block and its register
//! change atomically, so after a crash both are old or both are new. A Paxos promise changes only a
//! single word, and so needs no redo record.
//!
//! Locks are taken in the same order as for any write. The caller must also serialise access to
//! each block's register, because comparing and setting ballots takes several calls.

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

/// Whether the cluster has accepted this segment as its server's memory, and which of its blocks
/// may vote in Paxos.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// The memory is new, and a majority of the servers hasn't accepted it yet.
    Unknown,
    /// All blocks may vote, because none has lost state since its first vote. Unreplicated memory
    /// is always complete once it has been accepted.
    Complete,
    /// The server lost its earlier memory, so a block may vote only after it has been rebuilt from
    /// other replicas.
    Rebuilding,
}

impl ReplicaState {
    const COMPLETE: u64 = 1;
    const REBUILDING: u64 = 2;
}

impl SegmentReader {
    /// Whether a majority of the servers has accepted this segment as its server's memory.
    pub fn is_accepted(&self) -> bool {
        self.header().replica_state.load(Acquire) != 0
    }
}

impl Segment {
    /// Returns the number of servers in the cluster.
    pub fn servers(&self) -> u32 {
        self.header().n.load(Acquire)
    }

    /// Records the number of servers in the cluster. A client whose `mcomp.cfg` lists more servers
    /// than this won't read the segment directly.
    pub fn set_servers(&self, n: u32) {
        self.header().n.store(n, Release);
    }

    /// Whether blocks are replicated, and so have registers for their Paxos state.
    pub fn has_registers(&self) -> bool {
        self.map.regions().has_registers()
    }

    /// Returns whether the cluster has accepted this memory, and whether it is still being rebuilt.
    pub fn replica_state(&self) -> ReplicaState {
        match self.header().replica_state.load(Acquire) {
            ReplicaState::COMPLETE => ReplicaState::Complete,
            ReplicaState::REBUILDING => ReplicaState::Rebuilding,
            _ => ReplicaState::Unknown,
        }
    }

    /// Records whether the cluster has accepted this memory, and whether it is still being rebuilt.
    pub fn set_replica_state(&self, state: ReplicaState) {
        let word = match state {
            ReplicaState::Unknown => 0,
            ReplicaState::Complete => ReplicaState::COMPLETE,
            ReplicaState::Rebuilding => ReplicaState::REBUILDING,
        };
        self.header().replica_state.store(word, Release);
    }

    /// Returns the highest membership epoch in which this replica has replied to a message.
    pub fn replica_epoch(&self) -> u64 {
        self.header().replica_epoch.load(Acquire)
    }

    /// Raises the stored membership epoch to at least `epoch`. Call this before sending the first
    /// reply in that epoch.
    pub fn set_replica_epoch(&self, epoch: u64) {
        self.header().replica_epoch.fetch_max(epoch, SeqCst);
    }

    /// Whether the block has been rebuilt from other replicas since this server lost its memory.
    #[inline]
    pub fn is_rebuilt(&self, block: u64) -> bool {
        self.map.entry(block).flags.load(Acquire) & FLAG_REBUILT != 0
    }

    /// Marks a block as rebuilt from other replicas, so that it may vote in Paxos again.
    pub fn mark_rebuilt(&self, block: u64) {
        self.map.entry(block).flags.fetch_or(FLAG_REBUILT, Release);
    }

    /// Marks a block as missing, so that it doesn't vote in Paxos until it has been rebuilt.
    pub fn mark_missing(&self, block: u64) {
        self.map
            .entry(block)
            .flags
            .fetch_and(!FLAG_REBUILT, Release);
    }

    /// Returns the block's promised and accepted Paxos ballots, in that order.
    #[inline]
    pub fn ballots(&self, block: u64) -> (u64, u64) {
        let entry = self.map.entry(block);
        (entry.promised.load(Acquire), entry.accepted.load(Acquire))
    }

    /// Stores the Paxos ballot that this replica has promised for the block.
    #[inline]
    pub fn promise(&self, block: u64, ballot: u64) {
        self.map.entry(block).promised.store(ballot, Release);
    }

    /// Atomically copies a block's contents to `page`, and its Paxos state to `register`.
    pub fn register(
        &self,
        block: u64,
        page: &mut [u8; BLOCK_BYTES],
        register: &mut [u8; REGISTER_BYTES],
    ) {
        let guard = self.lock_block(block);
        // SAFETY: the block and its register are mapped, and have the same sizes as the two
        // buffers. No thread changes them while we hold the block's lock.
        unsafe {
            copy::from_shared(self.map.block(block), page.as_mut_ptr(), BLOCK_BYTES);
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            );
        }
        self.write_ballots(block, register, &guard);
    }

    /// Reads the 8-byte word at offset `at` in a block's register (its Paxos state), without
    /// locking. `at` must be a multiple of 8.
    pub fn register_word(&self, block: u64, at: usize) -> u64 {
        assert!(
            at.is_multiple_of(8) && at < REGISTER_BYTES,
            "byte {at} of a register"
        );
        // SAFETY: the register is mapped and 8-byte aligned, and the assertion shows that it
        // contains this word.
        unsafe { copy::word_at(self.map.register(block), at) }.load(Acquire)
    }

    /// Copies a block's Paxos state to `register`, without the block's contents.
    pub fn read_register_only(&self, block: u64, register: &mut [u8; REGISTER_BYTES]) {
        let guard = self.lock_block(block);
        // SAFETY: the block's register is mapped, and has the same size as the buffer. No thread
        // changes it while we hold the block's lock.
        unsafe {
            copy::from_shared(
                self.map.register(block),
                register.as_mut_ptr(),
                REGISTER_BYTES,
            )
        };
        self.write_ballots(block, register, &guard);
    }

    /// Fills in the two ballots at the start of `register`, because the authoritative values are in
    /// the block table. `_guard` proves that the block is still locked.
    fn write_ballots(
        &self,
        block: u64,
        register: &mut [u8; REGISTER_BYTES],
        _guard: &BlockGuard<'_>,
    ) {
        let (promised, accepted) = self.ballots(block);
        register[..8].copy_from_slice(&promised.to_le_bytes());
        register[8..16].copy_from_slice(&accepted.to_le_bytes());
    }

    /// Atomically replaces a block's contents and its Paxos state. `register` must start with the
    /// promised and the accepted ballot.
    pub fn set_register(
        &self,
        block: u64,
        page: &[u8; BLOCK_BYTES],
        register: &[u8; REGISTER_BYTES],
    ) {
        let part = BlockSpan::whole(block);
        let slot = RedoSlot::lock(&self.map);
        slot.record_block(&part, page, register);
        let guard = self.lock_block(block);
        self.change(block, &guard, &slot, true, || {
            store(&self.map, block, register);
            let from = page.as_ptr();
            let to = self.map.block(block);
            // SAFETY: the block is mapped writably, and `page` is exactly one block long.
            let done = mutant::pause_in_copy(BLOCK_BYTES, |half| unsafe {
                copy::to_shared(from, to, half)
            });
            // SAFETY: this copies the rest of the same two ranges, each of which is one block long.
            unsafe { copy::to_shared(from.add(done), to.add(done), BLOCK_BYTES - done) };
        });
    }

    /// Like [`Segment::set_register`], for a block whose contents are zeros and stay so. This
    /// doesn't touch the block's memory.
    pub fn set_register_of_zeros(&self, block: u64, register: &[u8; REGISTER_BYTES]) {
        let slot = RedoSlot::lock(&self.map);
        slot.record_block(&BlockSpan::whole(block), &[0; BLOCK_BYTES], register);
        let guard = self.lock_block(block);
        self.change(block, &guard, &slot, false, || {
            store(&self.map, block, register)
        });
    }
}

/// Stores a block's Paxos state, and copies its two ballots into the block table. Call this only
/// during a change, while the block's `seq` is odd.
pub(crate) fn store(map: &Map, block: u64, register: &[u8; REGISTER_BYTES]) {
    let word =
        |at: usize| u64::from_le_bytes(register[at..at + 8].try_into().expect("eight bytes"));
    let entry = map.entry(block);
    entry.promised.store(word(0), Release);
    entry.accepted.store(word(8), Release);
    // SAFETY: the block's register is mapped writably, and is `REGISTER_BYTES` long.
    unsafe { copy::to_shared(register.as_ptr(), map.register(block), REGISTER_BYTES) };
}
