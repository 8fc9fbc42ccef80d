//! Groups blocks into *areas* of 1 MiB. A pager writes back and evicts whole areas. A server
//! records which areas each pager has fetched from, so that it can find the pager's blocks without
//! scanning all its memory.

use std::ops::Range;

/// Number of blocks in an area. A whole area fits into one request from a pager to its server.
pub(crate) const AREA_BLOCKS: u64 = 256;

/// Returns the indices of the areas that overlap these blocks.
pub(crate) fn areas_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start / AREA_BLOCKS..blocks.end.div_ceil(AREA_BLOCKS)
}

/// Returns the block range of an area. For a server's last area, this can extend beyond the end of
/// its memory.
pub(crate) fn blocks_of(area: u64) -> Range<u64> {
    area * AREA_BLOCKS..(area + 1) * AREA_BLOCKS
}
