//! A range of memory as a file, through `std::io::{Read, Write, Seek}`.

use std::io::{self, Read, Seek, SeekFrom, Write};

use crate::{Cluster, Error};

/// A range of memory that can be used like a file; made by [`Cluster::range`].
///
/// Each call is one request. Wrap the range in [`std::io::BufReader`] or [`std::io::BufWriter`] for
/// many small ones. At the end of the range, reads and writes return 0 bytes. An [`io::Error`]
/// contains the [`Error`] as its inner error.
#[derive(Clone, Debug)]
pub struct RangeIo {
    cluster: Cluster,
    addr: u64,
    len: u64,
    /// Offset from the start of the range. May be behind its end, as in a file.
    position: u64,
}

impl Cluster {
    /// Returns the `len` bytes from `addr` on as a file. Its position 0 is `addr`.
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
    /// Returns the next address, and how many of `wanted` bytes are left there.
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
