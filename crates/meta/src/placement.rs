//! Chooses the memory for a new allocation: anywhere, on one given server, or split into extents on
//! several servers.
//!
//! We try these steps in order:
//!
//! 1. Place the allocation as requested: each part on the server that the request names for it, or
//!    as one contiguous range on any server if the request lists no parts.
//! 2. If the request has the `flexible` flag, and step 1 has failed or has taken a server's
//!    [headroom](shares), use another server, or else divide the allocation among all of them.
//! 3. Reclaim freed allocations that only readers' soft references keep alive, and start over.
//!
//! A failed attempt leaves no trace, because the allocator's behavior depends only on what is
//! currently allocated.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use mcomp_wire::meta::{AllocationSpec, Extent, reserved_ranges};
use mcomp_wire::{BLOCK_SIZE, Status, limits, shares};

use crate::allocator::{AllocError, FitPolicy, Run};
use crate::state::{ApplyContext, invalid};
use crate::{CommandError, MetadataState};

/// The memory reserved for one allocation.
pub(crate) struct Placement {
    pub(crate) addr: u64,
    /// The total bytes reserved, over all extents.
    pub(crate) capacity: u64,
    /// The allocation's parts if it is split over several ranges, or empty if it is contiguous.
    pub(crate) extents: Vec<Extent>,
}

impl From<Run> for Placement {
    fn from(Run { addr, capacity }: Run) -> Placement {
        Placement {
            addr,
            capacity,
            extents: Vec::new(),
        }
    }
}

impl From<Vec<Extent>> for Placement {
    fn from(mut extents: Vec<Extent>) -> Placement {
        let addr = extents[0].addr;
        let capacity = extents.iter().map(|extent| extent.capacity()).sum();
        if extents.len() == 1 {
            extents.clear();
        }
        Placement {
            addr,
            capacity,
            extents,
        }
    }
}

impl MetadataState {
    /// Reserves the memory for an allocation.
    pub(crate) fn place(
        &mut self,
        spec: &AllocationSpec,
        context: &mut ApplyContext,
    ) -> Result<Placement, CommandError> {
        self.check_parts(spec)?;
        if spec.size > self.space.size() {
            return Err(alloc_error(AllocError::TooLarge {
                size: spec.size,
                space: self.space.size(),
            }));
        }
        let policy = context.fit_policy();
        if let Ok(placement) = self.take_free_memory(spec, policy) {
            return Ok(placement);
        }
        self.reclaim_until(context, |state| state.has_room(spec, policy));
        self.take_free_memory(spec, policy)
            .map_err(|error| self.mention_withheld(error))
    }

    /// Whether the allocation `spec` fits into the memory that is currently free. We find out by
    /// reserving the memory and freeing it again.
    fn has_room(&mut self, spec: &AllocationSpec, policy: FitPolicy) -> bool {
        let Ok(placed) = self.take_free_memory(spec, policy) else {
            return false;
        };
        self.undo_placement(&placed);
        true
    }

    fn undo_placement(&mut self, placed: &Placement) {
        for (addr, capacity) in reserved_ranges(placed.addr, placed.capacity, &placed.extents) {
            self.allocator.free(Run { addr, capacity });
        }
    }

    /// Reserves memory for `spec` from what is currently free, without revoking any references.
    /// `policy` selects the server in cases where the request leaves that choice to the allocator.
    fn take_free_memory(
        &mut self,
        spec: &AllocationSpec,
        policy: FitPolicy,
    ) -> Result<Placement, CommandError> {
        let free = self.space.size() - self.allocator.taken_bytes();
        let as_requested = match *spec.parts {
            [] => self
                .take_anywhere(spec, policy)
                .map(Placement::from)
                .map_err(alloc_error),
            [(server, size)] => self.allocate_on(server, size).map(Placement::from),
            _ => self.take_extents(&spec.parts),
        };
        if !spec.flexible || spec.size == 0 {
            return as_requested;
        }
        let headroom = shares::headroom(self.space, free.saturating_sub(spec.size));
        if let Ok(placed) = as_requested {
            if self.leaves_headroom(&placed, headroom) {
                return Ok(placed);
            }
            self.undo_placement(&placed);
        }
        if spec.parts.len() <= 1
            && let Some(run) = self.take_one_server(spec, policy, headroom)
        {
            return Ok(run.into());
        }
        // Leased allocations and single blocks cannot be split, so they may use the headroom.
        if spec.lease_ms.is_some() {
            let run = self.take_anywhere(spec, policy).map_err(alloc_error)?;
            return Ok(run.into());
        }
        if spec.size <= BLOCK_SIZE
            && let Ok(run) = self.take_anywhere(spec, policy)
        {
            return Ok(run.into());
        }
        self.take_scattered(spec)
    }

