//! Reads and writes of many ranges in one call, packed into as few frames per server as possible.
//!
//! We check the bounds of all ranges first, and then send the frames to all servers concurrently.
//!
//! If two writes overlap, the later one must win. A single server guarantees this by executing its
//! frames in order. With replication that isn't enough, because an earlier frame might be retried
//! on another replica after a later frame has been executed. So we send overlapping frames in
//! *rounds*, and wait for each round before we start the next.
//!
//! With replication, we also use rounds for frames with many ranges, to limit the load on the
//! replicas (see [`crate::transport::scattered`]). The ranges are then sorted by block, so that
//! each round touches few blocks. Accesses to the same block keep their order.

use std::ops::Range;

use mcomp_pager::{is_mapped_read_only, mapped_address};
use mcomp_wire::{Kind, ServerRange, limits};

use crate::cluster::{MAX_PART, zeros};
use crate::ops::plan::{Frame, Part, Share, TransferPlan};
use crate::transport::request::OutgoingRequest;
use crate::transport::scattered::{ScatteredCall, is_scattered};
use crate::{Cluster, Error};

impl Cluster {
    /// Reads `len` bytes from each of the `offsets`, and stores these ranges back to back in
    /// `into`.
    ///
    /// The part of a range that lies within one block is read atomically. `into` can lie in a
    /// [`Mapping`](crate::Mapping), even one of the memory that is being read.
    ///
    /// One round trip can carry up to 4,096 ranges and 1 MiB per server. With replication, it is
    /// also limited to 1,024 blocks per server, and concurrent calls in this process share that
    /// limit.
    ///
    /// ```no_run
    /// # fn f(table: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let mut rows = [0; 3 * 256];
    /// table.gather(&[7 * 256, 0, 900 * 256], 256, &mut rows)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Usage`] if the length of `into` is not `offsets.len() * len`.
    pub fn gather(&self, offsets: &[u64], len: usize, into: &mut [u8]) -> Result<(), Error> {
        let plan = self.plan_equal_ranges(offsets, len, into.len())?;
        if into.is_empty() || mapped_address(into.as_ptr()).is_none() {
            return self.read_planned(plan, &mut [(0, into)]);
        }
        if is_mapped_read_only(into.as_ptr()) {
            return Err(Error::read_only_buffer());
        }
        let mut copy = zeros(into.len() as u64)?;
        self.read_planned(plan, &mut [(0, &mut copy)])?;
        into.copy_from_slice(&copy);
        Ok(())
    }

    /// Writes `len` bytes to each of the `offsets`. `data` holds the bytes of all ranges back to
    /// back.
    ///
    /// If ranges overlap, the last one wins. Atomicity, errors and the limits per round trip are
    /// the same as for [`Cluster::gather`].
    pub fn scatter(&self, offsets: &[u64], len: usize, data: &[u8]) -> Result<(), Error> {
        let plan = self.plan_equal_ranges(offsets, len, data.len())?;
        let copy = mapped_address(data.as_ptr()).map(|_| data.to_vec());
        self.write_planned(plan, &[(0, copy.as_deref().unwrap_or(data))])
    }

    /// Reads many ranges in one call. Each entry of `ranges` is a start address and the buffer to
    /// fill from there.
    ///
    /// The call as a whole is not atomic: another program can write between the reads of two
    /// ranges.
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let (mut head, mut tail) = ([0; 16], [0; 16]);
    /// cluster.read_vectored(&mut [(0, &mut head), (4096, &mut tail)])?;
    /// # Ok(()) }
    /// ```
    pub fn read_vectored(&self, ranges: &mut [(u64, &mut [u8])]) -> Result<(), Error> {
        let plan = self.plan_buffers(ranges.iter().map(|(addr, buffer)| (*addr, buffer.len())))?;
        self.read_planned(plan, ranges)
    }

    /// Writes many ranges in one call. Each entry of `ranges` is a start address and the bytes to
    /// write there. If ranges overlap, the last one wins.
    pub fn write_vectored(&self, ranges: &[(u64, &[u8])]) -> Result<(), Error> {
        let plan = self.plan_buffers(ranges.iter().map(|(addr, data)| (*addr, data.len())))?;
        self.write_planned(plan, ranges)
    }

