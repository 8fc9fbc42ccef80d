//! Plans where a snapshot's named allocations go in an empty cluster of another size.
//!
//! We choose every address ourselves instead of leaving that to the allocator, so that we know the
//! required size before the cluster starts. Each server is filled without gaps.
//!
//! 1. Raw memory of several blocks must stay contiguous, because programs can access it at
//!    `address + offset`. Each such allocation goes to the emptiest server, largest first.
//! 2. Each split allocation is divided among all servers, as if it were created anew.
//! 3. The others follow, largest first. Each returns to its old server, modulo the number of
//!    servers. So does each extent of a split child allocation, because its creator has put them
//!    next to the parent's, which might not move.
//!
//! Steps 2 and 3 are only preferences, like the parts of a flexible request to the allocator. If a
//! server would lose its [headroom](shares), the allocation goes to the emptiest server instead, or
//! is divided as evenly as the free memory allows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use mcomp_client::array::{self, Layout};
use mcomp_client::{Space, split_rows};
use mcomp_wire::control::LoadRange;
use mcomp_wire::meta::{Allocation, Extent, Owner};
use mcomp_wire::{BLOCK_SIZE, shares};

/// The server ID and size in bytes of each part of an allocation, in the order of its contents.
type Parts = Vec<(u32, u64)>;

/// One allocation that can go anywhere, or several small ones that share a block.
struct Unit {
    /// Indices into the list of allocations.
    members: Vec<usize>,
    /// The size of the allocation, or of the shared block.
    size: u64,
}

/// Returns the smallest number of bytes per server for which [`relocate`] finds room.
pub(super) fn min_server_bytes(allocations: &[Allocation], servers: u32) -> u64 {
    let (_, used) = place_contiguous(allocations, &vec![0; servers as usize]);
    let total = used.iter().sum::<u64>() + total_capacity(&units(allocations));
    let average = total.div_ceil(servers.into()).max(1);
    used.into_iter()
        .fold(average, u64::max)
        .next_multiple_of(BLOCK_SIZE)
}

/// Returns the allocations at their new addresses, in the same order, or `None` if they don't fit.
/// Each server has `k` addresses, and can take its `room` of at most `k` bytes, in whole blocks.
/// `saved_k` is the size of a server in the snapshot.
pub(super) fn relocate(
    allocations: &[Allocation],
    saved_k: u64,
    k: u64,
    room: &[u64],
) -> Option<Vec<Allocation>> {
    let mut unused: Vec<u64> = (0..room.len() as u64).map(|server| server * k).collect();
    let mut take = |server: u32, bytes: u64| {
        let addr = unused[server as usize];
        unused[server as usize] += bytes.next_multiple_of(BLOCK_SIZE);
        addr
    };
    // The rest of the block that small allocations are sharing, by server and capacity.
    let mut shared_blocks = BTreeMap::<(u32, u64), Range<u64>>::new();
    let mut moved = allocations.to_vec();
    for (new, parts) in moved.iter_mut().zip(place(allocations, saved_k, k, room)?) {
        if new.capacity < BLOCK_SIZE {
            let server = parts[0].0;
            let rest = shared_blocks.entry((server, new.capacity)).or_default();
            if rest.end - rest.start < new.capacity {
                let block = take(server, BLOCK_SIZE);
                *rest = block..block + BLOCK_SIZE;
            }
            new.addr = rest.start;
            rest.start += new.capacity;
            continue;
        }
        new.extents.clear();
        for (server, size) in parts {
            new.extents.push(Extent {
                addr: take(server, size),
                size,
            });
        }
        new.addr = new.extents[0].addr;
        new.capacity = new.size.next_multiple_of(BLOCK_SIZE);
        if new.extents.len() == 1 {
            new.extents.clear();
        }
    }

    let pairs = allocations.iter().zip(&moved);
    let new_addrs: BTreeMap<u64, u64> = pairs.map(|(old, new)| (old.addr, new.addr)).collect();
    for new in &mut moved {
        match &mut new.owner {
            Owner::Parent { addr, .. } => *addr = *new_addrs.get(addr)?,
            owner => *owner = Owner::Cluster,
        }
    }
    Some(moved)
}

/// Returns the copies that move the contents of `old` to `new`, which has the same size.
pub(super) fn copies(old: &Allocation, new: &Allocation) -> Vec<LoadRange> {
    let mut copies = Vec::new();
    let mut sources = old.ranges().map(|(addr, size)| addr..addr + size);
    let mut source = 0..0;
    for (mut to, mut left) in new.ranges() {
        while left > 0 {
            if source.is_empty() {
                source = sources.next().expect("the sizes are equal");
            }
            let len = left.min(source.end - source.start);
            copies.push(LoadRange {
                from: source.start,
                to,
                len,
            });
            source.start += len;
            to += len;
            left -= len;
        }
    }
    copies
}

