//! Reads and writes whose buffer lies in a mapping, perhaps of the same memory. They have the result of memmove(3).
//!
//! A plain call sends its parts to several servers at once, and repeats them after a failure. So it could send bytes that it has
//! overwritten already. These calls pass a mapped buffer through private memory, one part after the other. They begin at the
//! end of the range if the bytes move to higher addresses.
//!
//! So no system call gets a mapped buffer. It would fail with EFAULT in [`Grade::UserCode`](crate::Grade::UserCode).

use std::ops::Range;

use mcomp_pager::is_mapped_read_only;

use crate::{Cluster, Error, Outcome};

/// Maximum length of a part. Parts end at multiples of it, so a call inside one block stays atomic.
const PART: u64 = 4 << 20;

impl Cluster {
    /// `target` is the address of the buffer in its cluster.
    #[cold]
    pub(crate) fn read_to_mapping(&self, addr: u64, buffer: &mut [u8], target: u64) -> Result<(), Error> {
        if !buffer.is_empty() && is_mapped_read_only(buffer.as_ptr()) {
            return Err(Error::read_only_buffer());
        }
        let pinned = self.pin_epoch()?;
        let source = pinned.check_range(addr, buffer.len() as u64)?.addr();
        let mut copy = Vec::new();
        for part in parts(source, buffer.len(), target > source) {
            copy.resize(part.len(), 0);
            pinned.read_at(addr + part.start as u64, &mut copy)?;
            buffer[part].copy_from_slice(&copy);
        }
        Ok(())
    }

    /// `source` is the address of the data in its cluster.
    #[cold]
    pub(crate) fn write_from_mapping(&self, addr: u64, data: &[u8], source: u64) -> Result<(), Error> {
        let pinned = self.pin_epoch()?;
        let target = pinned.check_range(addr, data.len() as u64)?.addr();
        let mut copy = Vec::new();
        for (done, part) in parts(target, data.len(), target > source).into_iter().enumerate() {
            let at = addr + part.start as u64;
            data[part].clone_into(&mut copy);
            pinned.write_at(at, &copy).map_err(|error| match error.outcome() {
                Outcome::Fail if done > 0 => self.partly_done_at(at, error),
                _ => error,
            })?;
        }
        Ok(())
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
