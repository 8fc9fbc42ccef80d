//! A replica's history of proposals, which deduplicates retries that arrive too late for the
//! results stored in the block's value.
//!
//! A value holds only the results of its last few operations, and a busy block drops them within a
//! millisecond. So each replica also records a *step* for every proposal that it sees: the ballot,
//! the ballot of the *parent* value from which the proposal was computed, and the results that it
//! added. A ballot only ever has one value, so a step is accurate whether or not its proposal was
//! chosen.
//!
//! # Example
//!
//! | ballot | parent | new results | |
//! |---|---|---|---|
//! | 1.1 | 0.1 | operation 7 | |
//! | 2.1 | 1.1 | operation 8 | rejected by a majority |
//! | 2.2 | 1.1 | operation 9 | |
//!
//! A [`Search`] from ballot 2.2 follows the parent links, and so finds the result of operation 7.
//! It also concludes that operation 8 was never executed, because 2.1 is not an ancestor of 2.2. If
//! this replica missed the step for 1.1, the search stops at a [`Gap`]. Another replica that has
//! the step can search on from there, and return a [`Shortcut`] with which our next search skips
//! the gap.
//!
//! Steps can be missing, duplicated or out of order. The caller decides how long to keep them.

use std::collections::BTreeMap;

use crate::{Ballot, OpId, Parts, mutant};

/// How many out-of-order steps a search buffers while looking for the next ancestor. Beyond that,
/// it gives up and treats the ancestor as missing.
const MAX_OUT_OF_ORDER: usize = 4096;

/// Links a value to its parent, the value from which a coordinator computed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The parent's ballot. [`Ballot::ZERO`] means that there is no known parent, so searches stop
    /// here.
    pub parent: Ballot,
    /// How many of the value's results are new compared with the parent. These are the most recent
    /// ones.
    pub added: u8,
    /// The block's parts ([`crate::Object::parts`]) that one of the new operations has
    /// fenced off, as happens when memory gets a new owner. Delayed operations with lower numbers
    /// must not be executed on these parts.
    pub expired_parts: Parts,
}

impl Origin {
    /// The origin of a value that has no known parent.
    pub const NONE: Origin = Origin {
        parent: Ballot::ZERO,
        added: 0,
        expired_parts: Parts::NONE,
    };
}

/// The information about a proposed value that a replica records in its history. It excludes the
/// block's contents.
#[derive(Clone, Debug)]
pub struct Proposal<I> {
    /// The ballot under which the value was proposed.
    pub ballot: Ballot,
    /// The value that this one was computed from, and how many results were added to it.
    pub origin: Origin,
    /// Every executed operation with a number above this is in `results`.
    pub expired_up_to: u64,
    /// Operation IDs and their results, oldest first.
    pub results: I,
}

impl<A, I: ExactSizeIterator<Item = (OpId, A)>> Proposal<I> {
    /// Drops the results inherited from the parent value. The history records only new results, so
    /// this does not change what it stores.
    #[inline]
    pub fn with_new_results(mut self) -> Proposal<I> {
        let older = self.results.len().saturating_sub(self.origin.added.into());
        let numbers = self.results.by_ref().take(older).map(|(id, _)| id.number);
        Proposal {
            expired_up_to: numbers.fold(self.expired_up_to, u64::max),
            ..self
        }
    }

    /// Marks all results as new, so that the history records all of them. We use this for values
    /// whose ancestors this replica might not have seen.
    pub(crate) fn with_all_results(self) -> Proposal<I> {
        Proposal {
            origin: Origin {
                added: u8::MAX,
                ..self.origin
            },
            ..self
        }
    }
}

/// The answer to whether a value already includes an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpStatus<A> {
    /// The operation was executed, with this result.
    Done(A),
    /// The operation has not been executed, and can be executed now.
    New,
    /// The operation must not be executed: either it might have been already, or a later operation
    /// has forbidden it.
    Unknown,
}

/// A replica's record of the proposals that it has seen, for any number of blocks, in order of
/// arrival.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Steps<A> {
    steps: Vec<HistoryStep>,
    results: Vec<(OpId, A)>,
}