    /// Whether each of the reserved ranges lies within one server, which still has `headroom` bytes
    /// free.
    fn leaves_headroom(&self, placed: &Placement, headroom: u64) -> bool {
        let k = self.space.k();
        reserved_ranges(placed.addr, placed.capacity, &placed.extents).all(|(addr, capacity)| {
            addr % k + capacity <= k && self.allocator.free_bytes_on((addr / k) as u32) >= headroom
        })
    }

    /// Allocates on a server that is not in `spec.avoid`, and has `headroom` bytes to spare.
    fn take_one_server(
        &mut self,
        spec: &AllocationSpec,
        policy: FitPolicy,
        headroom: u64,
    ) -> Option<Run> {
        let mut servers: Vec<u32> = (0..self.space.n()).collect();
        if policy == FitPolicy::Spread {
            servers.sort_by_key(|server| Reverse(self.allocator.free_bytes_on(*server)));
        }
        for server in servers {
            if !spec.avoid.contains(&server)
                && self.allocator.free_bytes_on(server) >= spec.size + headroom
                && let Ok(run) = self.allocator.allocate(spec.size, FitPolicy::On(server))
            {
                return Some(run);
            }
        }
        None
    }

    /// Divides an allocation evenly among the servers, and assembles each server's share from its
    /// largest free ranges.
    fn take_scattered(&mut self, spec: &AllocationSpec) -> Result<Placement, CommandError> {
        let size = spec.size;
        let free = self.space.size() - self.allocator.taken_bytes();
        if size > free {
            return Err(full(format!(
                "the cluster has no room for {size} bytes: only {free} of its {} bytes are free",
                self.space.size()
            )));
        }
        let ranges = self.largest_free_ranges(&spec.avoid);
        let server_of = |range: &Run| (range.addr / self.space.k()) as usize;
        let mut usable = vec![0; self.space.n() as usize];
        for range in &ranges {
            usable[server_of(range)] += range.capacity;
        }
        let Some(mut shares) = shares::divide(self.space, size, &usable) else {
            let usable: u64 = usable.iter().sum();
            return Err(full(format!(
                "the cluster has no room for {size} bytes: {free} bytes are free, but they are \
                 fragmented, and the {} largest ranges have only {usable} bytes",
                ranges.len()
            )));
        };
        let mut runs = Vec::new();
        for range in ranges {
            let share = &mut shares[server_of(&range)];
            let capacity = range.capacity.min(*share);
            if capacity > 0 {
                runs.push(Run { capacity, ..range });
                *share -= capacity;
            }
        }
        // Sorting by address groups the ranges by server, so each server ends up storing one
        // contiguous part of the allocation's contents.
        runs.sort_by_key(|run| run.addr);
        let mut extents = Vec::new();
        let mut left = size;
        for run in runs {
            // Reserving can't fail, because each run is a non-empty prefix of a free range, and no
            // two runs come from the same range.
            self.allocator.reserve(run).expect("the range is free");
            let size = run.capacity.min(left);
            extents.push(Extent {
                addr: run.addr,
                size,
            });
            left -= size;
        }
        Ok(extents.into())
    }

    /// Returns up to [`limits::MAX_EXTENTS`] ranges of free blocks, largest first. Each lies within
    /// one server that is not in `avoid`.
    fn largest_free_ranges(&mut self, avoid: &[u32]) -> Vec<Run> {
        let mut largest = BinaryHeap::new();
        for server in (0..self.space.n()).filter(|server| !avoid.contains(server)) {
            largest.push((self.allocator.largest_free_run_on(server), Reverse(server)));
        }
        // The allocator only reports a server's largest free range. To find the next largest, we
        // temporarily allocate each range that we find, and free them all afterwards.
        let mut ranges = Vec::new();
        while ranges.len() < limits::MAX_EXTENTS
            && let Some((bytes, Reverse(server))) = largest.pop()
            && let Ok(range) = self.allocator.allocate(bytes, FitPolicy::On(server))
        {
            ranges.push(range);
            largest.push((self.allocator.largest_free_run_on(server), Reverse(server)));
        }
        for range in &ranges {
            self.allocator.free(*range);
        }
        ranges
    }

