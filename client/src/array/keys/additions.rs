//! Additions with a key, in three steps: claim the key, apply the elements, mark the claim
//! finished.
//!
//! Without replicas, the claim's slot has a progress record on each of the array's servers, which
//! makes the addition [resumable](crate::ops::resumable). So every attempt that finds an unfinished
//! claim with a matching digest simply sends all elements, and never waits for another attempt.
//!
//! With replicas there are no records, because a record and a block of the array can't change in
//! one Paxos round. Only the attempt that has won the claim applies it, and the others wait.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Pattern, Source};

use super::appends::LastAppend;
use super::claim::{Claim, Digest, Key, State};
use super::lookup::{Lookup, Probe, Slot};
use super::{Keys, is_freed};
use crate::array::name_of;
use crate::ops::list::{Action, List};
use crate::ops::resumable::Progress;
use crate::{Batch, BatchOutcome, Cluster, Error};

/// How often an attempt that waits for another one checks whether a snapshot has paused writes.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How often we look again after a claim's compare-and-swap has ended with an unknown outcome.
const MAX_UNKNOWN_CLAIMS: u32 = 3;

/// An addition with a key, whose arguments have been checked.
#[derive(Debug)]
pub struct Addition<'a> {
    request: Request<'a>,
    list: List<'a>,
}

/// What we need to claim a key.
#[derive(Clone, Copy, Debug)]
struct Request<'a> {
    keys: &'a Keys,
    claim: Claim,
}

/// The result of claiming a key.
#[derive(Debug)]
enum Claimed {
    /// An earlier attempt has finished the call.
    Finished,
    Unfinished {
        slot: Slot,
        /// What the slot holds; see [`Request::claim_after`].
        claim: Claim,
        /// Whether our own compare-and-swap took the slot.
        has_won: bool,
        /// The slots of attempts from before a restore, oldest first.
        frozen: Vec<Slot>,
    },
}

/// What is left to do for an addition whose key we have claimed.
#[derive(Debug)]
enum Step {
    Nothing,
    Apply(Slot, Progress),
    /// Another attempt is applying it, and there are no records with which we could help.
    Wait(Slot),
}

impl Keys {
    /// Prepares an addition like [`Cluster::accumulate_strided`] on the array's handle, and fails
    /// like it if the arguments are invalid. This sends no message.
    ///
    /// Any two rows must be equal or disjoint, and no argument may change until the call is over.
    pub fn addition<'a>(
        &'a self,
        key: Key,
        element: ElementType,
        starts: &'a [u64],
        pattern: &'a Pattern,
        operands: Source<'a>,
    ) -> Result<Addition<'a>, Error> {
        let op = AccumulateOp::Add;
        let action = Action::Accumulate(Accumulation { op, element }, operands);
        let list = List::new(action, starts, pattern).resumable();
        self.array.check_mutable()?;
        list.check(&self.array, operands.len())?;
        let digest = Digest::of_addition(element, starts, pattern, operands);
        Ok(Addition {
            request: self.request(key, digest),
            list,
        })
    }

    /// Claims `key` for a group of calls that have their own keys, such as the chunks of a parallel
    /// addition. `description` must identify how the work is divided, because a second attempt
    /// with other chunks would add some elements twice.
    ///
    /// # Errors
    ///
    /// [`Error::KeyReused`] if the key belongs to a call with another description.
    pub fn begin_group(&self, key: Key, description: &[u8]) -> Result<Group, Error> {
        self.array.check_mutable()?;
        let request = self.request(key, Digest::of_group(description));
        let (slot, is_new) = match claim_all(&self.array.whole(), &[request]).remove(0)? {
            Claimed::Finished => (None, false),
            Claimed::Unfinished {
                slot,
                has_won,
                frozen,
                ..
            } => (Some(slot), has_won && frozen.is_empty()),
        };
        let round = match &slot {
            Some(slot) => slot.table().round(),
            None => self
                .known
                .load()
                .round()
                .ok_or_else(|| self.group_has_ended())?,
        };
        Ok(Group {
            round,
            keys: self.clone(),
            claim: request.claim,
            slot,
            is_new,
        })
    }

    fn request(&self, key: Key, digest: Digest) -> Request<'_> {
        let state = State::Begun;
        Request {
            keys: self,
            claim: Claim { key, digest, state },
        }
    }
}

/// A key from [`Keys::begin_group`]. It stays pending until [`Group::finish`].
#[derive(Debug)]
pub struct Group {
    keys: Keys,
    claim: Claim,
    slot: Option<Slot>,
    round: u64,
    is_new: bool,
}

