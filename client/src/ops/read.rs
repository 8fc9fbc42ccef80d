//! Reads of a single range.
//!
//! If the server runs on this machine, we copy the bytes directly from its shared memory segment.
//! Otherwise, or if the direct read fails, we send a request.

use mcomp_pager::mapped_address;
use mcomp_wire::{Request, ServerRange, StridedRange};

use crate::cluster::MAX_PART;
use crate::handle::Handle;
use crate::layout::Located;
use crate::local_memory::zeros;
use crate::transport::request::{OutgoingRequest, ReadTarget};
use crate::transport::segment::LocalRange;
use crate::{Cluster, Error};

impl Cluster {
    /// Reads `buffer.len()` bytes starting at `addr` into `buffer`.
    ///
    /// `buffer` can lie in a [`Mapping`](crate::Mapping), even one that overlaps the source. The
    /// read then behaves like memmove(3).
    ///
    /// If the read fails, `buffer` might still have been overwritten. A read through a handle never
    /// leaves bytes of another allocation in it, though.
    pub fn read_at(&self, addr: u64, buffer: &mut [u8]) -> Result<(), Error> {
        if let Some(target) = mapped_address(buffer.as_ptr()) {
            return self.read_to_mapping(addr, buffer, target);
        }
        let (range, reconnect_epoch) = self.check_range_and_epoch(addr, buffer.len() as u64)?;
        let read = match range.single_piece(MAX_PART) {
            Some(part) => self.read_part(part, buffer, reconnect_epoch),
            None if buffer.is_empty() => Ok(()),
            None => self.read_parts(range, buffer, reconnect_epoch),
        };
        if read.is_err() {
            self.discard_read(buffer);
        }
        read
    }

    /// Zeroes the buffer after a failed read through an allocation handle. The allocation might
    /// have been freed, in which case the buffer could hold the next owner's data.
    #[cold]
    pub(crate) fn discard_read(&self, buffer: &mut [u8]) {
        if self.handle().is_some() {
            buffer.fill(0);
        }
    }

    fn read_parts(
        &self,
        range: Located<'_>,
        buffer: &mut [u8],
        reconnect_epoch: u32,
    ) -> Result<(), Error> {
        let mut missing = self.read_local(range, buffer)?;
        missing.sort_by_key(|(_, part)| part.server);
        let shares = missing
            .chunk_by(|(_, a), (_, b)| a.server == b.server)
            .map(|share| {
                let requests = share
                    .iter()
                    .map(|(at, part)| OutgoingRequest::new(*at, read_of(*part)));
                (share[0].1.server, requests)
            });
        self.call_many(shares, &mut ReadTarget(buffer))?;
        self.check_epoch(reconnect_epoch)
    }

    /// Reads the `len` bytes starting at `addr` into a new vector. If the range is too large for
    /// this machine's memory, use [`Cluster::chunks`].
    pub fn read_vec(&self, addr: u64, len: u64) -> Result<Vec<u8>, Error> {
        self.check_range(addr, len)?;
        let mut bytes = zeros(len)?;
        self.read_at(addr, &mut bytes)?;
        Ok(bytes)
    }

    /// Returns whether reads from `server` can access its shared memory directly, without a
    /// request. Reads that carry a fencing token never do.
    ///
    /// This requires that [`Options::segment`](crate::Options::segment) is enabled, that the server
    /// runs on this machine as the same user, that the memory isn't replicated, and that an earlier
    /// call has already connected to the server.
    pub fn is_local(&self, server: u32) -> Result<bool, Error> {
        Ok(self.listed_pool(server)?.is_local())
    }

    /// Reads as much of `range` as possible directly from the shared memory of servers on this
    /// machine. Returns the parts that we still have to request from their servers, each with its
    /// offset in `buffer`.
    pub(crate) fn read_local(
        &self,
        range: Located<'_>,
        buffer: &mut [u8],
    ) -> Result<Vec<(u64, ServerRange)>, Error> {
        let mut missing = Vec::new();
        for (at, part) in range.placed_pieces(MAX_PART) {
            let target = &mut buffer[at as usize..][..part.len as usize];
            if !self.read_segment(part.server, range_of(part), target)? {
                missing.push((at, part));
            }
        }
        Ok(missing)
    }

    /// Tries to read `range` directly from `server`'s shared memory segment. Returns `false` if
    /// the caller must send a read request instead, for example because the server is on another
    /// machine.
    ///
    /// For an allocation handle, this also verifies that the allocation still existed after the
    /// copy.
    #[inline(always)]
    pub(crate) fn read_segment(
        &self,
        server: u32,
        range: impl LocalRange,
        buffer: &mut [u8],
    ) -> Result<bool, Error> {
        let Some(ended) = self.copy_from_segment(server, range, buffer) else {
            return Ok(false);
        };
        if let Some(handle) = self.handle()
            && !handle.is_confirmed(server, ended)
        {
            self.confirm_read(handle, server, range.addr(), ended)?;
        }
        Ok(true)
    }

    /// Copies bytes directly from `server`'s shared memory segment, without checking which
    /// allocation owns them. Returns `None` if the caller must send a read request instead.
    ///
    /// On success, returns the segment's `ended` word, which changes whenever memory is reassigned.
    /// The caller needs it for the ownership check (see [`crate::handle`]).
    #[inline(always)]
    pub(crate) fn copy_from_segment(
        &self,
        server: u32,
        range: impl LocalRange,
        buffer: &mut [u8],
    ) -> Option<u64> {
        if self.has_fence() {
            None
        } else {
            self.pool(server).read_local(range, buffer)
        }
    }

    /// Asks the server whether the handle's allocation still exists after a direct read from shared
    /// memory. If so, the bytes were ours, and further direct reads need no check until the
    /// segment's `ended` word changes.
    #[cold]
    #[inline(never)]
    fn confirm_read(
        &self,
        handle: &Handle,
        server: u32,
        addr: u64,
        ended: u64,
    ) -> Result<(), Error> {
        self.check_allocation(server, addr)?;
        handle.set_confirmed(server, ended);
        Ok(())
    }

    /// Checks that this handle's allocation still exists. We send an empty read, which `server`
    /// rejects if the allocation has been freed.
    pub(crate) fn check_allocation(&self, server: u32, addr: u64) -> Result<(), Error> {
        self.call(
            server,
            OutgoingRequest::new(0, Request::Read { addr, len: 0 }),
            |_| Ok(()),
        )
    }

    fn read_part(
        &self,
        part: ServerRange,
        buffer: &mut [u8],
        reconnect_epoch: u32,
    ) -> Result<(), Error> {
        if self.read_segment(part.server, range_of(part), buffer)? {
            return self.check_epoch(reconnect_epoch);
        }
        if self.replicas() > 1 && self.read_in_one_round(part, buffer)? {
            return Ok(());
        }
        self.call_into(
            part.server,
            OutgoingRequest::new(0, read_of(part)),
            &mut ReadTarget(buffer),
        )
    }
}

#[inline]
fn range_of(part: ServerRange) -> StridedRange<'static> {
    StridedRange::contiguous(part.addr, part.len)
}

fn read_of(part: ServerRange) -> Request<'static> {
    Request::Read {
        addr: part.addr,
        len: part.len,
    }
}
