//! Paxos ballots.
//!
//! A ballot combines a 48-bit round number with the 16-bit [`Incarnation`] of the proposing server,
//! which makes it unique. It fits into the eight bytes that the block table reserves for it. At a
//! million writes per second to one block, the round numbers last for nine years.

use std::fmt;

/// Identifies one lifetime of a server's memory, from creation to loss. A server that loses its
/// memory gets a new incarnation, and a cluster never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u16);

/// A Paxos ballot, ordered by round number and then by the proposer's incarnation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot(u64);

const INCARNATION_BITS: u32 = u16::BITS;
/// How far a ballot's round number can plausibly be ahead of ours. Falling this far behind would
/// take 17 trillion writes to one block.
const MAX_RISE: u64 = 1 << 44;

impl Ballot {
    /// The ballot of a block that has never been written.
    pub const ZERO: Ballot = Ballot(0);

    /// Returns the lowest ballot above this one that belongs to `by`. Returns `None` on overflow,
    /// which only forged messages or corrupt memory can cause.
    pub fn next(self, by: Incarnation) -> Option<Ballot> {
        let number = self.number() + u64::from(by.0 <= self.incarnation().0);
        let bits = number.checked_mul(1 << INCARNATION_BITS)?;
        Some(Ballot(bits | u64::from(by.0)))
    }

    /// Whether a correct peer could send this ballot to a replica that has promised `promised`. We
    /// must reject huge ballots, because one near the maximum would leave the block read-only
    /// forever.
    pub fn is_plausible(self, promised: impl FnOnce() -> Ballot) -> bool {
        self.number() <= MAX_RISE || self.number() <= promised().number().saturating_add(MAX_RISE)
    }

    /// Returns the round number.
    pub fn number(self) -> u64 {
        self.0 >> INCARNATION_BITS
    }

    /// Returns the incarnation of the server that proposed this ballot.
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
