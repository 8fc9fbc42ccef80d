//! The replicated value of a block: its contents, plus the results of the most recent operations.
//!
//! Because the results are replicated along with the contents, any later coordinator can see which
//! operations were executed, and can answer a retry with the original result.
//!
//! We can only keep a few results, yet an operation must never be executed twice, no matter how
//! late a duplicate arrives. So operation numbers form a Lamport clock: each client continues from
//! the highest number that it has seen in a reply. All dropped results have numbers up to
//! [`Register::expired_up_to`], and operations with such numbers are looked up in the replica's
//! history ([`crate::Steps`]). If the history is inconclusive, we refuse the operation
//! ([`Applied::RetryExpired`]), and the reply tells the client the current clock.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::hash::Hash;

use crate::history::{OpStatus, Origin, Proposal, Search};
use crate::{Ballot, OpId, Parts, mutant};

/// The number of recent results that a block's value keeps for deduplicating retries.
pub const RESULTS: usize = 12;

/// The contents of a block, and the operations that can be applied to them.
pub trait Object: Clone + Debug + Eq + Hash {
    /// An operation on the contents.
    type Op: Clone + Debug + Eq + Hash;
    /// The result of an operation.
    type Output: Clone + Debug + Eq + Hash;
    /// The container for recent results: [`RecentResults`], or an optimized equivalent.
    type ResultWindow: Results<Self::Output>;
    /// The difference between two versions of the contents, such as the bytes that differ.
    type Diff: Clone + Debug + Eq + Hash;

    /// Whether `op` can be executed on these contents. A refused operation leaves no trace, and can
    /// be retried with the same ID.
    fn admits(&self, _op: &Self::Op) -> bool {
        true
    }
    /// Executes an operation. This must be deterministic.
    fn apply(&mut self, op: &Self::Op) -> Self::Output;
    /// Whether this operation fences off older ones: afterwards, lower-numbered operations on any
    /// of the same [`parts`](Object::parts) must not be executed. Retries of operations that were
    /// executed earlier still get their results.
    fn expires_older(_op: &Self::Op, _reply: &Self::Output) -> bool {
        false
    }
    /// Returns the parts of the block that `op` touches. The implementation defines how a block is
    /// divided into parts.
    fn parts(_op: &Self::Op) -> Parts {
        Parts::ALL
    }
    /// Whether `op` overwrites everything that [`crate::Replica::value_without_contents`] leaves
    /// out.
    fn replaces(_op: &Self::Op) -> bool {
        false
    }
    /// Whether `op` would have no effect on this block, although it normally
    /// [`replaces`](Object::replaces) the contents.
    fn ignores(&self, _op: &Self::Op) -> bool {
        false
    }
    /// Returns the diff that turns `parent` into these contents, or `None` if it is better to send
    /// them whole. After an operation that [`replaces`](Object::replaces) the contents, `parent`
    /// can come from [`crate::Replica::value_without_contents`].
    fn diff(&self, _parent: &Self) -> Option<Self::Diff> {
        None
    }
    /// Applies a diff to the contents from which it was computed. Implement this along with
    /// [`Object::diff`].
    fn patch(&mut self, _diff: &Self::Diff) {}
    /// Like [`Object::replaces`], for a diff.
    fn diff_replaces(_diff: &Self::Diff) -> bool {
        false
    }
}

/// The value that a replica stores. Implemented by [`Register`].
pub trait Value: Clone + Debug + Eq + Hash {
    /// The result of an operation.
    type Output: Clone + Debug + Eq + Hash;

    /// Returns what a replica's history records about this value when it is proposed under
    /// `ballot`.
    fn proposal(
        &self,
        ballot: Ballot,
    ) -> Proposal<impl ExactSizeIterator<Item = (OpId, Self::Output)>>;
}

/// The outcome of [`Register::apply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Applied<A> {
    /// The operation was executed, now or before, with this result.
    Done(A),
    /// The operation was not executed now. Either we cannot tell whether it was executed before, or
    /// a later operation has fenced it off ([`Object::expires_older`]).
    RetryExpired,
    /// The operation has never been executed, and [`Object::admits`] refuses it.
    Rejected,
}

/// A bounded queue of the most recent operations' results.
pub trait Results<A>: Clone + Debug + Default + Eq + Hash {
    /// The queue's capacity, which must not exceed [`RESULTS`].
    const MAX: usize = RESULTS;

    /// Returns all results, oldest first.
    fn iter(&self) -> impl ExactSizeIterator<Item = (OpId, A)>;
    /// Returns the result of an operation, if it is stored.
    fn find(&self, id: OpId) -> Option<A>;
    /// Appends a result. If the queue is full, drops the oldest result and returns its operation
    /// ID.
    fn keep(&mut self, id: OpId, reply: A) -> Option<OpId>;
}

