//! A breadth-first search through all states of a scenario.

use std::cell::RefCell;
use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::bug::Bug;
use super::promises::Violation;
use super::scenario::Scenario;
use super::state::{Process, Stage, State};

/// The next stage of a call, unless its step breaks a promise.
pub(super) type Next = Result<Stage, Violation>;

/// The position of a call in its scenario (`None` for the cluster), and what it does.
type Event = (Option<usize>, &'static str);

/// An event, and the state after it.
type Step = (Event, Result<State, Violation>);

/// Collects the steps that one call can take in one state.
pub(super) struct Turn<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) bug: Bug,
    pub(super) state: &'a State,
    /// The position of the call in the scenario.
    pub(super) id: usize,
    steps: RefCell<Vec<Step>>,
}

impl<'a> Turn<'a> {
    pub(super) fn process(&self) -> &'a Process {
        &self.state.processes[self.id]
    }

    /// Adds an atomic step. `effect` changes a copy of the state.
    pub(super) fn step(&self, what: &'static str, effect: impl FnOnce(&mut State) -> Next) {
        let mut state = self.state.clone();
        let result = effect(&mut state).map(|stage| {
            state.enter(self.id, stage);
            state
        });
        self.steps
            .borrow_mut()
            .push(((Some(self.id), what), result));
    }

    /// Adds a step that only changes the call's stage.
    pub(super) fn go(&self, what: &'static str, next: Next) {
        self.step(what, |_| next);
    }
}

/// A violation, and a shortest history that leads to it.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) violation: Violation,
    pub(super) history: Vec<String>,
}

/// Visits all states and returns their number, or stops at the first violation for which
/// `is_wanted` holds.
pub(super) fn explore(
    scenario: &Scenario,
    bug: Bug,
    is_wanted: impl Fn(Violation) -> bool,
) -> Result<usize, Found> {
    let start = State::new(scenario);
    let mut seen = HashSet::from([fingerprint(&start)]);
    let mut queue = VecDeque::from([(0, start)]);
    // For each state in the order of discovery: the position of its predecessor, and the step from
    // there.
    let mut origins = vec![(0, (None, "starts"))];
    let mut steps = Vec::new();
    while let Some((position, state)) = queue.pop_front() {
        for id in 0..scenario.calls.len() {
            let turn = Turn {
                scenario,
                bug,
                state: &state,
                id,
                steps: RefCell::new(steps),
            };
            turn.add_steps();
            steps = turn.steps.into_inner();
        }
        if steps.is_empty() && state.processes.iter().any(Process::is_running) {
            steps.push(((None, "stands still"), Err(Violation::Deadlock)));
        }
        if let Some(resumed) = state.resumed(scenario, bug) {
            steps.push(((None, "is saved and resumed"), Ok(resumed)));
        }
        for (event, next) in steps.drain(..) {
            match next {
                Ok(next) if seen.insert(fingerprint(&next)) => {
                    queue.push_back((origins.len(), next));
                    origins.push((position, event));
                }
                Err(violation) if is_wanted(violation) => {
                    let history = history(&origins, (position, event));
                    return Err(Found { violation, history });
                }
                _ => {}
            }
        }
    }
    Ok(seen.len())
}

/// Like TLC, we remember only a hash of each state. The odds that two of a million states collide
/// are below 10⁻⁷.
fn fingerprint(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

fn history(origins: &[(usize, Event)], last: (usize, Event)) -> Vec<String> {
    let backward = std::iter::successors(Some(last), |(position, _)| {
        (*position > 0).then(|| origins[*position])
    });
    let describe = |(_, (call, what))| match call {
        Some(id) => format!("call {id} {what}"),
        None => format!("the cluster {what}"),
    };
    let mut history: Vec<_> = backward.map(describe).collect();
    history.reverse();
    history
}
