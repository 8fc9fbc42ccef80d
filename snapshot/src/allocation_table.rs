//! Reconstructs the allocation table as it was at a snapshot's cut, so that the saved names and
//! bytes show the same instant.
//!
//! The metadata's Raft log keeps running during a cut. Once all servers have switched epochs, and
//! before any of them is released, the master asks each for its last applied entry. The highest of
//! these indices is the cut's position in the log:
//!
//! - No client can have seen a later entry before the last switch, so no saved write depends on
//!   such an entry.
//! - This entry was committed before the first release, so neither it nor an earlier one depends on
//!   a write that isn't saved.
//!
//! The servers retain recent allocation changes. After the release, the master reads the current
//! table and undoes the changes beyond that position.
//!
//! An allocation's memory is zeroed only some time after its entry is applied. The cut pauses
//! allocations to let the zeroing catch up, but the pause can time out or miss a server. So we
//! check each allocation here, and the master cuts again rather than save a previous owner's bytes.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_client::Cluster;
use mcomp_client::admin::AllocationHistory;
use mcomp_wire::meta::{Allocation, AllocationChange, Owner};

use crate::file::SavedAllocation;

/// Where in the metadata log a snapshot's cut happened.
#[derive(Clone, Debug)]
pub(crate) struct LogPosition {
    /// The index of the last entry that the snapshot includes.
    pub(crate) index: u64,
    /// For each server, the log index up to which it had zeroed the memory of new allocations
    /// before the cut.
    pub(crate) zeroed: Vec<u64>,
    /// Size of each server's share of the address space, in bytes.
    pub(crate) k: u64,
}

/// Why a cut has no allocation table. Another cut might succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TableError {
    #[error(transparent)]
    Metadata(#[from] mcomp_client::Error),
    #[error("too many allocations changed while it was read: try again under less load")]
    TooManyChanges,
    #[error("server {server} has not zeroed the new allocation at {addr:#x}: see `mcomp health`")]
    NotZeroed { server: u32, addr: u64 },
}

impl LogPosition {
    /// Returns the allocations at the cut, sorted by address.
    pub(crate) fn read_table(
        &self,
        metadata: &Cluster,
    ) -> Result<Vec<SavedAllocation>, TableError> {
        let history = metadata.admin().allocation_history(self.index)?;
        self.table(history.ok_or(TableError::TooManyChanges)?)
    }

    /// `history` holds the current table and the changes since the cut, which we undo from newest
    /// to oldest.
    fn table(&self, history: AllocationHistory) -> Result<Vec<SavedAllocation>, TableError> {
        let by_address = history
            .allocations
            .into_iter()
            .map(|allocation| (allocation.addr, allocation));
        let mut table: BTreeMap<u64, Allocation> = by_address.collect();
        for AllocationChange { addr, before, .. } in history.changes.into_iter().rev() {
            match before {
                Some(before) => table.insert(addr, before),
                None => table.remove(&addr),
            };
        }
        // A large value that a program is about to fill and publish must not hold up the snapshot.
        // It would only be garbage after a restore. We keep or omit a parent and all its children
        // together.
        let mut omitted = BTreeSet::new();
        for (&addr, allocation) in &table {
            if let Some(server) = self.late_server(allocation) {
                let root = root_of(allocation);
                if !table.get(&root).is_some_and(is_temporary) {
                    return Err(TableError::NotZeroed { server, addr });
                }
                omitted.insert(root);
            }
        }
        table.retain(|_, allocation| !omitted.contains(&root_of(allocation)));
        Ok(table.into_values().map(Into::into).collect())
    }

    /// Returns a server that might not have zeroed its part of the allocation before the cut.
    fn late_server(&self, allocation: &Allocation) -> Option<u32> {
        let is_late = |home: &u32| {
            self.zeroed
                .get(*home as usize)
                .is_none_or(|zeroed| *zeroed < allocation.ready_at)
        };
        allocation.servers(self.k).into_iter().find(is_late)
    }
}

