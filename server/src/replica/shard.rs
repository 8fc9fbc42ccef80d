//! State of blocks that share a lock.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mcomp_quorum::{Coordinator, Rebuild, Register};

use super::block_contents::BlockContents;
use super::history::History;
use super::operations::PendingOp;

/// Blocks with a common lock.
#[derive(Debug, Default)]
pub(super) struct Shard {
    /// Coordinators by block. None of them is idle.
    pub(super) coordinators: IdMap<Box<Coordinator<BlockContents>>>,
    /// Coordinators for reuse.
    #[expect(clippy::vec_box, reason = "the boxes move to `coordinators` and back")]
    pub(super) idle: Vec<Box<Coordinator<BlockContents>>>,
    pub(super) history: History,
    /// Operations by their id.
    pub(super) ops: IdMap<PendingOp>,
    /// Messages without a reply, in the order of their deadlines: the deadline, the block and the
    /// attempt.
    pub(super) in_flight: VecDeque<(Instant, u64, u64)>,
    /// Blocks that this server is rebuilding from other replicas.
    pub(super) rebuilds: HashMap<u64, Rebuild<Register<BlockContents>>>,
}

/// Blocks whose next write can skip the prepare phase: a majority of the replicas has accepted the
/// value of this server, and has promised its next ballot ([`Coordinator::can_skip_prepare`]).
///
/// A bit for each block of the segment, guarded by the lock of the block's shard. Relaxed: that
/// lock orders accesses to one bit. They are atomic because blocks of several shards share a word.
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

    /// Removes a block. Returns whether it was in the set.
    pub(super) fn take(&self, block: u64) -> bool {
        let (word, bit) = self.bit(block);
        word.load(Ordering::Relaxed) & bit != 0
            && word.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }

    pub(super) fn insert(&self, block: u64) {
        let (word, bit) = self.bit(block);
        word.fetch_or(bit, Ordering::Relaxed);
    }

    /// Removes all blocks. The caller must have exclusive access to the membership, so that no
    /// shard is in use.
    pub(super) fn clear(&self) {
        for word in &self.0 {
            word.store(0, Ordering::Relaxed);
        }
    }

    fn bit(&self, block: u64) -> (&AtomicU64, u64) {
        (&self.0[(block / 64) as usize], 1 << (block % 64))
    }
}

/// Map with a fast hash, for keys that this server chooses itself or that are bounded. The keyed
/// hash of the standard library would cost more than the rest of an access, and protects only
/// against chosen keys.
pub(super) type IdMap<T> = HashMap<u64, T, BuildHasherDefault<IdHasher>>;

/// Hash of one number.
#[derive(Debug, Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    /// Combines both halves of a product: the lower half does not depend on the upper bits of the
    /// number, the upper half depends on all of them.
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
