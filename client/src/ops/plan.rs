//! Plans a call that accesses many ranges (such as a gather) or strided ranges. We group the ranges
//! by server and pack them into request frames.
//!
//! We only split a range at block boundaries, so the access to each block stays atomic. Planning
//! needs no heap allocation per range, and never enumerates the contiguous runs of a strided range.
//!
//! With replication, the replicas exchange a whole block for every block that a request modifies,
//! however few bytes change. We therefore limit the number of blocks per frame, and sort a long
//! list of ranges by block. Accesses to the same block keep their order.

use std::ops::Range;

use mcomp_wire::{Accumulation, BLOCK_SIZE, Kind, Pattern, Ranges, Source, StridedRange, limits};

use crate::cluster::MAX_PART;
use crate::transport::request::OutgoingRequest;
use crate::transport::scattered::is_scattered;
use crate::{Cluster, Error};

/// The maximum combined size of a request's list entries and data, in bytes. The rest of the body
/// is reserved for the fields around them.
const MAX_CONTENTS: usize = limits::MAX_BODY - Ranges::MAX_HEAD_LEN - 256;

/// What a call does with its ranges.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action<'a> {
    Read,
    Write(Source<'a>),
    Accumulate(Accumulation, Source<'a>),
}

/// The bounds-checked ranges of one call, grouped by server.
#[derive(Debug)]
pub(crate) struct TransferPlan<'a> {
    pub(crate) action: Action<'a>,
    pattern: &'a Pattern,
    /// The maximum number of blocks per request, if there is one.
    max_blocks: Option<u64>,
    /// The number of ranges that the caller has listed.
    range_count: usize,
    /// Whether [`TransferPlan::sort_by_block`] was called.
    is_sorted: bool,
    /// The ranges for each server, indexed by server ID, in the order in which they must be
    /// executed. The list ends with the last server that the call involves.
    pub(crate) parts: Vec<Vec<Part>>,
}

/// A range that lies on one server and fits into one request, together with the location of its
/// bytes in the caller's buffer. `addr`, `len` and `skip` are the fields of a [`StridedRange`]
/// with the plan's pattern.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    addr: u64,
    len: u64,
    skip: u64,
    /// The offset of the bytes within the caller's buffer.
    at: u64,
}

/// The ranges that are sent to a server in a single request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'p> {
    plan: &'p TransferPlan<'p>,
    pub(crate) parts: &'p [Part],
    /// The total length of the parts, in bytes.
    total: u64,
    /// The number of blocks that the parts touch, or 0 if there is no block limit to enforce.
    pub(crate) blocks: u64,
}

/// One server's share of a call: the server's ID, and the frames to send to it.
pub(crate) type Share<'p> = (u32, Vec<Frame<'p>>);

impl<'a> Action<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Action::Read => Kind::ReadV,
            Action::Write(_) => Kind::WriteV,
            Action::Accumulate(..) => Kind::Accumulate,
        }
    }

    fn source(self) -> Option<Source<'a>> {
        match self {
            Action::Read => None,
            Action::Write(source) | Action::Accumulate(_, source) => Some(source),
        }
    }
}

