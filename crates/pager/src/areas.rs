//! *Areas* of 1 MiB, the unit in which a cache writes back and evicts, and in which a home searches
//! the blocks of a pager.

use std::ops::Range;

/// Blocks of one area. One exchange can carry them.
pub(crate) const AREA_BLOCKS: u64 = 256;

/// Numbers of the areas that have any of these blocks.
pub(crate) fn areas_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start / AREA_BLOCKS..blocks.end.div_ceil(AREA_BLOCKS)
}

/// Blocks of an area. The last area of a memory may have fewer.
pub(crate) fn blocks_of(area: u64) -> Range<u64> {
    area * AREA_BLOCKS..(area + 1) * AREA_BLOCKS
}
