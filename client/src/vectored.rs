//! Reads and writes of many ranges in one call, with as few frames per server as possible.

use std::collections::BTreeMap;

use mcomp_wire::{AddressRange, Kind, Ranges, ServerRange, limits};

use crate::cluster::MAX_PART;
use crate::request::OutgoingRequest;
use crate::{Cluster, Error};

impl Cluster {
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
        let reconnect_epoch = self.reconnect_epoch()?;
        let checked = self.check_ranges(ranges.iter().map(|(addr, buffer)| (*addr, buffer.len() as u64)))?;
        let read = self.read_ranges(checked, ranges).and_then(|()| self.check_epoch(reconnect_epoch));
        read.inspect_err(|_| ranges.iter_mut().for_each(|(_, buffer)| self.discard_read(buffer)))
    }

    fn read_ranges(&self, checked: Vec<AddressRange>, ranges: &mut [(u64, &mut [u8])]) -> Result<(), Error> {
        let mut missing = Vec::new();
        for (item, range) in checked.into_iter().enumerate() {
            if !self.read_local(range, ranges[item].1)?.is_empty() {
                missing.push((item, range));
            }
        }
        let frames = plan_frames(missing);
        let shares = frames.iter().map(|(server, frames)| {
            let requests = frames.iter().zip(0..).map(|(frame, tag)| {
                OutgoingRequest::from_bytes(tag, Kind::ReadV, frame.encode_ranges(), frame.total as usize, false)
            });
            (*server, requests)
        });
        self.call_many(shares, &mut |pipeline: usize, tag: u64, mut body: &[u8]| {
            for part in &frames[pipeline].1[tag as usize].parts {
                let (bytes, rest) = body.split_at(part.len as usize);
                ranges[part.item].1[part.bytes()].copy_from_slice(bytes);
                body = rest;
            }
            Ok(())
        })
    }

    /// Writes each slice to its address. Slices for the same server are written in the given order.
    pub fn write_vectored(&self, ranges: &[(u64, &[u8])]) -> Result<(), Error> {
        let checked = self.check_ranges(ranges.iter().map(|(addr, data)| (*addr, data.len() as u64)))?;
        let frames = plan_frames(checked.into_iter().enumerate().collect());
        let shares = frames.iter().map(|(server, frames)| {
            // Each body is built just before it is sent, so copies exist only of the frames in flight.
            let requests = frames.iter().zip(0..).map(|(frame, tag)| {
                let mut body = frame.encode_ranges();
                frame.parts.iter().for_each(|part| body.extend_from_slice(&ranges[part.item].1[part.bytes()]));
                OutgoingRequest::from_bytes(tag, Kind::WriteV, body, 0, true)
            });
            (*server, requests)
        });
        self.call_many(shares, &mut |_, _, _: &[u8]| Ok(()))
    }

    fn check_ranges(&self, ranges: impl Iterator<Item = (u64, u64)>) -> Result<Vec<AddressRange>, Error> {
        ranges.map(|(addr, len)| self.check_range(addr, len)).collect()
    }
}

/// Distributes numbered ranges over frames. Servers come in rising order, and the ranges of one server in the given order.
fn plan_frames(ranges: Vec<(usize, AddressRange)>) -> Vec<(u32, Vec<RangeFrame>)> {
    let mut servers: BTreeMap<u32, Vec<RangeFrame>> = BTreeMap::new();
    for (item, range) in ranges {
        for ServerRange { server, addr, len } in range.pieces(MAX_PART) {
            let frames = servers.entry(server).or_default();
            if !frames.last().is_some_and(|frame| frame.has_space(len)) {
                frames.push(RangeFrame::default());
            }
            let frame = frames.last_mut().expect("pushed if there was none");
            frame.parts.push(RangePart { item, offset: addr - range.addr(), addr, len });
            frame.total += len;
        }
    }
    servers.into_iter().collect()
}

/// Ranges of one frame: at most [`limits::MAX_RANGES`], with at most [`limits::MAX_PAYLOAD`] bytes in `total`.
#[derive(Debug, Default)]
struct RangeFrame {
    parts: Vec<RangePart>,
    total: u64,
}

/// Part of one of the caller's ranges.
#[derive(Clone, Copy, Debug)]
struct RangePart {
    /// Index of the caller's range.
    item: usize,
    /// Offset in the caller's range.
    offset: u64,
    addr: u64,
    len: u64,
}

impl RangeFrame {
    fn has_space(&self, len: u64) -> bool {
        self.parts.len() < limits::MAX_RANGES && self.total + len <= limits::MAX_PAYLOAD as u64
    }

    fn encode_ranges(&self) -> Vec<u8> {
        let list: Vec<(u64, u64)> = self.parts.iter().map(|part| (part.addr, part.len)).collect();
        let mut body = Vec::new();
        Ranges::emit(&list, &mut body);
        body
    }
}

impl RangePart {
    /// Position in the caller's buffer.
    fn bytes(&self) -> std::ops::Range<usize> {
        self.offset as usize..(self.offset + self.len) as usize
    }
}
