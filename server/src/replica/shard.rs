//! The in-memory state of replicated blocks, which is split into shards to reduce lock contention.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mcomp_quorum::{Coordinator, MAX_REPLICAS, Rebuild, Register};

use super::block_contents::BlockContents;
use super::history::History;
use super::operations::PendingOp;
use super::resend::InFlight;

/// The state of a group of blocks that share one lock.
#[derive(Debug, Default)]
pub(super) struct Shard {
    /// The Paxos coordinators of the blocks that have operations in progress, by block.
    pub(super) coordinators: IdMap<Box<Coordinator<BlockContents>>>,
    /// Idle coordinators, kept for reuse.
    #[expect(clippy::vec_box, reason = "the boxes move to `coordinators` and back")]
    pub(super) idle: Vec<Box<Coordinator<BlockContents>>>,
    pub(super) history: History,
    /// Operations in progress, by ID.
    pub(super) ops: IdMap<PendingOp>,
    /// Messages that we will resend unless they get a reply, each with its deadline. They
    /// are only roughly sorted by deadline, because each thread reads the clock before it locks the
    /// shard.
    pub(super) in_flight: VecDeque<(Instant, InFlight)>,
    /// How often a block's current coordinator has resent a request to each replica, if ever.
    pub(super) resent: IdMap<[u64; MAX_REPLICAS as usize]>,
    /// The blocks that we are currently rebuilding from other replicas.
    pub(super) rebuilds: HashMap<u64, Rebuild<Register<BlockContents>>>,
}

/// The set of blocks whose next write can skip the Paxos prepare phase, because a majority has
/// accepted our last value and promised our next ballot ([`Coordinator::can_skip_prepare`]).
///
/// There is one bit per block in the segment, guarded by the lock of the block's shard. The words
/// are atomic only because blocks from different shards share a word, so `Relaxed` suffices.
#[derive(Debug)]
pub(super) struct PreparedBlocks(Vec<AtomicU64>);

impl PreparedBlocks {
    pub(super) fn new(blocks: u64) -> PreparedBlocks {
        PreparedBlocks(
            (0..blocks.div_ceil(64))
                .map(|_| AtomicU64::new(0))
                .collect(),
        )
    }

    /// Removes a block from the set, and returns whether it was present.
    pub(super) fn take(&self, block: u64) -> bool {
        let (word, bit) = self.bit(block);
        word.load(Ordering::Relaxed) & bit != 0
            && word.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }

    pub(super) fn insert(&self, block: u64) {
        let (word, bit) = self.bit(block);
        word.fetch_or(bit, Ordering::Relaxed);
    }

    /// Empties the set. The caller must hold the membership lock for writing, so that no shard is
    /// in use.
    pub(super) fn clear(&self) {
        for word in &self.0 {
            word.store(0, Ordering::Relaxed);
        }
    }

    fn bit(&self, block: u64) -> (&AtomicU64, u64) {
        (&self.0[(block / 64) as usize], 1 << (block % 64))
    }
}

/// A map with a fast hash function, for keys that we choose ourselves or that come from a bounded
/// range. The standard hasher would dominate the cost of a lookup, and only protects against keys
/// chosen by an attacker.
pub(super) type IdMap<T> = HashMap<u64, T, BuildHasherDefault<IdHasher>>;

/// A multiplicative hasher for `u64` keys.
#[derive(Debug, Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    /// Multiplies and then XORs the two halves of the product. The lower half alone would mix
    /// poorly, because its low bits don't depend on the key's high bits.
    fn write_u64(&mut self, number: u64) {
        let product = u128::from(number ^ self.0) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prepared_block_is_taken_once() {
        let prepared = PreparedBlocks::new(130);
        for block in [0, 63, 64, 129] {
            prepared.insert(block);
        }
        assert_eq!(
            [0, 1, 129, 129].map(|block| prepared.take(block)),
            [true, false, true, false]
        );
        prepared.clear();
        assert_eq!([63, 64].map(|block| prepared.take(block)), [false, false]);
    }
}
