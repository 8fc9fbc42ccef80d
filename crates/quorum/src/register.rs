//! Value of a block: its contents, and the results of the last operations.
//!
//! The results are part of the replicated value. So each later coordinator knows which operations
//! were executed, and a repeated operation gets its first result.
//!
//! Only the last results are stored. An operation whose result may have been dropped must not be
//! executed again, however late a copy of its request arrives. Therefore the numbers of operations
//! are a Lamport clock: each client continues from the highest number that a reply has shown. All
//! dropped results have numbers up to [`Register::expired_up_to`]. An operation with such a number
//! is looked up in the replica's history ([`crate::Steps`]). If the history cannot tell, it is
//! rejected ([`Applied::RetryExpired`]), and the client learns the clock from the reply.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::hash::Hash;

use crate::history::{Origin, Proposal, Recalled, Search};
use crate::{Ballot, OpId, mutant};

/// Number of stored results of a block.
pub const RESULTS: usize = 12;

/// Contents of a block and its operations, each of which is a function of the old contents.
pub trait Object: Clone + Debug + Eq + Hash {
    /// An operation.
    type Op: Clone + Debug + Eq + Hash;
    /// Result of an operation.
    type Output: Clone + Debug + Eq + Hash;
    /// Storage of the last results: [`RecentResults`], or another form that saves work.
    type ResultWindow: Results<Self::Output>;

    /// Whether the operation may be executed on these contents. A rejected one leaves no trace, and
    /// may be repeated with the same id.
    fn admits(&self, _op: &Self::Op) -> bool {
        true
    }
    /// Executes an operation. It must be deterministic.
    fn apply(&mut self, op: &Self::Op) -> Self::Output;
    /// Whether operations with lower numbers must not be executed after this one, if they share one
    /// of its parts. Those executed before it keep their results.
    fn expires_older(_op: &Self::Op, _reply: &Self::Output) -> bool {
        false
    }
    /// Parts of the block that an operation concerns, one bit for each.
    fn parts(_op: &Self::Op) -> u64 {
        u64::MAX
    }
    /// Whether the operation replaces everything that [`crate::Replica::value_without_contents`]
    /// omits.
    fn replaces(_op: &Self::Op) -> bool {
        false
    }
}

/// Value that a replica stores: a [`Register`].
pub trait Value: Clone + Debug + Eq + Hash {
    /// Result of an operation.
    type Output: Clone + Debug + Eq + Hash;

    /// The parts that a history records of this value, which has the ballot.
    fn proposal(
        &self,
        ballot: Ballot,
    ) -> Proposal<impl ExactSizeIterator<Item = (OpId, Self::Output)>>;
}

/// Result of [`Register::apply`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Applied<A> {
    /// The operation was executed, now or before, with this result.
    Done(A),
    /// The operation was not executed now. Whether it was executed before is unknown.
    RetryExpired,
    /// The operation was not executed, now or before, because [`Object::admits`] is false.
    Rejected,
}

/// Results of the last operations in order.
pub trait Results<A>: Clone + Debug + Default + Eq + Hash {
    /// Maximum number of results, at most [`RESULTS`].
    const MAX: usize = RESULTS;

    /// All results, the oldest first.
    fn iter(&self) -> impl ExactSizeIterator<Item = (OpId, A)>;
    /// Returns the result of an operation, if it is stored.
    fn find(&self, id: OpId) -> Option<A>;
    /// Stores a result. If there are too many, the first one is dropped, and its id is returned.
    fn keep(&mut self, id: OpId, reply: A) -> Option<OpId>;
}

/// Results in a queue. Tests choose a small `MAX`, so that few operations fill it.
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

/// Replicated value of a block.
///
/// - `results` has the results of the last operations in order, without repetitions.
/// - No result with a number above `expired_up_to` was dropped.
/// - No operation with a number above `clock` was executed.
/// - Each executed operation is among the last `origin.added` results, or in the value of the
///   ballot `origin.parent`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Register<O: Object> {
    object: O,
    clock: u64,
    expired_up_to: u64,
    results: O::ResultWindow,
    origin: Origin,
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
    /// Value of a block that was never written.
    pub fn new(object: O) -> Register<O> {
        Register::kept(object, 0, 0, O::ResultWindow::default())
    }

    /// The contents.
    pub fn object(&self) -> &O {
        &self.object
    }

    /// Highest number of an executed operation.
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Highest number of an operation whose result was dropped, or that expires all before it.
    pub fn expired_up_to(&self) -> u64 {
        self.expired_up_to
    }

    /// Results of the last operations.
    pub fn results(&self) -> &O::ResultWindow {
        &self.results
    }

    /// Restores a value from its parts.
    pub fn kept(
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

    /// Relation to the value from which this one was made.
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// The same value with another origin.
    pub fn with_origin(self, origin: Origin) -> Register<O> {
        Register { origin, ..self }
    }

    /// Whether [`Register::apply`] would execute the operation.
    pub(crate) fn is_new(&self, id: OpId) -> bool {
        id.number > self.expired_up_to && self.results.find(id).is_none()
    }

    /// Whether this value contains an operation on these [`Object::parts`]. `history` is asked only
    /// if the operation may have expired.
    pub fn recall(
        &self,
        id: OpId,
        parts: u64,
        history: impl FnOnce(Search<O::Output>) -> Recalled<O::Output>,
    ) -> Recalled<O::Output> {
        if let Some(reply) = self.results.find(id) {
            return Recalled::Done(reply);
        }
        mutant!(ShortMemory, return Recalled::New);
        if id.number > self.expired_up_to {
            return Recalled::New;
        }
        if self.origin.parent == Ballot::ZERO {
            return Recalled::Unknown;
        }
        history(Search::new(id, parts, self.origin))
    }

    /// Executes an operation, unless it was or may have been executed before.
    pub fn apply(&mut self, id: OpId, op: &O::Op) -> Applied<O::Output> {
        self.apply_knowing(id, op, |_| Recalled::Unknown)
    }

    /// Like [`Register::apply`], with a history as in [`Register::recall`].
    pub(crate) fn apply_knowing(
        &mut self,
        id: OpId,
        op: &O::Op,
        history: impl FnOnce(Search<O::Output>) -> Recalled<O::Output>,
    ) -> Applied<O::Output> {
        let recalled = self.recall(id, O::parts(op), history);
        mutant!(NoOpId, recalled = Recalled::New);
        match recalled {
            Recalled::Done(reply) => return Applied::Done(reply),
            Recalled::Unknown => return Applied::RetryExpired,
            Recalled::New => {}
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
