//! Ballots of Paxos.
//!
//! A ballot has a number and the incarnation of its coordinator, so it is unique. It fits into the
//! eight bytes that the block table has for it. The number has 48 bits: enough for nine years at a
//! million writes per second to one block.

use std::fmt;

/// Number of a server's memory, from creation to loss. It is never reused in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u16);

/// Ballot of a proposal. A higher one wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot(u64);

const INCARNATION_BITS: u32 = u16::BITS;
/// Maximum difference between the numbers of two replicas: 17 trillion writes of one block, which
/// take years.
const MAX_RISE: u64 = 1 << 44;

impl Ballot {
    /// Ballot of a block that was never written.
    pub const ZERO: Ballot = Ballot(0);

    /// Lowest ballot of `by` that is higher than this one. `None` at the end of the numbers, which
    /// only forged messages or a damaged segment reach.
    pub fn next(self, by: Incarnation) -> Option<Ballot> {
        let number = self.number() + u64::from(by.0 <= self.incarnation().0);
        let bits = number.checked_mul(1 << INCARNATION_BITS)?;
        Some(Ballot(bits | u64::from(by.0)))
    }

    /// Whether a correct replica can send this ballot to one that has promised `promised`. A ballot
    /// near the highest number would make the block read-only for ever.
    pub fn is_plausible(self, promised: impl FnOnce() -> Ballot) -> bool {
        self.number() <= MAX_RISE || self.number() <= promised().number().saturating_add(MAX_RISE)
    }

    /// The number without the incarnation.
    pub fn number(self) -> u64 {
        self.0 >> INCARNATION_BITS
    }

    /// Incarnation of the coordinator.
    pub fn incarnation(self) -> Incarnation {
        Incarnation(self.0 as u16)
    }

    /// Encodes the ballot.
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Decodes a ballot.
    pub fn from_bits(bits: u64) -> Ballot {
        Ballot(bits)
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.number(), self.incarnation().0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_ballot_is_the_lowest_higher_one() {
        let low = Incarnation(3);
        let high = Incarnation(7);
        let next = |ballot: Ballot, by| ballot.next(by).unwrap();
        let first = next(Ballot::ZERO, low);
        let second = next(first, high);
        assert_eq!((first.number(), first.incarnation()), (0, low));
        assert_eq!(
            second.number(),
            0,
            "a greater incarnation needs no greater number"
        );
        assert_eq!(next(first, low).number(), 1);
        assert_eq!(next(second, low).number(), 1);
        assert!(first < second && second < next(second, low));
        assert_eq!(Ballot::from_bits(first.to_bits()), first);
        assert_eq!(Ballot(u64::MAX).next(high), None);
    }

    #[test]
    fn a_ballot_near_the_end_is_implausible() {
        let ballot = |number: u64| Ballot(number << INCARNATION_BITS);
        for (number, promised, expected) in [
            (MAX_RISE, 0, true),
            (MAX_RISE + 1, 0, false),
            (MAX_RISE + 1, 1, true),
            ((1 << 48) - 1, 1 << 30, false),
        ] {
            assert_eq!(
                ballot(number).is_plausible(|| ballot(promised)),
                expected,
                "{number} after {promised}"
            );
        }
    }
}
