//! Plans a call with many ranges, such as a gather, by grouping the ranges by server and packing
//! them into request frames.
//!
//! We only split a range at block boundaries, so the access to each block stays atomic. Planning
//! needs no heap allocation per range.
//!
//! With replication, the replicas exchange a whole block for every block that a request modifies,
//! however few bytes change. For a call with many ranges, we therefore sort the ranges by block and
//! limit the number of blocks per frame. Accesses to the same block keep their order.

use std::ops::Range;

use mcomp_wire::{BLOCK_SIZE, Ranges, limits};

/// The encoded size of one range (an address and a length) in a request, in bytes.
const RANGE_LEN: usize = 16;
/// The maximum combined size of a request's range list and data, in bytes. The rest of the body is
/// reserved for the fields that precede them.
const MAX_CONTENTS: usize = limits::MAX_BODY - 256;

/// The bounds-checked ranges of one call, grouped by server.
#[derive(Debug, Default)]
pub(crate) struct TransferPlan {
    /// The ranges for each server, indexed by server ID, in the order in which they must be
    /// executed. The list ends with the last server that the call involves.
    pub(crate) parts: Vec<Vec<Part>>,
}

/// A contiguous range of at most [`limits::MAX_PAYLOAD`] bytes on one server, and the place of its
/// bytes in the caller's buffers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) addr: u64,
    pub(crate) len: usize,
    /// Which of the caller's buffers holds the bytes.
    pub(crate) buffer: usize,
    /// The offset of the bytes within the caller's buffer.
    pub(crate) at: usize,
}

/// The ranges that are sent to a server in a single request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Frame<'p> {
    pub(crate) parts: &'p [Part],
    /// The total length of the parts, in bytes.
    pub(crate) total: usize,
}

/// One server's share of a call: the server's ID, and the frames to send to it.
pub(crate) type Share<'p> = (u32, Vec<Frame<'p>>);

impl TransferPlan {
    /// Appends a part to a server's list. If the part continues the previous one both in memory and
    /// in the caller's buffer, the two are merged.
    #[inline]
    pub(crate) fn push(&mut self, server: u32, part: Part) {
        if self.parts.len() <= server as usize {
            self.parts.resize_with(server as usize + 1, Vec::new);
        }
        let parts = &mut self.parts[server as usize];
        match parts.last_mut() {
            Some(last) if last.can_merge(part) => last.len += part.len,
            _ => parts.push(part),
        }
    }

    /// Splits all parts at block boundaries, and sorts each server's parts by block. The sort is
    /// stable, so accesses to the same block keep their order.
    pub(crate) fn sort_by_block(&mut self) {
        for parts in &mut self.parts {
            for mut part in std::mem::take(parts) {
                while part.len > 0 {
                    let len = part.len.min((BLOCK_SIZE - part.addr % BLOCK_SIZE) as usize);
                    parts.push(Part { len, ..part });
                    part = Part {
                        addr: part.addr + len as u64,
                        len: part.len - len,
                        at: part.at + len,
                        ..part
                    };
                }
            }
            parts.sort_by_key(Part::block);
        }
    }

    /// Packs the parts into frames for vectored reads or writes. Returns the frames of each server
    /// that is involved, in ascending order of server ID.
    pub(crate) fn shares(&self) -> Vec<Share<'_>> {
        let mut shares = Vec::new();
        for (server, parts) in (0..).zip(&self.parts) {
            if parts.is_empty() {
                continue;
            }
            let mut rest = &parts[..];
            let mut frames = Vec::new();
            while !rest.is_empty() {
                frames.push(Frame::split_off(&mut rest, limits::MAX_RANGES, None));
            }
            shares.push((server, frames));
        }
        shares
    }
}

impl Part {
    /// Returns the index range that this part occupies in the caller's buffer.
    pub(crate) fn bytes(&self) -> Range<usize> {
        self.at..self.at + self.len
    }

    /// Returns the number of the block that contains the part's first byte.
    fn block(&self) -> u64 {
        self.addr / BLOCK_SIZE
    }

    /// Whether `next` can be merged into this part. It must follow directly, both in memory and in
    /// the caller's buffer, and the result must fit into one request.
    fn can_merge(&self, next: Part) -> bool {
        let follows_in_memory = self.addr + self.len as u64 == next.addr;
        let follows_in_buffer = self.buffer == next.buffer && self.bytes().end == next.at;
        follows_in_memory && follows_in_buffer && self.len + next.len <= limits::MAX_PAYLOAD
    }
}

impl<'p> Frame<'p> {
    /// Builds a frame from as many leading `parts` as fit into one request, and advances `parts`
    /// past them.
    ///
    /// `max_blocks` also limits the number of distinct blocks in the frame. That requires the parts
    /// to be sorted by block.
    pub(crate) fn split_off(
        parts: &mut &'p [Part],
        max_ranges: usize,
        max_blocks: Option<usize>,
    ) -> Frame<'p> {
        let mut frame = Frame::default();
        let mut blocks = 0;
        let mut last_block = None;
        for (count, part) in (1..=max_ranges).zip(*parts) {
            if last_block != Some(part.block()) {
                last_block = Some(part.block());
                blocks += 1;
            }
            let longer = Frame {
                parts: &parts[..count],
                total: frame.total + part.len,
            };
            if !longer.fits() || max_blocks.is_some_and(|max| blocks > max) {
                break;
            }
            frame = longer;
        }
        *parts = &parts[frame.parts.len()..];
        frame
    }

    /// Returns the address and length of each part.
    pub(crate) fn ranges(&self) -> Vec<(u64, u64)> {
        self.parts
            .iter()
            .map(|part| (part.addr, part.len as u64))
            .collect()
    }

    /// Encodes the list of ranges with which the body of a vectored read or write starts.
    pub(crate) fn encode_ranges(&self) -> Vec<u8> {
        let mut body = Vec::new();
        Ranges::emit(&self.ranges(), &mut body);
        body
    }

    /// Appends the data of all parts to `body`, copying it from the caller's `buffers`.
    pub(crate) fn append_data(&self, buffers: &[(u64, &[u8])], body: &mut Vec<u8>) {
        body.reserve(self.total);
        for part in self.parts {
            body.extend_from_slice(&buffers[part.buffer].1[part.bytes()]);
        }
    }

    fn fits(&self) -> bool {
        self.total <= limits::MAX_PAYLOAD
            && self.parts.len() * RANGE_LEN + self.total <= MAX_CONTENTS
    }
}
