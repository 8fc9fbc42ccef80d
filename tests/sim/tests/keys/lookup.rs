//! The steps that all calls share: they find their key in the tables, or take a slot for it.

use std::ops::Range;

use super::bug::Bug;
use super::explore::Turn;
use super::scenario::{Call, Key, SERVERS, Values};
use super::state::{Claim, ClaimState, Generation, Stage, State, Table};

/// The replies to one batch of reads. The reads take effect one by one, in any order.
#[derive(Clone, Default, Hash)]
pub(super) struct Lookup {
    has_read_header: bool,
    /// The slots that have been read, oldest table first.
    slots: Vec<(Generation, Option<Claim>)>,
}

pub(super) fn look_up() -> Stage {
    Stage::LookUp(Lookup::default())
}

impl Turn<'_> {
    pub(super) fn call(&self) -> Call {
        self.scenario.calls[self.id]
    }

    pub(super) fn key(&self) -> Key {
        self.call().key().expect("the call has a key")
    }

    pub(super) fn values(&self) -> Values {
        self.call().values().expect("the call has values")
    }

    /// Whether this call counts as a repetition of one with the `other` values.
    pub(super) fn repeats(&self, other: Values) -> bool {
        other == self.values() || other == self.values().to_ascii_lowercase()
    }

    pub(super) fn known(&self) -> Range<Generation> {
        self.process().known.clone()
    }

    /// Adds each step that the call can take now.
    pub(super) fn add_steps(&self) {
        match self.process().stage {
            Stage::NotBegun => self.begin(),
            Stage::Ended => {}
            Stage::ListTables => self.list_tables(),
            Stage::LookUp(ref lookup) => self.read(lookup),
            Stage::FreeTables => self.free_tables(),
            Stage::AddTable => self.add_table(),
            Stage::TakeSlot(table) => self.take_slot(table),
            Stage::Apply(ref transfer) => self.apply(transfer),
            Stage::Finish(table) => self.finish(table),
            Stage::Wait(table) => self.wait(table),
            Stage::Lock => self.lock(),
            Stage::CopyLast(table) => self.copy_last(table),
            Stage::Commit => self.commit(),
            Stage::WriteLast => self.write_last(),
            Stage::ReadLast => self.read_last(),
            Stage::WriteTombstone => self.write_tombstone(),
        }
    }

    fn begin(&self) {
        let first_has_ended = matches!(self.state.processes[0].stage, Stage::Ended);
        if self.scenario.first_call_runs_alone && self.id > 0 && !first_has_ended {
            return;
        }
        // Equal calls are interchangeable, so we let them begin in one order only.
        let call = self.call();
        for earlier in 0..self.id {
            let has_begun = !matches!(self.state.processes[earlier].stage, Stage::NotBegun);
            if self.scenario.calls[earlier] == call && !has_begun {
                return;
            }
        }
        let stage = match (call, self.bug) {
            (Call::Add { .. }, _) => look_up(),
            (Call::Append { .. }, Bug::LookupBeforeLock) => Stage::ReadLast,
            (Call::Append { .. } | Call::PlainAppend, _) => Stage::Lock,
            (Call::Pending(_), Bug::PendingReadsTablesFirst) => Stage::ListTables,
            (Call::Pending(_), _) => Stage::ReadLast,
            (Call::Forget, Bug::ForgetUsesCachedList) => Stage::WriteTombstone,
            (Call::Forget, _) => Stage::ListTables,
        };
        for known in self.possible_caches() {
            self.step("begins", |state| {
                state.processes[self.id].known = known;
                state.processes[self.id].expectations = state.expectations_of(call);
                Ok(stage.clone())
            });
        }
    }

    /// Returns the lists of tables that the process might have cached: nothing, or any list that
    /// the array has had since the last resume.
    fn possible_caches(&self) -> Vec<Range<Generation>> {
        let mut lists = vec![Range::default()];
        match (self.call(), self.bug) {
            (Call::Add { .. } | Call::Append { .. }, _)
            | (Call::Pending(_), Bug::PendingUsesCachedList)
            | (Call::Forget, Bug::ForgetUsesCachedList) => {}
            _ => return lists,
        }
        let tables = &self.state.tables;
        let at_resume = &self.state.children_at_resume;
        let mut first = at_resume.start;
        for newest in at_resume.end.saturating_sub(1)..tables.len() {
            if tables[newest].period != tables[first].period {
                first = newest;
            }
            lists.push(first..newest + 1);
        }
        lists
    }

    fn list_tables(&self) {
        let stage = match self.call() {
            Call::Forget => Stage::WriteTombstone,
            _ => look_up(),
        };
        self.step("lists the tables", |state| {
            state.processes[self.id].known = state.children();
            Ok(stage)
        });
    }

    /// A server rejects a request for a freed table once it has applied that entry of the log. We
    /// let each such request either fail or succeed, which covers any lag. Until the call has had
    /// an effect, it simply starts again.
    pub(super) fn restart_if_freed(&self, table: Generation) {
        if self.state.is_freed(table) {
            self.go("is rejected, and starts again", Ok(Stage::ListTables));
        }
    }

    /// Reads the header of the first table, and the slot of each.
    fn read(&self, lookup: &Lookup) {
        let Some(first) = self.known().next() else {
            return self.decide(lookup);
        };
        self.restart_if_freed(first);
        if self.needs_header(lookup) {
            self.read_header(lookup, first);
        }
        for table in self.known() {
            if let Err(position) = lookup.slots.binary_search_by_key(&table, |slot| slot.0) {
                let mut lookup = lookup.clone();
                let slot = self.state.tables[table].slot;
                lookup.slots.insert(position, (table, slot));
                self.after_read("reads a slot", lookup);
            }
        }
    }

    /// In a scenario without `forget`, reading the header would only add states.
    fn needs_header(&self, lookup: &Lookup) -> bool {
        !lookup.has_read_header && self.scenario.calls.contains(&Call::Forget)
    }

    fn read_header(&self, lookup: &Lookup, first: Generation) {
        let is_ignored =
            self.bug == Bug::PendingIgnoresTombstone && matches!(self.call(), Call::Pending(_));
        if self.state.tables[first].has_tombstone && !is_ignored {
            // The process that wrote it might have died before it freed the tables.
            if self.bug != Bug::OnlyForgetFrees {
                self.go("sees the tombstone", Ok(Stage::FreeTables));
            }
            return;
        }
        let mut lookup = lookup.clone();
        lookup.has_read_header = true;
        self.after_read("sees no tombstone", lookup);
    }

    /// Nobody can observe a decision, so it forms one step with the last read.
    fn after_read(&self, what: &'static str, lookup: Lookup) {
        if self.needs_header(&lookup) || lookup.slots.len() < self.known().len() {
            self.go(what, Ok(Stage::LookUp(lookup)));
        } else {
            self.decide(&lookup);
        }
    }

    fn decide(&self, lookup: &Lookup) {
        match self.call() {
            Call::Add { .. } => self.decide_addition(lookup),
            Call::Append { .. } => self.decide_append(lookup),
            _ => self.decide_pending(lookup),
        }
    }

    /// Whether the servers can advance a table's records for the array as it lies now.
    fn matches_array(&self, table: Generation) -> bool {
        let made_for = self.state.tables[table].layout;
        let now = self.state.layout;
        (made_for.boundary == now.boundary || self.bug == Bug::BoundariesNotCompared)
            && (made_for.has_replicas == now.has_replicas || self.bug == Bug::ReplicasNotCompared)
            && (!self.state.is_misplaced(table) || self.bug == Bug::PlacementNotCompared)
    }

    /// Only the last series of tables can be writable, and only as a whole. The others are frozen.
    /// One of them might match the array again after a further resume, but its calls have been
    /// continued in later tables since.
    pub(super) fn is_writable(&self, table: Generation) -> bool {
        let starts_series = |table: &Generation| self.state.tables[*table].starts_series;
        let first = self
            .known()
            .rfind(starts_series)
            .unwrap_or(self.known().start);
        let all_match_from = |first| (first..self.known().end).all(|at| self.matches_array(at));
        match self.bug {
            Bug::MatchingTableIsWritable => self.matches_array(table),
            Bug::EarlierSeriesThaws => all_match_from(table.min(first)),
            Bug::SeriesFreezesInPart => table >= first && all_match_from(table),
            _ => table >= first && all_match_from(first),
        }
    }

    /// Returns the claims of a key, oldest first: those from before a resume, and at most one in a
    /// writable table. That one can't lie behind a free slot.
    pub(super) fn claims_of(&self, key: Key, lookup: &Lookup) -> Vec<(Generation, Claim)> {
        let mut claims = Vec::new();
        for &(table, slot) in &lookup.slots {
            match slot {
                Some(claim) if claim.key == key => claims.push((table, claim)),
                Some(_) => continue,
                None => {}
            }
            if self.is_writable(table) {
                break;
            }
        }
        claims
    }

    /// Returns the first free slot in a writable table. Slots are never freed, so all attempts
    /// choose the same one, however many of the later tables they know.
    pub(super) fn vacancy(&self, lookup: &Lookup) -> Option<Generation> {
        for &(table, slot) in &lookup.slots {
            let is_skipped = self.bug == Bug::ClaimsInNewestTable && table + 1 < self.known().end;
            if slot.is_none() && self.is_writable(table) && !is_skipped {
                return Some(table);
            }
        }
        None
    }

    /// Goes on with a key that has no usable slot yet.
    pub(super) fn seek_slot(&self, lookup: &Lookup) {
        if self.bug == Bug::ClaimsInNewestTable && self.known().len() == 1 {
            self.go("finds the table crowded", Ok(Stage::AddTable));
        }
        match self.vacancy(lookup) {
            Some(table) => self.go("finds a free slot", Ok(Stage::TakeSlot(table))),
            None => self.go("finds no free slot", Ok(Stage::AddTable)),
        }
    }

    /// Asks the metadata for a table behind the newest one that we know.
    fn add_table(&self) {
        let known = self.known();
        let is_newest = known.clone().last() == self.state.children().last();
        let has_none = self.state.children().is_empty();
        let skips_check = has_none && self.bug == Bug::GrowthNamesNoPredecessor;
        if !is_newest && !skips_check {
            return self.go("finds that the tables have changed", Ok(Stage::ListTables));
        }
        let starts_series = !self.known().any(|table| self.is_writable(table));
        self.step("adds a table", |state| {
            let round = match known.last() {
                Some(predecessor) => state.tables[predecessor].round,
                None => state.tables.len(),
            };
            let period = match state.children().last() {
                Some(predecessor) => state.tables[predecessor].period,
                None => state.effects.period,
            };
            state.tables.push(Table {
                round,
                starts_series,
                layout: state.layout,
                has_tombstone: false,
                slot: None,
                records: [0; SERVERS],
                period,
            });
            Ok(Stage::ListTables)
        });
    }

    fn take_slot(&self, table: Generation) {
        self.restart_if_freed(table);
        if self.state.tables[table].slot.is_some() && self.bug != Bug::ClaimWithoutSwap {
            return self.go("loses the race for the slot", Ok(look_up()));
        }
        let (claim, stage) = match self.call() {
            Call::Add { .. } => (
                self.claim_in(table, ClaimState::Adding),
                self.transfer(table),
            ),
            _ => (self.reservation(), Stage::Commit),
        };
        self.step("takes the slot", |state| {
            state.tables[table].slot = Some(claim);
            Ok(stage)
        });
    }

    pub(super) fn claim(&self, state: ClaimState) -> Claim {
        Claim {
            key: self.key(),
            digest: Some(self.values()),
            state,
            end: 0,
        }
    }
}

impl State {
    /// Whether a table's records lie on other servers than the shards that they count.
    pub(super) fn is_misplaced(&self, table: Generation) -> bool {
        self.layout.misplaces_first_table && table == 0 && self.children_at_resume.contains(&table)
    }
}
