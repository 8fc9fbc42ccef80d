//! Translates the addresses that callers pass in to cluster addresses. No other module does this
//! for a handle's offsets.
//!
//! The memory behind a [`Cluster`](crate::Cluster) is a sequence of contiguous *extents*. The whole
//! address space and an ordinary allocation each consist of one extent. A split allocation has
//! several, which can be on any servers and in any order.
//!
//! For example, take an extent of 8192 bytes at address 40960, followed by one of 4096 bytes at
//! address 0. The 16 bytes at offset 8184 then consist of two pieces: 8 bytes at address 49144, and
//! 8 bytes at address 0.
//!
//! Every call gets its addresses from [`Layout::locate`]. The result deliberately exposes only
//! pieces and no single start address, so no call can mistake a split allocation for a contiguous
//! range.

use std::collections::BTreeMap;
use std::sync::Arc;

use mcomp_wire::meta::{Allocation, are_extents};
use mcomp_wire::{AddressRange, OutOfRange, ServerRange, Space};

use crate::Error;

/// Where the memory that a `Cluster` accesses (the whole address space or one allocation) lies in
/// the cluster's address space.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The extent (contiguous range) at offset 0. Ranges within it take the fast path, without a
    /// search.
    first: AddressRange,
    /// All extents, sorted by offset, if the allocation is split over several ranges.
    split: Option<Arc<[PlacedExtent]>>,
    size: u64,
}

#[derive(Clone, Copy, Debug)]
struct PlacedExtent {
    offset: u64,
    range: AddressRange,
}

/// A bounds-checked range, translated to cluster addresses. If the allocation is split into several
/// extents (contiguous address ranges), the range can span more than one of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Located<'a> {
    /// The part of the range that lies in the first extent it touches.
    head: AddressRange,
    /// All extents after the one that contains `head`. The range doesn't necessarily reach them.
    tail: &'a [PlacedExtent],
    len: u64,
}

impl Layout {
    /// Returns the layout of the whole address space. `space` can include more servers than the
    /// cluster currently has, so the caller must also check ranges against the current size.
    pub(crate) fn whole(space: Space) -> Layout {
        Layout {
            first: space.whole(),
            split: None,
            size: space.size(),
        }
    }

    /// Returns the layout of an allocation. The allocation comes from a peer or from the program,
    /// so we validate it first.
    pub(crate) fn of(allocation: &Allocation, space: Space) -> Result<Layout, Error> {
        let Allocation {
            addr,
            size,
            capacity,
            generation,
            ref extents,
            ..
        } = *allocation;
        if generation == 0 || size > capacity || !are_extents(extents, addr, size, capacity) {
            return Err(Error::Usage(format!(
                "invalid allocation, which cannot have come from a server: {allocation:?}"
            )));
        }
        let mut placed = Vec::new();
        let mut offset = 0;
        for (addr, len) in allocation.ranges() {
            placed.push(PlacedExtent {
                offset,
                range: space.check(addr, len)?,
            });
            offset += len;
        }
        Ok(Layout {
            first: placed[0].range,
            split: allocation.is_split().then(|| placed.into()),
            size,
        })
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn is_split(&self) -> bool {
        self.split.is_some()
    }

    /// Checks that the `len` bytes starting at `offset` are in bounds, and translates them to
    /// cluster addresses.
    #[inline(always)]
    pub(crate) fn locate(&self, offset: u64, len: u64) -> Result<Located<'_>, OutOfRange> {
        match self.first.part(offset, len) {
            Ok(head) => Ok(Located {
                head,
                tail: &[],
                len,
            }),
            Err(_) => self.search(offset, len),
        }
    }