/// Returns the parts of each allocation, or `None` if they don't fit.
fn place(allocations: &[Allocation], saved_k: u64, k: u64, room: &[u64]) -> Option<Vec<Parts>> {
    let space = Space::new(k, room.len() as u32)?;
    let (mut placed, used) = place_contiguous(allocations, room);
    let mut free: Vec<u64> = used
        .into_iter()
        .zip(room)
        .map(|(used, room)| room.checked_sub(used))
        .collect::<Option<_>>()?;
    let units = units(allocations);
    let spare = free
        .iter()
        .sum::<u64>()
        .checked_sub(total_capacity(&units))?;
    let headroom = shares::headroom(space, spare);
    for Unit { members, size } in units {
        let mut parts = preferred_parts(&allocations[members[0]], saved_k, space);
        if parts.len() == 1 && free_after(&parts, &free, headroom).is_none() {
            parts = vec![(emptiest(&free), size)];
        }
        if free_after(&parts, &free, headroom).is_none() {
            parts = shares::even_parts(space, size, &free)?;
        }
        free = free_after(&parts, &free, 0)?;
        for member in members {
            placed[member] = match parts[..] {
                [(server, _)] => vec![(server, allocations[member].size)],
                _ => parts.clone(),
            };
        }
    }
    Some(placed)
}

/// Returns each server's free bytes after taking whole blocks for `parts`, or `None` if that leaves
/// one of their servers with less than `headroom`.
fn free_after(parts: &Parts, free: &[u64], headroom: u64) -> Option<Vec<u64>> {
    let mut free = free.to_vec();
    for &(server, size) in parts {
        let capacity = size.next_multiple_of(BLOCK_SIZE);
        if free[server as usize] < capacity + headroom {
            return None;
        }
        free[server as usize] -= capacity;
    }
    Some(free)
}

/// Places the allocations that must stay contiguous. Only the differences in `room` matter here.
/// Returns their parts, with an empty list for each other allocation, and each server's used bytes.
fn place_contiguous(allocations: &[Allocation], room: &[u64]) -> (Vec<Parts>, Vec<u64>) {
    let mut placed = vec![Parts::new(); allocations.len()];
    let mut used = vec![0_u64; room.len()];
    let mut contiguous: Vec<usize> = (0..allocations.len())
        .filter(|index| must_stay_contiguous(&allocations[*index]))
        .collect();
    contiguous.sort_by_key(|index| Reverse(allocations[*index].size));
    for index in contiguous {
        let size = allocations[index].size;
        let server = (0..room.len())
            .min_by_key(|&server| i128::from(used[server]) - i128::from(room[server]));
        let server = server.expect("a cluster has a server");
        used[server] += size.next_multiple_of(BLOCK_SIZE);
        placed[index] = vec![(server as u32, size)];
    }
    (placed, used)
}

/// Whether the allocation is to be divided among all servers, even if one has room for it.
fn wants_all_servers(allocation: &Allocation) -> bool {
    (allocation.is_split() || array::was_created_split(allocation)) && allocation.parent().is_none()
}

/// Arrays, objects and children are accessed through handles, which work with any extents.
fn must_stay_contiguous(allocation: &Allocation) -> bool {
    let mut keys = allocation.labels.iter().map(|(key, _)| key);
    let is_value = keys.any(|key| key == array::LABEL || key == "object");
    let is_child = allocation.parent().is_some();
    !is_value && !is_child && !allocation.is_split() && allocation.size > BLOCK_SIZE
}

/// Returns the parts that an allocation gets if their servers have room.
fn preferred_parts(allocation: &Allocation, saved_k: u64, space: Space) -> Parts {
    // On a single server we keep the extents, so that a later resume spreads them again.
    if !wants_all_servers(allocation) || space.n() == 1 {
        let old_server = |addr| (addr / saved_k % u64::from(space.n())) as u32;
        return allocation
            .ranges()
            .map(|(addr, size)| (old_server(addr), size))
            .collect();
    }
    if let Ok(layout) = Layout::of(allocation)
        && layout.allocation_size() == allocation.size
        && let Ok(parts) = layout.split(space, &[])
    {
        return parts;
    }
    split_rows(space, allocation.size, 1, &[]).expect("the size fits into 64 bits")
}

/// Groups the freely placeable allocations into units, in the order in which we place them. The
/// allocator lets allocations that are smaller than a block share one, if their capacity is equal.
fn units(allocations: &[Allocation]) -> Vec<Unit> {
    let mut by_capacity = BTreeMap::<u64, Vec<usize>>::new();
    for (index, allocation) in allocations.iter().enumerate() {
        if !must_stay_contiguous(allocation) {
            let equals = by_capacity.entry(allocation.capacity).or_default();
            equals.push(index);
        }
    }
    let mut units = Vec::new();
    for (capacity, indices) in by_capacity.into_iter().rev() {
        let per_unit = (BLOCK_SIZE / capacity).max(1);
        for members in indices.chunks(per_unit as usize) {
            units.push(Unit {
                members: members.to_vec(),
                size: allocations[members[0]].size.max(BLOCK_SIZE),
            });
        }
    }
    units.sort_by_key(|unit| !wants_all_servers(&allocations[unit.members[0]]));
    units
}

