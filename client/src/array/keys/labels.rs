//! The two labels of a key table. Any client can write labels, so we check them before we compute
//! an offset from them.

use std::ops::Range;

use mcomp_wire::BLOCK_SIZE;
use serde::{Deserialize, Serialize};

use super::claim::Claim;

/// The number of slots in a first table. Their records fill whole blocks.
pub(super) const FIRST_SLOTS: u64 = 1024;
pub(super) const RECORD_LEN: u64 = 8;
const MAX_SLOTS: u64 = 1 << 40;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Label {
    /// A random ID that the tables between two calls of `forget` share.
    pub(super) round: u64,
    pub(super) slots: u64,
    /// The size of a slot in bytes.
    pub(super) slot_size: u64,
    /// Whether each key is the index of its slot, instead of a hash.
    pub(super) private: bool,
    /// [`Streams::of_shards`].
    pub(super) streams: Vec<usize>,
}

/// How an array is divided among streams (`ops/resumable.rs`), one for each of its servers.
/// With replicas, both lists are empty, and a table has no records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Streams {
    /// The offset at which each shard ends.
    pub(super) ends: Vec<u64>,
    /// The stream of each shard. Streams are numbered in the order of their first shards.
    pub(super) of_shards: Vec<usize>,
}

impl Label {
    pub(super) fn records_of(&self, stream: usize) -> Range<u64> {
        let len = self.slots * RECORD_LEN;
        let start = BLOCK_SIZE + self.slots * self.slot_size + stream as u64 * len;
        start..start + len
    }
}

impl Streams {
    pub(super) fn count(&self) -> usize {
        self.of_shards.iter().max().map_or(0, |last| last + 1)
    }

    fn is_valid_for(&self, array_size: u64) -> bool {
        self.ends.len() == self.of_shards.len()
            && self.ends.is_sorted()
            && self.ends.last().is_none_or(|end| *end == array_size)
            && self.of_shards.iter().all(|index| *index < self.ends.len())
    }
}

pub(super) fn slot_size(can_append: bool) -> u64 {
    Claim::LEN as u64 * if can_append { 2 } else { 1 }
}

/// Parses the main label and the list of [`Streams::ends`]. Returns `None` unless they fit the
/// sizes of the table and of its array.
pub(super) fn parse(
    [main, ends]: [&str; 2],
    table_size: u64,
    array_size: u64,
    can_append: bool,
) -> Option<(Label, Streams)> {
    let label: Label = serde_json::from_str(main).ok()?;
    let streams = Streams {
        ends: serde_json::from_str(ends).ok()?,
        of_shards: label.streams.clone(),
    };
    let is_valid = (1..=MAX_SLOTS).contains(&label.slots)
        && label.slots.is_multiple_of(FIRST_SLOTS)
        && label.slot_size == slot_size(can_append)
        && streams.is_valid_for(array_size)
        && label.records_of(streams.count()).start == table_size;
    is_valid.then_some((label, streams))
}
