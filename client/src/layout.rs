//! Translation from the addresses of calls to addresses in the cluster.
//!
//! The memory of a [`Cluster`](crate::Cluster) is a sequence of extents. The whole address space
//! and an ordinary allocation have one. A split allocation has several, on any servers in any
//! order.
//!
//! Example: the extents are 8192 bytes at address 40960, and 4096 bytes at address 0. The 16 bytes
//! at offset 8184 are then two pieces: 8 bytes at address 49144, and 8 bytes at address 0.
//!
//! Each call gets its addresses from [`Layout::locate`]. The result has pieces and no address of
//! its own, so no call can take a split allocation for a contiguous range.

use std::collections::BTreeMap;
use std::sync::Arc;

use mcomp_wire::meta::{Allocation, are_extents};
use mcomp_wire::{AddressRange, OutOfRange, ServerRange, Space};

use crate::Error;

/// The memory in which the addresses of calls are counted.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The extent at offset 0. Calls inside it need no search.
    first: AddressRange,
    /// All extents of a split allocation.
    split: Option<Arc<[PlacedExtent]>>,
    size: u64,
}

#[derive(Clone, Copy, Debug)]
struct PlacedExtent {
    offset: u64,
    range: AddressRange,
}

/// The checked bytes of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Located<'a> {
    /// The bytes in the first extent that the call uses.
    head: AddressRange,
    /// The extents after that one. The call may end before the last of them.
    tail: &'a [PlacedExtent],
    len: u64,
}

impl Layout {
    /// The whole address space. It may have more servers than the cluster, whose present size the
    /// caller checks.
    pub(crate) fn whole(space: Space) -> Layout {
        Layout {
            first: space.whole(),
            split: None,
            size: space.size(),
        }
    }

    /// The bytes of an allocation. It may come from a peer or from the program, so it is checked.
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

    /// Checks the `len` bytes from `offset` on.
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

    /// Address in the cluster of the byte at `offset`. Offsets from the end on continue the last
    /// extent.
    pub(crate) fn address_of(&self, offset: u64) -> u64 {
        let mut extents = self.split.iter().flat_map(|extents| extents.iter());
        match extents.rfind(|extent| extent.offset <= offset) {
            Some(extent) => extent.range.addr().saturating_add(offset - extent.offset),
            None => self.first.addr().saturating_add(offset),
        }
    }

    /// The address that the byte at `offset` would have if all extents followed the first one.
    ///
    /// Ranks order the bytes of one allocation, and have their position in the block. They serve no
    /// request.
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

    /// The contiguous ranges, in the order of the bytes.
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

    /// Pieces as for [`AddressRange::pieces`], in the order of the bytes. Their servers may come in
    /// any order.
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

    /// Like [`Located::pieces`], each with its position in the bytes of the call.
    #[inline(always)]
    pub(crate) fn placed_pieces(
        self,
        max: u64,
    ) -> impl Iterator<Item = (u64, ServerRange)> + Clone {
        placed(0, self.pieces(max))
    }

    /// The only piece, if there is exactly one.
    #[inline(always)]
    pub(crate) fn single_piece(self, max: u64) -> Option<ServerRange> {
        self.head
            .pieces(max)
            .next()
            .filter(|piece| piece.len == self.len)
    }

    /// Like [`Located::placed_pieces`], for each server in rising order. The memory for this is
    /// independent of the length.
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

    /// Whether any byte has one of the `len` addresses from `addr` on.
    pub(crate) fn overlaps(self, addr: u64, len: u64) -> bool {
        self.ranges()
            .any(|range| range.addr().max(addr) < range.end().min(addr.saturating_add(len)))
    }
}

/// Adds positions to pieces that follow each other from position `at` on.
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
