//! History of a block: the results that its value has dropped.
//!
//! A value stores only the last results, and a busy block drops them within a millisecond. So each
//! replica also records a *step* for each proposal that it sees: the ballot, the ballot of the
//! value from which it was made, and the new results. A ballot has only one value, so a step is
//! true whether or not the proposal was accepted or chosen.
//!
//! # Example
//!
//! | ballot | parent | new results | |
//! |---|---|---|---|
//! | 1.1 | 0.1 | operation 7 | |
//! | 2.1 | 1.1 | operation 8 | rejected by a majority |
//! | 2.2 | 1.1 | operation 9 | |
//!
//! A [`Search`] from 2.2 follows the parents. It finds the result of operation 7. It finds that
//! operation 8 is new, because 2.1 is no ancestor. Without the step of 1.1, the search ends at a
//! [`Gap`]. Another replica may have that step. It searches from there as far as it can, and
//! reports a [`Shortcut`], with which the next search passes the gap.
//!
//! Steps may be missing, repeated and out of order. Leaves out how long they are kept.

use std::collections::BTreeMap;

use crate::{Ballot, OpId, mutant};

/// Maximum number of steps that a search holds while it looks for a later one. Beyond it, that step
/// counts as missing.
const MAX_OUT_OF_ORDER: usize = 4096;

/// Relation of a value to the value from which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Origin {
    /// Ballot of the earlier value. [`Ballot::ZERO`] ends each search.
    pub parent: Ballot,
    /// Number of results that the earlier value does not have. They are the last ones.
    pub added: u8,
    /// Parts of the block on which a new operation expires the older ones; see
    /// [`crate::Object::parts`].
    pub expired_parts: u64,
}

impl Origin {
    /// Origin of a value without a known parent.
    pub const NONE: Origin = Origin {
        parent: Ballot::ZERO,
        added: 0,
        expired_parts: 0,
    };
}

/// The parts of a proposed value from which a step is made.
#[derive(Clone, Debug)]
pub struct Proposal<I> {
    /// Ballot of the value.
    pub ballot: Ballot,
    /// Its parent, and the number of new results.
    pub origin: Origin,
    /// Highest number of an executed operation that is not in `results`.
    pub expired_up_to: u64,
    /// Ids and results, the oldest first.
    pub results: I,
}

impl<A, I: ExactSizeIterator<Item = (OpId, A)>> Proposal<I> {
    /// The same without the results of the parent. It makes the same step.
    #[inline]
    pub fn with_new_results(mut self) -> Proposal<I> {
        let older = self.results.len().saturating_sub(self.origin.added.into());
        let numbers = self.results.by_ref().take(older).map(|(id, _)| id.number);
        Proposal {
            expired_up_to: numbers.fold(self.expired_up_to, u64::max),
            ..self
        }
    }

    /// The same with all results as new ones, for a history that may lack the steps before it.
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

/// Knowledge of whether a value contains an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recalled<A> {
    /// The operation was executed, with this result.
    Done(A),
    /// The operation was not executed.
    New,
    /// The operation may have been executed, or it must not be executed any more.
    Unknown,
}

/// Steps of any blocks, in the order in which a replica has seen them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Steps<A> {
    steps: Vec<HistoryStep>,
    results: Vec<(OpId, A)>,
}

/// Invariant: each operation in the value with a number above `floor` is among the results of this
/// step.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct HistoryStep {
    block: u64,
    ballot: Ballot,
    parent: Ballot,
    expired_parts: u64,
    floor: u64,
    /// Lowest number among its results.
    lowest: u64,
    /// Range of its results in [`Steps::results`].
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
    /// Records the step of a proposal.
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

    /// Blocks and proposals from which [`Steps::push`] makes the same steps.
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

    /// Number of steps or of results, whichever is greater.
    pub fn size(&self) -> usize {
        self.steps.len().max(self.results.len())
    }

    /// Removes all steps, and keeps the memory.
    pub fn clear(&mut self) {
        self.steps.clear();
        self.results.clear();
    }

    fn results_of(&self, step: &HistoryStep) -> &[(OpId, A)] {
        &self.results[step.start as usize..step.end as usize]
    }

    /// The result of an operation in a step, or else the place where a search continues.
    fn finding(&self, step: &HistoryStep, id: OpId) -> Finding<A> {
        let candidates = if id.number < step.lowest {
            &[]
        } else {
            self.results_of(step)
        };
        match candidates.iter().find(|(of, _)| *of == id) {
            Some((_, reply)) => Finding::End(Recalled::Done(reply.clone())),
            None if id.number > step.floor => Finding::End(Recalled::New),
            None if step.parent == Ballot::ZERO => Finding::End(Recalled::Unknown),
            None => Finding::Parent {
                parent: step.parent,
                expired_parts: step.expired_parts,
            },
        }
    }
}

/// Place at which a search has ended without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    /// The operation.
    pub id: OpId,
    /// Ballot of the ancestor whose step is needed next.
    pub ballot: Ballot,
}

/// Summary of the steps from a [`Gap`] on, for the operation of that gap. It is as true as the
/// steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortcut<A> {
    /// Result of the operation, if one of the steps has it.
    pub result: Option<A>,
    /// Ballot of the ancestor before the steps. [`Ballot::ZERO`] if no ancestor can have the
    /// operation.
    pub parent: Ballot,
    /// Parts of the block on which the steps have expired the operation.
    pub expired_parts: u64,
}

