//! Reads and writes whose buffer lies in a mapping, and so might overlap the memory being accessed.
//! They behave like memmove(3).
//!
//! An ordinary call sends its parts to several servers concurrently and resends them after a
//! failure. With an overlapping buffer, it could send bytes that it has already overwritten. So
//! these calls copy the buffer through private memory, one part at a time, and work backwards if
//! the bytes move to higher addresses.
//!
//! A split allocation is not contiguous, so we choose the direction by
//! [rank](crate::layout::Layout::rank_of) instead of by address. Ranks can't be compared with real
//! addresses, though. If one side uses ranks, the other uses addresses, and the two might overlap,
//! we copy the whole buffer as a single part.
//!
//! The private copy also ensures that no system call sees a mapped buffer, which would fail with
//! EFAULT under [`UserfaultLevel::UserCode`](crate::UserfaultLevel::UserCode).

use std::ops::Range;

use mcomp_pager::{is_mapped_read_only, is_mapped_split};

use crate::{Cluster, Error, Outcome};

/// Maximum length of one part of the copy. Parts end at multiples of this size, so a call within
/// one block is never split and stays atomic.
const PART: u64 = 4 << 20;

impl Cluster {
    /// Reads into a buffer that itself lies in mapped cluster memory. `target` is the buffer's
    /// address in the cluster.
    #[cold]
    pub(crate) fn read_to_mapping(
        &self,
        addr: u64,
        buffer: &mut [u8],
        target: u64,
    ) -> Result<(), Error> {
        if !buffer.is_empty() && is_mapped_read_only(buffer.as_ptr()) {
            return Err(Error::read_only_buffer());
        }
        let pinned = self.pin_epoch()?;
        let is_last_first = target > self.layout().rank_of(addr);
        let mut copy = Vec::new();
        for part in pinned.ordered_parts(addr, buffer, target, is_last_first)? {
            copy.resize(part.len(), 0);
            pinned.read_at(addr + part.start as u64, &mut copy)?;
            buffer[part].copy_from_slice(&copy);
        }
        Ok(())
    }

    /// Writes data that itself lies in mapped cluster memory. `source` is the data's address in the
    /// cluster.
    #[cold]
    pub(crate) fn write_from_mapping(
        &self,
        addr: u64,
        data: &[u8],
        source: u64,
    ) -> Result<(), Error> {
        let pinned = self.pin_epoch()?;
        let is_last_first = self.layout().rank_of(addr) > source;
        let mut copy = Vec::new();
        let parts = pinned.ordered_parts(addr, data, source, is_last_first)?;
        for (done, part) in parts.into_iter().enumerate() {
            let at = addr + part.start as u64;
            data[part].clone_into(&mut copy);
            pinned
                .write_at(at, &copy)
                .map_err(|error| match error.outcome() {
                    Outcome::Fail if done > 0 => self.partly_done_at(at, error),
                    _ => error,
                })?;
        }
        Ok(())
    }

    /// Checks the range, and splits the buffer into index ranges, in an order that is safe to copy
    /// despite any overlap. The buffer lies in mapped cluster memory, at the cluster address
    /// `mapped`.
    fn ordered_parts(
        &self,
        addr: u64,
        buffer: &[u8],
        mapped: u64,
        is_last_first: bool,
    ) -> Result<Vec<Range<usize>>, Error> {
        let range = self.check_range(addr, buffer.len() as u64)?;
        let has_no_order = match (self.layout().is_split(), is_mapped_split(buffer.as_ptr())) {
            (true, false) => range.overlaps(mapped, range.len()),
            (false, true) => self.handle().is_none(),
            _ => false,
        };
        if has_no_order {
            return Ok(std::iter::once(0..buffer.len()).collect());
        }
        Ok(parts(
            self.layout().rank_of(addr),
            buffer.len(),
            is_last_first,
        ))
    }
}

/// Splits `0..len` into index ranges, cutting wherever `addr` plus the index is a multiple of
/// [`PART`].
fn parts(addr: u64, len: usize, is_last_first: bool) -> Vec<Range<usize>> {
    let mut parts = Vec::new();
    let mut start = 0;
    while start < len {
        let room = PART - (addr + start as u64) % PART;
        let end = len.min(start + room as usize);
        parts.push(start..end);
        start = end;
    }
    if is_last_first {
        parts.reverse();
    }
    parts
}
