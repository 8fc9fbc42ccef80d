//! Records where in a segment each replica is stored.
//!
//! With replication, a segment is divided into equal *parts*. Each part holds a replica of the
//! memory of one server, the blocks' *home* server. The cluster size determines which home server
//! each replica number refers to, and the layout maps replica numbers to parts.
//!
//! Removing a server renumbers some of the replicas that stay on this server. Thanks to this
//! indirection, they can keep their parts, and no data has to be copied.

use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Acquire, Release};

/// The maximum number of replicas that one segment holds.
const PARTS: usize = 5;
/// The number of bits that encode the position of one replica in the segment.
const PART_BITS: usize = 3;

/// Describes where in a segment each replica is stored, and for which cluster size. It is encoded
/// as a single word, so that it changes atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaLayout {
    /// How many servers have been removed from the cluster so far.
    pub removals: u16,
    /// The number of servers that form the address space. It must be below 65,536.
    pub n: u32,
    /// The current step in adding a server, or 0 if none is being added. It must be below 256.
    pub step: u32,
    /// For each replica number, the index of the equally sized part of the segment that stores it.
    pub parts: [u8; PARTS],
}

impl ReplicaLayout {
    /// The identity mapping that a new segment starts with: replica `i` is stored in part `i`.
    pub const FIRST_PARTS: [u8; PARTS] = [0, 1, 2, 3, 4];

    /// Decodes the header word. Returns `None` if the layout was never set, or if it doesn't assign
    /// a distinct part of the segment to each of the `replicas`.
    fn from_word(word: u64, replicas: u32) -> Option<ReplicaLayout> {
        let part = |replica: usize| {
            ((word >> (8 + PART_BITS * replica)) as u8 % (1 << PART_BITS)) ^ replica as u8
        };
        let parts: [u8; PARTS] = std::array::from_fn(part);
        let used = parts.get(..replicas as usize)?;
        let is_valid = (0..replicas as u8).all(|part| used.contains(&part));
        let removals = (word >> 48) as u16;
        let n = u32::from((word >> 32) as u16);
        let step = u32::from(word as u8);
        (n > 0 && is_valid).then_some(ReplicaLayout {
            removals,
            n,
            step,
            parts,
        })
    }

    fn to_word(self) -> u64 {
        let bits = |replica: usize| {
            u64::from(self.parts[replica] ^ replica as u8) << (8 + PART_BITS * replica)
        };
        let parts: u64 = (0..PARTS).map(bits).sum();
        (u64::from(self.removals) << 48) | (u64::from(self.n) << 32) | parts | u64::from(self.step)
    }
}

impl SegmentReader {
    /// Returns the index of the part of the segment that stores replica number `replica`, out of
    /// `replicas` in total. Returns `None` if there is no such replica.
    pub fn part_of_replica(&self, replica: u32, replicas: u32) -> Option<u64> {
        let layout = ReplicaLayout::from_word(self.header().replica_layout.load(Acquire), replicas);
        let parts = layout.map_or(ReplicaLayout::FIRST_PARTS, |layout| layout.parts);
        if replica >= replicas {
            return None;
        }
        parts.get(replica as usize).map(|part| u64::from(*part))
    }
}

impl Segment {
    /// Returns where the segment stores each of its `replicas`, or `None` if no valid layout has
    /// been set.
    pub fn replica_layout(&self, replicas: u32) -> Option<ReplicaLayout> {
        ReplicaLayout::from_word(self.header().replica_layout.load(Acquire), replicas)
    }

    /// Publishes a new replica layout. Call this only after the blocks have been prepared for it.
    pub fn set_replica_layout(&self, layout: ReplicaLayout) {
        // Release ensures that a thread which sees the new layout also sees the prepared blocks.
        self.header()
            .replica_layout
            .store(layout.to_word(), Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_word_has_the_documented_bits() {
        let first = ReplicaLayout {
            removals: 0,
            n: 3,
            step: 1,
            parts: ReplicaLayout::FIRST_PARTS,
        };
        let later = ReplicaLayout {
            removals: 2,
            n: 256,
            step: 0,
            parts: [0, 2, 1, 3, 4],
        };
        for (layout, word) in [(first, 0x3_0000_0001), (later, 0x2_0100_0000_d800)] {
            assert_eq!(
                (layout.to_word(), ReplicaLayout::from_word(word, 3)),
                (word, Some(layout))
            );
        }
        assert_eq!(ReplicaLayout::from_word(0, 3), None);
        assert_eq!(
            ReplicaLayout::from_word(0x3_0000_0100, 3),
            None,
            "two replicas in one part"
        );
    }
}
