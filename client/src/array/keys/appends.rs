//! Appends with a key. They run under the array's [append lock](crate::array::Append).
//!
//! The new length and the fact that the key has finished must take effect together, but the key's
//! slot can be on another server. So the length's block also holds the *last keyed append*, and we
//! commit with a single write of both. The next keyed appender copies that record to its slot
//! before it replaces it. Appends without a key needn't know about any of this.
//!
//! We reserve the slot before we commit, so that the copy can't fail for lack of memory. The
//! reservation has no digest, so an append that never commits leaves its key free for other rows.

use std::ops::Range;

use super::Keys;
use super::claim::{Claim, Digest, Key, State};
use super::lookup::{Entry, Lookup, Probe, Tables};
use crate::Error;
use crate::array::name_of;

/// The size of the length word, behind which the last keyed append is stored.
const LENGTH_LEN: u64 = 8;

/// The record of the most recent append that had a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastAppend {
    /// The ID of the tables that hold its reservation. After a `forget`, the record is void.
    round: u64,
    claim: Claim,
    /// The length that it gave the array.
    end: u64,
}

impl LastAppend {
    const LEN: usize = 32;

    pub(super) fn read(keys: &Keys) -> Result<Option<LastAppend>, Error> {
        let Some(length_offset) = keys.length_offset else {
            return Ok(None);
        };
        let mut words = [[0; 8]; LastAppend::LEN / 8];
        keys.array
            .read_at(length_offset + LENGTH_LEN, words.as_flattened_mut())?;
        let [round, claim @ .., end] = words;
        Ok(Claim::parse(claim.as_flattened()).map(|claim| LastAppend {
            round: u64::from_le_bytes(round),
            claim,
            end: u64::from_le_bytes(end),
        }))
    }

    /// Returns the append's key, unless that has been forgotten.
    pub(super) fn key_in(self, tables: &Tables) -> Option<Key> {
        (tables.round() == Some(self.round)).then_some(self.claim.key)
    }

    fn copy_to_slot(self, keys: &Keys, probe: &Probe) -> Result<(), Error> {
        let Some(Entry { slot, claim, .. }) = probe.entries.first() else {
            return Err(Error::Usage(format!(
                "the keys of {:?} are damaged, because its last append has no slot: restore it \
                 from a snapshot, or forget its keys",
                name_of(&keys.array)
            )));
        };
        if claim.state != State::Reserved {
            return Ok(());
        }
        slot.table()
            .handle
            .write_at(slot.offset(), &self.slot_bytes())
    }

    /// Returns what the key's slot holds once the append has been copied there.
    fn slot_bytes(self) -> Vec<u8> {
        [
            &self.claim.to_bits().to_le_bytes()[..],
            &self.end.to_le_bytes(),
        ]
        .concat()
    }
}

/// The key and the digest of an append, for
/// [`Append::begin_once`](crate::array::Append::begin_once).
#[derive(Clone, Debug)]
pub struct AppendKey {
    keys: Keys,
    /// The claim that the append has once it is committed.
    claim: Claim,
    count: u64,
}

impl Keys {
    /// Identifies the append of `count` rows, whose bytes are `rows` in row-major order and without
    /// padding. This sends no message.
    pub fn append_key(&self, key: Key, count: u64, rows: &[u8]) -> AppendKey {
        AppendKey {
            keys: self.clone(),
            claim: Claim {
                key,
                digest: Digest::of_append(count, rows),
                state: State::Finished,
            },
            count,
        }
    }

    /// Looks up keys in all tables that could hold them, even those that we didn't know.
    fn look_up_everywhere(&self, keys: &[Key]) -> Result<Lookup, Error> {
        let lookup = self.look_up(self.known_tables(), keys)?;
        let is_conclusive = |probe: Probe| probe.vacancy.is_some() || !probe.entries.is_empty();
        if keys.iter().all(|key| is_conclusive(lookup.probe(*key))) {
            return Ok(lookup);
        }
        self.look_up(self.refresh()?, keys)
    }
}

