//! Plans where a snapshot's named allocations go in an empty cluster of another size.
//!
//! We choose every address ourselves instead of leaving that to the allocator, so that we know the
//! required size before the cluster starts. Each server is filled without gaps.
//!
//! 1. Each split allocation is divided evenly among all servers, as if it were created anew.
//! 2. Raw memory of several blocks must stay contiguous, because programs can access it at
//!    `address + offset`. Each such allocation goes to the emptiest server, largest first.
//! 3. The others follow, largest first. Each returns to its old server (modulo the number of
//!    servers) if that has room, and otherwise goes to the emptiest one. If no single server has
//!    room, it is split across the emptiest ones.
//!
//! A split child allocation is placed in step 3, and each of its extents returns to its old server
//! if they all have room. Its creator has put them next to the parent's, which might not move.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use mcomp_client::array::{self, Layout};
use mcomp_client::{Space, split_rows};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::LoadRange;
use mcomp_wire::meta::{Allocation, Extent, Owner};

/// The server ID and size in bytes of each part of an allocation, in the order of its contents.
type Parts = Vec<(u32, u64)>;

/// One allocation that can go anywhere, or several small ones that share a block.
struct Unit {
    /// Indices into the list of allocations.
    members: Vec<usize>,
    blocks: u64,
}

/// Returns the smallest number of bytes per server for which [`relocate`] finds room.
pub(super) fn min_server_bytes(allocations: &[Allocation], servers: u32) -> u64 {
    let used = blocks_by_server(&place_inflexible(allocations, servers), servers);
    let others: u64 = units(allocations).iter().map(|unit| unit.blocks).sum();
    let average = (used.iter().sum::<u64>() + others).div_ceil(servers.into());
    used.into_iter().fold(average, u64::max).max(1) * BLOCK_SIZE
}

