//! Choice of the memory for a new allocation: anywhere, on one server, or in extents on several.
//!
//! The parts of a request are a demand. Either each part gets memory on its server, or nothing is
//! allocated. The results of the allocator depend only on its live runs, so the parts that were
//! taken and freed again leave no trace.

use mcomp_wire::meta::{AllocationSpec, Extent};
use mcomp_wire::{BLOCK_SIZE, Status, limits};

use crate::allocator::{AllocError, FitPolicy, Run};
use crate::state::invalid;
use crate::{CommandError, MetadataState};

/// Memory that the allocator has handed out for one allocation.
pub(crate) struct Placement {
    pub(crate) addr: u64,
    /// Reserved bytes of all extents together.
    pub(crate) capacity: u64,
    /// Empty unless the allocation is split.
    pub(crate) extents: Vec<Extent>,
}

impl MetadataState {
    /// Takes the memory for an allocation. `policy` applies to one without parts.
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
            [(server, size)] => self.take_on(server, size)?,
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

    /// Takes memory on any server that is not avoided.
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

    fn take_on(&mut self, server: u32, size: u64) -> Result<Run, CommandError> {
        self.allocator
            .allocate(size, FitPolicy::On(server))
            .map_err(|_| self.server_full(server, size))
    }

    /// Takes whole blocks for each part. So a small last part is not in a slab, and a mapping can
    /// join the extents.
    fn take_extents(&mut self, parts: &[(u32, u64)]) -> Result<Placement, CommandError> {
        let mut extents: Vec<Extent> = Vec::with_capacity(parts.len());
        for &(server, size) in parts {
            match self.take_on(server, size.max(BLOCK_SIZE)) {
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

    /// The error for a lack of memory. It also mentions the freed memory that is still mapped.
    fn full(&self, mut message: String) -> CommandError {
        let withheld: u64 = self.withheld().map(|run| run.capacity).sum();
        if withheld > 0 {
            message += &format!("; {withheld} more bytes are free when their last mapping ends");
        }
        CommandError::new(Status::Full, message)
    }
}
