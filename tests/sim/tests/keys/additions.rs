//! A keyed addition: it claims its key, sends its elements, and marks the claim as finished.

use super::bug::Bug;
use super::explore::Turn;
use super::lookup::Lookup;
use super::promises::{Outcome, Violation};
use super::scenario::{Call, SERVERS};
use super::state::{Claim, ClaimState, Generation, Stage, State};

/// The requests of an attempt. It sends them all at once, and each server executes its share in
/// order.
#[derive(Clone, Hash)]
pub(super) struct Transfer {
    /// The table with the claim and the records.
    table: Generation,
    /// One bit for each element that the records of earlier claims don't cover.
    remaining: u8,
    /// For each server, the position in its stream that it executes next.
    positions: [usize; SERVERS],
    /// For each server, whether it is between the two halves of a step that a bug has split.
    is_halfway: [bool; SERVERS],
    has_failed: bool,
}

impl Turn<'_> {
    pub(super) fn decide_addition(&self, lookup: &Lookup) {
        let mut claims = self.claims_of(self.key(), lookup);
        match self.bug {
            Bug::FrozenClaimsIgnored => claims.retain(|(table, _)| self.is_writable(*table)),
            Bug::AdditionIgnoresReservation => claims.retain(|(_, claim)| claim.digest.is_some()),
            _ => {}
        }

        // A reservation has no digest, so it differs too. Its append might have committed already.
        let differs = |(_, claim): &(_, Claim)| !claim.digest.is_some_and(|old| self.repeats(old));
        if claims.iter().any(differs) && self.bug != Bug::NoDigest {
            return self.go("raises KeyReused", self.end(Outcome::KeyReused));
        }
        let is_finished = |(_, claim): &(_, Claim)| {
            claim.state == ClaimState::Finished || self.bug == Bug::ClaimCountsAsFinished
        };
        if claims.iter().any(is_finished) {
            return self.go("finds the key finished", self.end(Outcome::Added));
        }

        let live = claims.pop_if(|(table, _)| self.is_writable(*table));
        let lacks_records = |table: Generation| self.state.tables[table].layout.has_replicas;
        if claims.iter().any(|(table, _)| lacks_records(*table))
            && self.bug != Bug::ResumesWithoutRecords
        {
            return self.go("finds no records", self.end(Outcome::Unknown));
        }
        match live {
            None => self.seek_slot(lookup),
            Some((table, _)) if lacks_records(table) && self.bug != Bug::LoserApplies => {
                self.go("finds another attempt's claim", Ok(Stage::Wait(table)));
            }
            Some((table, _)) => self.go("joins the claim", Ok(self.transfer(table))),
        }
    }

    /// Plans the requests under our claim in `table`. The records of each earlier claim count what
    /// was left after the claims before it, so we drop their elements in the same order.
    pub(super) fn transfer(&self, table: Generation) -> Stage {
        // Frozen tables don't change, so it doesn't matter when we read them.
        let mut earlier: Vec<Generation> = (self.known().start..table).collect();
        let key_in = |old: Generation| self.state.tables[old].slot.map(|claim| claim.key);
        earlier.retain(|old| key_in(*old) == Some(self.key()));
        match self.bug {
            Bug::DropsOnlyNewestRecords => earlier = Vec::from_iter(earlier.pop()),
            Bug::DropsNewestRecordsFirst => earlier.reverse(),
            _ => {}
        }
        let mut remaining = (1 << self.scenario.blocks.len()) - 1;
        for old in earlier {
            let mut old = self.state.tables[old];
            if self.bug == Bug::DropsByCurrentShards {
                old.layout = self.state.layout;
            }
            for server in 0..SERVERS {
                let stream = self.stream(remaining, |block| old.layout.server_of(block) == server);
                for element in stream.into_iter().take(old.records[server]) {
                    remaining &= !(1 << element);
                }
            }
        }
        Stage::Apply(Transfer {
            table,
            remaining,
            positions: [0; SERVERS],
            is_halfway: [false; SERVERS],
            has_failed: false,
        })
    }

    /// Returns those of the `remaining` elements that lie in a shard, in the canonical order.
    fn stream(&self, remaining: u8, is_in_shard: impl Fn(u8) -> bool) -> Vec<usize> {
        let blocks = self.scenario.blocks;
        let mut stream: Vec<usize> = (0..blocks.len()).collect();
        stream.retain(|element| remaining & (1 << element) != 0 && is_in_shard(blocks[*element]));
        if self.bug == Bug::OrderDependsOnFraming && self.request_len() > 1 {
            stream.sort_by_key(|element| blocks[*element]);
        }
        stream
    }

    fn request_len(&self) -> usize {
        match self.call() {
            Call::Add { request_len, .. } => request_len,
            _ => unreachable!("only additions send requests"),
        }
    }

    pub(super) fn apply(&self, transfer: &Transfer) {
        if self.bug == Bug::BatchWaitsFirst && matches!(self.batch_partner(), Some(Stage::Wait(_)))
        {
            return;
        }
        let layout = self.state.layout;
        let mut busy_servers = 0;
        for server in 0..SERVERS {
            let stream = self.stream(transfer.remaining, |block| {
                layout.server_of(block) == server
            });
            if transfer.positions[server] < stream.len() {
                busy_servers += 1;
                self.serve(transfer, server, &stream);
            }
        }
        if busy_servers > usize::from(self.bug == Bug::FinishesAfterOneServer) {
            return;
        }
        if !transfer.has_failed || self.bug == Bug::FinishesAfterFailure {
            self.go("has all replies", Ok(Stage::Finish(transfer.table)));
        } else if self.scenario.has_failing_requests {
            self.go("raises the server's error", Ok(Stage::Ended));
        } else if self.bug == Bug::RestartsAfterClaim {
            self.go("starts again", Ok(Stage::ListTables));
        } else {
            self.go("raises: its key is gone", self.end(Outcome::KeyDropped));
        }
    }

    /// Lets a server execute the next block of its current request.
    fn serve(&self, transfer: &Transfer, server: usize, stream: &[usize]) {
        let position = transfer.positions[server];
        let request_start = position - position % self.request_len();
        let request_end = stream.len().min(request_start + self.request_len());
        let record = self.state.tables[transfer.table].records[server];
        let has_records = !self.state.layout.has_replicas;

        let mut failed = transfer.clone();
        failed.positions[server] = request_end;
        failed.has_failed = true;
        if self.state.is_misplaced(transfer.table) {
            return self.go("names a foreign record", Err(Violation::NeedlessError));
        }
        if has_records && record < request_start && self.bug != Bug::GapAccepted {
            return self.go("is rejected for a gap", Ok(Stage::Apply(failed)));
        }
        if self.scenario.has_failing_requests || self.state.is_freed(transfer.table) {
            self.go("has a request rejected", Ok(Stage::Apply(failed)));
        }

        // The request's consecutive elements in one block are applied together.
        let block_of = |position: usize| self.scenario.blocks[stream[position]];
        let part_end = (position..request_end)
            .find(|later| block_of(*later) != block_of(position))
            .unwrap_or(request_end);
        let is_revisit = (0..position).any(|earlier| block_of(earlier) >= block_of(position));
        let first_new = match self.bug {
            Bug::PartSkippedWhole if record > position => part_end,
            Bug::PartAppliedWhole if record < part_end => position,
            Bug::SkipsVisitedBlocks if is_revisit => part_end,
            _ if has_records && !transfer.is_halfway[server] => record.clamp(position, part_end),
            _ => position,
        };
        let add = |state: &mut State| self.note_additions(state, &stream[first_new..part_end]);

        // Two bugs split the step, and let other events come between its halves.
        let mut next = transfer.clone();
        let is_split = matches!(self.bug, Bug::CheckWithoutLock | Bug::RecordAfterBlock);
        if is_split && !transfer.is_halfway[server] && first_new < part_end {
            next.is_halfway[server] = true;
            return self.step("has a block half executed", |state| {
                if self.bug == Bug::RecordAfterBlock {
                    add(state)?;
                }
                Ok(Stage::Apply(next))
            });
        }

        next.is_halfway[server] = false;
        next.positions[server] = part_end;
        self.step("has a block executed", |state| {
            if self.bug != Bug::RecordAfterBlock {
                add(state)?;
            }
            if has_records {
                state.tables[transfer.table].records[server] = record.max(part_end);
            }
            Ok(Stage::Apply(next))
        });
    }

    fn note_additions(&self, state: &mut State, elements: &[usize]) -> Result<(), Violation> {
        for element in elements {
            self.note_addition(state, *element)?;
        }
        Ok(())
    }

    /// Returns our claim for `table`, which keeps the digest of the key's first claim.
    pub(super) fn claim_in(&self, table: Generation, state: ClaimState) -> Claim {
        let tables = &self.state.tables[self.known().start..=table];
        let mut claims = tables.iter().filter_map(|table| table.slot);
        match claims.find(|claim| claim.key == self.key()) {
            Some(first) => Claim { state, ..first },
            None => self.claim(state),
        }
    }

    pub(super) fn finish(&self, table: Generation) {
        let claim = self.claim_in(table, ClaimState::Finished);
        let end = self.end(Outcome::Added);
        if self.state.is_freed(table) {
            self.go("returns: its key is gone", end.clone());
        }
        self.step("marks the claim as finished", |state| {
            state.tables[table].slot = Some(claim);
            end
        });
    }

    /// Without records, only the winner of the claim applies the call. Timing out has no effect on
    /// others, so we wait for as long as the winner runs, and thereby expose needless waits.
    pub(super) fn wait(&self, table: Generation) {
        let is_winner = |stage: &Stage| match stage {
            Stage::Apply(transfer) => transfer.table == table,
            Stage::Finish(finishing) => *finishing == table,
            _ => false,
        };
        let mut stages = self.state.processes.iter().map(|process| &process.stage);
        let unfinished = match self.bug {
            Bug::WaitsOnOwnDigest => self.claim(ClaimState::Adding),
            _ => self.claim_in(table, ClaimState::Adding),
        };
        if self.state.tables[table].slot != Some(unfinished) {
            self.go("sees the winner finish", self.end(Outcome::Added));
        } else if !stages.any(is_winner) {
            self.go("times out", self.end(Outcome::Unknown));
        }
    }

    /// Returns the stage of the other call in our batch.
    fn batch_partner(&self) -> Option<&Stage> {
        let has_batches = self.scenario.has_batches;
        has_batches.then(|| &self.state.processes[self.id ^ 1].stage)
    }
}