impl<'a> TransferPlan<'a> {
    /// Creates an empty plan for ranges with this pattern. With replication, the caller must give a
    /// limit for the blocks per request.
    pub(crate) fn new(
        action: Action<'a>,
        pattern: &'a Pattern,
        max_blocks: Option<usize>,
    ) -> TransferPlan<'a> {
        let mut plan = TransferPlan {
            action,
            pattern: &Pattern::CONTIGUOUS,
            max_blocks: max_blocks.map(|blocks| blocks as u64),
            range_count: 0,
            is_sorted: false,
            parts: Vec::new(),
        };
        if !pattern.is_contiguous() {
            plan.pattern = pattern;
            plan.max_blocks.get_or_insert(limits::MAX_STRIDED_BLOCKS);
        }
        plan
    }

    /// Adds a range of `len` selected bytes at each of the `starts`. Their bytes lie back to back
    /// in a single buffer, whose length must be `total`.
    pub(crate) fn add_equal_ranges(
        &mut self,
        cluster: &Cluster,
        starts: &[u64],
        len: u64,
        total: u64,
    ) -> Result<(), Error> {
        self.pattern.check_ascending()?;
        let count = starts.len() as u64;
        if count.checked_mul(len) != Some(total) {
            return Err(Error::Usage(format!(
                "the buffer has {total} bytes, but must hold {count} ranges of {len} bytes"
            )));
        }
        cluster.reconnect_epoch()?;
        for (index, start) in (0..).zip(starts) {
            self.add(cluster, *start, len, index * len)?;
        }
        Ok(())
    }

    /// Checks one range, whose bytes are at offset `at` of the buffer, and divides it among the
    /// servers. If `cluster` is a handle to an allocation, `start` is relative to that allocation.
    #[inline]
    pub(crate) fn add(
        &mut self,
        cluster: &Cluster,
        start: u64,
        len: u64,
        at: u64,
    ) -> Result<(), Error> {
        let mut rest = StridedRange {
            addr: start,
            len,
            skip: 0,
            pattern: self.pattern,
        };
        if let Action::Accumulate(accumulation, _) = self.action {
            check_elements(accumulation, rest)?;
        }
        self.range_count += 1;
        let mut extent_start = start;
        for extent in cluster.locate(start, rest.span())?.pieces(cluster.k()) {
            let extent_end = extent_start + extent.len;
            if rest.addr < extent_end {
                let mut share = rest.split_off(rest.len_within(extent_end - rest.addr));
                share.addr = extent.addr + (share.addr - extent_start);
                while share.len > 0 {
                    let part_at = at + share.skip;
                    let range = share.split_off(self.part_len(share, part_at));
                    self.push(extent.server, Part::new(range, part_at));
                }
            }
            extent_start = extent_end;
        }
        Ok(())
    }

    /// Returns how many bytes from the start of `range` fit into one request. If the data is
    /// broadcast from a small buffer, we only send that buffer, so the result can be much more than
    /// a request's payload.
    #[inline]
    fn part_len(&self, range: StridedRange<'_>, at: u64) -> u64 {
        if range.span() <= BLOCK_SIZE {
            return range.len;
        }
        let max_blocks = self.max_blocks.unwrap_or(u64::MAX);
        if let Some(source) = self.action.source()
            && (source.buffer().len() as u64) < source.len()
        {
            let mut len = range.prefix_len(limits::MAX_SPAN, max_blocks);
            while len > MAX_PART {
                if source.slice(at, len).buffer().len() <= limits::MAX_PAYLOAD {
                    return len;
                }
                len = range.prefix_len(len / 2, max_blocks);
            }
        }
        range.prefix_len(MAX_PART, max_blocks)
    }

    /// Appends a part to a server's list. If the part continues the previous one both in memory and
    /// in the caller's buffer, the two are merged.
    #[inline]
    fn push(&mut self, server: u32, part: Part) {
        if self.parts.len() <= server as usize {
            self.parts.resize_with(server as usize + 1, Vec::new);
        }
        let parts = &mut self.parts[server as usize];
        match parts.last_mut() {
            Some(last) if self.pattern.is_contiguous() && last.can_merge(part) => {
                last.len += part.len;
            }
            _ => parts.push(part),
        }
    }

    /// Returns the memory that a part of this plan covers.
    #[inline]
    pub(crate) fn range_of(&self, part: &Part) -> StridedRange<'a> {
        StridedRange {
            addr: part.addr,
            len: part.len,
            skip: part.skip,
            pattern: self.pattern,
        }
    }

    /// Whether the caller has listed several ranges, and some server gets more than a few.
    pub(crate) fn is_long_list(&self) -> bool {
        self.range_count > 1 && self.parts.iter().any(|parts| is_scattered(parts.len()))
    }

    /// Whether the spans of any two ranges overlap.
    pub(crate) fn has_overlap(&self) -> bool {
        let mut ranges: Vec<_> = self
            .parts
            .iter()
            .flatten()
            .map(|part| self.range_of(part))
            .collect();
        ranges.sort_unstable_by_key(|range| range.addr);
        ranges
            .windows(2)
            .any(|pair| pair[0].addr + pair[0].span() > pair[1].addr)
    }

    /// Splits all parts at block boundaries, and sorts each server's parts by block. The sort is
    /// stable, so accesses to the same block keep their order.
    pub(crate) fn sort_by_block(&mut self) {
        for server in 0..self.parts.len() {
            let mut pieces = Vec::new();
            for part in &self.parts[server] {
                for range in self.range_of(part).per_block(BLOCK_SIZE) {
                    let at = part.at + (range.skip - part.skip);
                    pieces.push(Part::new(range, at));
                }
            }
            pieces.sort_by_key(Part::block);
            self.parts[server] = pieces;
        }
        self.is_sorted = true;
    }

    /// Packs the parts into frames. Returns the frames of each server that is involved, in
    /// ascending order of server ID.
    pub(crate) fn shares(&self) -> Vec<Share<'_>> {
        let mut shares = Vec::new();
        for (server, parts) in (0..).zip(&self.parts) {
            if parts.is_empty() {
                continue;
            }
            let mut rest = &parts[..];
            let mut frames = Vec::new();
            while !rest.is_empty() {
                frames.push(self.next_frame(&mut rest, self.max_blocks));
            }
            shares.push((server, frames));
        }
        shares
    }

    /// Builds a frame from as many leading `parts` as fit into one request, and advances `parts`
    /// past them. The first part always fits.
    pub(crate) fn next_frame<'p>(
        &'p self,
        parts: &mut &'p [Part],
        max_blocks: Option<u64>,
    ) -> Frame<'p> {
        let max_ranges = match self.action {
            Action::Accumulate(..) => limits::MAX_ACCUMULATE_RANGES,
            Action::Read | Action::Write(_) => limits::MAX_RANGES,
        };
        let mut frame = Frame {
            plan: self,
            parts: &[],
            total: 0,
            blocks: 0,
        };
        // When a server enforces `MAX_STRIDED_BLOCKS`, it counts a block once for every range that
        // touches the block. That total can exceed `frame.blocks`, so we track it separately.
        let mut counted_by_server = 0;
        for (count, part) in (1..=max_ranges).zip(*parts) {
            let mut longer = Frame {
                parts: &parts[..count],
                total: frame.total + part.len,
                ..frame
            };
            if let Some(max) = max_blocks {
                let blocks = self.range_of(part).blocks(max);
                counted_by_server += blocks;
                let last_block = frame.parts.last().map(Part::block);
                if !self.is_sorted || last_block != Some(part.block()) {
                    longer.blocks += blocks;
                }
            }
            let fits = longer.fits()
                && max_blocks.is_none_or(|max| longer.blocks <= max)
                && (self.pattern.is_contiguous()
                    || counted_by_server <= limits::MAX_STRIDED_BLOCKS);
            if count > 1 && !fits {
                break;
            }
            frame = longer;
        }
        *parts = &parts[frame.parts.len()..];
        frame
    }
}

