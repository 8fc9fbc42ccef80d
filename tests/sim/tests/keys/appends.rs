//! Appends. Each adds one row, and a keyed one commits the length and [`LastAppend`] in one write.
//! The next keyed appender copies that record to its key's slot before it replaces it.

use super::bug::Bug;
use super::explore::Turn;
use super::lookup::{Lookup, look_up};
use super::promises::Outcome;
use super::scenario::Call;
use super::state::{Claim, ClaimState, Generation, LastAppend, Stage};

impl Turn<'_> {
    /// Acquires the lock, and reads the length's block with its fencing token. This is possible at
    /// any time, because the previous holder can lose the lock at any time.
    pub(super) fn lock(&self) {
        let stage = match self.call() {
            Call::PlainAppend => Stage::Commit,
            _ if self.bug == Bug::LookupBeforeLock => Stage::Commit,
            _ => look_up(),
        };
        self.step("locks, and reads the length", |state| {
            state.lock_holder = Some(self.id);
            state.processes[self.id].length = state.length;
            state.processes[self.id].last = state.last;
            Ok(stage)
        });
    }

    /// Returns the claim of the last keyed append that we have read, unless it has been forgotten.
    pub(super) fn last_claim(&self) -> Option<Claim> {
        let last = self.process().last?;
        let round = self.state.tables[self.known().next()?].round;
        (last.round == round || self.bug == Bug::RoundIgnored).then_some(last.claim)
    }

    /// An appender looks its key up twice: after it has locked, and again when it has written its
    /// rows and needs a slot.
    pub(super) fn decide_append(&self, lookup: &Lookup) {
        let has_written_rows = self.process().has_written_rows;
        if !has_written_rows && self.must_list_again(lookup) {
            return self.go("misses a key", Ok(Stage::ListTables));
        }
        if !has_written_rows && let Some(last) = self.last_claim() {
            if last.key == self.key() {
                return self.repeat(last);
            }
            if let Some((table, claim)) = self.claims_of(last.key, lookup).first()
                && claim.state == ClaimState::Reserved
                && self.bug != Bug::LastNotCopied
            {
                return self.go("finds the last append", Ok(Stage::CopyLast(*table)));
            }
        }

        // An append has at most one slot, which it uses even if the table is frozen.
        match self.claims_of(self.key(), lookup).first() {
            Some(&(_, claim)) if !self.is_reservation(claim) => self.repeat(claim),
            _ if !has_written_rows => self.step("writes its rows", |state| {
                state.processes[self.id].has_written_rows = true;
                state.processes[self.id].last = None;
                Ok(look_up())
            }),
            Some(_) => self.go("finds the key reserved", Ok(Stage::Commit)),
            None => self.seek_slot(lookup),
        }
    }

    /// Whether our key or that of the last append could be in a table that we don't know. The real
    /// client lists the tables to find out whether there is one.
    fn must_list_again(&self, lookup: &Lookup) -> bool {
        let mut keys = vec![self.key()];
        if self.bug != Bug::LastSoughtInCachedTables {
            keys.extend(self.process().last.map(|last| last.claim.key));
        }
        let is_missing = |key| self.claims_of(key, lookup).is_empty();
        keys.into_iter().any(is_missing)
            && self.vacancy(lookup).is_none()
            && self.known() != self.state.children()
    }

    fn is_reservation(&self, claim: Claim) -> bool {
        match self.bug {
            Bug::RowsInReservation => claim.end > self.process().length,
            Bug::ReservationHasDigest if claim.digest != Some(self.values()) => false,
            _ => claim.state == ClaimState::Reserved,
        }
    }

    /// Ends an append whose key has been used before.
    fn repeat(&self, earlier: Claim) {
        if earlier.digest.is_some_and(|values| self.repeats(values)) {
            let outcome = Outcome::Appended { end: earlier.end };
            self.go("returns the earlier rows", self.end(outcome));
        } else {
            self.go("raises KeyReused", self.end(Outcome::KeyReused));
        }
    }

    /// A reservation has no digest, so an append that never commits leaves its key free for other
    /// rows.
    pub(super) fn reservation(&self) -> Claim {
        let mut claim = self.claim(ClaimState::Reserved);
        match self.bug {
            Bug::ReservationHasDigest => {}
            Bug::RowsInReservation => claim.end = self.process().length + 1,
            _ => claim.digest = None,
        }
        claim
    }

    /// This write needs no fencing token, because a late one writes what any appender would.
    pub(super) fn copy_last(&self, table: Generation) {
        self.restart_if_freed(table);
        let claim = self.last_claim();
        self.step("copies the last append to its slot", |state| {
            state.tables[table].slot = claim;
            Ok(look_up())
        });
    }

    pub(super) fn commit(&self) {
        if self.bug == Bug::LookupBeforeLock && self.state.lock_holder != Some(self.id) {
            return self.lock();
        }
        if self.state.lock_holder != Some(self.id) && self.bug != Bug::CommitNotFenced {
            return self.go("has lost the lock", Ok(Stage::Ended));
        }
        self.step("commits", |state| {
            self.note_row(state)?;
            state.length = self.process().length + 1;
            match (self.call(), self.bug) {
                (Call::PlainAppend, Bug::PlainAppendClearsLast) => state.last = None,
                (Call::PlainAppend, _) => {}
                (_, Bug::CommitInTwoWrites) => return Ok(Stage::WriteLast),
                _ => state.last = Some(self.as_last_append()),
            }
            Ok(Stage::Ended)
        });
    }

    pub(super) fn write_last(&self) {
        let last = self.as_last_append();
        self.step("records its append", |state| {
            state.last = Some(last);
            Ok(Stage::Ended)
        });
    }

    fn as_last_append(&self) -> LastAppend {
        LastAppend {
            round: self.state.tables[self.known().start].round,
            claim: Claim {
                end: self.process().length + 1,
                ..self.claim(ClaimState::Finished)
            },
        }
    }
}
