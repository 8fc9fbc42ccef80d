//! What the calls promise. The checks see what has really been added and appended, and the protocol
//! never reads that.

use super::explore::{Next, Turn};
use super::scenario::{Call, Key, Values};
use super::state::{ClaimState, Stage, State};

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// An element is added twice, or rows are appended twice.
    CountedTwice,
    /// Calls with the same key and different values both have an effect.
    MixedValues,
    /// A call returns, or `pending` omits its key, although some of its effect is missing.
    Missing,
    /// An append returns rows that aren't its own, or overwrites committed rows.
    WrongRows,
    /// `pending` lists a key whose call had finished before.
    StillPending,
    /// `forget` returns, and a key from before it still counts.
    NotForgotten,
    /// A call fails without one of the documented reasons.
    NeedlessError,
    /// A call can never end.
    Deadlock,
}

/// How a call ends.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Added,
    /// An append returns the row before this position.
    Appended {
        end: usize,
    },
    IsPending(bool),
    Forgot,
    KeyReused,
    /// Another attempt was interrupted, and has left no progress records.
    Unknown,
    /// The tables were freed after the call had claimed its key.
    KeyDropped,
}

/// An element that was added, or a row that was appended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Effect {
    period: usize,
    key: Key,
    /// For an element this is in lower case, because unchecked values can mix with checked ones.
    values: Values,
    /// The position in the scenario's `blocks`, or 0 for a row.
    element: usize,
}

#[derive(Clone, Default, Hash)]
pub(super) struct Effects {
    /// How often the keys have been forgotten. A key counts once in each period.
    pub(super) period: usize,
    /// The effects of keyed calls, sorted.
    keyed: Vec<Effect>,
    /// The call that has committed each row, unless it had no key.
    rows: Vec<Option<Effect>>,
}

/// What the checks remember about a running call.
#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Expectations {
    /// The period in which the call began. A call that overlaps a `forget` can count on either side
    /// of it.
    period: usize,
    /// Whether its key had finished by then. For `forget`: whether any key had had an effect.
    had_effect: bool,
    /// The period in which it has had an effect itself.
    counted_in: Option<usize>,
}

impl State {
    pub(super) fn expectations_of(&self, call: Call) -> Expectations {
        let period = self.effects.period;
        let is_current = |effect: &Effect| effect.period == period;
        let had_effect = match call.key() {
            None => self.effects.keyed.iter().any(is_current),
            Some(key) => {
                let mut rows = self.effects.rows.iter().flatten();
                let tables = self.tables.iter().filter(|table| table.period == period);
                let mut claims = tables.filter_map(|table| table.slot);
                rows.any(|row| is_current(row) && row.key == key)
                    || claims.any(|claim| claim.key == key && claim.state == ClaimState::Finished)
            }
        };
        Expectations {
            period,
            had_effect,
            counted_in: None,
        }
    }
}

impl Turn<'_> {
    /// Notes in `state` that this call adds an element.
    pub(super) fn note_addition(&self, state: &mut State, element: usize) -> Result<(), Violation> {
        let new = self.effect(element);
        for old in &state.effects.keyed {
            if old.period == new.period && old.key == new.key && old.values != new.values {
                return Err(Violation::MixedValues);
            }
        }
        let counted_in = &mut state.processes[self.id].expectations.counted_in;
        if *counted_in.get_or_insert(new.period) != new.period {
            return Err(Violation::CountedTwice);
        }
        match state.effects.keyed.binary_search(&new) {
            Ok(_) => return Err(Violation::CountedTwice),
            Err(position) => state.effects.keyed.insert(position, new),
        }
        Ok(())
    }

    /// Notes in `state` that this call commits a row at the length that it has read.
    pub(super) fn note_row(&self, state: &mut State) -> Result<(), Violation> {
        if self.process().length != state.effects.rows.len() {
            return Err(Violation::WrongRows);
        }
        if self.call() == Call::PlainAppend {
            state.effects.rows.push(None);
            return Ok(());
        }
        state.effects.rows.push(Some(Effect {
            values: self.values(),
            ..self.effect(0)
        }));
        self.note_addition(state, 0)
    }

    fn effect(&self, element: usize) -> Effect {
        Effect {
            period: self.state.tables[self.process().known.start].period,
            key: self.key(),
            values: self.values().to_ascii_lowercase(),
            element,
        }
    }

    /// Ends the call, and checks its outcome.
    pub(super) fn end(&self, outcome: Outcome) -> Next {
        let began = self.process().expectations;
        let effects = &self.state.effects;
        let overlaps_forget = effects.period > began.period;
        let had_finished = began.had_effect && !overlaps_forget;
        let (is_right, violation) = match outcome {
            Outcome::Added | Outcome::IsPending(false) => (self.is_complete(), Violation::Missing),
            Outcome::Appended { end } => match effects.rows.get(end - 1) {
                Some(Some(row)) if self.is_own(row) => {
                    (row.period >= began.period, Violation::Missing)
                }
                _ => (false, Violation::WrongRows),
            },
            Outcome::IsPending(true) => (!had_finished, Violation::StillPending),
            Outcome::Forgot => (!had_finished, Violation::NotForgotten),
            Outcome::KeyReused => (self.has_conflict(), Violation::NeedlessError),
            Outcome::Unknown => {
                let layouts = &self.scenario.layouts[..=self.state.resumes];
                let had_replicas = layouts.iter().any(|layout| layout.has_replicas);
                (had_replicas && !had_finished, Violation::NeedlessError)
            }
            Outcome::KeyDropped => (overlaps_forget, Violation::NeedlessError),
        };
        if !is_right {
            return Err(violation);
        }
        Ok(Stage::Ended)
    }

    /// Whether an effect has this call's key and values. For `pending`, any values will do.
    fn is_own(&self, effect: &Effect) -> bool {
        let values = self.call().values();
        effect.key == self.key()
            && values.is_none_or(|values| values.eq_ignore_ascii_case(&effect.values))
    }

    /// Whether the key's call has had all its effects, in a period that overlaps this call.
    fn is_complete(&self) -> bool {
        let effects = &self.state.effects;
        (self.process().expectations.period..=effects.period).any(|period| {
            let counts = |effect: &&Effect| effect.period == period && self.is_own(effect);
            effects.keyed.iter().filter(counts).count() == self.scenario.blocks.len()
        })
    }

    /// Whether another call has used the key. An append that has added no rows leaves it free for
    /// other appends, but not for an addition.
    fn has_conflict(&self) -> bool {
        let is_append = |call: Call| matches!(call, Call::Append { .. });
        for (other, process) in self.scenario.calls.iter().zip(&self.state.processes) {
            let differs = other.values().is_some_and(|values| !self.repeats(values));
            if other.key() == Some(self.key())
                && differs
                && !(is_append(*other) && is_append(self.call()))
                && !matches!(process.stage, Stage::NotBegun)
            {
                return true;
            }
        }
        let mut rows = self.state.effects.rows.iter().flatten();
        rows.any(|row| row.key == self.key() && !self.repeats(row.values))
    }
}