    fn check_parts(&self, spec: &AllocationSpec) -> Result<(), CommandError> {
        let AllocationSpec { size, parts, .. } = spec;
        let Some((_, others)) = parts.split_last() else {
            return Ok(());
        };
        if parts.len() > limits::MAX_EXTENTS {
            return Err(invalid(format!(
                "{} parts are too many: use at most {}",
                parts.len(),
                limits::MAX_EXTENTS
            )));
        }
        if let Some((server, _)) = parts.iter().find(|(server, _)| *server >= self.space.n()) {
            return Err(invalid(format!(
                "there is no server {server}: choose one of 0 to {}",
                self.space.n() - 1
            )));
        }
        if parts.iter().any(|(_, bytes)| *bytes == 0) {
            return Err(alloc_error(AllocError::Zero));
        }
        let sum: u128 = parts.iter().map(|(_, bytes)| u128::from(*bytes)).sum();
        if sum != u128::from(*size) {
            return Err(invalid(format!(
                "the parts have {sum} bytes together: they must add up to the size {size}"
            )));
        }
        if let Some((_, bytes)) = others
            .iter()
            .find(|(_, bytes)| !bytes.is_multiple_of(BLOCK_SIZE))
        {
            return Err(invalid(format!(
                "a part of {bytes} bytes is not the last one: use a multiple of {BLOCK_SIZE}"
            )));
        }
        if !others.is_empty() && spec.lease_ms.is_some() {
            return Err(invalid(
                "a split allocation cannot have a lease: place it on one server, or use no lease",
            ));
        }
        Ok(())
    }

    /// Allocates on any server that is not in `spec.avoid`.
    fn take_anywhere(
        &mut self,
        spec: &AllocationSpec,
        policy: FitPolicy,
    ) -> Result<Run, AllocError> {
        if spec.avoid.is_empty() {
            return self.allocator.allocate(spec.size, policy);
        }
        for server in (0..self.space.n()).filter(|server| !spec.avoid.contains(server)) {
            if let Ok(run) = self.allocator.allocate(spec.size, FitPolicy::On(server)) {
                return Ok(run);
            }
        }
        Err(AllocError::Full {
            size: spec.size,
            free: self.allocator.stats().free_bytes,
            largest: self.allocator.largest_free_run(),
        })
    }

    fn allocate_on(&mut self, server: u32, size: u64) -> Result<Run, CommandError> {
        self.allocator
            .allocate(size, FitPolicy::On(server))
            .map_err(|_| self.server_full(server, size))
    }

    /// Allocates whole blocks for each part, given as (server, size). Even a small last part gets
    /// its own block instead of sharing one with other small allocations, so that a program can map
    /// all parts into one contiguous address range.
    fn take_extents(&mut self, parts: &[(u32, u64)]) -> Result<Placement, CommandError> {
        let mut extents: Vec<Extent> = Vec::with_capacity(parts.len());
        for &(server, size) in parts {
            match self.allocate_on(server, size.max(BLOCK_SIZE)) {
                Ok(run) => extents.push(Extent {
                    addr: run.addr,
                    size,
                }),
                Err(error) => {
                    for extent in extents {
                        self.allocator.free(Run {
                            addr: extent.addr,
                            capacity: extent.capacity(),
                        });
                    }
                    return Err(error);
                }
            }
        }
        Ok(extents.into())
    }

    fn server_full(&self, server: u32, size: u64) -> CommandError {
        if let Some(check) = self.members.open_removal()
            && check.server == server
        {
            return CommandError::new(
                Status::Full,
                format!("server {server} is being removed: choose other servers"),
            );
        }
        let stats = &self.allocator.stats().servers[server as usize];
        let message = format!(
            "server {server} has no room for {size} bytes: {} bytes are free there, at most {} of \
             them contiguous; free memory, request less, or choose other servers",
            stats.free_bytes, stats.largest_free_run
        );
        full(message)
    }

    /// Extends an out-of-memory error's message with the number of bytes that have been freed but
    /// cannot be reused yet, because programs still map them.
    fn mention_withheld(&self, mut error: CommandError) -> CommandError {
        let freed: u64 = self.withheld().map(|run| run.capacity).sum();
        let reclaimable: u64 = self
            .reclaimable()
            .iter()
            .flatten()
            .map(|run| run.capacity)
            .sum();
        let withheld = freed - reclaimable;
        if withheld > 0 && error.status == Status::Full {
            error.message +=
                &format!("; {withheld} more bytes are free when their last mapping ends");
        }
        error
    }
}

fn full(message: String) -> CommandError {
    CommandError::new(Status::Full, message)
}

fn alloc_error(error: AllocError) -> CommandError {
    match error {
        AllocError::Zero => invalid(error.to_string()),
        AllocError::TooLarge { .. } => CommandError::new(Status::ExceedsCluster, error.to_string()),
        AllocError::Full { .. } => full(error.to_string()),
    }
}