impl Part {
    #[inline]
    fn new(range: StridedRange<'_>, at: u64) -> Part {
        Part {
            addr: range.addr,
            len: range.len,
            skip: range.skip,
            at,
        }
    }

    /// Returns the index range that this part occupies in the caller's buffer.
    pub(crate) fn bytes(&self) -> Range<usize> {
        self.at as usize..(self.at + self.len) as usize
    }

    /// Returns the number of the block that contains the part's first byte.
    fn block(&self) -> u64 {
        self.addr / BLOCK_SIZE
    }

    /// Whether the contiguous part `next` can be merged into this one. It must follow directly,
    /// both in memory and in the caller's buffer, and the result must fit into one request.
    fn can_merge(&self, next: Part) -> bool {
        let follows_in_memory = self.addr + self.len == next.addr;
        let follows_in_buffer = self.at + self.len == next.at;
        // A nonzero `skip` means that `next` is the remainder of a range that we have just split on
        // purpose, so we must not merge it back.
        next.skip == 0 && follows_in_memory && follows_in_buffer && self.len + next.len <= MAX_PART
    }
}

impl Frame<'_> {
    /// Encodes the body of this frame's request.
    pub(crate) fn body(&self) -> Vec<u8> {
        let mut body = Vec::new();
        if let Action::Accumulate(accumulation, _) = self.plan.action {
            body.extend_from_slice(&accumulation.emit());
        }
        let ranges = self.parts.iter().map(|part| self.plan.range_of(part));
        let broadcast = self.broadcast_source();
        Ranges::emit_strided(ranges, broadcast, &mut body);
        if broadcast.is_none()
            && let Some(source) = self.plan.action.source()
        {
            body.reserve(self.total as usize);
            for part in self.parts {
                source.slice(part.at, part.len).append_to(&mut body);
            }
        }
        body
    }

    /// Returns this frame's data as a single broadcast source, if the source's buffer is smaller
    /// than the expanded data. We then send the buffer and let the server expand it.
    fn broadcast_source(&self) -> Option<Source<'_>> {
        let source = self.plan.action.source()?;
        let data = source.concat(self.parts.iter().map(|part| (part.at, part.len)))?;
        ((data.buffer().len() as u64) < data.len()).then_some(data)
    }

    /// Builds this frame's request.
    pub(crate) fn request(&self, tag: u64) -> OutgoingRequest<'static> {
        let kind = self.plan.action.kind();
        let modifies = kind != Kind::ReadV;
        let reply_len = if modifies { 0 } else { self.total as usize };
        OutgoingRequest::from_bytes(tag, kind, self.body(), reply_len, modifies)
            .with_ranges(self.parts.len().max(self.blocks as usize))
    }

    fn fits(&self) -> bool {
        let max_entry_len = if self.plan.pattern.is_contiguous() {
            16
        } else {
            24
        };
        self.total <= MAX_PART
            && self.parts.len() * max_entry_len + self.total as usize <= MAX_CONTENTS
    }
}

/// Checks that a range consists of whole, aligned elements.
#[inline]
fn check_elements(accumulation: Accumulation, range: StridedRange<'_>) -> Result<(), Error> {
    if accumulation.is_aligned(range) {
        return Ok(());
    }
    let element = accumulation.element;
    let size = element.size();
    if !range.addr.is_multiple_of(size) {
        return Err(Error::Unaligned {
            addr: range.addr,
            align: size,
        });
    }
    Err(Error::Usage(if range.pattern.is_contiguous() {
        let len = range.len;
        format!(
            "{len} bytes are not a whole number of {element} elements: use a multiple of {size}"
        )
    } else {
        let pattern = range.pattern;
        format!("{pattern:?} cuts {element} elements: use multiples of {size} for runs and strides")
    }))
}
