//! Reads without a coordinator: the client asks a majority of the replicas itself, in one round
//! trip.
//!
//! If the replicas differ, the client must read through a coordinator, which writes the newest
//! value back.

use crate::{Ballot, mutant};

/// Version of a block at a replica that may vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaVersion {
    /// Membership epoch of the replica.
    pub epoch: u64,
    /// Ballot of the accepted value.
    pub accepted: Ballot,
}

/// Whether these versions prove that the value is final. Each one comes from another replica, and
/// was sent after the read began.
///
/// They do if a majority has the same ballot. A majority that has accepted a newer value would have
/// a member among these replicas. All replies must be of one membership epoch, because later
/// another server may have replaced a replica.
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