impl Group {
    /// Returns an ID that changes when the array's keys are forgotten, for [`Keys::in_round`].
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Whether this is the first attempt, so that none of the group's calls can have finished.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether an earlier attempt had finished the group before this one began.
    pub fn was_finished(&self) -> bool {
        self.slot.is_none()
    }

    /// Records that all calls of the group have finished.
    pub fn finish(&self) -> Result<(), Error> {
        let Some(slot) = &self.slot else {
            return Ok(());
        };
        let bytes = self.claim.finished().to_bits().to_le_bytes();
        let written = slot.table().handle.write_at(slot.offset(), &bytes);
        self.keys.check_finish(written)
    }
}

impl Addition<'_> {
    /// Adds whatever earlier attempts haven't added. See
    /// [`Selection::add_once`](crate::array::Selection::add_once). Returns whether it
    /// [is repeated](Claims::is_repeated).
    pub fn run(self) -> Result<bool, Error> {
        let array = &self.request.keys.array;
        let list = self.list;
        let mut claims = Claims::acquire(&array.whole(), vec![self]);
        let applied = match &mut claims.steps[0] {
            Ok(Step::Apply(_, progress)) => array.change_list_from(list, progress),
            _ => Ok(()),
        };
        let is_repeated = claims.is_repeated(0);
        claims.finish(vec![applied]).remove(0)?;
        Ok(is_repeated)
    }

    fn step_after(&mut self, claimed: Claimed) -> Result<Step, Error> {
        let Claimed::Unfinished {
            slot,
            has_won,
            frozen,
            claim,
        } = claimed
        else {
            return Ok(Step::Nothing);
        };
        self.request.claim = claim;
        if frozen.iter().any(|old| !old.table().has_records()) {
            return Err(self.request.interrupted());
        }
        if !has_won && !slot.table().has_records() {
            return Ok(Step::Wait(slot));
        }
        let mut progress = Progress {
            records: slot.table().records(slot.index),
            applied: Vec::new(),
        };
        for old in frozen {
            let applied = old.table().read_applied(old.index);
            let applied = applied.map_err(|error| self.request.explain(error))?;
            progress.applied.push(applied);
        }
        Ok(Step::Apply(slot, progress))
    }
}

/// Several keyed additions that share their round trips, with each other and with a [`Batch`].
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// # use mcomp_client::array::{Claims, UntypedArray};
/// # let array = Array::<u8>::create(&cluster, "claims", &ArraySpec::new(&[1]))?;
/// # let untyped = UntypedArray::open(array.handle().clone())?;
/// # let all = untyped.all()?;
/// # let sum = all.packed_addition(&[5], "sum".into())?;
/// # let count = all.packed_addition(&[1], "count".into())?;
/// # let cluster = &cluster;
/// let mut claims = Claims::acquire(cluster, vec![sum, count]);
/// let mut batch = cluster.batch();
/// claims.add_to(&mut batch, 0);
/// claims.add_to(&mut batch, 1);
/// let applied = batch.run().into_iter().map(|outcome| outcome.map(drop));
/// let results = claims.finish(applied.collect());
/// # assert_eq!(array.get(&[0])?, 6);
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Debug)]
pub struct Claims<'a> {
    cluster: Cluster,
    additions: Vec<Addition<'a>>,
    steps: Vec<Result<Step, Error>>,
}