/// Returns the allocations at their new addresses, in the same order, or `None` if `k` is less than
/// [`min_server_bytes`]. `saved_k` is the size of a server in the snapshot.
pub(super) fn relocate(
    allocations: &[Allocation],
    saved_k: u64,
    servers: u32,
    k: u64,
) -> Option<Vec<Allocation>> {
    let mut unused: Vec<u64> = (0..servers).map(|server| u64::from(server) * k).collect();
    let mut take = |server: u32, bytes: u64| {
        let addr = unused[server as usize];
        unused[server as usize] += bytes.next_multiple_of(BLOCK_SIZE);
        addr
    };
    // The rest of the block that small allocations are sharing, by server and capacity.
    let mut shared_blocks = BTreeMap::<(u32, u64), Range<u64>>::new();
    let mut moved = allocations.to_vec();
    for (new, parts) in moved
        .iter_mut()
        .zip(place(allocations, saved_k, servers, k)?)
    {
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
fn place(allocations: &[Allocation], saved_k: u64, servers: u32, k: u64) -> Option<Vec<Parts>> {
    let mut placed = place_inflexible(allocations, servers);
    let mut free: Vec<u64> = blocks_by_server(&placed, servers)
        .into_iter()
        .map(|used| (k / BLOCK_SIZE).checked_sub(used))
        .collect::<Option<_>>()?;
    for Unit { members, blocks } in units(allocations) {
        let first = &allocations[members[0]];
        if first.is_split()
            && let Some(parts) = take_old_servers(first, saved_k, &mut free)
        {
            placed[members[0]] = parts;
            continue;
        }
        let mut server = (first.addr / saved_k % u64::from(servers)) as usize;
        if free[server] < blocks {
            server = emptiest(&free);
        }
        if free[server] < blocks {
            // A unit of several blocks has a single member. For any other, no block is left.
            placed[members[0]] = spread(first.size, &mut free)?;
            continue;
        }
        free[server] -= blocks;
        for member in members {
            placed[member] = vec![(server as u32, allocations[member].size)];
        }
    }
    Some(placed)
}

/// Takes each extent of a split allocation from the `free` blocks of its old server, unless one of
/// them has too few.
fn take_old_servers(allocation: &Allocation, saved_k: u64, free: &mut [u64]) -> Option<Parts> {
    let mut left = free.to_vec();
    let mut parts = Vec::new();
    for (addr, size) in allocation.ranges() {
        let server = (addr / saved_k % free.len() as u64) as usize;
        left[server] = left[server].checked_sub(size.div_ceil(BLOCK_SIZE))?;
        parts.push((server as u32, size));
    }
    free.copy_from_slice(&left);
    Some(parts)
}

/// Places the split allocations and those that must stay contiguous, which doesn't depend on the
/// servers' size. Returns an empty list for each other allocation.
fn place_inflexible(allocations: &[Allocation], servers: u32) -> Vec<Parts> {
    let mut placed = place_split(allocations, servers);
    let mut used = blocks_by_server(&placed, servers);
    let mut contiguous: Vec<usize> = (0..allocations.len())
        .filter(|index| must_stay_contiguous(&allocations[*index]))
        .collect();
    contiguous.sort_by_key(|index| Reverse(allocations[*index].size));
    for index in contiguous {
        let size = allocations[index].size;
        let server = (0..servers).min_by_key(|server| used[*server as usize]);
        let server = server.expect("a cluster has a server");
        used[server as usize] += size.div_ceil(BLOCK_SIZE);
        placed[index] = vec![(server, size)];
    }
    placed
}

/// Whether the allocation is to be divided evenly among all servers.
fn must_split_evenly(allocation: &Allocation) -> bool {
    allocation.is_split() && allocation.parent().is_none()
}

/// Arrays, objects and children are accessed through handles, which work with any extents.
fn must_stay_contiguous(allocation: &Allocation) -> bool {
    let mut keys = allocation.labels.iter().map(|(key, _)| key);
    let is_value = keys.any(|key| key == array::LABEL || key == "object");
    let is_child = allocation.parent().is_some();
    !is_value && !is_child && !allocation.is_split() && allocation.size > BLOCK_SIZE
}

/// Returns the parts of each allocation that we split evenly, and an empty list for each other one.
fn place_split(allocations: &[Allocation], servers: u32) -> Vec<Parts> {
    let space = Space::new(BLOCK_SIZE, servers).expect("a valid number of servers");
    let parts_of = |allocation: &Allocation| {
        if !must_split_evenly(allocation) {
            return Vec::new();
        }
        if servers == 1 {
            // Keep the extents, so that a later resume on more servers spreads it again.
            return allocation.ranges().map(|(_, size)| (0, size)).collect();
        }
        let parts = match layout_to_split(allocation) {
            Some(layout) => layout.split(space, &[]),
            None => split_rows(space, allocation.size, 1, &[]),
        };
        parts.expect("the size fits into 64 bits")
    };
    allocations.iter().map(parts_of).collect()
}

/// Returns the allocation's layout if it is an array that can have been split by rows. An array
/// with more extents than rows was scattered for lack of room, and its rows might not fit on a
/// server.
fn layout_to_split(allocation: &Allocation) -> Option<Layout> {
    let layout = Layout::of(allocation).ok()?;
    let rows = *layout.maxshape().get(layout.split_axis())?;
    let is_split_by_rows =
        rows >= allocation.extents.len() as u64 && layout.allocation_size() == allocation.size;
    is_split_by_rows.then_some(layout)
}

/// Groups the freely placeable allocations into units of whole blocks, largest first. The
/// allocator lets allocations that are smaller than a block share one, if their capacity is equal.
fn units(allocations: &[Allocation]) -> Vec<Unit> {
    let mut by_capacity = BTreeMap::<u64, Vec<usize>>::new();
    for (index, allocation) in allocations.iter().enumerate() {
        if !must_split_evenly(allocation) && !must_stay_contiguous(allocation) {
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
                blocks: capacity.div_ceil(BLOCK_SIZE),
            });
        }
    }
    units
}

fn blocks_by_server(placed: &[Parts], servers: u32) -> Vec<u64> {
    let mut blocks = vec![0; servers as usize];
    for (server, bytes) in placed.iter().flatten() {
        blocks[*server as usize] += bytes.div_ceil(BLOCK_SIZE);
    }
    blocks
}

/// Takes `size` bytes from the servers with the most `free` blocks, if they have enough.
fn spread(mut size: u64, free: &mut [u64]) -> Option<Parts> {
    let mut parts = Vec::new();
    while size > 0 {
        let server = emptiest(free);
        let bytes = size.min(free[server] * BLOCK_SIZE);
        if bytes == 0 {
            return None;
        }
        free[server] -= bytes.div_ceil(BLOCK_SIZE);
        size -= bytes;
        parts.push((server as u32, bytes));
    }
    Some(parts)
}

fn emptiest(free: &[u64]) -> usize {
    let servers = 0..free.len();
    servers
        .min_by_key(|server| Reverse(free[*server]))
        .expect("a cluster has a server")
}

#[cfg(test)]
mod tests {
    use mcomp_client::array::ArraySpec;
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
            let array = ArraySpec::of::<u8>(&[size]).layout().unwrap().label();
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
        fn the_allocator_has_room_for_every_placement(
            allocations in prop::collection::vec(allocation(), 0..40),
            servers in 1..6u32,
            spare_blocks in 0..3u64,
        ) {
            let min = min_server_bytes(&allocations, servers);
            if min > BLOCK_SIZE {
                prop_assert_eq!(place(&allocations, SAVED_K, servers, min - BLOCK_SIZE), None);
            }
            let k = min + spare_blocks * BLOCK_SIZE;
            let moved = relocate(&allocations, SAVED_K, servers, k).unwrap();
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