    /// Plans a transfer of `len` bytes at each offset, where the ranges lie back to back in a
    /// single buffer. Fails if the buffer's length, `total`, doesn't match.
    pub(crate) fn plan_equal_ranges(
        &self,
        offsets: &[u64],
        len: usize,
        total: usize,
    ) -> Result<TransferPlan, Error> {
        let count = offsets.len();
        if count.checked_mul(len) != Some(total) {
            let message = format!(
                "the buffer has {total} bytes, but must hold {count} ranges of {len} bytes"
            );
            return Err(Error::Usage(message));
        }
        self.plan(
            offsets
                .iter()
                .enumerate()
                .map(|(run, addr)| (*addr, 0, run * len..(run + 1) * len)),
        )
    }

    /// Plans a transfer in which each range has a buffer of its own. `ranges` yields the address
    /// and length of each range.
    pub(crate) fn plan_buffers(
        &self,
        ranges: impl Iterator<Item = (u64, usize)>,
    ) -> Result<TransferPlan, Error> {
        self.plan(
            ranges
                .enumerate()
                .map(|(buffer, (addr, len))| (addr, buffer, 0..len)),
        )
    }

    /// Checks the bounds of all ranges, and groups them by server. `ranges` yields each range's
    /// address, the index of the caller's buffer for it, and its position within that buffer.
    fn plan(
        &self,
        ranges: impl Iterator<Item = (u64, usize, Range<usize>)>,
    ) -> Result<TransferPlan, Error> {
        self.reconnect_epoch()?;
        let mut plan = TransferPlan::default();
        for (addr, buffer, bytes) in ranges {
            let mut at = bytes.start;
            let range = self.locate(addr, bytes.len() as u64)?;
            for ServerRange { server, addr, len } in range.pieces(MAX_PART) {
                let len = len as usize;
                let part = Part {
                    addr,
                    len,
                    buffer,
                    at,
                };
                plan.push(server, part);
                at += len;
            }
        }
        Ok(plan)
    }