/// Search for an operation in a value and its ancestors.
#[derive(Debug)]
pub struct Search<A> {
    id: OpId,
    /// Parts of the block that the operation changes, and those on which later operations have
    /// expired it.
    parts: u64,
    expired_parts: u64,
    /// Ballot of the next ancestor.
    wanted: Ballot,
    /// Steps with lower ballots that were recorded after the wanted one.
    early: BTreeMap<Ballot, Finding<A>>,
}

#[derive(Debug)]
enum Finding<A> {
    End(Recalled<A>),
    Parent { parent: Ballot, expired_parts: u64 },
}

impl<A: Clone> Search<A> {
    /// Begins at the parent of a value.
    pub(crate) fn new(id: OpId, parts: u64, from: Origin) -> Search<A> {
        Search {
            id,
            parts,
            expired_parts: from.expired_parts,
            wanted: from.parent,
            early: BTreeMap::new(),
        }
    }

    /// Makes the shortcut for the gap of another replica. Returns `None` if `history` does not get
    /// any further.
    pub fn shortcut(
        gap: Gap,
        history: impl FnOnce(&mut Search<A>) -> Recalled<A>,
    ) -> Option<Shortcut<A>> {
        // Without parts, the operation does not expire here. The other replica decides that.
        let mut search = Search::new(
            gap.id,
            0,
            Origin {
                parent: gap.ballot,
                ..Origin::NONE
            },
        );
        let (result, parent) = match history(&mut search) {
            Recalled::Done(result) => (Some(result), Ballot::ZERO),
            Recalled::New => (None, Ballot::ZERO),
            Recalled::Unknown if search.wanted < gap.ballot => (None, search.wanted),
            Recalled::Unknown => return None,
        };
        Some(Shortcut {
            result,
            parent,
            expired_parts: search.expired_parts,
        })
    }

    /// The place that the search has reached.
    pub fn gap(&self) -> Gap {
        Gap {
            id: self.id,
            ballot: self.wanted,
        }
    }

    /// Passes the present gap. Returns `None` if the search must continue, again from the last
    /// recorded step.
    pub fn skip(&mut self, shortcut: &Shortcut<A>) -> Option<Recalled<A>> {
        let Shortcut {
            result,
            parent,
            expired_parts,
        } = shortcut.clone();
        self.early.clear();
        self.expired_parts |= expired_parts;
        self.follow(match result {
            Some(result) => Finding::End(Recalled::Done(result)),
            None if parent == Ballot::ZERO => Finding::End(Recalled::New),
            None => Finding::Parent {
                parent,
                expired_parts,
            },
        })
    }

    /// Continues with steps that were recorded before all that it has seen. Returns `None` if it
    /// needs earlier ones.
    pub fn resume(&mut self, block: u64, steps: &Steps<A>) -> Option<Recalled<A>> {
        for step in steps.steps.iter().rev().filter(|step| step.block == block) {
            if let Some(recalled) = self.visit(step.ballot, steps.finding(step, self.id)) {
                return Some(recalled);
            }
        }
        None
    }

    fn visit(&mut self, ballot: Ballot, finding: Finding<A>) -> Option<Recalled<A>> {
        let is_wanted = ballot == self.wanted;
        mutant!(SkipGap, is_wanted = ballot <= self.wanted);
        mutant!(
            AnyBranch,
            is_wanted = is_wanted || matches!(finding, Finding::End(Recalled::Done(_)))
        );
        if is_wanted {
            return self.follow(finding);
        }
        if ballot < self.wanted {
            self.early.entry(ballot).or_insert(finding);
        }
        (self.early.len() > MAX_OUT_OF_ORDER).then_some(Recalled::Unknown)
    }

    /// Follows the parents as far as their steps were seen.
    fn follow(&mut self, mut finding: Finding<A>) -> Option<Recalled<A>> {
        loop {
            match finding {
                Finding::End(Recalled::New) if self.has_expired() => {
                    return Some(Recalled::Unknown);
                }
                Finding::End(recalled) => return Some(recalled),
                Finding::Parent {
                    parent,
                    expired_parts,
                } => {
                    self.wanted = parent;
                    self.expired_parts |= expired_parts;
                }
            }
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
        self.parts & self.expired_parts != 0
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
                expired_parts: u64::from(ballot == 7),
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
            1,
            Origin {
                parent: Ballot::from_bits(from),
                ..Origin::NONE
            },
        )
    }

    fn search(from: u64, number: u64, steps: &[(u64, u64, u64)]) -> Option<Recalled<u64>> {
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
                |search: &mut Search<u64>| search.resume(0, &other).unwrap_or(Recalled::Unknown);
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
            assert_eq!(search(5, 20, &steps), Some(Recalled::Done(20)));
            assert_eq!(
                search(5, 15, &steps),
                Some(Recalled::New),
                "step 3 is no ancestor"
            );
            assert_eq!(search(3, 15, &steps), Some(Recalled::Done(15)));
            assert_eq!(search(5, 10, &steps), None, "step 1 is missing");
        }
    }

    #[test]
    fn forged_parents_end_a_search() {
        assert_eq!(search(5, 1, &[(4, 5, 40), (5, 4, 50), (5, 5, 50)]), None);
    }
}