/// Returns the address of a child's parent, or of any other allocation itself.
fn root_of(allocation: &Allocation) -> u64 {
    allocation.parent().unwrap_or(allocation.addr)
}

/// Whether an allocation has no name, and would have no owner after a restore.
fn is_temporary(allocation: &Allocation) -> bool {
    allocation.name.is_none() && allocation.owner_after_restore() == Owner::Orphaned
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMANDS: u64 = 4;
    /// Each of the two addresses has a server of its own.
    const K: u64 = 16;

    type Table = [Option<Allocation>; 2];

    /// The allocation that entry `index` makes. Its time of creation tells it from others in a
    /// saved table.
    fn allocated(addr: u64, index: u64) -> Allocation {
        let name = None;
        let labels = Vec::new();
        let saved = SavedAllocation {
            addr,
            size: 1,
            capacity: K,
            created_ms: index,
            name,
            labels,
            is_orphan: false,
            is_leased: false,
            extents: Vec::new(),
            parent: None,
        };
        Allocation {
            generation: index,
            ready_at: index,
            ..saved.into()
        }
    }

    /// The tables that entry `index` can make: it allocates, frees, grows, or publishes under one
    /// of two names.
    fn successors(table: &Table, index: u64) -> Vec<Table> {
        let mut all = Vec::new();
        for at in 0..2 {
            let with = |allocation: Option<Allocation>| {
                let name = allocation
                    .as_ref()
                    .and_then(|allocation| allocation.name.clone());
                let mut next = table.clone();
                next[1 - at].take_if(|other| name.is_some() && other.name == name);
                next[at] = allocation;
                next
            };
            let Some(old) = &table[at] else {
                all.push(with(Some(allocated(at as u64 * K, index))));
                continue;
            };
            all.push(with(None));
            all.push(with(Some(Allocation {
                size: old.size + 1,
                ready_at: index,
                ..old.clone()
            })));
            all.extend(["a", "b"].map(|name| {
                with(Some(Allocation {
                    name: Some(name.into()),
                    ..old.clone()
                }))
            }));
        }
        all
    }

    /// Each history has the table after each entry, from entry 0 on.
    fn histories() -> Vec<Vec<Table>> {
        let first = Allocation {
            name: Some("a".into()),
            ..allocated(0, 0)
        };
        let mut histories = vec![vec![[Some(first), None]]];
        for index in 1..=COMMANDS {
            let extend = |tables: &Vec<Table>| {
                let nexts = successors(&tables[tables.len() - 1], index);
                nexts
                    .into_iter()
                    .map(|next| [&tables[..], &[next]].concat())
                    .collect::<Vec<_>>()
            };
            histories = histories.iter().flat_map(extend).collect();
        }
        histories
    }

    /// The result of the queries for a cut at entry `cut`. The first address is read right after
    /// the cut, and the second one at the end.
    fn read(tables: &[Table], cut: u64) -> AllocationHistory {
        let parts = [&tables[cut as usize][0], &tables[COMMANDS as usize][1]];
        let mut changes = Vec::new();
        for index in cut + 1..=COMMANDS {
            let before = &tables[index as usize - 1];
            let after = &tables[index as usize];
            for at in (0..2).filter(|at| before[*at] != after[*at]) {
                changes.push(AllocationChange {
                    index,
                    addr: at as u64 * K,
                    before: before[at].clone(),
                });
            }
        }
        AllocationHistory {
            allocations: parts.into_iter().flatten().cloned().collect(),
            changes,
        }
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Mistake {
        NothingIsUndone,
        MemoryIsAlwaysReady,
    }

    /// Tries all histories of four commands on two addresses, with every position of the cut.
    fn is_always_right(mistake: Option<Mistake>) -> bool {
        for tables in histories() {
            for index in 1..=COMMANDS {
                // The second server is one entry late.
                let mut position = LogPosition {
                    index,
                    zeroed: vec![index, index - 1],
                    k: K,
                };
                let mut history = read(&tables, index);
                match mistake {
                    Some(Mistake::NothingIsUndone) => history.changes.clear(),
                    Some(Mistake::MemoryIsAlwaysReady) => position.zeroed.fill(u64::MAX),
                    None => {}
                }
                let at_cut = &tables[index as usize];
                let is_late = at_cut[1].as_ref().is_some_and(|new| new.ready_at == index);
                let exact = at_cut.iter().flatten().cloned().map(Into::into).collect();
                let expected = if is_late { None } else { Some(exact) };
                if position.table(history).ok() != expected {
                    return false;
                }
            }
        }
        true
    }

    #[test]
    fn the_table_is_that_of_the_cut_or_an_error() {
        assert!(is_always_right(None));
    }

    #[test]
    fn the_histories_find_every_known_mistake() {
        for mistake in [Mistake::NothingIsUndone, Mistake::MemoryIsAlwaysReady] {
            assert!(!is_always_right(Some(mistake)), "{mistake:?}");
        }
    }

    /// Returns the number of saved allocations if `allocation` is the only one, or the late server.
    fn save(allocation: &Allocation, zeroed: &[u64], k: u64) -> Result<usize, u32> {
        let position = LogPosition {
            index: 5,
            zeroed: zeroed.to_vec(),
            k,
        };
        let history = AllocationHistory {
            allocations: vec![allocation.clone()],
            changes: Vec::new(),
        };
        match position.table(history) {
            Ok(table) => Ok(table.len()),
            Err(TableError::NotZeroed { server, .. }) => Err(server),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn only_a_temporary_allocation_is_dropped_for_a_late_server() {
        let temporary = Allocation {
            owner: Owner::Orphaned,
            ..allocated(0, 5)
        };
        let named = Allocation {
            name: Some("a".into()),
            ..temporary.clone()
        };
        assert_eq!(save(&temporary, &[5], K), Ok(1));
        assert_eq!(save(&temporary, &[4], K), Ok(0));
        assert_eq!(save(&named, &[4], K), Err(0));
    }

    #[test]
    fn a_parent_is_never_saved_without_one_of_its_children() {
        let save_family = |owner, zeroed: [u64; 3]| {
            let child = |position| Allocation {
                owner: Owner::Parent { addr: 0, position },
                ..allocated((u64::from(position) + 1) * K, 5)
            };
            let parent = Allocation {
                owner,
                ..allocated(0, 5)
            };
            let history = AllocationHistory {
                allocations: vec![parent, child(0), child(1)],
                changes: Vec::new(),
            };
            let position = LogPosition {
                index: 5,
                zeroed: zeroed.to_vec(),
                k: K,
            };
            position.table(history).ok().map(|table| table.len())
        };
        assert_eq!(save_family(Owner::Orphaned, [5, 5, 5]), Some(3));
        assert_eq!(save_family(Owner::Orphaned, [4, 5, 5]), Some(0));
        assert_eq!(save_family(Owner::Orphaned, [5, 5, 4]), Some(0));
        assert_eq!(save_family(Owner::Cluster, [5, 5, 4]), None);
    }

    #[test]
    fn an_allocation_needs_all_of_its_servers() {
        let allocation = Allocation {
            capacity: 2 * K,
            ..allocated(K, 5)
        };
        assert_eq!(save(&allocation, &[0, 5, 5], K), Ok(1));
        assert_eq!(save(&allocation, &[5, 5, 4], K), Err(2));
        assert_eq!(
            save(&allocation, &[5, 5], K),
            Err(2),
            "the last server was added after the cut"
        );
    }

    #[test]
    fn a_split_allocation_needs_only_the_servers_of_its_extents() {
        let k = mcomp_wire::BLOCK_SIZE;
        let extents = [2 * k, 0]
            .map(|addr| mcomp_wire::meta::Extent { addr, size: k })
            .to_vec();
        let allocation = Allocation {
            size: 2 * k,
            capacity: 2 * k,
            extents,
            ..allocated(2 * k, 5)
        };
        assert_eq!(save(&allocation, &[5, 0, 5], k), Ok(1));
        assert_eq!(save(&allocation, &[4, 5, 5], k), Err(0));
    }
}