    fn read_planned(
        &self,
        mut plan: TransferPlan,
        buffers: &mut [(u64, &mut [u8])],
    ) -> Result<(), Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let read = self
            .read_from_segments(&mut plan, buffers)
            .and_then(|()| self.read_from_servers(plan, buffers))
            .and_then(|()| self.check_epoch(reconnect_epoch));
        if read.is_err() {
            for (_, buffer) in buffers {
                self.discard_read(buffer);
            }
        }
        read
    }

    /// Reads as many parts as possible directly from the shared memory of servers on this machine,
    /// and removes them from the plan.
    fn read_from_segments(
        &self,
        plan: &mut TransferPlan,
        buffers: &mut [(u64, &mut [u8])],
    ) -> Result<(), Error> {
        for (server, parts) in (0..).zip(&mut plan.parts) {
            if parts.is_empty() || !self.pool(server).is_local() {
                continue;
            }
            for part in std::mem::take(parts) {
                let target = &mut buffers[part.buffer].1[part.bytes()];
                if !self.read_segment(server, part.addr, target)? {
                    parts.push(part);
                }
            }
        }
        Ok(())
    }

    fn read_from_servers(
        &self,
        plan: TransferPlan,
        buffers: &mut [(u64, &mut [u8])],
    ) -> Result<(), Error> {
        let frames = plan.shares();
        if self.replicas() == 1 || !frames.iter().any(has_scattered_frame) {
            return self.read_frames(&frames, buffers);
        }
        self.in_rounds(Kind::ReadV, plan, |round| self.read_frames(round, buffers))
    }

    fn read_frames(
        &self,
        frames: &[Share<'_>],
        buffers: &mut [(u64, &mut [u8])],
    ) -> Result<(), Error> {
        let shares = frames.iter().map(|(server, frames)| {
            let requests = frames.iter().zip(0..).map(|(frame, tag)| {
                OutgoingRequest::from_bytes(
                    tag,
                    Kind::ReadV,
                    frame.encode_ranges(),
                    frame.total,
                    false,
                )
                .with_ranges(frame.parts.len())
            });
            (*server, requests)
        });
        self.call_many(shares, &mut |share: usize, tag: u64, mut body: &[u8]| {
            for part in frames[share].1[tag as usize].parts {
                let (bytes, rest) = body.split_at(part.len);
                buffers[part.buffer].1[part.bytes()].copy_from_slice(bytes);
                body = rest;
            }
            Ok(())
        })
    }

    fn write_planned(&self, plan: TransferPlan, buffers: &[(u64, &[u8])]) -> Result<(), Error> {
        self.check_mutable()?;
        let frames = plan.shares();
        let needs_rounds = |share: &Share<'_>| {
            let (_, frames) = share;
            has_scattered_frame(share) || (frames.len() > 1 && has_overlap(frames))
        };
        if self.replicas() == 1 || !frames.iter().any(needs_rounds) {
            return self.write_frames(&frames, buffers);
        }
        let pinned = self.pin_epoch()?;
        pinned.in_rounds(Kind::WriteV, plan, |round| {
            pinned.write_frames(round, buffers)
        })
    }

    fn write_frames(&self, frames: &[Share<'_>], buffers: &[(u64, &[u8])]) -> Result<(), Error> {
        // We build each request body lazily, just before it is sent. That way, we only hold copies
        // of the data that is in flight.
        let request = |frame: &Frame<'_>| {
            let mut body = frame.encode_ranges();
            frame.append_data(buffers, &mut body);
            OutgoingRequest::from_bytes(0, Kind::WriteV, body, 0, true)
                .with_ranges(frame.parts.len())
        };
        let shares = frames
            .iter()
            .map(|(server, frames)| (*server, frames.iter().map(request)));
        self.call_many(shares, &mut |_, _, _: &[u8]| Ok(()))
    }

    /// Executes a plan in rounds. Each round calls `send` with at most one frame per server, sized
    /// for requests of the given `kind`. The next round only starts after `send` has succeeded.
    pub(crate) fn in_rounds(
        &self,
        kind: Kind,
        mut plan: TransferPlan,
        mut send: impl FnMut(&[Share<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let max_ranges = if kind == Kind::Accumulate {
            limits::MAX_ACCUMULATE_RANGES
        } else {
            limits::MAX_RANGES
        };
        let call = (self.replicas() > 1).then(|| self.scattered_calls().begin());
        if call.is_some() {
            plan.sort_by_block();
        }
        let mut rest: Vec<&[Part]> = plan.parts.iter().map(Vec::as_slice).collect();
        let mut is_partly_done = false;
        loop {
            let max_blocks = call.as_ref().map(ScatteredCall::max_blocks);
            let unfinished = (0..).zip(&mut rest).filter(|(_, parts)| !parts.is_empty());
            let round: Vec<Share<'_>> = unfinished
                .map(|(server, parts)| {
                    (
                        server,
                        vec![Frame::split_off(parts, max_ranges, max_blocks)],
                    )
                })
                .collect();
            let Some((first, _)) = round.first() else {
                return Ok(());
            };
            match send(&round) {
                Ok(()) => is_partly_done = kind != Kind::ReadV,
                Err(error) if is_partly_done => {
                    return Err(self.pool(*first).label().partly_done(error));
                }
                Err(error) => return Err(error),
            }
        }
    }
}

fn has_scattered_frame((_, frames): &Share<'_>) -> bool {
    frames.iter().any(|frame| is_scattered(frame.parts.len()))
}

/// Whether any two ranges in these frames overlap.
fn has_overlap(frames: &[Frame<'_>]) -> bool {
    let mut parts: Vec<&Part> = frames.iter().flat_map(|frame| frame.parts).collect();
    parts.sort_unstable_by_key(|part| part.addr);
    parts
        .windows(2)
        .any(|pair| pair[0].addr + pair[0].len as u64 > pair[1].addr)
}
