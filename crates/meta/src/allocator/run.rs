//! The allocator's public types: allocated ranges, placement policies and errors.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::class::{Class, PAGE_BYTES};

/// A contiguous range of the address space, as handed out by the allocator.
///
/// A run either consists of whole pages, or is one slot in a page of a size class. A slot has at
/// most half a page, and its offset in the page is a multiple of its capacity. Every run is aligned
/// to 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Run {
    /// The start address.
    pub addr: u64,
    /// The length in bytes, which can exceed the requested size.
    pub capacity: u64,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes at {:#x}", self.capacity, self.addr)
    }
}

/// Where to place a new allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FitPolicy {
    /// Keep large free ranges intact, by using the smallest buddy block that fits, or first fit if
    /// the number of pages is not a power of two. Ties go to the lowest address.
    Pack,
    /// Use the lowest address on the server with the most free memory. If the allocation does not
    /// fit there, fall back to [`FitPolicy::Pack`].
    Spread,
    /// Use the lowest address on this server, and fail if the allocation does not fit there.
    On(u32),
}

/// Why an allocation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocError {
    /// The requested size is 0.
    #[error("cannot allocate 0 bytes: request at least 1")]
    Zero,
    /// The requested size exceeds the address space.
    #[error(
        "{size} bytes exceed the cluster's total size of {space} bytes: request less, or add \
         servers"
    )]
    TooLarge {
        /// The requested size in bytes.
        size: u64,
        /// The size of the address space in bytes.
        space: u64,
    },
    /// There is not enough contiguous free memory.
    #[error(
        "no room for {size} bytes: {free} bytes are free, at most {largest} of them contiguous; \
         free memory or request less"
    )]
    Full {
        /// The requested size in bytes.
        size: u64,
        /// Total free bytes. This includes free slots in slabs, which only fit their own size
        /// class.
        free: u64,
        /// The size of the largest range of free pages, in bytes.
        largest: u64,
    },
}

/// Why a specific run could not be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// Part of the run is already allocated, or its page is a slab of a different size class.
    #[error("{0} are not free: reserve each live run once")]
    Taken(Run),
    /// The run extends beyond the address space.
    #[error("{run} are outside the address space of {space} bytes")]
    Outside {
        /// The requested run.
        run: Run,
        /// The size of the address space in bytes.
        space: u64,
    },
    /// The run's capacity or alignment is not one that the allocator would produce.
    #[error("{0} are not a valid run: the capacity or the alignment is wrong")]
    Malformed(Run),
}

/// A run's location, in terms of slab slots or pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunKind {
    /// One slot in a slab.
    Slot { page: u64, class: Class, slot: u32 },
    /// The whole pages `from..to`.
    Pages { from: u64, to: u64 },
}

impl Run {
    /// Returns the run that covers the pages `from..to`.
    pub(super) fn of_pages(from: u64, to: u64) -> Run {
        Run {
            addr: from * PAGE_BYTES,
            capacity: (to - from) * PAGE_BYTES,
        }
    }

    /// Returns the run that covers one slot of a slab.
    pub(super) fn of_slot(page: u64, class: Class, slot: u32) -> Run {
        Run {
            addr: page * PAGE_BYTES + u64::from(slot) * class.capacity(),
            capacity: class.capacity(),
        }
    }

    /// Classifies the run as a slab slot or a range of pages. Fails if it is neither, or does not
    /// fit into an address space of `space` bytes.
    pub(super) fn kind(self, space: u64) -> Result<RunKind, ReserveError> {
        if self
            .addr
            .checked_add(self.capacity)
            .is_none_or(|end| end > space)
        {
            return Err(ReserveError::Outside { run: self, space });
        }
        let page = self.addr / PAGE_BYTES;
        let offset = self.addr % PAGE_BYTES;
        if self.capacity > 0 && self.capacity.is_multiple_of(PAGE_BYTES) && offset == 0 {
            return Ok(RunKind::Pages {
                from: page,
                to: page + self.capacity / PAGE_BYTES,
            });
        }
        let class = Class::of_capacity(self.capacity).ok_or(ReserveError::Malformed(self))?;
        let slot = offset as u32 / class.capacity() as u32;
        let rest = offset as u32 % class.capacity() as u32;
        if rest != 0 || slot >= class.slots() {
            return Err(ReserveError::Malformed(self));
        }
        Ok(RunKind::Slot { page, class, slot })
    }
}
