//! The Paxos acceptor, which is the voting side of a replica.
//!
//! An acceptor promises to reject ballots below the highest one that it has seen, and stores the
//! value with the highest ballot that it has accepted. A replica that has lost this state could
//! break its promises, so it must not vote ([`Replica::votes`]).

use crate::history::{OpStatus, Proposal, Search, Steps};
use crate::register::{Change, Object, Register, Value};
use crate::{Ballot, OpId, Parts, mutant};

/// The result type of operations on the value that replica `R` stores.
type OutputOf<R> = <<R as Replica>::Value as Value>::Output;

/// The storage for one replica of a block. Every change must be stored before the reply to it is
/// sent.
pub trait Replica {
    /// The replicated value.
    type Value: Value;

    /// Whether this replica is allowed to vote. After losing its memory, it answers no requests
    /// until it has been rebuilt.
    fn votes(&self) -> bool;
    /// Returns the promised ballot. All lower ballots are rejected.
    fn promised(&self) -> Ballot;
    /// Returns the ballot of the accepted value.
    fn accepted(&self) -> Ballot;
    /// Whether the replica stores the value with this ballot, so that a change can build on it.
    fn has_value(&self, ballot: Ballot) -> bool {
        self.accepted() == ballot
    }
    /// Returns the accepted value.
    fn value(&self) -> Self::Value;
    /// Returns the accepted value for a write that will overwrite the block's contents.
    /// Implementations can leave the contents out to save a copy.
    fn value_without_contents(&self) -> Self::Value {
        self.value()
    }
    /// Promises to reject all ballots below `ballot`.
    fn promise(&mut self, ballot: Ballot);
    /// Stores the state that a [`crate::Rebuild`] has collected from the other replicas. The
    /// replica can vote from then on.
    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: Self::Value);
    /// Accepts `value` under `ballot`, and promises to reject all ballots below `promised`.
    fn accept(&mut self, ballot: Ballot, promised: Ballot, value: &Self::Value);
    /// Records a proposed value in the replica's history, which is used to deduplicate late
    /// retries. The default keeps no history.
    fn witness(
        &mut self,
        _proposal: Proposal<impl ExactSizeIterator<Item = (OpId, OutputOf<Self>)>>,
    ) {
    }
    /// Searches the replica's history for the result of an earlier operation.
    fn search(&mut self, _search: Search<OutputOf<Self>>) -> OpStatus<OutputOf<Self>> {
        OpStatus::Unknown
    }
}

/// A request from a coordinator to a replica. `V` is a value, and `C` a [`Change`] to one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaRequest<V, C> {
    /// Asks for the ballot of the accepted value.
    GetBallot,
    /// Paxos phase 1: asks the replica to promise the first ballot. The coordinator already has the
    /// value with the second ballot, so the replica returns its own only if that is newer.
    Prepare(Ballot, Ballot),
    /// Paxos phase 2: asks the replica to accept this value. The replica also promises the
    /// coordinator's next ballot.
    Accept(Ballot, V),
    /// Like `Accept`, but carries only the value's difference from its parent.
    AcceptChange(Ballot, C),
    /// Asks for the replica's complete state, to rebuild another replica.
    GetState,
}

/// A replica's reply to a [`ReplicaRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaReply<V> {
    /// The ballot of the accepted value.
    Ballot(Ballot),
    /// The replica has promised the requested ballot. Carries the ballot and value that it last
    /// accepted.
    Promise(Ballot, V),
    /// The replica has promised the requested ballot, and has no newer value than the coordinator.
    Promised,
    /// The replica has accepted the value.
    Accepted,
    /// The replica would accept the value, but does not have the parent on which the change builds.
    /// It needs the whole value.
    MissingParent,
    /// The replica's promised ballot, accepted ballot and accepted value.
    State(Ballot, Ballot, V),
    /// The request is rejected, because the replica has promised this higher ballot.
    Nack(Ballot),
}