fn total_capacity(units: &[Unit]) -> u64 {
    units
        .iter()
        .map(|unit| unit.size.next_multiple_of(BLOCK_SIZE))
        .sum()
}

fn emptiest(free: &[u64]) -> u32 {
    let servers = 0..free.len() as u32;
    servers
        .min_by_key(|server| Reverse(free[*server as usize]))
        .expect("a cluster has a server")
}

#[cfg(test)]
mod tests {
    use mcomp_client::array::{ArraySpec, Dtype};
    use mcomp_meta::allocator::{Allocator, Run};
    use proptest::prelude::*;

    use super::*;
    use crate::file::SavedAllocation;

    const SAVED_K: u64 = 64 * BLOCK_SIZE;

    /// An object, raw memory, a child, or an array of single bytes. Only the sizes and the first
    /// address matter, so allocations may overlap.
    fn allocation() -> impl Strategy<Value = Allocation> {
        let size = prop_oneof![1..100u64, 1..2 * BLOCK_SIZE, 1..40 * BLOCK_SIZE];
        let choices = (size, 0..3u64, 0..4usize, any::<bool>());
        choices.prop_map(|(size, server, kind, is_split)| {
            let addr = server * SAVED_K;
            let array = ArraySpec::new(&[size])
                .layout(Dtype::of::<u8>())
                .unwrap()
                .label();
            let key = ["object", "raw", "array", "child"][kind];
            let mut saved = SavedAllocation {
                addr,
                size,
                capacity: Allocator::capacity_for(size),
                created_ms: 0,
                name: None,
                labels: vec![(key.to_owned(), array)],
                is_orphan: false,
                is_leased: false,
                extents: Vec::new(),
                parent: (key == "child").then_some((addr, 0)),
            };
            if is_split && size > BLOCK_SIZE {
                let ranges = [(addr, BLOCK_SIZE), (addr + SAVED_K, size - BLOCK_SIZE)];
                saved.extents = ranges.map(|(addr, size)| Extent { addr, size }).into();
            }
            saved.into()
        })
    }

    proptest! {
        #[test]
        fn every_server_keeps_its_headroom(
            mut allocations in prop::collection::vec(allocation(), 0..40),
            servers in 1..6u32,
            spare_blocks in 0..30u64,
        ) {
            allocations.retain(|allocation| !must_stay_contiguous(allocation));
            let spare = spare_blocks * BLOCK_SIZE;
            let k = min_server_bytes(&allocations, servers) + spare;
            let space = Space::new(k, servers).unwrap();
            let headroom = shares::headroom(space, spare * u64::from(servers));
            for new in relocate(&allocations, SAVED_K, k, &vec![k; servers as usize]).unwrap() {
                for (addr, size) in new.ranges() {
                    prop_assert!(addr % k + size + headroom <= k, "{:?}", new);
                }
            }
        }

        #[test]
        fn the_allocator_has_room_for_every_placement(
            allocations in prop::collection::vec(allocation(), 0..40),
            servers in 1..6u32,
            spare_blocks in 0..3u64,
        ) {
            let min = min_server_bytes(&allocations, servers);
            if min > BLOCK_SIZE {
                let room = vec![min - BLOCK_SIZE; servers as usize];
                prop_assert_eq!(place(&allocations, SAVED_K, min, &room), None);
            }
            let k = min + spare_blocks * BLOCK_SIZE;
            let moved = relocate(&allocations, SAVED_K, k, &vec![k; servers as usize]).unwrap();
            let mut allocator = Allocator::new(k, servers);
            for (old, new) in allocations.iter().zip(moved) {
                prop_assert!(!new.is_split() || !must_stay_contiguous(old));
                let mut reserved = 0;
                for (addr, size) in new.ranges() {
                    let capacity = size.next_multiple_of(BLOCK_SIZE).min(new.capacity);
                    prop_assert!(allocator.reserve(Run { addr, capacity }).is_ok(), "{:?}", new);
                    reserved += capacity;
                }
                prop_assert_eq!(reserved, new.capacity);

                let mut offset = 0;
                for LoadRange { from, to, len } in copies(old, &new) {
                    prop_assert_eq!(to / k, (to + len - 1) / k);
                    for skip in [0, len - 1] {
                        prop_assert_eq!(address_of(old, offset + skip), from + skip);
                        prop_assert_eq!(address_of(&new, offset + skip), to + skip);
                    }
                    offset += len;
                }
                prop_assert_eq!(offset, old.size);
            }
        }
    }

    fn address_of(allocation: &Allocation, offset: u64) -> u64 {
        let mut addresses = allocation
            .ranges()
            .flat_map(|(addr, size)| addr..addr + size);
        addresses.nth(offset as usize).unwrap()
    }
}
