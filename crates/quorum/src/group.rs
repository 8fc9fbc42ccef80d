//! Replicas of a block, and sets of them.

use crate::{Incarnation, mutant};

/// Maximum number of replicas.
pub const MAX_REPLICAS: u8 = 5;

/// Position of one replica among those of a block.
///
/// Invariant, asserted when a coordinator or a rebuild begins: `me < replicas <= MAX_REPLICAS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaGroup {
    /// Number of this replica, from 0. Replica 0 is on the home server.
    pub me: u8,
    /// Number of replicas.
    pub replicas: u8,
    /// Incarnation in its ballots.
    pub incarnation: Incarnation,
}

impl ReplicaGroup {
    /// Size of a majority.
    pub fn majority(self) -> u32 {
        u32::from(self.replicas) / 2 + 1
    }

    /// All other replicas.
    pub fn others(self) -> ReplicaSet {
        ReplicaSet(((1 << self.replicas) - 1) & !(1 << self.me))
    }

    /// Whether a number is that of another replica. Only their replies count.
    pub(crate) fn is_other(self, replica: u8) -> bool {
        replica < self.replicas && replica != self.me
    }

    pub(crate) fn assert_valid(self) {
        assert!(
            self.me < self.replicas && self.replicas <= MAX_REPLICAS,
            "{self:?} is no group of replicas"
        );
    }

    /// Asserts that the votes with which a phase ends are those of a majority with this replica.
    pub(crate) fn assert_majority(self, votes: Votes) {
        let is_majority = votes.from.len() >= self.majority() && votes.from.has(self.me);
        assert!(
            is_majority || mutant::is_any_active(),
            "{self:?} ends a phase with {votes:?}"
        );
    }

    /// Number of required replies. Suspicion does not change it.
    pub(crate) fn quorum_size(self, suspected: ReplicaSet) -> u32 {
        mutant!(ShrunkQuorum, {
            return (u32::from(self.replicas) - suspected.len()) / 2 + 1;
        });
        self.majority()
    }
}

/// Set of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaSet(u8);

impl ReplicaSet {
    /// The set of one replica.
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

    /// Number of replicas.
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The replicas that are not in `other`.
    pub fn without(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 & !other.0)
    }

    /// Union of both sets.
    pub fn union(self, other: ReplicaSet) -> ReplicaSet {
        ReplicaSet(self.0 | other.0)
    }

    /// The `n` replicas with the lowest numbers.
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

/// Replicas with the same reply. Each replica counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Votes {
    from: ReplicaSet,
    /// Equal to the size of the set, except under a mutant.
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