/// A simple implementation of [`Results`]. Tests choose a small `MAX`, so that a few operations
/// fill it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RecentResults<A, const MAX: usize = RESULTS>(VecDeque<(OpId, A)>);

impl<A, const MAX: usize> Default for RecentResults<A, MAX> {
    fn default() -> RecentResults<A, MAX> {
        RecentResults(VecDeque::new())
    }
}

impl<A: Clone + Debug + Eq + Hash, const MAX: usize> Results<A> for RecentResults<A, MAX> {
    const MAX: usize = MAX;

    fn iter(&self) -> impl ExactSizeIterator<Item = (OpId, A)> {
        self.0.iter().cloned()
    }

    fn find(&self, id: OpId) -> Option<A> {
        self.0
            .iter()
            .rev()
            .find(|(of, _)| *of == id)
            .map(|(_, reply)| reply.clone())
    }

    fn keep(&mut self, id: OpId, reply: A) -> Option<OpId> {
        let dropped = if self.0.len() == MAX {
            self.0.pop_front()
        } else {
            None
        };
        self.0.push_back((id, reply));
        dropped.map(|(id, _)| id)
    }
}

/// The replicated value of a block: its contents, and the state needed to deduplicate retries.
///
/// Invariants:
/// - `results` holds the results of the most recent operations, in order and without duplicates.
/// - No result of an operation numbered above `expired_up_to` has been dropped.
/// - No operation numbered above `clock` has been executed.
/// - Every executed operation is either among the last `origin.added` results, or included in the
///   value with ballot `origin.parent`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Register<O: Object> {
    object: O,
    clock: u64,
    expired_up_to: u64,
    results: O::ResultWindow,
    origin: Origin,
}

/// The difference between a proposed value and its parent, the value from which it was computed.
/// A replica that stores the parent can reconstruct the proposed value from it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Change<O: Object> {
    /// Names the parent by its ballot.
    pub origin: Origin,
    /// What has changed in the block's contents.
    pub diff: O::Diff,
    /// The results that the new value adds to those of its parent.
    pub results: O::ResultWindow,
    /// The new value's [`Register::expired_up_to`].
    pub expired_up_to: u64,
    /// An upper bound on the numbers of all operations that are not in `results`. With it, even a
    /// replica that lacks the parent can record the proposal in its history.
    pub floor: u64,
}

impl<O: Object> Change<O> {
    /// Returns what a replica's history records about the new value, like [`Value::proposal`].
    pub(crate) fn proposal(
        &self,
        ballot: Ballot,
    ) -> Proposal<impl ExactSizeIterator<Item = (OpId, O::Output)>> {
        Proposal {
            ballot,
            origin: self.origin,
            expired_up_to: self.floor,
            results: self.results.iter(),
        }
    }
}

impl<O: Object> Value for Register<O> {
    type Output = O::Output;

    fn proposal(
        &self,
        ballot: Ballot,
    ) -> Proposal<impl ExactSizeIterator<Item = (OpId, O::Output)>> {
        Proposal {
            ballot,
            origin: self.origin,
            expired_up_to: self.expired_up_to,
            results: self.results.iter(),
        }
    }
}

impl<O: Object> Register<O> {
    /// Creates the value of a block that has never been written.
    pub fn new(object: O) -> Register<O> {
        Register::from_parts(object, 0, 0, O::ResultWindow::default())
    }

    /// Returns the block's contents.
    pub fn object(&self) -> &O {
        &self.object
    }

    /// Returns the Lamport clock, which is the highest number of any executed operation.
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns the highest number of any operation whose result was dropped, or that fenced off
    /// older operations ([`Object::expires_older`]). Operations up to this number might not be safe
    /// to execute.
    pub fn expired_up_to(&self) -> u64 {
        self.expired_up_to
    }

    /// Returns the results of the most recent operations.
    pub fn results(&self) -> &O::ResultWindow {
        &self.results
    }

    /// Reassembles a stored value from its fields, without a link to a parent value.
    pub fn from_parts(
        object: O,
        clock: u64,
        expired_up_to: u64,
        results: O::ResultWindow,
    ) -> Register<O> {
        Register {
            object,
            clock,
            expired_up_to,
            results,
            origin: Origin::NONE,
        }
    }

    /// Returns the link to the value from which this one was computed.
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Replaces the link to the value from which this one was computed.
    pub fn with_origin(self, origin: Origin) -> Register<O> {
        Register { origin, ..self }
    }

    /// Returns how this value differs from its parent, whose contents are `parent`. Returns `None`
    /// if it is better to send the whole value.
    pub(crate) fn change_from(&self, parent: &O) -> Option<Change<O>> {
        let diff = self.object.diff(parent)?;
        let new = self.proposal(Ballot::ZERO).with_new_results();
        let mut results = O::ResultWindow::default();
        for (id, reply) in new.results {
            results.keep(id, reply);
        }
        Some(Change {
            origin: self.origin,
            diff,
            results,
            expired_up_to: self.expired_up_to,
            floor: new.expired_up_to,
        })
    }

