//! Reads and writes of many ranges in one call, with as few frames per server as possible.
//!
//! A [`Plan`] checks all ranges, and sorts them by server. All servers then get their frames at once. A range is cut only at
//! the border of a block, so its part in each block stays atomic.
//!
//! The later of two overlapping writes wins. One server executes its frames in order. Replicas do not, because an earlier frame
//! may be repeated at another replica. So with replicas, overlapping frames are sent one after the other.

use std::ops::Range;

use mcomp_pager::{is_mapped_read_only, mapped_address};
use mcomp_wire::{Kind, Ranges, ServerRange, limits};

use crate::cluster::{MAX_PART, zeros};
use crate::request::OutgoingRequest;
use crate::{Cluster, Error, Outcome};

impl Cluster {
    /// Reads a run of `len` bytes from each offset. `into` gets the runs one after the other.
    ///
    /// Up to 4,096 runs and 1 MiB for each server take one round trip. The part of a run in one block is read atomically.
    /// `into` may lie in a [`Mapping`](crate::Mapping), also in one of the same bytes.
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
    /// [`Error::Usage`]: the length of `into` differs from `offsets.len() * len`.
    pub fn gather(&self, offsets: &[u64], len: usize, into: &mut [u8]) -> Result<(), Error> {
        let plan = self.plan_runs(offsets, len, into.len())?;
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

    /// Writes a run of `len` bytes to each offset. `data` has the runs one after the other.
    ///
    /// The last of several runs for the same bytes wins. Round trips, atomicity and errors are those of [`Cluster::gather`].
    pub fn scatter(&self, offsets: &[u64], len: usize, data: &[u8]) -> Result<(), Error> {
        let plan = self.plan_runs(offsets, len, data.len())?;
        let copy = mapped_address(data.as_ptr()).map(|_| data.to_vec());
        self.write_planned(&plan, &[(0, copy.as_deref().unwrap_or(data))])
    }

    /// Fills each buffer with the bytes from its address on.
    ///
    /// The ranges are read independently, so other programs may write between two of them.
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

    /// Writes each slice to its address. The last of several slices for the same bytes wins.
    pub fn write_vectored(&self, ranges: &[(u64, &[u8])]) -> Result<(), Error> {
        let plan = self.plan_buffers(ranges.iter().map(|(addr, data)| (*addr, data.len())))?;
        self.write_planned(&plan, ranges)
    }

    /// Plans runs of `len` bytes that follow each other in one buffer of `total` bytes.
    pub(crate) fn plan_runs(&self, offsets: &[u64], len: usize, total: usize) -> Result<Plan, Error> {
        let count = offsets.len();
        if count.checked_mul(len) != Some(total) {
            let message = format!("the buffer has {total} bytes: it needs {count} runs of {len} bytes");
            return Err(Error::Usage(message));
        }
        self.plan(offsets.iter().enumerate().map(|(run, addr)| (*addr, 0, run * len..(run + 1) * len)))
    }

    /// Plans ranges with a buffer for each. A range is an address and a length.
    pub(crate) fn plan_buffers(&self, ranges: impl Iterator<Item = (u64, usize)>) -> Result<Plan, Error> {
        self.plan(ranges.enumerate().map(|(buffer, (addr, len))| (addr, buffer, 0..len)))
    }

    /// A range is an address, the index of its buffer, and its position there.
    fn plan(&self, ranges: impl Iterator<Item = (u64, usize, Range<usize>)>) -> Result<Plan, Error> {
        let reconnect_epoch = self.reconnect_epoch()?;
        let mut plan = Plan { parts: vec![Vec::new(); self.space().n() as usize], reconnect_epoch };
        for (addr, buffer, bytes) in ranges {
            let mut at = bytes.start;
            for ServerRange { server, addr, len } in self.locate(addr, bytes.len() as u64)?.pieces(MAX_PART) {
                plan.push(server, Part { addr, len: len as usize, buffer, at });
                at += len as usize;
            }
        }
        Ok(plan)
    }

    fn read_planned(&self, mut plan: Plan, buffers: &mut [(u64, &mut [u8])]) -> Result<(), Error> {
        let read = self
            .read_from_segments(&mut plan, buffers)
            .and_then(|()| self.read_from_servers(&plan, buffers))
            .and_then(|()| self.check_epoch(plan.reconnect_epoch));
        read.inspect_err(|_| buffers.iter_mut().for_each(|(_, buffer)| self.discard_read(buffer)))
    }

    /// Reads the parts that segments on this machine hold, and removes them from the plan.
    fn read_from_segments(&self, plan: &mut Plan, buffers: &mut [(u64, &mut [u8])]) -> Result<(), Error> {
        for (server, parts) in (0..).zip(&mut plan.parts) {
            if parts.is_empty() || !self.pool(server).is_local() {
                continue;
            }
            for part in std::mem::take(parts) {
                if !self.read_segment(server, part.addr, &mut buffers[part.buffer].1[part.bytes()])? {
                    parts.push(part);
                }
            }
        }
        Ok(())
    }

    fn read_from_servers(&self, plan: &Plan, buffers: &mut [(u64, &mut [u8])]) -> Result<(), Error> {
        let frames = plan.frames();
        let shares = frames.iter().map(|(server, frames)| {
            let requests = frames.iter().zip(0..).map(|(frame, tag)| {
                OutgoingRequest::from_bytes(tag, Kind::ReadV, frame.encode_ranges(), frame.total, false)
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

    fn write_planned(&self, plan: &Plan, buffers: &[(u64, &[u8])]) -> Result<(), Error> {
        self.check_mutable()?;
        let frames = plan.frames();
        let must_wait = |(_, frames): &Share<'_>| frames.len() > 1 && has_overlap(frames);
        if self.replicas() == 1 || !frames.iter().any(must_wait) {
            return self.write_frames(frames.iter().map(|(server, frames)| (*server, &frames[..])), buffers);
        }
        let pinned = self.pin_epoch()?;
        let rounds = frames.iter().map(|(_, frames)| frames.len()).max().unwrap_or(0);
        for round in 0..rounds {
            let shares = frames.iter().filter_map(|(server, frames)| Some((*server, frames.get(round..=round)?)));
            pinned.write_frames(shares, buffers).map_err(|error| match error.outcome() {
                Outcome::Fail if round > 0 => self.pool(frames[0].0).label().partly_done(error),
                _ => error,
            })?;
        }
        Ok(())
    }

    fn write_frames<'f>(
        &self,
        shares: impl Iterator<Item = (u32, &'f [Frame<'f>])>,
        buffers: &[(u64, &[u8])],
    ) -> Result<(), Error> {
        // Each body is built just before it is sent, so copies exist only of the frames in flight.
        let request = |frame: &Frame<'_>| {
            let mut body = frame.encode_ranges();
            frame.append_data(buffers, &mut body);
            OutgoingRequest::from_bytes(0, Kind::WriteV, body, 0, true)
        };
        let shares = shares.map(|(server, frames)| (server, frames.iter().map(request)));
        self.call_many(shares, &mut |_, _, _: &[u8]| Ok(()))
    }
}

/// The checked ranges of one call.
#[derive(Debug)]
pub(crate) struct Plan {
    /// For each server, its parts in the order of the call.
    parts: Vec<Vec<Part>>,
    reconnect_epoch: u32,
}

/// Bytes of one server, at most [`MAX_PART`], and their place in the caller's buffers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) addr: u64,
    pub(crate) len: usize,
    /// Index of the buffer.
    pub(crate) buffer: usize,
    /// Position in the buffer.
    pub(crate) at: usize,
}

/// A server and its frames.
pub(crate) type Share<'p> = (u32, Vec<Frame<'p>>);

/// Parts of one request: at most [`limits::MAX_RANGES`], with at most [`limits::MAX_PAYLOAD`] bytes in `total`.
#[derive(Debug)]
pub(crate) struct Frame<'p> {
    parts: &'p [Part],
    total: usize,
}