impl<'a> Claims<'a> {
    /// Claims the keys of all `additions`, whose arrays must have been opened through `cluster`.
    /// Each of them succeeds or fails on its own, and [`Claims::finish`] reports how.
    pub fn acquire(cluster: &Cluster, mut additions: Vec<Addition<'a>>) -> Claims<'a> {
        let requests: Vec<_> = additions.iter().map(|addition| addition.request).collect();
        let claimed = claim_all(cluster, &requests)
            .into_iter()
            .zip(&mut additions);
        let steps = claimed.map(|(claimed, addition)| addition.step_after(claimed?));
        Claims {
            cluster: cluster.clone(),
            steps: steps.collect(),
            additions,
        }
    }

    /// Adds one item to `batch`, which applies whatever is missing of the addition at `index`. This
    /// also selects its array, like [`Batch::on`].
    pub fn add_to(&mut self, batch: &mut Batch<'_>, index: usize) {
        let Addition { request, list } = &self.additions[index];
        batch.on(&request.keys.array);
        match &mut self.steps[index] {
            Ok(Step::Apply(_, progress)) => batch.add_resumable(*list, progress),
            // An empty read sends nothing, and keeps the positions of the later items.
            _ => batch.read(0, 0),
        };
    }

    /// Whether an earlier attempt has finished the addition at `index`, so that it changes nothing.
    pub fn is_repeated(&self, index: usize) -> bool {
        matches!(self.steps[index], Ok(Step::Nothing))
    }

    /// Takes the result of each addition's batch item, and returns the final results.
    ///
    /// # Panics
    ///
    /// Unless there is one result for each addition.
    pub fn finish(self, applied: Vec<Result<(), Error>>) -> Vec<Result<(), Error>> {
        assert_eq!(applied.len(), self.steps.len(), "results of additions");
        let mut batch = self.cluster.batch();
        let mut finishing = Vec::new();
        let mut waiting = Vec::new();
        let mut results = Vec::new();
        for (index, (step, applied)) in self.steps.into_iter().zip(applied).enumerate() {
            let request = self.additions[index].request;
            results.push(Ok(()));
            match (step, applied) {
                (Ok(Step::Nothing), _) => {}
                (Ok(Step::Apply(slot, _)), Ok(())) => {
                    let bytes = request.claim.finished().to_bits().to_le_bytes();
                    batch.on(&slot.table().handle);
                    batch.write(slot.offset(), bytes.to_vec());
                    finishing.push((index, request));
                }
                (Ok(Step::Apply(..)), Err(error)) => results[index] = Err(request.explain(error)),
                (Ok(Step::Wait(slot)), _) => waiting.push((index, request, slot)),
                (Err(error), _) => results[index] = Err(error),
            }
        }
        for ((index, request), written) in finishing.into_iter().zip(batch.run()) {
            results[index] = request.keys.check_finish(written.map(drop));
        }
        // Waiting comes last, because the winner of these claims might be waiting for one of ours.
        let began = Instant::now();
        for (index, request, slot) in waiting {
            results[index] = request.wait_for(&slot, began);
        }
        results
    }
}

impl Keys {
    /// Interprets the result of marking a claim as finished, after its call has taken effect.
    fn check_finish(&self, written: Result<(), Error>) -> Result<(), Error> {
        match written {
            // The key has been forgotten since, so there is nothing left to record.
            Err(error) if is_freed(&error) => Ok(()),
            result => result.map_err(|error| self.partly_done(error)),
        }
    }
}

impl Request<'_> {
    /// Returns the outcome if the key needs no new slot. Fails if it belongs to another call.
    fn existing_claim(self, probe: &Probe) -> Result<Option<Claimed>, Error> {
        let is_complete = probe.finished().is_some();
        let digest = self.claim.digest;
        let mut claims = probe.entries.iter().map(|entry| entry.claim);
        if let Some(other) = claims.find(|claim| !claim.matches(digest, self.keys.check_values)) {
            // The last append has finished, although its slot doesn't say so yet.
            let last = LastAppend::read(self.keys)?;
            let appended = last.and_then(|last| last.key_in(&self.keys.known.load()));
            let is_complete = is_complete || appended == Some(self.claim.key);
            return Err(self.keys.reused(other, digest, is_complete));
        }
        if is_complete {
            return Ok(Some(Claimed::Finished));
        }
        let current = probe.entries.last().filter(|last| !last.slot.is_frozen());
        Ok(current.map(|entry| self.unfinished(probe, entry.slot.clone(), false)))
    }

    /// Returns the claim under which we continue an unfinished call. It keeps the first attempt's
    /// digest even if our values differ, so that an exact repetition of that attempt stays valid.
    fn claim_after(self, probe: &Probe) -> Claim {
        probe
            .entries
            .first()
            .map_or(self.claim, |first| first.claim)
    }

    fn unfinished(self, probe: &Probe, slot: Slot, has_won: bool) -> Claimed {
        let slots = probe.entries.iter().map(|entry| &entry.slot);
        Claimed::Unfinished {
            slot,
            claim: self.claim_after(probe),
            has_won,
            frozen: slots.filter(|old| old.is_frozen()).cloned().collect(),
        }
    }

    /// Waits for another attempt to finish, until the client's timeout has passed since `began`, or
    /// since a snapshot has paused that attempt.
    fn wait_for(self, slot: &Slot, began: Instant) -> Result<(), Error> {
        let table = &slot.table().handle;
        let time_left = || {
            let waited = table.outages().waited_since_pause(began);
            table.pool(0).timeout().saturating_sub(waited)
        };
        loop {
            let timeout = time_left().min(PAUSE_CHECK_INTERVAL);
            // The state is in the claim's first 8 bytes, and its only change is to finished.
            match table.wait(slot.offset(), self.claim.to_bits() as u64, timeout) {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => table.wait_while_paused(began),
                Err(error) => return Err(self.explain(error)),
            }
            if time_left().is_zero() {
                return Err(self.interrupted());
            }
        }
    }

