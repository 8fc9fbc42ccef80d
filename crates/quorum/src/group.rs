//! A block's replica group, sets of replicas, and vote counting.

use crate::{Incarnation, mutant};

/// The maximum number of replicas per block.
pub const MAX_REPLICAS: u8 = 5;

/// A block's group of replicas, from the point of view of one member.
///
/// Coordinators and rebuilds assert that `me < replicas <= MAX_REPLICAS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaGroup {
    /// This replica's index in the group. Replica 0 is on the block's home server, whose address
    /// range contains the block.
    pub me: u8,
    /// The number of replicas in the group.
    pub replicas: u8,
    /// The incarnation that makes this replica's ballots unique.
    pub incarnation: Incarnation,
}

impl ReplicaGroup {
    /// Returns the size of a majority.
    pub fn majority(self) -> u32 {
        u32::from(self.replicas) / 2 + 1
    }

    /// Returns all replicas except this one.
    pub fn others(self) -> ReplicaSet {
        ReplicaSet(((1 << self.replicas) - 1) & !(1 << self.me))
    }

    /// Whether `replica` is a valid index other than our own. Replies from any other index are
    /// ignored.
    pub(crate) fn is_other(self, replica: u8) -> bool {
        replica < self.replicas && replica != self.me
    }

    pub(crate) fn assert_valid(self) {
        assert!(
            self.me < self.replicas && self.replicas <= MAX_REPLICAS,
            "{self:?} is no group of replicas"
        );
    }

    /// Asserts that `votes` come from a majority that includes this replica.
    pub(crate) fn assert_majority(self, votes: Votes) {
        let is_majority = votes.from.len() >= self.majority() && votes.from.has(self.me);
        assert!(
            is_majority || mutant::is_any_active(),
            "{self:?} ends a phase with {votes:?}"
        );
    }

    /// Returns the number of votes that a phase needs. This is always a majority of all replicas;
    /// only a test mutant looks at `suspected`.
    pub(crate) fn quorum_size(self, suspected: ReplicaSet) -> u32 {
        mutant!(ShrunkQuorum, {
            return (u32::from(self.replicas) - suspected.len()) / 2 + 1;
        });
        self.majority()
    }
}

/// A set of replica indices, stored as a bitmask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaSet(u8);

impl ReplicaSet {
    /// Returns the set that contains only `replica`.
    pub fn of(replica: u8) -> ReplicaSet {
        ReplicaSet(1 << replica)
    }

    /// Whether the set contains a replica.
    pub fn has(self, replica: u8) -> bool {
        (self.0 >> replica) & 1 == 1
    }

    /// Adds a replica.
    pub fn add(&mut self, replica: u8) {
        self.0 |= 1 << replica;
    }

    /// Removes a replica.
    pub fn remove(&mut self, replica: u8) {
        self.0 &= !(1 << replica);
    }

    /// Returns the number of replicas in the set.
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the replicas of this set that are not in `other`.
    pub fn without(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 & !other.0)
    }

    /// Returns the union of both sets.
    pub fn union(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 | other.0)
    }

    /// Returns the `n` replicas with the lowest indices.
    pub fn first(self, n: u32) -> ReplicaSet {
        let mut left = self;
        while left.len() > n {
            left.0 &= !(1 << left.0.ilog2());
        }
        left
    }

    /// Iterates over the replicas.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..u8::BITS as u8).filter(move |replica| self.has(*replica))
    }
}

/// The replicas that have given the same reply. Duplicate replies count once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Votes {
    from: ReplicaSet,
    /// Equals `from.len()`, except when the `CountTwice` test mutant counts duplicates.
    count: u32,
}

impl Votes {
    pub(crate) fn of(replica: u8) -> Votes {
        Votes {
            from: ReplicaSet::of(replica),
            count: 1,
        }
    }

    pub(crate) fn add(&mut self, replica: u8) {
        let is_new = !self.from.has(replica);
        mutant!(CountTwice, is_new = true);
        if is_new {
            self.from.add(replica);
            self.count += 1;
        }
    }

    pub(crate) fn count(self) -> u32 {
        self.count
    }

    pub(crate) fn from(self) -> ReplicaSet {
        self.from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majorities() {
        for (replicas, majority) in [(1, 1), (3, 2), (5, 3)] {
            let group = ReplicaGroup {
                me: 0,
                replicas,
                incarnation: Incarnation(1),
            };
            assert_eq!(group.majority(), majority);
            assert_eq!(group.others().len(), u32::from(replicas) - 1);
        }
    }

    #[test]
    fn a_repeated_reply_counts_once() {
        let mut votes = Votes::of(2);
        votes.add(0);
        votes.add(2);
        votes.add(0);
        assert_eq!(
            (votes.count(), votes.from().iter().collect::<Vec<_>>()),
            (2, vec![0, 2])
        );
        assert_eq!(votes.from().first(1), ReplicaSet::of(0));
    }
}