    #[inline(never)]
    fn search(&self, offset: u64, len: u64) -> Result<Located<'_>, OutOfRange> {
        let is_inside = offset.checked_add(len).is_some_and(|end| end <= self.size);
        let extents = match self.split.as_deref() {
            Some(extents) if is_inside => extents,
            _ => {
                return Err(OutOfRange {
                    addr: offset,
                    len,
                    size: self.size,
                });
            }
        };
        let (before, tail) =
            extents.split_at(extents.partition_point(|extent| extent.offset <= offset));
        let extent = before.last().expect("the first extent has offset 0");
        let skipped = offset - extent.offset;
        let head = extent
            .range
            .part(skipped, len.min(extent.range.len() - skipped))?;
        Ok(Located { head, tail, len })
    }

    /// Returns the cluster address of the byte at `offset`. Offsets at or beyond the end are
    /// treated as if the last extent continued.
    pub(crate) fn address_of(&self, offset: u64) -> u64 {
        let mut extents = self.split.iter().flat_map(|extents| extents.iter());
        match extents.rfind(|extent| extent.offset <= offset) {
            Some(extent) => extent.range.addr().saturating_add(offset - extent.offset),
            None => self.first.addr().saturating_add(offset),
        }
    }

    /// Returns the byte's *rank*: the address that it would have if the allocation were contiguous,
    /// starting at its first extent.
    ///
    /// Overlapping copies use ranks to choose their direction. Ranks increase with the offset, and
    /// a rank has the same position within a block as the real address. They must never be used in
    /// a request.
    pub(crate) fn rank_of(&self, offset: u64) -> u64 {
        self.first.addr().saturating_add(offset)
    }
}

impl Located<'_> {
    /// Length in bytes.
    #[inline(always)]
    pub(crate) fn len(self) -> u64 {
        self.len
    }

    /// Iterates over the contiguous address ranges that make up this range, in the order of their
    /// offsets.
    #[inline(always)]
    pub(crate) fn ranges(self) -> impl Iterator<Item = AddressRange> + Clone {
        let mut left = self.len - self.head.len();
        let tail = self.tail.iter().map_while(move |extent| {
            let len = left.min(extent.range.len());
            if len == 0 {
                return None;
            }
            left -= len;
            extent.range.part(0, len).ok()
        });
        std::iter::once(self.head).chain(tail)
    }

    /// Splits the range into pieces of at most `max` bytes that each lie on one server, like
    /// [`AddressRange::pieces`]. The pieces are ordered by offset, so their servers can come in any
    /// order.
    #[inline(always)]
    pub(crate) fn pieces(self, max: u64) -> impl Iterator<Item = ServerRange> + Clone {
        let mut ranges = self.ranges().skip(1);
        let mut pieces = self.head.pieces(max);
        std::iter::from_fn(move || {
            if let Some(piece) = pieces.next() {
                return Some(piece);
            }
            pieces = ranges.next()?.pieces(max);
            pieces.next()
        })
    }

    /// Like [`Located::pieces`], but also yields each piece's offset from the start of the range.
    #[inline(always)]
    pub(crate) fn placed_pieces(
        self,
        max: u64,
    ) -> impl Iterator<Item = (u64, ServerRange)> + Clone {
        placed(0, self.pieces(max))
    }

    /// Returns the range as one piece, if it is non-empty, contiguous, on a single server, and
    /// needs no split to respect `max`.
    #[inline(always)]
    pub(crate) fn single_piece(self, max: u64) -> Option<ServerRange> {
        self.head
            .pieces(max)
            .next()
            .filter(|piece| piece.len == self.len)
    }

    /// Like [`Located::placed_pieces`], but grouped by server, in ascending order of server ID. The
    /// pieces are produced lazily, so memory use doesn't depend on the length of the range.
    pub(crate) fn shares(
        self,
        space: Space,
        max: u64,
    ) -> impl Iterator<Item = (u32, impl Iterator<Item = (u64, ServerRange)> + use<>)> + use<> {
        let mut shares: BTreeMap<u32, Vec<(u64, AddressRange)>> = BTreeMap::new();
        for (at, ServerRange { server, addr, len }) in self.placed_pieces(space.k()) {
            let range = space.check(addr, len).expect("a part of a valid range");
            shares.entry(server).or_default().push((at, range));
        }
        let pieces = move |(at, range): (u64, AddressRange)| placed(at, range.pieces(max));
        shares
            .into_iter()
            .map(move |(server, ranges)| (server, ranges.into_iter().flat_map(pieces)))
    }

    /// Whether this range overlaps the `len` bytes starting at the cluster address `addr`.
    pub(crate) fn overlaps(self, addr: u64, len: u64) -> bool {
        self.ranges()
            .any(|range| range.addr().max(addr) < range.end().min(addr.saturating_add(len)))
    }
}

/// Pairs consecutive pieces with their offsets, starting at `at`.
#[inline(always)]
fn placed(
    mut at: u64,
    pieces: impl Iterator<Item = ServerRange> + Clone,
) -> impl Iterator<Item = (u64, ServerRange)> + Clone {
    pieces.map(move |piece| {
        let position = at;
        at += piece.len;
        (position, piece)
    })
}