    fn interrupted(self) -> Error {
        self.unknown(
            "has not finished. With replicas, nobody can tell how much of it was added, so it \
             can't be resumed: if its process has died, forget the array's keys, reset it, and run \
             the job again",
        )
    }

    /// Distinguishes a freed table from a freed array, which a server reports in the same way.
    fn explain(self, error: Error) -> Error {
        if is_freed(&error) && self.keys.array.children().is_ok() {
            return self.unknown(
                "might be half done, because its key was dropped meanwhile: forget keys only \
                 while no keyed call is running",
            );
        }
        error
    }

    fn unknown(self, problem: &str) -> Error {
        let array = &self.keys.array;
        let message = format!("the call with this key on {:?} {problem}", name_of(array));
        array.pool(array.home_server(0)).label().unknown(message)
    }
}

/// Claims several keys with two round trips: a lookup, and the compare-and-swaps. A key that loses
/// its slot to another key, or needs a new table, starts again.
fn claim_all(cluster: &Cluster, requests: &[Request<'_>]) -> Vec<Result<Claimed, Error>> {
    let mut results: Vec<Option<Result<Claimed, Error>>> = requests.iter().map(|_| None).collect();
    let mut unknown_outcomes = vec![0; requests.len()];
    loop {
        let open: Vec<usize> = (0..requests.len())
            .filter(|at| results[*at].is_none())
            .collect();
        if open.is_empty() {
            return results.into_iter().flatten().collect();
        }
        let lookup_of = |at: &usize| {
            let Request { keys, claim } = requests[*at];
            Lookup::new(keys.known_tables(), &[claim.key])
        };
        let mut lookups: Vec<Lookup> = open.iter().map(lookup_of).collect();
        let reads = Lookup::read_all(cluster, &mut lookups);

        let mut batch = cluster.batch();
        let mut swaps = Vec::new();
        let mut taken = HashSet::new();
        for ((at, lookup), read) in open.into_iter().zip(lookups).zip(reads) {
            match next_move(requests[at], &lookup, read) {
                Ok(Move::Done(claimed)) => results[at] = Some(Ok(claimed)),
                Ok(Move::Take(slot, probe)) => {
                    if taken.insert((slot.table().generation, slot.index)) {
                        batch.on(&slot.table().handle);
                        let claim = requests[at].claim_after(&probe);
                        batch.compare_exchange_16(slot.offset(), 0, claim.to_bits());
                        swaps.push((at, lookup, slot, probe));
                    }
                }
                Ok(Move::LookAgain) => {}
                Err(error) => results[at] = Some(Err(error)),
            }
        }

        for ((at, lookup, slot, probe), outcome) in swaps.into_iter().zip(batch.run()) {
            results[at] = match outcome {
                Ok(BatchOutcome::Exchanged16(exchanged)) if exchanged.swapped => {
                    Some(Ok(requests[at].unfinished(&probe, slot, true)))
                }
                Ok(_) => None,
                // The server was restarted. The next lookup shows whether the claim is there.
                Err(Error::Unknown(_)) if unknown_outcomes[at] < MAX_UNKNOWN_CLAIMS => {
                    unknown_outcomes[at] += 1;
                    None
                }
                Err(error) => {
                    let replaced = requests[at].keys.replace_freed(&lookup.tables, error);
                    replaced.err().map(Err)
                }
            };
        }
    }
}

/// What to do for a key after a lookup.
enum Move {
    Done(Claimed),
    Take(Slot, Probe),
    LookAgain,
}

fn next_move(
    request: Request<'_>,
    lookup: &Lookup,
    read: Result<(), Error>,
) -> Result<Move, Error> {
    let keys = request.keys;
    // Another key of the batch, or another thread, might already have dealt with these tables.
    let is_outdated = keys.known.load().last_generation() != lookup.tables.last_generation();
    if is_outdated || keys.replacement_for(lookup, read)?.is_some() {
        return Ok(Move::LookAgain);
    }
    if keys.round.is_some() && keys.round != lookup.tables.round() {
        if keys.round != keys.refresh()?.round() {
            return Err(keys.group_has_ended());
        }
        return Ok(Move::LookAgain);
    }
    let probe = lookup.probe(request.claim.key);
    if let Some(claimed) = request.existing_claim(&probe)? {
        return Ok(Move::Done(claimed));
    }
    if let Some(slot) = probe.vacancy.clone() {
        return Ok(Move::Take(slot, probe));
    }
    keys.extend(&lookup.tables)?;
    Ok(Move::LookAgain)
}