/// Handles a request at `replica`. Returns `None` if there is nothing to send back, as when the
/// replica is not allowed to vote.
pub fn handle<O: Object, R: Replica<Value = Register<O>>>(
    replica: &mut R,
    ask: ReplicaRequest<Register<O>, Change<O>>,
) -> Option<ReplicaReply<R::Value>> {
    let votes = replica.votes();
    mutant!(AmnesiacVoter, votes = true);
    if !votes {
        return None;
    }
    Some(match ask {
        ReplicaRequest::GetBallot => ReplicaReply::Ballot(replica.accepted()),
        ReplicaRequest::Prepare(ballot, known) if ballot >= replica.promised() => {
            let accepted = replica.accepted();
            let is_newer = accepted > known;
            mutant!(
                OmitNewerValue,
                is_newer = accepted.number() > known.number()
            );
            let reply = if is_newer {
                ReplicaReply::Promise(accepted, replica.value())
            } else {
                ReplicaReply::Promised
            };
            mutant!(PatchByAbd, return Some(reply));
            replica.promise(ballot);
            reply
        }
        ReplicaRequest::Accept(ballot, value) => {
            // Record the proposal even if we reject it. Other replicas might accept it, and later
            // values could then build on it.
            record(replica, value.proposal(ballot));
            let store = |replica: &mut R, promised| {
                replica.accept(ballot, promised, &value);
                true
            };
            return accept(replica, ballot, store);
        }
        ReplicaRequest::AcceptChange(ballot, change) => {
            return accept_change(replica, ballot, &change);
        }
        ReplicaRequest::GetState => {
            ReplicaReply::State(replica.promised(), replica.accepted(), replica.value())
        }
        ReplicaRequest::Prepare(..) => ReplicaReply::Nack(replica.promised()),
    })
}

/// Handles a [`ReplicaRequest::AcceptChange`]. A ballot only ever has one value, so applying the
/// change to the value with the parent's ballot yields exactly the value that was proposed.
fn accept_change<O: Object, R: Replica<Value = Register<O>>>(
    replica: &mut R,
    ballot: Ballot,
    change: &Change<O>,
) -> Option<ReplicaReply<Register<O>>> {
    record(replica, change.proposal(ballot));
    let mut is_parent_missing = false;
    let reply = accept(replica, ballot, |replica, promised| {
        let has_parent = replica.has_value(change.origin.parent);
        mutant!(AnyParent, has_parent = true);
        if !has_parent {
            is_parent_missing = true;
            return false;
        }
        let mut value = if O::diff_replaces(&change.diff) {
            replica.value_without_contents()
        } else {
            replica.value()
        };
        value.apply_change(change);
        replica.accept(ballot, promised, &value);
        true
    });
    if is_parent_missing {
        return Some(ReplicaReply::MissingParent);
    }
    reply
}

/// Records a proposal in the replica's history. Call this before the replica accepts the value.
#[inline]
pub fn record<R: Replica>(
    replica: &mut R,
    proposal: Proposal<impl ExactSizeIterator<Item = (OpId, OutputOf<R>)>>,
) {
    // An operation that fences off older ones raises `expired_up_to`, so a search for an older
    // operation on another part of the block has to continue at the parent value. If the block was
    // idle, our history might have dropped the parent's step long ago, so we record it again.
    let parent = proposal.origin.parent;
    let expired_parts = proposal.origin.expired_parts;
    let spares_parts = expired_parts != Parts::NONE && expired_parts != Parts::ALL;
    if spares_parts && parent > Ballot::ZERO && parent == replica.accepted() {
        let parent_value = replica.value_without_contents();
        replica.witness(parent_value.proposal(parent).with_all_results());
    }
    replica.witness(proposal);
}

/// Handles a [`ReplicaRequest::Accept`], letting the caller store the value.
///
/// `store` must accept the value under `ballot`, and promise the ballot passed to it. There is no
/// reply if `store` returns false, or if ballot numbers are exhausted. Whatever the reply, the
/// caller must first [`record`] the proposal.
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
    // This is a retransmission, so our first reply might have been lost. We did accept this ballot,
    // and say so even if we have since promised a higher one.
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

/// A replica on the heap, for simulations and tests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InMemoryReplica<V: Value> {
    votes: bool,
    promised: Ballot,
    accepted: Ballot,
    value: V,
    history: Option<Steps<V::Output>>,
}

impl<V: Value> InMemoryReplica<V> {
    /// Creates a replica for a new cluster. All replicas must start with the same value.
    pub fn new(value: V) -> InMemoryReplica<V> {
        InMemoryReplica {
            votes: true,
            promised: Ballot::ZERO,
            accepted: Ballot::ZERO,
            value,
            history: None,
        }
    }

    /// Creates a replica that has lost its memory, and so does not vote.
    pub fn lost(value: V) -> InMemoryReplica<V> {
        InMemoryReplica {
            votes: false,
            ..InMemoryReplica::new(value)
        }
    }

    /// Starts recording proposals in a new, unbounded history. Any old history is lost, as it is
    /// when a server is killed.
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

    fn search(&mut self, mut search: Search<V::Output>) -> OpStatus<V::Output> {
        let found = self
            .history
            .as_ref()
            .and_then(|steps| search.resume(0, steps));
        found.unwrap_or(OpStatus::Unknown)
    }
}
