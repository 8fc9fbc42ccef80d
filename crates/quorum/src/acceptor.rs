//! Acceptor: the part of a replica that votes.
//!
//! It promises to reject ballots below the highest one that it has seen, and stores the value with
//! the highest ballot that it has accepted. A replica that has lost either of them must not vote
//! ([`Replica::votes`]).

use crate::history::{Proposal, Recalled, Search, Steps};
use crate::register::Value;
use crate::{Ballot, OpId, mutant};

/// Result of an operation on the value of a replica.
type OutputOf<R> = <<R as Replica>::Value as Value>::Output;

/// One replica of a block. Changes must be stored before the reply is sent.
pub trait Replica {
    /// Value of the block.
    type Value: Value;

    /// Whether the replica may vote: its memory is complete. Otherwise it does not reply.
    fn votes(&self) -> bool;
    /// Lowest ballot that is not rejected.
    fn promised(&self) -> Ballot;
    /// Ballot of the accepted value.
    fn accepted(&self) -> Ballot;
    /// The accepted value.
    fn value(&self) -> Self::Value;
    /// The value for a write that replaces its contents. An implementation can omit the contents to
    /// save work.
    fn value_without_contents(&self) -> Self::Value {
        self.value()
    }
    /// Rejects lower ballots than `ballot` from now on.
    fn promise(&mut self, ballot: Ballot);
    /// Stores the result of a [`crate::Rebuild`]. From now on the replica votes.
    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: Self::Value);
    /// Stores a value, and rejects lower ballots than `promised` from now on.
    fn accept(&mut self, ballot: Ballot, promised: Ballot, value: &Self::Value);
    /// Records a proposal in the history, if the replica has one.
    fn witness(
        &mut self,
        _proposal: Proposal<impl ExactSizeIterator<Item = (OpId, OutputOf<Self>)>>,
    ) {
    }
    /// Runs a search through the history.
    fn search(&mut self, _search: Search<OutputOf<Self>>) -> Recalled<OutputOf<Self>> {
        Recalled::Unknown
    }
}

/// Request of a coordinator to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaRequest<V> {
    /// Returns the ballot of the accepted value.
    GetBallot,
    /// Paxos prepare: promises the ballot, and returns the accepted value.
    Prepare(Ballot),
    /// Paxos accept: stores the value, and promises the coordinator's next ballot.
    Accept(Ballot, V),
    /// Returns the complete state, for a replica that is rebuilt.
    GetState,
}

/// Reply of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaReply<V> {
    /// The ballot of its value.
    Ballot(Ballot),
    /// The ballot is promised. Has the accepted ballot and value.
    Promise(Ballot, V),
    /// The value is stored.
    Accepted,
    /// The promised ballot, and the accepted ballot and value.
    State(Ballot, Ballot, V),
    /// The request is rejected, because this higher ballot is promised.
    Nack(Ballot),
}

/// Handles a request. A replica that may not vote does not reply.
pub fn handle<R: Replica>(
    replica: &mut R,
    ask: ReplicaRequest<R::Value>,
) -> Option<ReplicaReply<R::Value>> {
    let votes = replica.votes();
    mutant!(AmnesiacVoter, votes = true);
    if !votes {
        return None;
    }
    Some(match ask {
        ReplicaRequest::GetBallot => ReplicaReply::Ballot(replica.accepted()),
        ReplicaRequest::Prepare(ballot) if ballot >= replica.promised() => {
            mutant!(PatchByAbd, {
                return Some(ReplicaReply::Promise(replica.accepted(), replica.value()));
            });
            replica.promise(ballot);
            ReplicaReply::Promise(replica.accepted(), replica.value())
        }
        ReplicaRequest::Accept(ballot, value) => {
            // A rejected value may become an ancestor of the chosen one.
            replica.witness(value.proposal(ballot));
            let store = |replica: &mut R, promised| {
                replica.accept(ballot, promised, &value);
                true
            };
            return accept(replica, ballot, store);
        }
        ReplicaRequest::GetState => {
            ReplicaReply::State(replica.promised(), replica.accepted(), replica.value())
        }
        ReplicaRequest::Prepare(_) => ReplicaReply::Nack(replica.promised()),
    })
}

/// Handles a [`ReplicaRequest::Accept`]. `hold` stores the value under the ballot, and promises the
/// ballot that it gets. There is no reply if it returns false, or if the ballot has no successor.
/// The caller records the proposal in the history, whatever the reply is.
pub fn accept<R: Replica>(
    replica: &mut R,
    ballot: Ballot,
    store: impl FnOnce(&mut R, Ballot) -> bool,
) -> Option<ReplicaReply<R::Value>> {
    let votes = replica.votes();
    mutant!(AmnesiacVoter, votes = true);
    if !votes {
        return None;
    }
    // This is a repetition, and the first reply may be lost. The replica has accepted the ballot,
    // whatever it has promised since.
    if ballot == replica.accepted() {
        return Some(ReplicaReply::Accepted);
    }
    if ballot >= replica.promised() {
        let promised = ballot.next(ballot.incarnation())?;
        let is_stored = store(replica, promised);
        return is_stored.then_some(ReplicaReply::Accepted);
    }
    mutant!(PatchByAbd, return Some(ReplicaReply::Accepted));
    Some(ReplicaReply::Nack(replica.promised()))
}

/// A replica in normal memory, for simulations and tests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InMemoryReplica<V: Value> {
    votes: bool,
    promised: Ballot,
    accepted: Ballot,
    value: V,
    history: Option<Steps<V::Output>>,
}

impl<V: Value> InMemoryReplica<V> {
    /// A block of a new cluster. All replicas begin with the same value.
    pub fn new(value: V) -> InMemoryReplica<V> {
        InMemoryReplica {
            votes: true,
            promised: Ballot::ZERO,
            accepted: Ballot::ZERO,
            value,
            history: None,
        }
    }

    /// A replica that has lost its memory. It does not vote.
    pub fn lost(value: V) -> InMemoryReplica<V> {
        InMemoryReplica {
            votes: false,
            ..InMemoryReplica::new(value)
        }
    }

    /// Begins an empty history without a bound, as a server does after a kill.
    pub fn begin_history(&mut self) {
        self.history = Some(Steps::default());
    }
}

impl<V: Value> Replica for InMemoryReplica<V> {
    type Value = V;

    fn votes(&self) -> bool {
        self.votes
    }

    fn promised(&self) -> Ballot {
        self.promised
    }

    fn accepted(&self) -> Ballot {
        self.accepted
    }

    fn value(&self) -> V {
        self.value.clone()
    }

    fn promise(&mut self, ballot: Ballot) {
        self.promised = ballot;
    }

    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: V) {
        self.votes = true;
        self.promised = promised;
        self.accepted = accepted;
        self.value = value;
    }

    fn accept(&mut self, ballot: Ballot, promised: Ballot, value: &V) {
        self.accepted = ballot;
        self.promised = promised;
        self.value = value.clone();
    }

    fn witness(&mut self, proposal: Proposal<impl ExactSizeIterator<Item = (OpId, V::Output)>>) {
        if let Some(steps) = &mut self.history {
            steps.push(0, proposal);
        }
    }

    fn search(&mut self, mut search: Search<V::Output>) -> Recalled<V::Output> {
        let found = self
            .history
            .as_ref()
            .and_then(|steps| search.resume(0, steps));
        found.unwrap_or(Recalled::Unknown)
    }
}