    /// Turns the parent of a change into the value that the change describes.
    pub(crate) fn apply_change(&mut self, change: &Change<O>) {
        self.object.patch(&change.diff);
        self.origin = change.origin;
        self.expired_up_to = change.expired_up_to;
        mutant!(ChangeWithoutResults, return);
        for (id, reply) in change.results.iter() {
            self.clock = self.clock.max(id.number);
            self.results.keep(id, reply);
        }
    }

    /// Whether we can tell, without consulting the history, that operation `id` has not been
    /// executed.
    pub(crate) fn is_new(&self, id: OpId) -> bool {
        id.number > self.expired_up_to && self.results.find(id).is_none()
    }

    /// Determines whether this value already includes operation `id`. We call `parts`, which
    /// returns the operation's [`Object::parts`], and `history` only if the operation is so old
    /// that its result might have been dropped.
    pub fn recall(
        &self,
        id: OpId,
        parts: impl FnOnce() -> Parts,
        history: impl FnOnce(Search<O::Output>) -> OpStatus<O::Output>,
    ) -> OpStatus<O::Output> {
        if let Some(reply) = self.results.find(id) {
            return OpStatus::Done(reply);
        }
        mutant!(ShortMemory, return OpStatus::New);
        if id.number > self.expired_up_to {
            return OpStatus::New;
        }
        if self.origin.parent == Ballot::ZERO {
            return OpStatus::Unknown;
        }
        history(Search::new(id, parts(), self.origin))
    }

    /// Executes an operation, unless it might already have been executed. A retry gets the original
    /// result if this value still stores it.
    pub fn apply(&mut self, id: OpId, op: &O::Op) -> Applied<O::Output> {
        self.apply_with_history(id, op, |_| OpStatus::Unknown)
    }

    /// Like [`Register::apply`], but consults `history` for old operations, as [`Register::recall`]
    /// does.
    pub(crate) fn apply_with_history(
        &mut self,
        id: OpId,
        op: &O::Op,
        history: impl FnOnce(Search<O::Output>) -> OpStatus<O::Output>,
    ) -> Applied<O::Output> {
        let status = self.recall(id, || O::parts(op), history);
        mutant!(NoOpId, status = OpStatus::New);
        match status {
            OpStatus::Done(reply) => return Applied::Done(reply),
            OpStatus::Unknown => return Applied::RetryExpired,
            OpStatus::New => {}
        }
        let is_admitted = self.object.admits(op);
        mutant!(AdmitAll, is_admitted = true);
        if !is_admitted {
            return Applied::Rejected;
        }
        let reply = self.object.apply(op);
        self.clock = self.clock.max(id.number);
        self.origin.added = self.origin.added.saturating_add(1).min(RESULTS as u8);
        if let Some(dropped) = self.results.keep(id, reply.clone()) {
            self.expired_up_to = self.expired_up_to.max(dropped.number);
        }
        if O::expires_older(op, &reply) {
            self.expired_up_to = self.expired_up_to.max(id.number);
            self.origin.expired_parts |= O::parts(op);
        }
        Applied::Done(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    struct Sum(u64);

    impl Object for Sum {
        type Op = u64;
        type Output = u64;
        type ResultWindow = RecentResults<u64>;
        type Diff = ();

        fn apply(&mut self, delta: &u64) -> u64 {
            self.0 += delta;
            self.0 - delta
        }
    }

    fn id(number: u64) -> OpId {
        OpId { session: 1, number }
    }

    #[test]
    fn a_repeated_operation_gets_its_first_result() {
        let mut register = Register::new(Sum(10));
        assert_eq!(register.apply(id(1), &5), Applied::Done(10));
        assert_eq!(register.apply(id(2), &5), Applied::Done(15));
        assert_eq!(register.apply(id(1), &5), Applied::Done(10));
        assert_eq!((register.object().0, register.clock()), (20, 2));
    }

    #[test]
    fn an_expired_operation_is_rejected() {
        let mut register = Register::new(Sum(0));
        for number in 1..=RESULTS as u64 + 1 {
            register.apply(id(number), &1);
        }
        let before = register.clone();
        assert_eq!(
            register.apply(id(1), &1),
            Applied::RetryExpired,
            "it was done, and dropped"
        );
        assert_eq!(
            register.apply(
                OpId {
                    session: 2,
                    number: 1
                },
                &1
            ),
            Applied::RetryExpired,
            "it might have been"
        );
        assert_eq!(register, before);
        let next = OpId {
            session: 2,
            number: register.expired_up_to() + 1,
        };
        assert_eq!(
            register.apply(next, &1),
            Applied::Done(RESULTS as u64 + 1),
            "nothing with its number was dropped"
        );
    }
}
