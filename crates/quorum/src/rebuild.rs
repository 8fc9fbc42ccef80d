//! Rebuild of a replica that has lost its memory.
//!
//! The replica votes again only afterwards, in a new membership epoch. It asks so many others that
//! every majority with the old replica has another member among them. So it promises at least the
//! ballots that the old replica had promised, and has at least the values that the old one helped
//! to accept.

use crate::acceptor::{Replica, ReplicaReply};
use crate::group::{ReplicaGroup, Votes};
use crate::{Ballot, mutant};

/// States that other replicas have sent for one block.
///
/// Invariant, asserted before the replica votes: every majority has a member among the senders of
/// the states.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rebuild<V> {
    group: ReplicaGroup,
    replied: Votes,
    promised: Ballot,
    newest: Option<(Ballot, V)>,
    needs_all: bool,
}

impl<V> Rebuild<V> {
    /// Starts a rebuild. The caller sends [`crate::ReplicaRequest::GetState`] to all other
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

    /// Sets whether all other replicas must reply. That is necessary while replicas without memory
    /// reply too.
    pub fn set_needs_all(&mut self, needs_all: bool) {
        self.needs_all = needs_all;
    }

    /// Handles a reply of this membership epoch. Returns whether the replica is rebuilt.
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
