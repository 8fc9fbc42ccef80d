//! Runs, placement policies, and errors of the allocator.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::class::{Class, PAGE_BYTES};

/// A contiguous range of the address space.
///
/// An allocated run starts at a multiple of 16. If its capacity is at most half a page, it is that
/// of a size class, and the run lies at a multiple of it inside one page. Any other capacity is a
/// number of whole pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Run {
    /// First address.
    pub addr: u64,
    /// Allocated bytes, at least as many as requested.
    pub capacity: u64,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes at {:#x}", self.capacity, self.addr)
    }
}

/// Choice of the place for a new run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FitPolicy {
    /// The lowest address that fits well. Low addresses fill up first, and large free runs stay
    /// whole.
    Pack,
    /// The lowest address on the server with the most free bytes. If the run does not fit there,
    /// like [`FitPolicy::Pack`].
    Spread,
    /// The lowest address on this server only.
    On(u32),
}

/// Reason why an allocation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocError {
    /// The requested size is 0.
    #[error("cannot allocate 0 bytes: request at least 1")]
    Zero,
    /// The requested size exceeds the address space.
    #[error("{size} bytes exceed the address space of {space} bytes: request less, or add servers")]
    TooLarge {
        /// Requested bytes.
        size: u64,
        /// Bytes of the address space.
        space: u64,
    },
    /// There is not enough contiguous free memory.
    #[error(
        "no room for {size} bytes: {free} bytes are free, at most {largest} of them contiguous; \
         free memory or request less"
    )]
    Full {
        /// Requested bytes.
        size: u64,
        /// Free bytes. Some may be in slabs, which only hold runs of their own class.
        free: u64,
        /// Bytes of the longest run of free pages.
        largest: u64,
    },
}

/// Reason why a run cannot be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// A part of the run is not free, or its page is a slab of another class.
    #[error("{0} are not free: reserve each live run once")]
    Taken(Run),
    /// The run ends after the address space.
    #[error("{run} are outside the address space of {space} bytes")]
    Outside {
        /// The run.
        run: Run,
        /// Bytes of the address space.
        space: u64,
    },
    /// The run does not have the form of an allocated run.
    #[error("{0} are not a valid run: the capacity or the alignment is wrong")]
    Malformed(Run),
}

/// The slot or the pages of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunKind {
    /// A slot of a slab.
    Slot { page: u64, class: Class, slot: u32 },
    /// Pages from the first up to, but not including, `to`.
    Pages { from: u64, to: u64 },
}

impl Run {
    /// The run of these pages.
    pub(super) fn of_pages(from: u64, to: u64) -> Run {
        Run {
            addr: from * PAGE_BYTES,
            capacity: (to - from) * PAGE_BYTES,
        }
    }

    /// The run of one slot.
    pub(super) fn of_slot(page: u64, class: Class, slot: u32) -> Run {
        Run {
            addr: page * PAGE_BYTES + u64::from(slot) * class.capacity(),
            capacity: class.capacity(),
        }
    }

    /// The slot or the pages of the run, if it is valid in an address space of `space` bytes.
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
