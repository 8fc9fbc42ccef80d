//! Plans a call that accesses many ranges (such as a gather) or strided ranges. We group the ranges
//! by server and pack them into request frames.
//!
//! We only split a range at block boundaries, so the access to each block stays atomic. Planning
//! needs no heap allocation per range, and never enumerates the contiguous runs of a strided range.
//!
//! With replication, each block that a request modifies costs a Paxos round, however few bytes
//! change. We therefore limit the number of blocks per frame, and sort a long list of ranges by
//! block. Accesses to the same block keep their order.

use std::ops::Range;

use mcomp_wire::{
    BLOCK_SIZE, Kind, ListedBlock, Pattern, Ranges, Resume, Source, StridedRange, limits,
};

use crate::cluster::MAX_PART;
use crate::ops::list::{Action, List, Piece};
use crate::ops::resumable::Progress;
use crate::transport::request::OutgoingRequest;
use crate::transport::scattered::is_scattered;
use crate::{Cluster, Error};

/// The maximum combined size of a request's list entries and data, in bytes. The rest of the body
/// is reserved for the fields around them.
const MAX_CONTENTS: usize = limits::MAX_BODY - Ranges::MAX_HEAD_LEN - 256;

/// The bounds-checked ranges of one piece of a call, grouped by server.
#[derive(Debug)]
pub(crate) struct TransferPlan<'a> {
    pub(crate) action: Action<'a>,
    pattern: &'a Pattern,
    pub(crate) piece: Piece,
    /// For a sorted list, the offset of each of the piece's starts within its block.
    offsets: Vec<[u8; 2]>,
    /// The maximum number of blocks per request, if there is one.
    max_blocks: Option<u64>,
    /// The number of ranges that the caller has listed.
    range_count: usize,
    /// Whether each part lies in one block, and parts for the same block are adjacent.
    is_sorted: bool,
    /// The ranges for each server, indexed by server ID, in the order in which they must be
    /// executed. The list ends with the last server that the call involves.
    pub(crate) parts: Vec<Vec<Part>>,
    /// For a resumable call, each server's progress record, and the position of its first part.
    records: Vec<Option<Resume>>,
}

/// A range that lies on one server and fits into one request, together with the location of its
/// bytes in the caller's buffer. `addr`, `len` and `skip` are the fields of a [`StridedRange`]
/// with the plan's pattern.
///
/// In a sorted list, a part is instead all that the list selects in the block at `addr`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    addr: u64,
    len: u64,
    skip: u64,
    /// The offset of the bytes within the caller's buffer. In a sorted list, it is their offset
    /// among the piece's packed rows (see [`Piece::locate`]).
    at: u64,
    /// In a sorted list, the number of rows that start in the block. The first of them is the
    /// piece's row number `skip`.
    rows: usize,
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
    resume: Option<Resume>,
}

