//! Reads and writes whose buffer lies in a mapping, perhaps of the same memory. They have the
//! result of memmove(3).
//!
//! A plain call sends its parts to several servers at once, and repeats them after a failure. So it
//! could send bytes that it has overwritten already. These calls pass a mapped buffer through
//! private memory, one part after the other. They begin at the end of the range if the bytes move
//! to higher addresses. In a split allocation, [ranks](crate::layout::Layout::rank_of) stand for
//! addresses. Ranks and addresses cannot be compared, so a call that may overlap with both has a
//! single part.
//!
//! So no system call gets a mapped buffer. It would fail with EFAULT in
//! [`UserfaultLevel::UserCode`](crate::UserfaultLevel::UserCode).

use std::ops::Range;

use mcomp_pager::{is_mapped_read_only, is_mapped_split};

use crate::{Cluster, Error, Outcome};

/// Maximum length of a part. Parts end at multiples of it, so a call inside one block stays atomic.
const PART: u64 = 4 << 20;

impl Cluster {
    /// `target` is the address of the buffer in its cluster.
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

    /// `source` is the address of the data in its cluster.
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

    /// Checks a call, and splits the positions of its buffer. `mapped` is the address of the buffer
    /// in its cluster.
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

/// Splits the positions of `len` bytes whose first has the address `addr`.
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
