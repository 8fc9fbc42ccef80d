//! Sets of a block's parts, with which a new owner fences off delayed operations on its own memory
//! without affecting the other allocations in the block.

use std::ops::{BitOr, BitOrAssign, Range};

/// A set of a block's parts, as a bitmap. Bit `i % 64` of word `i / 64` stands for part `i`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Parts(pub [u64; 4]);

impl Parts {
    /// The number of parts in a block.
    pub const COUNT: usize = 256;
    /// The empty set.
    pub const NONE: Parts = Parts([0; 4]);
    /// The whole block.
    pub const ALL: Parts = Parts([u64::MAX; 4]);

    /// Returns the set of the parts whose indexes are in `range`.
    pub fn of_range(range: Range<usize>) -> Parts {
        Parts(std::array::from_fn(|word| {
            let bits_from =
                |part: usize| u64::MAX.unbounded_shl(part.saturating_sub(64 * word) as u32);
            bits_from(range.start) & !bits_from(range.end)
        }))
    }

    /// Returns whether the two sets have a part in common.
    pub fn overlaps(self, other: Parts) -> bool {
        self.0.iter().zip(other.0).any(|(a, b)| a & b != 0)
    }
}

impl BitOr for Parts {
    type Output = Parts;

    fn bitor(self, other: Parts) -> Parts {
        Parts(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

impl BitOrAssign for Parts {
    fn bitor_assign(&mut self, other: Parts) {
        *self = *self | other;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_overlaps_exactly_its_own_parts() {
        for start in 0..=Parts::COUNT {
            for end in start..=Parts::COUNT {
                let set = Parts::of_range(start..end);
                for part in 0..Parts::COUNT {
                    let mut single = Parts::NONE;
                    single.0[part / 64] = 1 << (part % 64);
                    assert_eq!(set.overlaps(single), (start..end).contains(&part));
                }
            }
        }
    }
}
