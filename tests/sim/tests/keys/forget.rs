//! `forget` and `pending`. Both list the tables afresh, and neither takes a lock.

use super::bug::Bug;
use super::explore::Turn;
use super::lookup::{Lookup, look_up};
use super::promises::Outcome;
use super::scenario::Call;
use super::state::{ClaimState, Stage};

impl Turn<'_> {
    /// The keys are forgotten at this instant, even if lagging servers go on serving their tables.
    pub(super) fn write_tombstone(&self) {
        let Some(first) = self.known().next() else {
            return self.go("finds no tables", self.end(Outcome::Forgot));
        };
        if self.state.is_freed(first) {
            self.go("is rejected", Ok(Stage::FreeTables));
        }
        self.step("writes the tombstone", |state| {
            let table = &mut state.tables[first];
            table.has_tombstone = self.bug != Bug::NoTombstone;
            if table.period == state.effects.period && self.bug != Bug::NoTombstone {
                state.effects.period += 1;
            }
            Ok(Stage::FreeTables)
        });
    }

    /// Frees all tables, unless the first one is no longer the one with our tombstone.
    pub(super) fn free_tables(&self) {
        let is_forget = self.call() == Call::Forget;
        if is_forget {
            // Elsewhere, a call that is delayed for ever stands for a dead one. Here we also want
            // to see that the others can end without it.
            self.go("dies", Ok(Stage::Ended));
        }
        let first = self.known().start;
        let end = match self.bug {
            _ if !is_forget => Ok(Stage::ListTables),
            Bug::NoTombstone => Ok(Stage::Ended),
            _ => self.end(Outcome::Forgot),
        };
        self.step("frees the tables", |state| {
            if !state.is_freed(first) || self.bug == Bug::FreeNamesNoTable {
                state.first_child = state.tables.len();
                state.effects.period += usize::from(self.bug == Bug::NoTombstone);
            }
            end
        });
    }

    /// An appender copies the last append to its slot before it replaces it. By reading in the same
    /// order, `pending` can't miss it in both places.
    pub(super) fn read_last(&self) {
        if self.bug == Bug::PendingReadsTablesFirst {
            let is_last = self
                .state
                .last
                .is_some_and(|last| last.claim.key == self.key());
            return self.go("answers", self.end(Outcome::IsPending(!is_last)));
        }
        let stage = match self.bug {
            Bug::PendingUsesCachedList => look_up(),
            _ => Stage::ListTables,
        };
        self.step("reads the last append", |state| {
            state.processes[self.id].last = state.last;
            Ok(stage)
        });
    }

    pub(super) fn decide_pending(&self, lookup: &Lookup) {
        let last = match self.bug {
            Bug::PendingIgnoresLast => None,
            _ => self.last_claim(),
        };
        let claims = self.claims_of(self.key(), lookup);
        let mut states = claims.iter().map(|(_, claim)| claim.state);
        let is_finished = last.is_some_and(|claim| claim.key == self.key())
            || states.any(|state| state == ClaimState::Finished);
        if !is_finished && self.bug == Bug::PendingReadsTablesFirst {
            return self.go("misses the key in the tables", Ok(Stage::ReadLast));
        }
        self.go("answers", self.end(Outcome::IsPending(!is_finished)));
    }
}