/// The record of one proposal: its ballot, its parent's ballot, and the results that it added.
///
/// Invariant: if the proposed value includes an operation numbered above `floor`, that operation is
/// among this step's results.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HistoryStep {
    block: u64,
    ballot: Ballot,
    parent: Ballot,
    expired_parts: Parts,
    floor: u64,
    /// The lowest operation number among the results that this proposal added. A search for a lower
    /// number need not scan them.
    lowest: u64,
    /// `start..end` locates the results that this proposal added in [`Steps::results`].
    start: u32,
    end: u32,
}

impl<A> Default for Steps<A> {
    fn default() -> Steps<A> {
        Steps {
            steps: Vec::new(),
            results: Vec::new(),
        }
    }
}

impl<A: Clone> Steps<A> {
    /// Records a proposal for `block`.
    #[inline]
    pub fn push(
        &mut self,
        block: u64,
        proposal: Proposal<impl ExactSizeIterator<Item = (OpId, A)>>,
    ) {
        let Proposal {
            ballot,
            origin:
                Origin {
                    parent,
                    expired_parts,
                    ..
                },
            expired_up_to: floor,
            results,
        } = proposal.with_new_results();
        let start = self.results.len();
        self.results.extend(results);
        let lowest = self.results[start..]
            .iter()
            .map(|(id, _)| id.number)
            .fold(u64::MAX, u64::min);
        let start = start as u32;
        let end = self.results.len() as u32;
        self.steps.push(HistoryStep {
            block,
            ballot,
            parent,
            expired_parts,
            floor,
            lowest,
            start,
            end,
        });
    }

    /// Returns the recorded proposals with their blocks. Passing them to [`Steps::push`] recreates
    /// this history.
    pub fn proposals(&self) -> impl Iterator<Item = (u64, Proposal<&[(OpId, A)]>)> {
        self.steps.iter().map(|step| {
            let results = self.results_of(step);
            let origin = Origin {
                parent: step.parent,
                added: results.len() as u8,
                expired_parts: step.expired_parts,
            };
            (
                step.block,
                Proposal {
                    ballot: step.ballot,
                    origin,
                    expired_up_to: step.floor,
                    results,
                },
            )
        })
    }

    /// Returns the number of recorded proposals or the number of results, whichever is greater.
    pub fn size(&self) -> usize {
        self.steps.len().max(self.results.len())
    }

    /// Removes all recorded proposals, but keeps the allocated capacity.
    pub fn clear(&mut self) {
        self.steps.clear();
        self.results.clear();
    }

    fn results_of(&self, step: &HistoryStep) -> &[(OpId, A)] {
        &self.results[step.start as usize..step.end as usize]
    }

    /// Looks for operation `id` in one recorded proposal. Returns either a final answer, or the
    /// parent at which the search must continue.
    fn finding(&self, step: &HistoryStep, id: OpId) -> Finding<A> {
        let candidates = if id.number < step.lowest {
            &[]
        } else {
            self.results_of(step)
        };
        match candidates.iter().find(|(of, _)| *of == id) {
            Some((_, reply)) => Finding::End(OpStatus::Done(reply.clone())),
            None if id.number > step.floor => Finding::End(OpStatus::New),
            None if step.parent == Ballot::ZERO => Finding::End(OpStatus::Unknown),
            None => Finding::Parent {
                parent: step.parent,
                expired_parts: step.expired_parts,
            },
        }
    }
}

/// The point at which a search for an operation got stuck, because the replica's history lacks a
/// proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    /// The operation being searched for.
    pub id: OpId,
    /// The ballot of the missing proposal.
    pub ballot: Ballot,
}

/// What another replica found when it continued our search from a [`Gap`]. It applies only to that
/// gap's operation, and is as reliable as the recorded proposals that it summarizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortcut<A> {
    /// The operation's result, if the other replica found it.
    pub result: Option<A>,
    /// The ballot at which our search must continue, or [`Ballot::ZERO`] if no earlier value can
    /// include the operation.
    pub parent: Ballot,
    /// The block's parts that the skipped proposals have fenced off against older
    /// operations.
    pub expired_parts: Parts,
}

