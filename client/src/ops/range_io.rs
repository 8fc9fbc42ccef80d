//! Adapts a range of the cluster's memory to the `Read`, `Write` and `Seek` traits of `std::io`.

use std::io::{self, Read, Seek, SeekFrom, Write};

use crate::{Cluster, Error};

/// A range of memory that can be read and written like a fixed-size file. It is created by
/// [`Cluster::range`].
///
/// There is no buffering, so wrap it in a [`std::io::BufReader`] or [`std::io::BufWriter`] if you
/// make many small calls. At the end of the range, reads and writes return `Ok(0)`. If a read or
/// write fails, the [`io::Error`] wraps the original [`Error`].
#[derive(Clone, Debug)]
pub struct RangeIo {
    cluster: Cluster,
    addr: u64,
    len: u64,
    /// The current offset from the start of the range. As with a file, a seek can move it past the
    /// end.
    position: u64,
}

impl Cluster {
    /// Returns a file-like view of the `len` bytes starting at `addr`. Position 0 in the view
    /// corresponds to `addr`.
    pub fn range(&self, addr: u64, len: u64) -> Result<RangeIo, Error> {
        self.check_range(addr, len)?;
        Ok(RangeIo {
            cluster: self.clone(),
            addr,
            len,
            position: 0,
        })
    }
}

impl RangeIo {
    /// Returns the address at the current position, and the length `wanted` clamped to the end of
    /// the range.
    fn remaining(&self, wanted: usize) -> (u64, usize) {
        let left = self.len.saturating_sub(self.position);
        (
            self.addr + self.position.min(self.len),
            left.min(wanted as u64) as usize,
        )
    }
}

impl Read for RangeIo {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (addr, len) = self.remaining(buffer.len());
        self.cluster.read_at(addr, &mut buffer[..len])?;
        self.position += len as u64;
        Ok(len)
    }
}

impl Write for RangeIo {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (addr, len) = self.remaining(bytes.len());
        self.cluster.write_at(addr, &bytes[..len])?;
        self.position += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for RangeIo {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
            SeekFrom::End(delta) => self.len.checked_add_signed(delta),
        };
        self.position = position.ok_or_else(|| {
            let message =
                format!("cannot seek to {to:?}: it is before the start of the range or above 2^64");
            io::Error::new(io::ErrorKind::InvalidInput, message)
        })?;
        Ok(self.position)
    }
}
