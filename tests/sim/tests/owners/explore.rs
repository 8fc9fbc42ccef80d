//! A breadth-first search through all states of a model.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::hash::Hash;

use super::call::{Kind, Outcome, Violation};

pub(super) trait Model {
    type State: Clone + Eq + Hash;
    /// The kinds of calls that the client makes.
    const KINDS: &[Kind];

    fn start(&self) -> Self::State;
    /// Adds each step that is possible in a state.
    fn add_steps(&self, state: &Self::State, steps: &mut Steps<Self::State>);
}

/// The steps from one state, each with its description.
pub(super) struct Steps<S> {
    next: Vec<(&'static str, Result<S, Violation>)>,
    outcomes: BTreeSet<Outcome>,
}

impl<S> Steps<S> {
    pub(super) fn add(&mut self, what: &'static str, next: S) {
        self.add_checked(what, Ok(next));
    }

    /// Adds a step that may break a promise.
    pub(super) fn add_checked(&mut self, what: &'static str, next: Result<S, Violation>) {
        self.next.push((what, next));
    }

    /// Adds the last step of a call.
    pub(super) fn add_end(
        &mut self,
        what: &'static str,
        outcome: Result<Outcome, Violation>,
        next: S,
    ) {
        self.outcomes.extend(outcome.ok());
        self.add_checked(what, outcome.map(|_| next));
    }
}

/// Result of a search without a violation.
pub(super) struct Explored {
    pub(super) states: usize,
    pub(super) outcomes: BTreeSet<Outcome>,
}

/// A violation, and a shortest history that leads to it.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) violation: Violation,
    pub(super) history: Vec<&'static str>,
}

/// Visits all states, or stops at the first violation for which `is_wanted` holds.
pub(super) fn explore<M: Model>(
    model: &M,
    is_wanted: impl Fn(Violation) -> bool,
) -> Result<Explored, Found> {
    let mut steps = Steps {
        next: Vec::new(),
        outcomes: BTreeSet::new(),
    };
    let mut seen = HashSet::from([model.start()]);
    let mut queue = VecDeque::from([(0, model.start())]);
    // For each state in the order of discovery: the position of its predecessor, and the step from
    // there.
    let mut origins = vec![(0, "start")];
    while let Some((position, state)) = queue.pop_front() {
        model.add_steps(&state, &mut steps);
        for (what, next) in steps.next.drain(..) {
            match next {
                Ok(next) if seen.insert(next.clone()) => {
                    queue.push_back((origins.len(), next));
                    origins.push((position, what));
                }
                Err(violation) if is_wanted(violation) => {
                    return Err(Found {
                        violation,
                        history: history(&origins, (position, what)),
                    });
                }
                _ => {}
            }
        }
    }
    Ok(Explored {
        states: seen.len(),
        outcomes: steps.outcomes,
    })
}

fn history(origins: &[(usize, &'static str)], last: (usize, &'static str)) -> Vec<&'static str> {
    let backward = std::iter::successors(Some(last), |(position, _)| {
        (*position > 0).then(|| origins[*position])
    });
    let mut history: Vec<_> = backward.map(|(_, what)| what).collect();
    history.reverse();
    history
}