/// A search for an operation's result that walks back through a value's ancestors.
#[derive(Debug)]
pub struct Search<A> {
    id: OpId,
    /// The block's parts that the operation changes. If it overlaps `expired_parts`,
    /// which we collect from the ancestors, a later operation has forbidden this one.
    parts: Parts,
    expired_parts: Parts,
    /// The ballot of the next ancestor to visit.
    wanted: Ballot,
    /// Findings for ballots below `wanted` that we came across too early, because proposals were
    /// recorded out of order. They might turn out to be ancestors.
    early: BTreeMap<Ballot, Finding<A>>,
}

#[derive(Debug)]
enum Finding<A> {
    End(OpStatus<A>),
    Parent {
        parent: Ballot,
        expired_parts: Parts,
    },
}

impl<A: Clone> Search<A> {
    /// Starts a search at the parent named by `from`.
    pub(crate) fn new(id: OpId, parts: Parts, from: Origin) -> Search<A> {
        Search {
            id,
            parts,
            expired_parts: from.expired_parts,
            wanted: from.parent,
            early: BTreeMap::new(),
        }
    }

    /// Continues another replica's search from `gap`, using `history` to search our own records.
    /// Returns `None` if we get no further than that replica did.
    pub fn shortcut(
        gap: Gap,
        history: impl FnOnce(&mut Search<A>) -> OpStatus<A>,
    ) -> Option<Shortcut<A>> {
        // Pass an empty set of parts, so that we never conclude that a later operation forbids
        // this one. Only the asking replica knows the real set, so it decides.
        let mut search = Search::new(
            gap.id,
            Parts::NONE,
            Origin {
                parent: gap.ballot,
                ..Origin::NONE
            },
        );
        let (result, parent) = match history(&mut search) {
            OpStatus::Done(result) => (Some(result), Ballot::ZERO),
            OpStatus::New => (None, Ballot::ZERO),
            OpStatus::Unknown if search.wanted < gap.ballot => (None, search.wanted),
            OpStatus::Unknown => return None,
        };
        Some(Shortcut {
            result,
            parent,
            expired_parts: search.expired_parts,
        })
    }

    /// Returns the operation and the ancestor that the search needs next.
    pub fn gap(&self) -> Gap {
        Gap {
            id: self.id,
            ballot: self.wanted,
        }
    }

    /// Skips the current gap using another replica's findings. Returns `None` if there is no answer
    /// yet; the caller must then scan its history again, starting from the newest record.
    pub fn skip(&mut self, shortcut: &Shortcut<A>) -> Option<OpStatus<A>> {
        let Shortcut {
            result,
            parent,
            expired_parts,
        } = shortcut.clone();
        self.early.clear();
        self.expired_parts |= expired_parts;
        self.follow(match result {
            Some(result) => Finding::End(OpStatus::Done(result)),
            None if parent == Ballot::ZERO => Finding::End(OpStatus::New),
            None => Finding::Parent {
                parent,
                expired_parts,
            },
        })
    }

    /// Continues the search through `steps`, which must be older than all records searched so far.
    /// Returns `None` if the search needs still older ones.
    pub fn resume(&mut self, block: u64, steps: &Steps<A>) -> Option<OpStatus<A>> {
        for step in steps.steps.iter().rev().filter(|step| step.block == block) {
            if let Some(status) = self.visit(step.ballot, steps.finding(step, self.id)) {
                return Some(status);
            }
        }
        None
    }

    fn visit(&mut self, ballot: Ballot, finding: Finding<A>) -> Option<OpStatus<A>> {
        let is_wanted = ballot == self.wanted;
        mutant!(SkipGap, is_wanted = ballot <= self.wanted);
        mutant!(
            AnyBranch,
            is_wanted = is_wanted || matches!(finding, Finding::End(OpStatus::Done(_)))
        );
        if is_wanted {
            return self.follow(finding);
        }
        if ballot < self.wanted {
            self.early.entry(ballot).or_insert(finding);
        }
        (self.early.len() > MAX_OUT_OF_ORDER).then_some(OpStatus::Unknown)
    }

