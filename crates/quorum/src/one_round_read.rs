//! Reads without a coordinator, in which the client asks a majority of the replicas directly and
//! needs only one round trip.
//!
//! If the replicas disagree, the client must fall back to a coordinator, which writes the newest
//! value back.

use crate::{Ballot, mutant};

/// The version of a block, as reported by a replica that is allowed to vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaVersion {
    /// The replica's membership epoch, which increases whenever the set of replicas changes.
    pub epoch: u64,
    /// The ballot of the replica's accepted value.
    pub accepted: Ballot,
}

/// Whether `versions` prove that the value which these replicas hold is the latest chosen one. Each
/// version must come from a different replica, and must have been sent after the read began.
///
/// They do if all are equal and form a majority, because any majority that had accepted a newer
/// value would overlap with this one. The epochs must match too: after a replica has been replaced,
/// majorities of the old and the new set need not overlap.
pub fn is_chosen(replicas: u8, versions: impl IntoIterator<Item = ReplicaVersion>) -> bool {
    let mut versions = versions.into_iter();
    let Some(first) = versions.next() else {
        return false;
    };
    let mut count = 1;
    for version in versions {
        let agrees = version == first;
        mutant!(OneRoundRead, agrees = true);
        mutant!(ReadOverEpochs, agrees = version.accepted == first.accepted);
        if !agrees {
            return false;
        }
        count += 1;
    }
    count > u32::from(replicas) / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Incarnation;

    #[test]
    fn a_read_needs_equal_versions_of_a_majority() {
        let old = ReplicaVersion {
            epoch: 1,
            accepted: Ballot::ZERO,
        };
        let new = ReplicaVersion {
            epoch: 1,
            accepted: Ballot::ZERO.next(Incarnation(1)).unwrap(),
        };
        let later = ReplicaVersion { epoch: 2, ..new };
        assert!(is_chosen(3, [new, new]) && is_chosen(3, [old, old]) && is_chosen(5, [new; 3]));
        assert!(!is_chosen(3, [new]) && !is_chosen(5, [new, new]) && !is_chosen(3, []));
        assert!(!is_chosen(3, [new, old]) && !is_chosen(3, [later, new]));
    }
}
