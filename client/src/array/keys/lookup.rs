//! Finds keys in all tables of one or several arrays, with one round trip.

use std::sync::Arc;

use mcomp_wire::Pattern;

use super::claim::{Claim, Key, State};
use super::table::{BUCKET_SLOTS, TOMBSTONE, Table};
use crate::{Cluster, Error};

/// The tables of an array that this process knows, oldest first.
#[derive(Debug, Default)]
pub(super) struct Tables(pub(super) Vec<Table>);

impl Tables {
    /// Returns the position of the first table that takes new claims. The earlier ones are
    /// *frozen*.
    ///
    /// Tables come in *series*, each of which starts with a table of the smallest size. Only the
    /// last series can be writable, and only as a whole. An earlier one might match the array again
    /// after a further restore, but its calls have been continued in later tables since.
    pub(super) fn first_writable(&self) -> usize {
        let last_series = self.0.iter().rposition(Table::starts_series);
        match last_series {
            Some(first) if self.0[first..].iter().all(Table::matches_array) => first,
            _ => self.0.len(),
        }
    }

    pub(super) fn round(&self) -> Option<u64> {
        self.0.first().map(Table::round)
    }

    pub(super) fn last_generation(&self) -> Option<u64> {
        self.0.last().map(|table| table.generation)
    }
}

/// A slot in one of an array's tables.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    tables: Arc<Tables>,
    position: usize,
    pub(super) index: u64,
}

impl Slot {
    pub(super) fn table(&self) -> &Table {
        &self.tables.0[self.position]
    }

    pub(super) fn offset(&self) -> u64 {
        self.table().offset_of(self.index)
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.position < self.tables.first_writable()
    }
}

/// A claim, and where we found it.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) slot: Slot,
    pub(super) claim: Claim,
    /// For a finished append, the length that it gave the array.
    pub(super) end: u64,
}

/// What the tables say about one key.
#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The key's claims, oldest first. It has several if its call was continued after a restore.
    pub(super) entries: Vec<Entry>,
    /// The first free slot that the key can take. Slots are never freed, so all attempts choose the
    /// same one, and while it is free the key can't be in a table that we don't know yet.
    pub(super) vacancy: Option<Slot>,
}

impl Probe {
    pub(super) fn finished(&self) -> Option<&Entry> {
        let mut entries = self.entries.iter();
        entries.find(|entry| entry.claim.state == State::Finished)
    }
}

/// A copy of the buckets in which some keys of one array can be.
#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) tables: Arc<Tables>,
    tombstone: [u8; 8],
    /// For each table, the ascending offsets of the buckets, and their bytes back to back.
    buckets: Vec<(Vec<u64>, Vec<u8>)>,
}

impl Lookup {
    /// Prepares to read the buckets of `keys`.
    pub(super) fn new(tables: Arc<Tables>, keys: &[Key]) -> Lookup {
        let mut buckets = Vec::new();
        for (position, table) in tables.0.iter().enumerate() {
            let offset_of = |key: &Key| bucket_offset(table, table.home_slot(*key, position));
            let mut offsets: Vec<u64> = keys.iter().map(offset_of).collect();
            offsets.sort_unstable();
            offsets.dedup();
            let bytes = vec![0; offsets.len() * bucket_len(table) as usize];
            buckets.push((offsets, bytes));
        }
        Lookup {
            tables,
            tombstone: [0; 8],
            buckets,
        }
    }

    /// Reads the buckets of all `lookups` in one batch, and returns the result of each.
    pub(super) fn read_all(cluster: &Cluster, lookups: &mut [Lookup]) -> Vec<Result<(), Error>> {
        let mut batch = cluster.batch();
        let mut item_counts = Vec::new();
        for lookup in lookups {
            let first_item = batch.len();
            if let Some(first) = lookup.tables.0.first() {
                batch.on(&first.handle);
                batch.read_into(TOMBSTONE, &mut lookup.tombstone);
            }
            for (table, (offsets, bytes)) in lookup.tables.0.iter().zip(&mut lookup.buckets) {
                batch.on(&table.handle);
                if let [offset] = offsets[..] {
                    batch.read_into(offset, bytes);
                } else {
                    let bucket = Pattern::new(bucket_len(table), &[]).expect("a bucket has bytes");
                    batch.read_strided(offsets, &bucket, bytes);
                }
            }
            item_counts.push(batch.len() - first_item);
        }
        let mut outcomes = batch.run().into_iter();
        let mut results = Vec::new();
        for count in item_counts {
            let errors: Vec<Error> = outcomes
                .by_ref()
                .take(count)
                .filter_map(Result::err)
                .collect();
            results.push(errors.into_iter().next().map_or(Ok(()), Err));
        }
        results
    }

    /// Whether `forget` has begun to drop these tables, so that their claims no longer count.
    pub(super) fn is_forgotten(&self) -> bool {
        self.tombstone != [0; 8]
    }

    pub(super) fn has_damaged_slot(&self) -> bool {
        let mut tables = self.tables.0.iter().zip(&self.buckets);
        tables.any(|(table, (_, bytes))| {
            let mut slots = bytes.chunks(table.slot_size() as usize);
            slots.any(Claim::is_damaged)
        })
    }

    /// Looks for one of the keys whose buckets we have read.
    pub(super) fn probe(&self, key: Key) -> Probe {
        let first_writable = self.tables.first_writable();
        let mut probe = Probe::default();
        for (position, table) in self.tables.0.iter().enumerate() {
            let home = table.home_slot(key, position);
            let (offsets, bytes) = &self.buckets[position];
            let at = offsets.binary_search(&bucket_offset(table, home));
            let bucket = &bytes[at.expect("one of our keys") * bucket_len(table) as usize..];
            for step in 0..BUCKET_SLOTS {
                let within = (home + step) % BUCKET_SLOTS;
                let contents = &bucket[(within * table.slot_size()) as usize..];
                let contents = &contents[..table.slot_size() as usize];
                let slot = || Slot {
                    tables: Arc::clone(&self.tables),
                    position,
                    index: home - home % BUCKET_SLOTS + within,
                };
                let Some(claim) = Claim::parse(contents) else {
                    if position >= first_writable {
                        probe.vacancy = Some(slot());
                        return probe;
                    }
                    break;
                };
                if claim.key == key {
                    let end = contents[Claim::LEN..].first_chunk().copied();
                    probe.entries.push(Entry {
                        slot: slot(),
                        claim,
                        end: end.map_or(0, u64::from_le_bytes),
                    });
                    if position >= first_writable {
                        return probe;
                    }
                    break;
                }
            }
        }
        probe
    }
}

fn bucket_len(table: &Table) -> u64 {
    BUCKET_SLOTS * table.slot_size()
}

fn bucket_offset(table: &Table, slot: u64) -> u64 {
    table.offset_of(slot - slot % BUCKET_SLOTS)
}