/// One server's share of a call: the server's ID, and the frames to send to it.
pub(crate) type Share<'p> = (u32, Vec<Frame<'p>>);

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
            piece: Piece::default(),
            offsets: Vec::new(),
            max_blocks: max_blocks.map(|blocks| blocks as u64),
            range_count: 0,
            is_sorted: false,
            parts: Vec::new(),
            records: Vec::new(),
        };
        if !pattern.is_contiguous() {
            plan.pattern = pattern;
            plan.max_blocks.get_or_insert(limits::MAX_STRIDED_BLOCKS);
        }
        plan
    }

    /// Fills an empty plan with the next piece of `list`, and advances `progress` past it.
    pub(crate) fn add_piece(
        &mut self,
        cluster: &Cluster,
        list: &List<'_>,
        mut piece: Piece,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        let starts = std::mem::take(&mut piece.starts);
        self.piece = piece;
        if !progress.applied.is_empty() {
            self.add_remainder(cluster, &starts, list.row_len, progress)?;
        } else if self.piece.is_listed {
            self.add_sorted_list(cluster, &starts, list.row_len)?;
        } else {
            for (index, start) in starts.into_iter().enumerate() {
                let at = self.piece.offset_of_row(index);
                self.add(cluster, start, list.row_len, at as u64)?;
            }
        }
        self.records.clone_from(&progress.records);
        for (record, parts) in progress.records.iter_mut().zip(&self.parts) {
            if let Some(record) = record {
                record.position += parts.iter().map(|part| part.len).sum::<u64>();
            }
        }
        Ok(())
    }

    /// Adds those sections of the rows at `starts` that were not applied before a restore.
    fn add_remainder(
        &mut self,
        cluster: &Cluster,
        starts: &[u64],
        len: u64,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        self.piece.is_listed = false;
        for (index, start) in starts.iter().enumerate() {
            let at = self.piece.offset_of_row(index) as u64;
            for section in progress.remainder_of(self.row_at(*start, len)) {
                self.add_section(cluster, section, at)?;
            }
        }
        Ok(())
    }

    /// Adds one part for each block that the ascending, disjoint rows at `starts` touch.
    fn add_sorted_list(
        &mut self,
        cluster: &Cluster,
        starts: &[u64],
        len: u64,
    ) -> Result<(), Error> {
        self.range_count = starts.len();
        self.is_sorted = true;
        // A small allocation can start in the middle of a block. Extents only end between blocks.
        let origin = cluster.address_of(0) % BLOCK_SIZE;
        let within_block = |start: u64| (origin + start) % BLOCK_SIZE;
        let encode = |start: &u64| (within_block(*start) as u16).to_le_bytes();
        self.offsets = starts.iter().map(encode).collect();
        let mut row = 0;
        // The bytes of the previous row that lie beyond the previous block.
        let mut head = 0;
        while row < starts.len() || head > 0 {
            let first_byte = if head > 0 {
                starts[row - 1] + len - head
            } else {
                starts[row]
            };
            let block_end = first_byte + BLOCK_SIZE - within_block(first_byte);
            let rows = starts[row..]
                .iter()
                .take_while(|start| **start < block_end)
                .count();
            let last_end = starts[row + rows - 1] + len;
            let next_head = last_end.saturating_sub(block_end);
            let located = cluster.locate(first_byte, last_end - next_head - first_byte)?;
            let range = located
                .pieces(cluster.k())
                .next()
                .expect("a block has selected bytes");
            let part = Part {
                addr: range.addr - range.addr % BLOCK_SIZE,
                len: head + rows as u64 * len - next_head,
                skip: row as u64,
                at: row as u64 * len - head,
                rows,
            };
            self.parts_of(range.server).push(part);
            row += rows;
            head = next_head;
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
        self.add_section(cluster, self.row_at(start, len), at)
    }

    #[inline]
    fn row_at(&self, addr: u64, len: u64) -> StridedRange<'a> {
        StridedRange {
            addr,
            len,
            skip: 0,
            pattern: self.pattern,
        }
    }

    /// Like [`TransferPlan::add`], for a section of a row. `at` is the offset of the whole row.
    #[inline]
    fn add_section(
        &mut self,
        cluster: &Cluster,
        mut rest: StridedRange<'a>,
        at: u64,
    ) -> Result<(), Error> {
        self.range_count += 1;
        let mut extent_start = rest.addr;
        for extent in cluster.locate(rest.addr, rest.span())?.pieces(cluster.k()) {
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
        if let Some(source) = self.source()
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
        let is_contiguous = self.pattern.is_contiguous();
        let parts = self.parts_of(server);
        match parts.last_mut() {
            Some(last) if is_contiguous && last.can_merge(part) => last.len += part.len,
            _ => parts.push(part),
        }
    }

    #[inline]
    fn parts_of(&mut self, server: u32) -> &mut Vec<Part> {
        if self.parts.len() <= server as usize {
            self.parts.resize_with(server as usize + 1, Vec::new);
        }
        &mut self.parts[server as usize]
    }

    /// Returns the data of a write or an accumulation.
    #[inline]
    fn source(&self) -> Option<Source<'_>> {
        match &self.piece.data {
            Some(data) => Some(data[..].into()),
            None => self.action.source(),
        }
    }

    /// Returns the memory that a part of this plan covers, unless the plan is a sorted list.
    #[inline]
    pub(crate) fn range_of(&self, part: &Part) -> StridedRange<'a> {
        StridedRange {
            addr: part.addr,
            len: part.len,
            skip: part.skip,
            pattern: self.pattern,
        }
    }

    /// Whether any part is left to transfer.
    pub(crate) fn has_parts(&self) -> bool {
        self.parts.iter().any(|parts| !parts.is_empty())
    }

    /// Whether any part is left to transfer for `server`.
    pub(crate) fn involves(&self, server: u32) -> bool {
        let parts = self.parts.get(server as usize);
        parts.is_some_and(|parts| !parts.is_empty())
    }

    /// Yields ranges that touch the same blocks as the parts for `server`, and have about as many
    /// bytes.
    pub(crate) fn footprint(&self, server: u32) -> impl Iterator<Item = StridedRange<'a>> + Clone {
        self.parts[server as usize].iter().map(|part| {
            if self.piece.is_listed {
                StridedRange::contiguous(part.addr, part.len.min(BLOCK_SIZE))
            } else {
                self.range_of(part)
            }
        })
    }

    /// Whether the caller has listed several ranges, and some server gets more than a few.
    pub(crate) fn is_long_list(&self) -> bool {
        self.range_count > 1 && self.parts.iter().any(|parts| is_scattered(parts.len()))
    }

    /// Whether the spans of any two ranges overlap.
    pub(crate) fn has_overlap(&self) -> bool {
        if self.piece.is_listed {
            return false;
        }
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
        if self.is_sorted {
            return;
        }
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
            let mut resume = self.records.get(server as usize).copied().flatten();
            while !rest.is_empty() {
                let frame = self.next_frame(&mut rest, self.max_blocks);
                frames.push(Frame { resume, ..frame });
                if let Some(resume) = &mut resume {
                    resume.position += frame.total;
                }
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
        if self.piece.is_listed {
            return self.next_listed_frame(parts, max_blocks.unwrap_or(u64::MAX));
        }
        let mut frame = Frame {
            plan: self,
            parts: &[],
            total: 0,
            blocks: 0,
            resume: None,
        };
        // When a server enforces `MAX_STRIDED_BLOCKS`, it counts a block once for every range that
        // touches the block. That total can exceed `frame.blocks`, so we track it separately.
        let mut counted_by_server = 0;
        for (count, part) in (1..=limits::MAX_RANGES).zip(*parts) {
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

    /// Implements [`TransferPlan::next_frame`] for a sorted list.
    fn next_listed_frame<'p>(&'p self, parts: &mut &'p [Part], max_blocks: u64) -> Frame<'p> {
        let first = parts[0];
        let mut count = 1;
        let mut total = first.len;
        let mut rows = first.rows;
        for part in &parts[1..] {
            // A server can have several extents of an allocation, in any order.
            let follows = part.at == first.at + total && part.addr > parts[count - 1].addr;
            let fits = follows
                && part.addr - first.addr < limits::MAX_LIST_SPAN
                && (count as u64) < max_blocks.min(limits::MAX_STRIDED_BLOCKS)
                && rows + part.rows <= limits::MAX_LISTED
                && total + part.len <= MAX_PART
                && 8 * (count + 1) + 2 * (rows + part.rows) + (total + part.len) as usize
                    <= MAX_CONTENTS;
            if !fits {
                break;
            }
            count += 1;
            total += part.len;
            rows += part.rows;
        }
        Frame {
            plan: self,
            parts: parts.split_off(..count).expect("as many as we counted"),
            total,
            blocks: count as u64,
            resume: None,
        }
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
            rows: 0,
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
            match &self.resume {
                Some(resume) => accumulation.emit_resumable(resume, &mut body),
                None => body.extend_from_slice(&accumulation.emit()),
            }
        }
        let broadcast = self.broadcast_source();
        if self.plan.piece.is_listed {
            Ranges::emit_sorted(&self.listed_blocks(), broadcast, &mut body);
        } else {
            let ranges = self.parts.iter().map(|part| self.plan.range_of(part));
            Ranges::emit_strided(ranges, broadcast, &mut body);
        }
        if broadcast.is_none()
            && let Some(source) = self.plan.source()
        {
            body.reserve(self.total as usize);
            match source.as_slice() {
                Some(bytes) => {
                    self.locate(|_, at, len| body.extend_from_slice(&bytes[at..][..len]))
                }
                None => self
                    .locate(|_, at, len| source.slice(at as u64, len as u64).append_to(&mut body)),
            }
        }
        body
    }

    /// Returns the blocks of a frame of a sorted list.
    pub(crate) fn listed_blocks(&self) -> Vec<ListedBlock<'_>> {
        let len = self.plan.piece.row_len as u64;
        let listed = |part: &Part| {
            let head = part.skip * len - part.at;
            let offsets = &self.plan.offsets[part.skip as usize..][..part.rows];
            ListedBlock::new(part.addr, head as u16, len as u16, offsets).expect("a sorted list")
        };
        self.parts.iter().map(listed).collect()
    }

    /// Calls `action` for each contiguous section of this frame's bytes, in order. The arguments
    /// are its offset among those bytes, its offset in the buffer, and its length.
    #[inline]
    pub(crate) fn locate(&self, mut action: impl FnMut(usize, usize, usize)) {
        if self.plan.piece.is_listed {
            let start = self.parts[0].at as usize;
            return self
                .plan
                .piece
                .locate(start..start + self.total as usize, action);
        }
        let mut done = 0;
        for part in self.parts {
            action(done, part.at as usize, part.len as usize);
            done += part.len as usize;
        }
    }

    /// Returns the place of this frame's bytes in the buffer, if they lie there back to back.
    pub(crate) fn contiguous_bytes(&self) -> Option<Range<usize>> {
        let mut start = self.parts[0].at as usize;
        if self.plan.piece.is_listed {
            start += self.plan.piece.offset_if_in_order()?;
        } else if self.parts.len() > 1 {
            return None;
        }
        Some(start..start + self.total as usize)
    }

    /// Copies the bytes that a read has fetched for this frame to the caller's buffer.
    pub(crate) fn store(&self, bytes: &[u8], into: &mut [u8]) {
        self.locate(|from, at, len| into[at..][..len].copy_from_slice(&bytes[from..][..len]));
    }

    /// Returns the number of bytes that the frame reads or writes.
    pub(crate) fn total(&self) -> usize {
        self.total as usize
    }

    /// Returns this frame's data as a single broadcast source, if the source's buffer is smaller
    /// than the expanded data. We then send the buffer and let the server expand it.
    fn broadcast_source(&self) -> Option<Source<'_>> {
        let source = self.plan.source()?;
        let data = if self.plan.piece.is_listed {
            source.slice(self.contiguous_bytes()?.start as u64, self.total)
        } else {
            source.concat(self.parts.iter().map(|part| (part.at, part.len)))?
        };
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
