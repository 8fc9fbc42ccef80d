//! The allocation table, together with an undo log of its recent changes.
//!
//! A memory snapshot needs the table as it was at the snapshot's cut, but commands keep running
//! after that instant. So before each change we save the allocation's previous state. All mutations
//! go through [`AllocationMap`], so no command can bypass this.
//!
//! The undo log is local to each server: it is not part of Raft snapshots, and does not count
//! towards the metadata's size limit. We drop its oldest records when it exceeds [`MAX_BYTES`].

pub(crate) mod expired;

use std::collections::BTreeMap;
use std::ops::Deref;

use mcomp_wire::meta::{Allocation, AllocationChange, Lease};
use uuid::Uuid;

use crate::records::AllocationEntry;

/// The size limit of the undo log, which is enough for several thousand commands.
const MAX_BYTES: usize = 4 << 20;
/// Estimated memory overhead of an undo record, a saved allocation and a label, excluding strings.
/// It includes what malloc adds to each string and vector, which matters for small records.
const CHANGE_BYTES: usize = 100;
const ENTRY_BYTES: usize = 272;
const LABEL_BYTES: usize = 96;

/// Allocations by address. Boxing the values keeps the tree's nodes small, so lookups touch fewer
/// cache lines.
pub(crate) type Entries = BTreeMap<u64, Box<AllocationEntry>>;

/// The allocation table, with an undo log of its recent changes.
///
/// Invariant: `changes` covers every change made by a log entry after `complete_after`.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllocationMap {
    entries: Entries,
    /// The index of the log entry being applied.
    index: u64,
    complete_after: u64,
    /// The undo log, keyed by log index and address.
    changes: BTreeMap<(u64, u64), Change>,
    /// For each address in `changes`, the log index of its latest change.
    latest: BTreeMap<u64, u64>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Change {
    before: Option<Box<AllocationEntry>>,
    /// The log index of the previous change to this address, or 0 if we have no record of one.
    previous: u64,
}

impl Deref for AllocationMap {
    type Target = Entries;

    fn deref(&self) -> &Entries {
        &self.entries
    }
}

impl AllocationMap {
    /// Creates the table as of log entry `index`, with an empty undo log.
    pub(crate) fn new(entries: Entries, index: u64) -> AllocationMap {
        AllocationMap {
            entries,
            index,
            complete_after: index,
            ..AllocationMap::default()
        }
    }

    pub(crate) fn into_entries(self) -> Entries {
        self.entries
    }

    /// Attributes subsequent changes to the log entry at `index`.
    pub(crate) fn begin_entry(&mut self, index: u64) {
        self.index = index;
    }

    pub(crate) fn insert(&mut self, addr: u64, allocation: Box<AllocationEntry>) {
        self.save(addr);
        self.entries.insert(addr, allocation);
    }

    pub(crate) fn get_mut(&mut self, addr: &u64) -> Option<&mut Box<AllocationEntry>> {
        self.save(*addr);
        self.entries.get_mut(addr)
    }

    pub(crate) fn remove(&mut self, addr: &u64) -> Option<Box<AllocationEntry>> {
        self.save(*addr);
        self.entries.remove(addr)
    }

    /// Returns the log index after which we have a record of every change.
    pub(crate) fn complete_after(&self) -> u64 {
        self.complete_after
    }

    /// Returns the undo records starting at `from`, a pair of log index and address.
    ///
    /// Up to log index `all_until`, every change is included. Among the changes beyond that index,
    /// we include only the earliest for each address, because undoing it undoes the later ones too.
    pub(crate) fn changes(
        &self,
        from: (u64, u64),
        all_until: u64,
    ) -> impl Iterator<Item = AllocationChange> + '_ {
        let needed = self
            .changes
            .range(from..)
            .filter(move |(_, change)| change.previous <= all_until);
        needed.map(|(&(index, addr), change)| {
            let before = change
                .before
                .as_deref()
                .map(|entry| as_allocation(addr, entry));
            AllocationChange {
                index,
                addr,
                before,
            }
        })
    }

    /// Saves the allocation at `addr` in the undo log, unless the current log entry has already
    /// changed it.
    fn save(&mut self, addr: u64) {
        if self.index <= self.complete_after || self.changes.contains_key(&(self.index, addr)) {
            return;
        }
        let previous = self.latest.insert(addr, self.index).unwrap_or(0);
        let change = Change {
            before: self.entries.get(&addr).cloned(),
            previous,
        };
        self.bytes += change.bytes();
        self.changes.insert((self.index, addr), change);
        while self.bytes > MAX_BYTES {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let ((index, addr), change) = self
            .changes
            .pop_first()
            .expect("the bytes belong to changes");
        self.bytes -= change.bytes();
        self.complete_after = index;
        if self.latest.get(&addr) == Some(&index) {
            self.latest.remove(&addr);
        }
    }
}