impl Plan {
    /// The frames of all servers that have parts, in rising order of servers.
    pub(crate) fn frames(&self) -> Vec<Share<'_>> {
        let used = (0..).zip(&self.parts).filter(|(_, parts)| !parts.is_empty());
        used.map(|(server, parts)| (server, frames_of(parts))).collect()
    }

    /// For each server, its parts in the order of the call.
    pub(crate) fn into_parts(self) -> Vec<Vec<Part>> {
        self.parts
    }

    #[inline]
    fn push(&mut self, server: u32, part: Part) {
        let parts = &mut self.parts[server as usize];
        match parts.last_mut() {
            Some(last) if last.can_take(part) => last.len += part.len,
            _ => parts.push(part),
        }
    }
}

impl Part {
    /// Position in the buffer.
    pub(crate) fn bytes(&self) -> Range<usize> {
        self.at..self.at + self.len
    }

    fn end(&self) -> u64 {
        self.addr + self.len as u64
    }

    /// Whether `next` follows in the memory and in the buffer, and both fit into one part.
    fn can_take(&self, next: Part) -> bool {
        let is_adjacent = self.end() == next.addr && (self.buffer, self.bytes().end) == (next.buffer, next.at);
        is_adjacent && (self.len + next.len) as u64 <= MAX_PART
    }
}

impl Frame<'_> {
    /// The list of ranges, as requests have it.
    pub(crate) fn encode_ranges(&self) -> Vec<u8> {
        let list: Vec<(u64, u64)> = self.parts.iter().map(|part| (part.addr, part.len as u64)).collect();
        let mut body = Vec::new();
        Ranges::emit(&list, &mut body);
        body
    }

    /// Appends the bytes of all parts to `body`.
    pub(crate) fn append_data(&self, buffers: &[(u64, &[u8])], body: &mut Vec<u8>) {
        body.reserve_exact(self.total);
        for part in self.parts {
            body.extend_from_slice(&buffers[part.buffer].1[part.bytes()]);
        }
    }
}

fn frames_of(mut parts: &[Part]) -> Vec<Frame<'_>> {
    let mut frames = Vec::new();
    while !parts.is_empty() {
        let (mut count, mut total) = (0, 0);
        for part in parts.iter().take(limits::MAX_RANGES) {
            if total + part.len > limits::MAX_PAYLOAD {
                break;
            }
            count += 1;
            total += part.len;
        }
        frames.push(Frame { parts: &parts[..count], total });
        parts = &parts[count..];
    }
    frames
}

/// Whether any two parts have a byte in common.
fn has_overlap(frames: &[Frame<'_>]) -> bool {
    let mut parts: Vec<&Part> = frames.iter().flat_map(|frame| frame.parts).collect();
    parts.sort_unstable_by_key(|part| part.addr);
    parts.windows(2).any(|pair| pair[0].end() > pair[1].addr)
}
