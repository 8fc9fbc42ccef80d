//! Checks a large copy against this machine's free memory before we make it.
//!
//! Linux grants almost any allocation, and kills a process when the pages are touched later.
//! Nothing is reserved here, so two copies at the same moment can still be too much.

use std::time::Duration;

use mcomp_shm::{Capacity, capacity_with_swap, object_copies};
use mcomp_wire::control::memory::Rounded;

use crate::Error;

/// Smaller copies aren't checked, because a check reads about ten files in `/proc` and `/sys`.
pub const LARGE_COPY_BYTES: u64 = 16 << 20;

/// What a copy must leave free, for the buffers and offset lists of its transfer.
const MARGIN_BYTES: u64 = 32 << 20;

/// Before we refuse a copy, we wait for as long as this much memory comes back in each
/// [`SETTLE_TIME`]. A server releases an array's memory only after `remove` has returned.
const MIN_GROWTH_BYTES: u64 = 1 << 20;
const SETTLE_TIME: Duration = Duration::from_millis(50);

pub(crate) const USE_PARTS: &str = "work on smaller parts, or map the memory";

/// Fails with [`Error::NoMemory`], whose message ends with `remedy`, if this process has no room
/// for `len` more bytes. Pages count as free until they are touched, so check the sum of all
/// buffers that are yet to be filled.
#[inline]
pub fn check_copy(len: u64, remedy: &str) -> Result<(), Error> {
    if len < LARGE_COPY_BYTES {
        return Ok(());
    }
    check_large_copy(len, remedy)
}

#[cold]
fn check_large_copy(len: u64, remedy: &str) -> Result<(), Error> {
    let mut worth_waiting_from = 0;
    while let Some(capacity) = capacity_with_swap().filter(|capacity| room(capacity) < len) {
        if capacity.free_bytes < worth_waiting_from {
            let room = Rounded(room(&capacity));
            let reason = format!("{} has room for {room}", capacity.limiter);
            return Err(no_memory(len, &reason, remedy));
        }
        worth_waiting_from = capacity.free_bytes + MIN_GROWTH_BYTES;
        object_copies::reclaim();
        std::thread::sleep(SETTLE_TIME);
    }
    Ok(())
}

fn room(capacity: &Capacity) -> u64 {
    // Page tables add 1/512 for the copy, and as much for a source on this machine.
    capacity.free_bytes.saturating_sub(MARGIN_BYTES) / 257 * 256
}

/// Allocates `len` zeros, or fails with [`Error::NoMemory`].
pub(crate) fn zeros<T: Clone + Default>(len: u64) -> Result<Vec<T>, Error> {
    // `vec!` gets pages that the kernel has already zeroed, but it aborts the process if the
    // allocation fails. So we try a fallible allocation first.
    with_capacity::<T>(len)?;
    Ok(vec![T::default(); len as usize])
}

/// Like [`Vec::with_capacity`], but fails with [`Error::NoMemory`].
pub(crate) fn with_capacity<T>(len: u64) -> Result<Vec<T>, Error> {
    let bytes = len.saturating_mul(size_of::<T>() as u64);
    check_copy(bytes, USE_PARTS)?;
    let mut values = Vec::new();
    values
        .try_reserve_exact(len as usize)
        .map_err(|_| no_memory(bytes, "the allocation failed (see `ulimit -v`)", USE_PARTS))?;
    Ok(values)
}

fn no_memory(len: u64, reason: &str, remedy: &str) -> Error {
    Error::NoMemory(format!(
        "no memory for a copy that needs {}: {reason}: {remedy}",
        Rounded(len)
    ))
}
