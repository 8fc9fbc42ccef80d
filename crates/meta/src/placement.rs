//! Chooses the memory for a new allocation: anywhere, on one given server, or split into extents on
//! several servers.
//!
//! If a request lists servers, that is binding. Either every part fits on its server, or nothing is
//! allocated. Rolling back the earlier parts leaves no trace, because the allocator's behavior
//! depends only on what is currently allocated.

use mcomp_wire::meta::{AllocationSpec, Extent};
use mcomp_wire::{BLOCK_SIZE, Status, limits};

use crate::allocator::{AllocError, FitPolicy, Run};
use crate::state::invalid;
use crate::{CommandError, MetadataState};

/// The memory reserved for one allocation.
pub(crate) struct Placement {
    pub(crate) addr: u64,
    /// The total bytes reserved, over all extents.
    pub(crate) capacity: u64,
    /// The parts of an allocation that is split over several ranges. Otherwise empty.
    pub(crate) extents: Vec<Extent>,
}

impl MetadataState {
    /// Reserves the memory for an allocation. `policy` applies only if `spec` names no servers.
    pub(crate) fn place(
        &mut self,
        spec: &AllocationSpec,
        policy: FitPolicy,
    ) -> Result<Placement, CommandError> {
        self.check_parts(spec)?;
        let Run { addr, capacity } = match *spec.parts {
            [] => self
                .take_anywhere(spec, policy)
                .map_err(|error| self.alloc_error(error))?,
            [(server, size)] => self.allocate_on(server, size)?,
            _ => return self.take_extents(&spec.parts),
        };
        Ok(Placement {
            addr,
            capacity,
            extents: Vec::new(),
        })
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
            return Err(self.alloc_error(AllocError::Zero));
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
    /// its own block rather than a slab slot, so that the extents can be mapped contiguously.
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
        let capacity = extents.iter().map(|extent| extent.capacity()).sum();
        Ok(Placement {
            addr: extents[0].addr,
            capacity,
            extents,
        })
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
        self.full(message)
    }

    fn alloc_error(&self, error: AllocError) -> CommandError {
        match error {
            AllocError::Zero => invalid(error.to_string()),
            AllocError::TooLarge { .. } | AllocError::Full { .. } => self.full(error.to_string()),
        }
    }

    /// Builds an out-of-memory error. If freed memory is still mapped and so cannot be reused yet,
    /// the message says how much.
    fn full(&self, mut message: String) -> CommandError {
        let withheld: u64 = self.withheld().map(|run| run.capacity).sum();
        if withheld > 0 {
            message += &format!("; {withheld} more bytes are free when their last mapping ends");
        }
        CommandError::new(Status::Full, message)
    }
}
