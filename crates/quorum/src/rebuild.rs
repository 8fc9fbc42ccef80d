//! Rebuilds a replica that has lost its memory, so that it can vote again.
//!
//! The rebuild happens in a new membership epoch, which invalidates any votes still in flight from
//! the lost memory. We collect the state of enough peers to overlap with every majority that the
//! old replica was part of. So if a promise or a value reached a majority with the old replica's
//! vote, the rebuilt replica keeps that promise, and stores that value or a newer one.

use crate::acceptor::{Replica, ReplicaReply};
use crate::group::{ReplicaGroup, Votes};
use crate::{Ballot, mutant};

/// Collects the other replicas' states for one block, to rebuild the local replica.
///
/// Before letting the replica vote, we assert that the peers that replied overlap with every
/// majority.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rebuild<V> {
    group: ReplicaGroup,
    replied: Votes,
    promised: Ballot,
    newest: Option<(Ballot, V)>,
    needs_all: bool,
}

impl<V> Rebuild<V> {
    /// Starts a rebuild. The caller must send [`crate::ReplicaRequest::GetState`] to all other
    /// replicas.
    pub fn new(group: ReplicaGroup) -> Rebuild<V> {
        group.assert_valid();
        Rebuild {
            group,
            replied: Votes::default(),
            promised: Ballot::ZERO,
            newest: None,
            needs_all: false,
        }
    }

    /// Sets whether to wait for all other replicas. This is necessary if replicas that have lost
    /// their own memory reply as well, because their replies prove nothing.
    pub fn set_needs_all(&mut self, needs_all: bool) {
        self.needs_all = needs_all;
    }

    /// Handles a peer's reply, which must be from the current membership epoch. Returns whether the
    /// local replica is now rebuilt.
    pub fn on_reply(
        &mut self,
        local: &mut impl Replica<Value = V>,
        from: u8,
        reply: ReplicaReply<V>,
    ) -> bool {
        let ReplicaReply::State(promised, accepted, value) = reply else {
            return local.votes();
        };
        if !self.group.is_other(from) {
            return local.votes();
        }
        self.replied.add(from);
        self.promised = self.promised.max(promised);
        if self
            .newest
            .as_ref()
            .is_none_or(|(ballot, _)| accepted > *ballot)
        {
            self.newest = Some((accepted, value));
        }
        let replicas = u32::from(self.group.replicas);
        let enough = if self.needs_all {
            replicas - 1
        } else {
            replicas - self.group.majority() + 1
        };
        mutant!(FillFromOne, enough = 1);
        if !local.votes()
            && self.replied.count() >= enough
            && let Some((accepted, value)) = self.newest.take()
        {
            self.assert_meets_every_majority();
            local.fill(self.promised, accepted, value);
        }
        local.votes()
    }

    fn assert_meets_every_majority(&self) {
        let group = self.group;
        let senders = self.replied.from();
        let unheard = u32::from(group.replicas) - senders.len();
        assert!(
            unheard < group.majority() || mutant::is_any_active(),
            "{group:?} is rebuilt from {senders:?}"
        );
    }
}