impl Change {
    fn bytes(&self) -> usize {
        let Some(entry) = &self.before else {
            return CHANGE_BYTES;
        };
        let labels: usize = entry
            .labels
            .iter()
            .map(|(key, value)| LABEL_BYTES + key.len() + value.len())
            .sum();
        let ranges = size_of_val(entry.zeroed.as_slice()) + size_of_val(entry.extents.as_slice());
        CHANGE_BYTES + ENTRY_BYTES + entry.name.as_ref().map_or(0, String::len) + labels + ranges
    }
}

/// Converts a saved allocation to its wire form. We don't save the state of leases, and a snapshot
/// only records whether there was one, so a lease is reported with all fields zero.
fn as_allocation(addr: u64, entry: &AllocationEntry) -> Allocation {
    let lease = entry.lease.map(|_| Lease {
        id: Uuid::nil(),
        fence: 0,
        deadline_ms: 0,
        remaining_ms: 0,
        shared: false,
    });
    entry.report(addr, lease, entry.zeroed_at())
}

#[cfg(test)]
mod tests {
    use mcomp_wire::meta::Owner;

    use super::*;

    fn entry(generation: u64) -> Box<AllocationEntry> {
        let name = None;
        let owner = Owner::Cluster;
        let lease = None;
        let labels = Vec::new();
        let zeroed = Vec::new();
        Box::new(AllocationEntry {
            size: 1,
            capacity: 16,
            generation,
            name,
            owner,
            lease,
            labels,
            created_ms: 0,
            zeroed,
            extents: Vec::new(),
            children_version: 0,
        })
    }

    /// Entry, address and previous generation of each change.
    fn listed(
        map: &AllocationMap,
        from: (u64, u64),
        all_until: u64,
    ) -> Vec<(u64, u64, Option<u64>)> {
        let outline =
            |AllocationChange {
                 index,
                 addr,
                 before,
             }| (index, addr, before.map(|before| before.generation));
        map.changes(from, all_until).map(outline).collect()
    }

    #[test]
    fn a_change_has_the_state_before_its_entry() {
        let mut map = AllocationMap::default();
        map.begin_entry(1);
        map.insert(0, entry(1));
        map.begin_entry(2);
        map.get_mut(&0).unwrap().generation = 2;
        map.get_mut(&0).unwrap().generation = 3;
        map.insert(16, entry(4));
        map.begin_entry(3);
        map.remove(&0);
        let all = [
            (1, 0, None),
            (2, 0, Some(1)),
            (2, 16, None),
            (3, 0, Some(3)),
        ];
        assert_eq!(listed(&map, (1, 0), 2), all);
        assert_eq!(
            listed(&map, (1, 0), 1),
            all[..3],
            "entry 2 has the first change after entry 1"
        );
        assert_eq!(listed(&map, (2, 16), 3), all[2..]);
    }

    #[test]
    fn the_oldest_changes_are_dropped() {
        let mut map = AllocationMap::default();
        let last = (MAX_BYTES / CHANGE_BYTES) as u64 + 5;
        for index in 1..=last {
            map.begin_entry(index);
            map.insert(16 * index, entry(index));
        }
        assert_eq!(map.complete_after(), 5);
        assert_eq!(
            (map.changes.len() as u64, map.latest.len() as u64),
            (last - 5, last - 5)
        );
    }
}
