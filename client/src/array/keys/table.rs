//! One key table, and where its claims and progress records lie.
//!
//! ```text
//! | header block | slots | records of stream 0 | records of stream 1 | ...
//! |------ on the array's first server --------|- on its second one -|
//! ```

use mcomp_wire::meta::{Allocation, AllocationSpec, LOST};
use mcomp_wire::{BLOCK_SIZE, Resume};
use serde::Serialize;
use twox_hash::XxHash3_64;

use super::claim::Key;
use super::labels::{self, FIRST_SLOTS, Label, RECORD_LEN, Streams, slot_size};
use crate::array::{find_label, name_of};
use crate::ops::resumable::Applied;
use crate::{Cluster, Error};

/// The number of slots that a key can take in each table. They lie in one block, so one read shows
/// them at one instant.
pub(super) const BUCKET_SLOTS: u64 = 8;
/// The offset of the word that `forget` sets in an array's first table.
pub(super) const TOMBSTONE: u64 = 0;

const LABEL: &str = "keys";
/// Holds [`Streams::ends`], for which the main label might have no room.
const ENDS_LABEL: &str = "shards";

/// Returns the array's present streams, and the server of each.
fn streams_of(array: &Cluster) -> (Streams, Vec<u32>) {
    let mut streams = Streams::default();
    let mut servers = Vec::new();
    if array.replicas() > 1 {
        return (streams, servers);
    }
    for shard in array.shards() {
        let known = servers.iter().position(|server| *server == shard.server);
        streams.of_shards.push(known.unwrap_or(servers.len()));
        streams.ends.push(shard.bytes.end);
        if known.is_none() {
            servers.push(shard.server);
        }
    }
    (streams, servers)
}

/// What the creator of a table chooses.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableSpec {
    pub(super) round: u64,
    /// A multiple of [`FIRST_SLOTS`].
    pub(super) slots: u64,
    /// Whether each slot has room for the result of an append.
    pub(super) can_append: bool,
    pub(super) is_private: bool,
}

impl TableSpec {
    /// Describes the allocation of such a table for the present shards of `array`.
    pub(super) fn allocation_for(self, array: &Cluster) -> AllocationSpec {
        let (streams, servers) = streams_of(array);
        let label = Label {
            round: self.round,
            slots: self.slots,
            slot_size: slot_size(self.can_append),
            private: self.is_private,
            streams: streams.of_shards,
        };
        let records = self.slots * RECORD_LEN;
        let mut parts: Vec<_> = servers.iter().map(|server| (*server, records)).collect();
        if let Some((_, size)) = parts.first_mut() {
            *size += label.records_of(0).start;
        }
        AllocationSpec {
            size: label.records_of(servers.len()).start,
            labels: vec![
                (LABEL.to_owned(), to_json(&label)),
                (ENDS_LABEL.to_owned(), to_json(&streams.ends)),
            ],
            flexible: parts.is_empty(),
            parts,
            ..AllocationSpec::default()
        }
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("numbers are valid JSON")
}

/// An open key table.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) handle: Cluster,
    pub(super) generation: u64,
    label: Label,
    streams: Streams,
    /// The server of each stream, or `None` if the table doesn't match the array's present shards.
    servers: Option<Vec<u32>>,
}

impl Table {
    /// Opens a table of `array`. This sends no message.
    pub(super) fn open(
        array: &Cluster,
        can_append: bool,
        allocation: &Allocation,
    ) -> Result<Table, Error> {
        if find_label(allocation, LOST.0) == Some(LOST.1) {
            return Err(Error::Usage(format!(
                "the keys of {:?} no longer tell what it contains, because memory or metadata was \
                 lost: forget its keys, reset the array, and run the job again",
                name_of(array)
            )));
        }
        let texts = [LABEL, ENDS_LABEL].map(|key| find_label(allocation, key).unwrap_or_default());
        let parsed = labels::parse(texts, allocation.size, array.size(), can_append);
        let Some((label, streams)) = parsed else {
            return Err(Error::Usage(format!(
                "{:?} has a key table with invalid labels: upgrade mcomp if a later release has \
                 written it, or else copy the array",
                name_of(array)
            )));
        };
        let handle = array.open_allocation(allocation)?;
        let (present, servers) = streams_of(array);
        let shards = handle.shards();
        let lies_on = |(stream, server): (usize, &u32)| {
            let records = label.records_of(stream);
            shards.iter().any(|shard| {
                shard.server == *server
                    && shard.bytes.start <= records.start
                    && records.end <= shard.bytes.end
            })
        };
        let matches = streams == present && servers.iter().enumerate().all(lies_on);
        Ok(Table {
            handle,
            generation: allocation.generation,
            label,
            streams,
            servers: matches.then_some(servers),
        })
    }

    /// Whether the servers can advance this table's records for the array as it lies now.
    pub(super) fn matches_array(&self) -> bool {
        self.servers.is_some()
    }

    pub(super) fn starts_series(&self) -> bool {
        self.label.slots == FIRST_SLOTS || self.label.private
    }

    pub(super) fn has_records(&self) -> bool {
        !self.streams.ends.is_empty()
    }

    pub(super) fn round(&self) -> u64 {
        self.label.round
    }

    pub(super) fn slots(&self) -> u64 {
        self.label.slots
    }

    pub(super) fn slot_size(&self) -> u64 {
        self.label.slot_size
    }

    /// Returns the slot that `key` tries first. `position` is the table's among those of its array.
    /// It varies the hash, so that keys which have overflowed one bucket don't meet again.
    pub(super) fn home_slot(&self, key: Key, position: usize) -> u64 {
        if self.label.private {
            return key.0 as u64 % self.label.slots;
        }
        XxHash3_64::oneshot_with_seed(position as u64, &key.0.to_le_bytes()) % self.label.slots
    }

    pub(super) fn offset_of(&self, slot: u64) -> u64 {
        BLOCK_SIZE + slot * self.label.slot_size
    }

    fn record_offset(&self, slot: u64, stream: usize) -> u64 {
        self.label.records_of(stream).start + slot * RECORD_LEN
    }

    /// Returns a slot's progress records by server ID. The table must match the array.
    pub(super) fn records(&self, slot: u64) -> Vec<Option<Resume>> {
        let servers = self.servers.as_deref().expect("the table matches");
        let count = servers.iter().max().map_or(0, |last| *last as usize + 1);
        let mut records = vec![None; count];
        for (stream, server) in servers.iter().enumerate() {
            records[*server as usize] = Some(Resume {
                record: self.handle.address_of(self.record_offset(slot, stream)),
                generation: self.generation,
                position: 0,
            });
        }
        records
    }

    /// Reads what was applied for a slot's call while this table was writable.
    pub(super) fn read_applied(&self, slot: u64) -> Result<Applied, Error> {
        let streams = 0..self.streams.count();
        let offsets: Vec<u64> = streams.map(|at| self.record_offset(slot, at)).collect();
        let mut words = vec![[0; RECORD_LEN as usize]; offsets.len()];
        self.handle
            .gather(&offsets, RECORD_LEN as usize, words.as_flattened_mut())?;
        let Streams { ends, of_shards } = self.streams.clone();
        Ok(Applied {
            shards: ends.into_iter().zip(of_shards).collect(),
            bytes: words.into_iter().map(u64::from_le_bytes).collect(),
        })
    }
}
