//! Reads, from segments on this machine if possible, and from servers otherwise.

use mcomp_pager::mapped_address;
use mcomp_wire::{Request, ServerRange};

use crate::cluster::{MAX_PART, zeros};
use crate::handle::Handle;
use crate::layout::Located;
use crate::transport::request::{OutgoingRequest, ReadTarget};
use crate::{Cluster, Error};

impl Cluster {
    /// Fills `buffer` with the bytes from `addr` on. After an error `buffer` may have changed, but
    /// a handle leaves no byte of another allocation there.
    ///
    /// The buffer may lie in a [`Mapping`](crate::Mapping), also in one of the same bytes. The
    /// result is that of memmove(3).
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

    /// Zeroes the buffer of a read through a handle that has failed. It may have bytes of the
    /// memory's next owner.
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

    /// Returns the `len` bytes from `addr` on. For ranges that are too large for this machine, see
    /// [`Cluster::chunks`].
    pub fn read_vec(&self, addr: u64, len: u64) -> Result<Vec<u8>, Error> {
        self.check_range(addr, len)?;
        let mut bytes = zeros(len)?;
        self.read_at(addr, &mut bytes)?;
        Ok(bytes)
    }

    /// Whether reads from `server` use its memory directly: it runs on this machine, as the same
    /// user, and an earlier call has connected to it.
    pub fn is_local(&self, server: u32) -> Result<bool, Error> {
        Ok(self.listed_pool(server)?.is_local())
    }

    /// Reads what segments on this machine hold, and returns the parts that servers must be asked
    /// for, with positions.
    pub(crate) fn read_local(
        &self,
        range: Located<'_>,
        buffer: &mut [u8],
    ) -> Result<Vec<(u64, ServerRange)>, Error> {
        let mut missing = Vec::new();
        for (at, part) in range.placed_pieces(MAX_PART) {
            let target = &mut buffer[at as usize..][..part.len as usize];
            if !self.read_segment(part.server, part.addr, target)? {
                missing.push((at, part));
            }
        }
        Ok(missing)
    }

    /// Fills `buffer` from the segment of `server`, if it is on this machine. Returns whether that
    /// worked.
    #[inline(always)]
    pub(crate) fn read_segment(
        &self,
        server: u32,
        addr: u64,
        buffer: &mut [u8],
    ) -> Result<bool, Error> {
        let Some(ended) = self.copy_from_segment(server, addr, buffer) else {
            return Ok(false);
        };
        if let Some(handle) = self.handle()
            && !handle.is_confirmed(server, ended)
        {
            self.confirm_read(handle, server, addr, ended)?;
        }
        Ok(true)
    }

    /// Copies bytes of any owner from the segment of `server`, and returns its word `ended`. `None`
    /// if the server must be asked.
    #[inline(always)]
    pub(crate) fn copy_from_segment(
        &self,
        server: u32,
        addr: u64,
        buffer: &mut [u8],
    ) -> Option<u64> {
        if self.has_fence() {
            None
        } else {
            self.pool(server).read_local(addr, buffer)
        }
    }

    /// Asks the server whether the allocation has outlasted a read from its segment.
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

    /// Sends an empty read, which `server` rejects if the allocation of this handle has ended.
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
        if self.read_segment(part.server, part.addr, buffer)? {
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

fn read_of(part: ServerRange) -> Request<'static> {
    Request::Read {
        addr: part.addr,
        len: part.len,
    }
}