    /// Follows parent links through the buffered findings. Returns `None` on reaching an ancestor
    /// that we have not seen yet.
    fn follow(&mut self, mut finding: Finding<A>) -> Option<OpStatus<A>> {
        loop {
            match finding {
                Finding::End(OpStatus::New) if self.has_expired() => {
                    return Some(OpStatus::Unknown);
                }
                Finding::End(status) => return Some(status),
                Finding::Parent {
                    parent,
                    expired_parts,
                } => {
                    self.wanted = parent;
                    self.expired_parts |= expired_parts;
                }
            }
            // Ballots decrease along the chain of ancestors, so anything above `wanted` is on an
            // abandoned branch.
            while let Some(highest) = self.early.last_entry()
                && *highest.key() > self.wanted
            {
                highest.remove();
            }
            finding = self.early.remove(&self.wanted)?;
        }
    }

    fn has_expired(&self) -> bool {
        mutant!(PastExpiry, return false);
        self.parts.overlaps(self.expired_parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> OpId {
        OpId { session: 1, number }
    }

    /// Steps of block 0. Each has a ballot, a parent, and the number of its operation, which is
    /// also the result. The step with ballot 7 expires older operations.
    fn recorded(steps: &[(u64, u64, u64)]) -> Steps<u64> {
        let mut recorded = Steps::default();
        for &(ballot, parent, number) in steps {
            let origin = Origin {
                parent: Ballot::from_bits(parent),
                added: 1,
                expired_parts: if ballot == 7 { Parts::ALL } else { Parts::NONE },
            };
            let ballot = Ballot::from_bits(ballot);
            let results = [(id(number), number)].into_iter();
            recorded.push(
                0,
                Proposal {
                    ballot,
                    origin,
                    expired_up_to: 10 * parent,
                    results,
                },
            );
            recorded.push(
                1,
                Proposal {
                    ballot,
                    origin,
                    expired_up_to: 0,
                    results: [].into_iter(),
                },
            );
        }
        recorded
    }

    fn begin(from: u64, number: u64) -> Search<u64> {
        Search::new(
            id(number),
            Parts::ALL,
            Origin {
                parent: Ballot::from_bits(from),
                ..Origin::NONE
            },
        )
    }

    fn search(from: u64, number: u64, steps: &[(u64, u64, u64)]) -> Option<OpStatus<u64>> {
        begin(from, number).resume(0, &recorded(steps))
    }

    #[test]
    fn shortcuts_give_the_outcome_of_a_complete_history() {
        let steps = [
            (2, 1, 20),
            (3, 2, 15),
            (4, 2, 40),
            (5, 4, 50),
            (7, 5, 70),
            (8, 7, 80),
        ];
        for split in 0..1 << steps.len() {
            let [own, other] = [0, 1].map(|side| {
                let indexes = (0..steps.len()).filter(|index| (split >> index) & 1 == side);
                recorded(&indexes.map(|index| steps[index]).collect::<Vec<_>>())
            });
            let in_other =
                |search: &mut Search<u64>| search.resume(0, &other).unwrap_or(OpStatus::Unknown);
            for (from, number) in [5, 8]
                .into_iter()
                .flat_map(|from| (5..90).step_by(5).map(move |n| (from, n)))
            {
                let mut joint = begin(from, number);
                let found = (0..steps.len()).find_map(|_| {
                    joint
                        .resume(0, &own)
                        .or_else(|| joint.skip(&Search::shortcut(joint.gap(), in_other)?))
                });
                assert_eq!(
                    found,
                    search(from, number, &steps),
                    "operation {number} from {from}, split {split:b}"
                );
            }
        }
    }

    #[test]
    fn only_ancestors_count_in_any_order() {
        let mut steps = [(2, 1, 20), (3, 2, 15), (4, 2, 40), (5, 4, 50), (4, 2, 40)];
        for _ in 0..steps.len() {
            steps.rotate_left(1);
            assert_eq!(search(5, 20, &steps), Some(OpStatus::Done(20)));
            assert_eq!(
                search(5, 15, &steps),
                Some(OpStatus::New),
                "step 3 is no ancestor"
            );
            assert_eq!(search(3, 15, &steps), Some(OpStatus::Done(15)));
            assert_eq!(search(5, 10, &steps), None, "step 1 is missing");
        }
    }

    #[test]
    fn forged_parents_end_a_search() {
        assert_eq!(search(5, 1, &[(4, 5, 40), (5, 4, 50), (5, 5, 50)]), None);
    }
}