impl AppendKey {
    pub(in crate::array) fn count(&self) -> u64 {
        self.count
    }

    /// Copies the last keyed append to its slot, and returns our rows if an earlier attempt has
    /// committed them. The caller must hold the lock, and have fenced off its previous holder.
    ///
    /// If we lose the lock, a late copy does no harm, because it writes what any appender would.
    pub(in crate::array) fn earlier_rows(&self) -> Result<Option<Range<u64>>, Error> {
        let last = LastAppend::read(&self.keys)?;
        let mut keys = vec![self.claim.key];
        keys.extend(last.map(|last| last.claim.key));
        let lookup = self.keys.look_up_everywhere(&keys)?;
        if let Some(last) = last
            && let Some(key) = last.key_in(&lookup.tables)
        {
            if key == self.claim.key {
                return self.rows_of(last.claim, last.end).map(Some);
            }
            if let Err(error) = last.copy_to_slot(&self.keys, &lookup.probe(key)) {
                // If the keys were forgotten just now, ours is unused too.
                return self.keys.replace_freed(&lookup.tables, error).map(|_| None);
            }
        }
        let probe = lookup.probe(self.claim.key);
        match probe.finished() {
            Some(entry) => self.rows_of(entry.claim, entry.end).map(Some),
            None => self.is_reserved(&probe).map(|_| None),
        }
    }

    fn repeats(&self, earlier: Claim) -> bool {
        earlier.matches(self.claim.digest, self.keys.check_values)
    }

    fn rows_of(&self, claim: Claim, end: u64) -> Result<Range<u64>, Error> {
        match end.checked_sub(self.count) {
            Some(start) if self.repeats(claim) => Ok(start..end),
            _ => Err(self.keys.reused(claim, self.claim.digest, true)),
        }
    }

    /// Whether our key has a reservation. Fails if it has any other claim.
    fn is_reserved(&self, probe: &Probe) -> Result<bool, Error> {
        match probe.entries.first() {
            Some(entry) if entry.claim.state != State::Reserved => {
                let is_complete = probe.finished().is_some();
                Err(self
                    .keys
                    .reused(entry.claim, self.claim.digest, is_complete))
            }
            entry => Ok(entry.is_some()),
        }
    }

    /// Reserves our key's slot, and returns the bytes to write at the length's offset in order to
    /// commit the rows up to `end`.
    pub(in crate::array) fn prepare_commit(&self, end: u64) -> Result<Vec<u8>, Error> {
        let last = LastAppend {
            round: self.reserve()?,
            claim: self.claim,
            end,
        };
        Ok([
            &end.to_le_bytes()[..],
            &last.round.to_le_bytes(),
            &last.slot_bytes(),
        ]
        .concat())
    }

    /// Returns the round of the table that holds the reservation.
    fn reserve(&self) -> Result<u64, Error> {
        let reservation = Claim {
            digest: Digest::NONE,
            state: State::Reserved,
            ..self.claim
        };
        loop {
            let lookup = self
                .keys
                .look_up(self.keys.known_tables(), &[reservation.key])?;
            let probe = lookup.probe(reservation.key);
            // If another attempt has committed our rows, we have lost the lock, and the caller will
            // learn that from the commit.
            let is_committed = probe
                .finished()
                .is_some_and(|entry| self.repeats(entry.claim));
            if is_committed || self.is_reserved(&probe)? {
                return Ok(probe.entries[0].slot.table().round());
            }
            let Some(slot) = probe.vacancy else {
                self.keys.extend(&lookup.tables)?;
                continue;
            };
            let table = &slot.table().handle;
            match table.compare_exchange_16(slot.offset(), 0, reservation.to_bits()) {
                Ok(exchanged) if exchanged.swapped => return Ok(slot.table().round()),
                Ok(_) => {}
                Err(error) => drop(self.keys.replace_freed(&lookup.tables, error)?),
            }
        }
    }
}
