//! The additional steps of a restore into servers that take their memory on demand.
//!
//! A restore can't be undone after its first write, so the servers reserve all that it needs before
//! that, while they still have their old memory. We then write only the addresses that have memory,
//! old or new, because all others are zero already. Afterwards, the servers release what is unused.

use std::collections::HashSet;
use std::ops::Range;

use mcomp_client::Error;
use mcomp_client::admin::DedicatedConnection;
use mcomp_wire::control::{LoadRange, RestoreReserve};
use mcomp_wire::meta::{Allocation, Owner};
use mcomp_wire::{Kind, limits};
use parking_lot::Mutex;
use rangemap::RangeSet;
use uuid::Uuid;

use crate::file::{Chain, FileError};
use crate::parallel::{Effort, for_each};

/// The addresses that need memory after a restore.
pub(super) struct Demand {
    all: RangeSet<u64>,
    /// The part of `all` that holds data outside of the allocations.
    plain: RangeSet<u64>,
}

impl Demand {
    /// Returns the demand of a restore that writes nothing but these allocations.
    pub(super) fn of_allocations(allocations: &[Allocation]) -> Demand {
        Demand {
            all: addresses_of(allocations).collect(),
            plain: RangeSet::new(),
        }
    }

    /// Returns the demand of a restore that writes all of `chain` to its old addresses.
    pub(super) fn of_chain(chain: &Chain, allocations: &[Allocation]) -> Result<Demand, FileError> {
        let allocated = addresses_of(allocations).collect();
        let mut plain = chain.plain_data(&allocated)?;
        for range in chain.poisoned_blocks().ranges() {
            plain.extend(allocated.gaps(range));
        }
        Ok(Demand {
            all: addresses_in_use(chain, allocations),
            plain,
        })
    }

    /// Has all servers reserve their parts at the same time. Each of them has `k` addresses.
    pub(super) fn reserve(
        &self,
        links: &mut [DedicatedConnection],
        k: u64,
        restore: Uuid,
    ) -> Result<(), Error> {
        let servers = Vec::from_iter((0_u64..).zip(links.iter_mut().map(Mutex::new)));
        let effort = Effort::Threads(servers.len());
        for_each(&servers, effort, |(server, link), (): &mut ()| {
            for (addresses, is_plain) in [(&self.all, false), (&self.plain, true)] {
                let own = Vec::from_iter(within(addresses, server * k..(server + 1) * k));
                for ranges in own.chunks(limits::MAX_CONTROL_RANGES) {
                    let request = RestoreReserve {
                        restore,
                        ranges: ranges.to_vec(),
                        is_plain,
                    };
                    await_reservation(&mut link.lock(), &request)?;
                }
            }
            Ok(())
        })
    }
}

/// Returns the addresses of the data in `chain`, and those of its `allocations` in full. An orphan
/// only gets memory for its data, since it might be a huge draft that was about to be refused.
fn addresses_in_use(chain: &Chain, allocations: &[Allocation]) -> RangeSet<u64> {
    let orphans: HashSet<u64> = allocations
        .iter()
        .filter(|allocation| allocation.owner == Owner::Orphaned)
        .map(|allocation| allocation.addr)
        .collect();
    let owned = allocations
        .iter()
        .filter(|allocation| !orphans.contains(&allocation.parent().unwrap_or(allocation.addr)));
    let poisoned = chain.poisoned_blocks().ranges().iter().cloned();
    addresses_of(owned)
        .chain(chain.data_ranges())
        .chain(poisoned)
        .collect()
}

/// Yields the address ranges that these allocations occupy.
pub(crate) fn addresses_of<'a>(
    allocations: impl IntoIterator<Item = &'a Allocation>,
) -> impl Iterator<Item = Range<u64>> {
    allocations
        .into_iter()
        .flat_map(Allocation::reserved_ranges)
        .map(|(addr, len)| addr..addr + len)
}

/// Yields the intersection of `addresses` and `bounds`.
pub(crate) fn within(
    addresses: &RangeSet<u64>,
    bounds: Range<u64>,
) -> impl Iterator<Item = Range<u64>> {
    addresses
        .overlapping(bounds.clone())
        .map(move |range| range.start.max(bounds.start)..range.end.min(bounds.end))
}

/// Returns the parts of `ranges` whose targets have memory.
pub(super) fn reserved_parts(
    links: &mut [DedicatedConnection],
    ranges: &[LoadRange],
) -> Result<Vec<LoadRange>, Error> {
    let mut reserved = RangeSet::new();
    for link in links {
        let mut from = 0_u64;
        loop {
            let page: Vec<Range<u64>> = link.call(Kind::ReservedRanges, &from)?;
            let Some(last) = page.last() else {
                break;
            };
            from = last.end;
            reserved.extend(page.into_iter().filter(|range| !range.is_empty()));
        }
    }
    let mut parts = Vec::new();
    for range in ranges {
        for target in within(&reserved, range.to..range.to + range.len) {
            parts.push(LoadRange {
                from: range.from + (target.start - range.to),
                to: target.start,
                len: target.end - target.start,
            });
        }
    }
    Ok(parts)
}

fn await_reservation(
    link: &mut DedicatedConnection,
    request: &RestoreReserve,
) -> Result<(), Error> {
    loop {
        match link.call(Kind::RestoreReserve, request) {
            // The server has waited before it replied, so we can ask again at once.
            Err(Error::Busy(_)) => {}
            result => return result,
        }
    }
}
