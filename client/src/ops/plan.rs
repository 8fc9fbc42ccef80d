//! [`TransferPlan`]: the ranges of one call, sorted by server and cut into frames.
//!
//! A range is cut only at the border of a block, so its part in each block stays atomic. A plan
//! allocates no memory for a single range.
//!
//! Replicas exchange a whole block for each block that a request changes. So a scattered call is
//! sorted by block, and each of its frames has few blocks. The parts of each block keep their
//! order.

use std::ops::Range;

use mcomp_wire::{BLOCK_SIZE, Ranges, limits};

/// Bytes of a range in a request.
const RANGE_LEN: usize = 16;
/// Maximum bytes of all ranges and data in a request. The rest of the body is for the fields before
/// them.
const MAX_CONTENTS: usize = limits::MAX_BODY - 256;

/// The checked ranges of one call.
#[derive(Debug, Default)]
pub(crate) struct TransferPlan {
    /// For each server up to the last one with parts, its parts in the order of their execution.
    pub(crate) parts: Vec<Vec<Part>>,
}

/// Bytes of one server, at most [`limits::MAX_PAYLOAD`], and their place in the caller's buffers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) addr: u64,
    pub(crate) len: usize,
    /// Index of the buffer.
    pub(crate) buffer: usize,
    /// Position in the buffer.
    pub(crate) at: usize,
}

/// Parts of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Frame<'p> {
    pub(crate) parts: &'p [Part],
    /// Bytes of all parts.
    pub(crate) total: usize,
}

/// A server and its frames.
pub(crate) type Share<'p> = (u32, Vec<Frame<'p>>);

impl TransferPlan {
    /// Adds a part, or extends the last one of its server.
    #[inline]
    pub(crate) fn push(&mut self, server: u32, part: Part) {
        if self.parts.len() <= server as usize {
            self.parts.resize_with(server as usize + 1, Vec::new);
        }
        let parts = &mut self.parts[server as usize];
        match parts.last_mut() {
            Some(last) if last.can_take(part) => last.len += part.len,
            _ => parts.push(part),
        }
    }

    /// Cuts the parts at the borders of blocks, and sorts them by block.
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

    /// The frames of READV or WRITEV for all servers that have parts, in rising order of servers.
    pub(crate) fn shares(&self) -> Vec<Share<'_>> {
        let mut shares = Vec::new();
        for (server, parts) in (0..).zip(&self.parts) {
            if parts.is_empty() {
                continue;
            }
            let mut rest = &parts[..];
            let mut frames = Vec::new();
            while !rest.is_empty() {
                frames.push(Frame::take(&mut rest, limits::MAX_RANGES, None));
            }
            shares.push((server, frames));
        }
        shares
    }
}

impl Part {
    /// Position in the buffer.
    pub(crate) fn bytes(&self) -> Range<usize> {
        self.at..self.at + self.len
    }

    /// Block of the first byte.
    fn block(&self) -> u64 {
        self.addr / BLOCK_SIZE
    }

    /// Whether `next` follows in the memory and in the buffer, and both fit into one part.
    fn can_take(&self, next: Part) -> bool {
        let follows_in_memory = self.addr + self.len as u64 == next.addr;
        let follows_in_buffer = self.buffer == next.buffer && self.bytes().end == next.at;
        follows_in_memory && follows_in_buffer && self.len + next.len <= limits::MAX_PAYLOAD
    }
}

impl<'p> Frame<'p> {
    /// Takes as many of the first parts as fit. With `max_blocks`, the parts are sorted by block.
    pub(crate) fn take(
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

    /// Address and length of each part.
    pub(crate) fn ranges(&self) -> Vec<(u64, u64)> {
        self.parts
            .iter()
            .map(|part| (part.addr, part.len as u64))
            .collect()
    }

    /// The list of ranges, as READV and WRITEV have it.
    pub(crate) fn encode_ranges(&self) -> Vec<u8> {
        let mut body = Vec::new();
        Ranges::emit(&self.ranges(), &mut body);
        body
    }

    /// Appends the bytes of all parts to `body`.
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
