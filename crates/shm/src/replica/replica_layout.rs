//! The layout of replicas in a segment: which blocks of which home server are where.
//!
//! A segment has one *part* of k bytes for each replica. The size of the cluster determines the
//! home server of each replica number, and the layout names the part for that number. A removal
//! changes the numbers of replicas that stay on a server. So they keep their parts, and no byte is
//! copied.

use crate::reader::SegmentReader;
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Acquire, Release};

/// Maximum number of parts.
const PARTS: usize = 5;
/// Bits of the number of a part.
const PART_BITS: usize = 3;

/// The layout of replicas in a segment. It is one word, so it changes at one instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaLayout {
    /// Number of servers that the cluster has removed so far.
    pub removals: u16,
    /// Number of servers in the address space, below 65,536.
    pub n: u32,
    /// Step of adding another server, below 256.
    pub step: u32,
    /// Part of the segment for each replica number.
    pub parts: [u8; PARTS],
}

impl ReplicaLayout {
    /// The parts of a new segment: each replica has the part of its number.
    pub const FIRST_PARTS: [u8; PARTS] = [0, 1, 2, 3, 4];

    /// Returns `None` if the layout was never set, and unless it gives each of `replicas` replicas
    /// a part of its own.
    fn of_word(word: u64, replicas: u32) -> Option<ReplicaLayout> {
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
    /// Part of the segment that has replica number `replica` of `replicas`. `None` if there is no
    /// such replica.
    pub fn part_of_replica(&self, replica: u32, replicas: u32) -> Option<u64> {
        let layout = ReplicaLayout::of_word(self.header().replica_layout.load(Acquire), replicas);
        let parts = layout.map_or(ReplicaLayout::FIRST_PARTS, |layout| layout.parts);
        if replica >= replicas {
            return None;
        }
        parts.get(replica as usize).map(|part| u64::from(*part))
    }
}

impl Segment {
    /// Layout of this number of replicas, `None` if it was never set.
    pub fn arrangement(&self, replicas: u32) -> Option<ReplicaLayout> {
        ReplicaLayout::of_word(self.header().replica_layout.load(Acquire), replicas)
    }

    /// Sets the layout of the replicas, after the blocks have been prepared for it.
    pub fn set_arrangement(&self, layout: ReplicaLayout) {
        // Release: a thread that sees the new layout also sees the prepared blocks.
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
                (layout.to_word(), ReplicaLayout::of_word(word, 3)),
                (word, Some(layout))
            );
        }
        assert_eq!(ReplicaLayout::of_word(0, 3), None);
        assert_eq!(
            ReplicaLayout::of_word(0x3_0000_0100, 3),
            None,
            "two replicas in one part"
        );
    }
}
