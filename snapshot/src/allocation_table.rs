//! Reconstructs the allocation table as it was at a snapshot's cut. Every named allocation in the
//! resulting table has the bytes it held at the cut; any other name that existed then is reported
//! as missing.
//!
//! The cut doesn't pause the metadata's Raft log, and commands continue while we read the table. So
//! the servers note their log positions during the cut and retain recent allocation changes. The
//! master reads the current table and undoes the changes made since the cut. For example:
//!
//! | entry | command | the snapshot contains |
//! |---|---|---|
//! | 7 | publish `a` | `a` |
//! | 8 | allocate `b` on a server that has zeroed memory up to entry 7 | `b` is missing, because its memory still holds a previous owner's bytes |
//! | | *the last server switches epochs, having applied entry 8* | |
//! | 9 | replace `c` | `c` is missing, because a write in the snapshot could have come before or after this entry |
//! | | *the last server releases its replies, having applied entry 9* | |
//! | 10 | replace `a`, whose new bytes were half written at the cut | `a` as of entry 7 |
//! | 11 | allocate `d` in the old memory of `a` | no `d` |
//!
//! Entries 8 to 9 are the *window* of this cut: we know that the cut happened right after one of
//! them, but not which. We therefore save an allocation only if it is unchanged throughout the
//! window and its memory was zeroed before the switch.
//!
//! Narrowing every window to a single entry would take another round of messages while writers are
//! blocked, so we don't.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_client::AllocationHistory;
use mcomp_wire::meta::{Allocation, AllocationChange, Owner};

use crate::file::{MissingAllocation, SavedTable};

/// The range of metadata log entries within which a snapshot's cut happened.
#[derive(Clone, Debug)]
pub(crate) struct LogWindow {
    /// The index of an entry that was committed before the cut completed.
    pub(crate) first: u64,
    /// An upper bound: no entry after this index was acknowledged or affected memory before the
    /// cut.
    pub(crate) last: u64,
    /// For each server, the log index up to which it had zeroed the memory of new allocations
    /// before the cut.
    pub(crate) ready: Vec<u64>,
    /// Size of each server's share of the address space, in bytes.
    pub(crate) k: u64,
}

impl LogWindow {
    /// Reconstructs the allocation table at the cut. `history` holds the current table and all
    /// changes since the start of the window, which we undo from newest to oldest.
    pub(crate) fn table(&self, history: AllocationHistory) -> SavedTable {
        let by_address = history
            .allocations
            .into_iter()
            .map(|allocation| (allocation.addr, allocation));
        let mut table: BTreeMap<u64, Allocation> = by_address.collect();
        let mut changed = BTreeSet::new();
        let mut left_out = Vec::new();
        for AllocationChange {
            index,
            addr,
            before,
        } in history.changes.into_iter().rev()
        {
            let after = table.remove(&addr);
            if index <= self.last && before.as_ref().map(identity) != after.as_ref().map(identity) {
                changed.insert(addr);
                left_out.extend(after);
            }
            table.extend(before.map(|before| (addr, before)));
        }
        let is_exact = |allocation: &Allocation| {
            !changed.contains(&allocation.addr) && self.is_ready(allocation)
        };
        let (exact, others): (Vec<_>, Vec<_>) = table.into_values().partition(is_exact);
        let missing: BTreeSet<_> = left_out
            .into_iter()
            .chain(others)
            .filter_map(as_missing)
            .collect();
        SavedTable {
            allocations: exact.into_iter().map(Into::into).collect(),
            missing: missing.into_iter().collect(),
        }
    }

    /// Whether every server that holds part of the allocation had zeroed that part before the cut.
    fn is_ready(&self, allocation: &Allocation) -> bool {
        let is_zeroed = |home: u32| {
            self.ready
                .get(home as usize)
                .is_some_and(|ready| *ready >= allocation.ready_at)
        };
        allocation.servers(self.k).into_iter().all(is_zeroed)
    }
}

/// The fields that determine an allocation's contents and their meaning. The owner is left out,
/// because a change of ownership doesn't affect the saved bytes.
fn identity(allocation: &Allocation) -> (u64, u64, Option<&str>, &[(String, String)]) {
    (
        allocation.generation,
        allocation.size,
        allocation.name.as_deref(),
        &allocation.labels,
    )
}

/// Describes an allocation that the snapshot had to leave out. Returns `None` for an unnamed
/// allocation that would have no owner after a restore, since nobody would miss it.
fn as_missing(allocation: Allocation) -> Option<MissingAllocation> {
    let is_orphan = allocation.owner_after_restore() == Owner::Orphaned;
    match allocation.name {
        Some(name) => Some(MissingAllocation::Named(name)),
        None if is_orphan => None,
        None => Some(MissingAllocation::At(allocation.addr)),
    }
}

#[cfg(test)]
mod tests {
    //! All histories of four commands on two addresses, with every window, and with wrong versions
    //! of the rule.

    use super::*;
    use crate::file::SavedAllocation;

    const COMMANDS: u64 = 4;
    /// Each of the two addresses has a server of its own.
    const K: u64 = 16;

    type Table = [Option<Allocation>; 2];

    /// A known mistake. Each one is made by hiding a fact from the rule.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Mistake {
        NothingIsUndone,
        WindowEndsEarly,
        WindowBeginsLate,
        OnlyTheEndsAreCompared,
        MemoryIsAlwaysReady,
    }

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

    /// The result of the queries. The first address is read right after the cut, and the second one
    /// at the end.
    fn read(tables: &[Table], window: &LogWindow) -> AllocationHistory {
        let parts = [
            &tables[window.last as usize][0],
            &tables[COMMANDS as usize][1],
        ];
        let mut changes = Vec::new();
        for index in window.first + 1..=COMMANDS {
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

    fn saved(tables: &[Table], window: &LogWindow, mistake: Option<Mistake>) -> SavedTable {
        let mut window = window.clone();
        match mistake {
            Some(Mistake::WindowEndsEarly) => window.last = window.first,
            Some(Mistake::WindowBeginsLate) => window.first = window.last,
            Some(Mistake::MemoryIsAlwaysReady) => window.ready.fill(u64::MAX),
            Some(Mistake::OnlyTheEndsAreCompared)
                if tables[window.first as usize] == tables[window.last as usize] =>
            {
                window.first = window.last;
            }
            _ => {}
        }
        let mut history = read(tables, &window);
        history.changes.retain(|change| {
            mistake != Some(Mistake::NothingIsUndone) || change.index <= window.last
        });
        window.table(history)
    }

    /// Whether exactly the allocations are saved that are right for every possible cut, and the
    /// others are reported.
    fn is_right(tables: &[Table], window: &LogWindow, saved: &SavedTable) -> bool {
        let possible = &tables[window.first as usize..=window.last as usize];
        let mut exact = Vec::new();
        let mut missing = BTreeSet::new();
        for at in 0..2 {
            let is_stable = possible.iter().all(|table| table[at] == possible[0][at]);
            let versions = possible.iter().filter_map(|table| table[at].clone());
            match &possible[0][at] {
                Some(one) if is_stable && one.ready_at <= window.ready[at] => {
                    exact.push(one.clone().into())
                }
                _ => missing.extend(versions.filter_map(as_missing)),
            }
        }
        *saved
            == SavedTable {
                allocations: exact,
                missing: missing.into_iter().collect(),
            }
    }

    fn is_always_right(histories: &[Vec<Table>], mistake: Option<Mistake>) -> bool {
        let ends =
            (0..=COMMANDS).flat_map(|first| (first..=COMMANDS).map(move |last| (first, last)));
        // The second server is one entry late.
        let window = |(first, last): (u64, u64)| LogWindow {
            first,
            last,
            ready: vec![first, first.max(1) - 1],
            k: K,
        };
        ends.map(window).all(|window| {
            histories
                .iter()
                .all(|tables| is_right(tables, &window, &saved(tables, &window, mistake)))
        })
    }

    #[test]
    fn an_allocation_is_that_of_the_cut_or_is_reported() {
        assert!(is_always_right(&histories(), None));
    }

    #[test]
    fn each_known_mistake_is_detected() {
        use Mistake::*;
        let histories = histories();
        for mistake in [
            NothingIsUndone,
            WindowEndsEarly,
            WindowBeginsLate,
            OnlyTheEndsAreCompared,
            MemoryIsAlwaysReady,
        ] {
            assert!(!is_always_right(&histories, Some(mistake)), "{mistake:?}");
        }
    }

    #[test]
    fn a_new_owner_loses_no_name() {
        let named = Allocation {
            name: Some("a".into()),
            ..allocated(0, 0)
        };
        let orphan = Allocation {
            owner: Owner::Orphaned,
            ..named.clone()
        };
        let window = LogWindow {
            first: 0,
            last: 1,
            ready: vec![0],
            k: K,
        };
        let changes = vec![AllocationChange {
            index: 1,
            addr: 0,
            before: Some(named.clone()),
        }];
        let table = window.table(AllocationHistory {
            allocations: vec![orphan],
            changes,
        });
        assert_eq!(
            table,
            SavedTable {
                allocations: vec![named.into()],
                missing: Vec::new()
            }
        );
    }

    #[test]
    fn an_allocation_needs_all_of_its_servers() {
        let allocations = vec![Allocation {
            capacity: 2 * K,
            ..allocated(K, 5)
        }];
        let missing = |ready: &[u64]| {
            let window = LogWindow {
                first: 5,
                last: 5,
                ready: ready.to_vec(),
                k: K,
            };
            window
                .table(AllocationHistory {
                    allocations: allocations.clone(),
                    changes: Vec::new(),
                })
                .missing
        };
        assert_eq!(missing(&[0, 5, 5]), []);
        assert_eq!(missing(&[5, 5, 4]), [MissingAllocation::At(0x10)]);
        assert_eq!(
            missing(&[5, 5]),
            [MissingAllocation::At(0x10)],
            "the last server was added after the cut"
        );
    }

    #[test]
    fn a_split_allocation_needs_only_the_servers_of_its_extents() {
        let k = mcomp_wire::BLOCK_SIZE;
        let extents = [2 * k, 0]
            .map(|addr| mcomp_wire::meta::Extent { addr, size: k })
            .to_vec();
        let allocations = vec![Allocation {
            size: 2 * k,
            capacity: 2 * k,
            extents,
            ..allocated(2 * k, 5)
        }];
        let missing = |ready: &[u64]| {
            let window = LogWindow {
                first: 5,
                last: 5,
                ready: ready.to_vec(),
                k,
            };
            window
                .table(AllocationHistory {
                    allocations: allocations.clone(),
                    changes: Vec::new(),
                })
                .missing
        };
        assert_eq!(missing(&[5, 0, 5]), []);
        assert_eq!(missing(&[4, 5, 5]), [MissingAllocation::At(0x2000)]);
    }
}
