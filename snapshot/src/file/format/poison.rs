//! The list of *poisoned* blocks in a snapshot. These are blocks whose true contents were unknown
//! when the snapshot was taken, because they had been torn by a crash, lost, or possibly modified
//! by a pager whose lease had expired.
//!
//! The chunks still contain the last known bytes of such a block, and this list says that they
//! can't be trusted. Even an incremental snapshot has the complete list, so readers can ignore the
//! lists in its parents. The encoding is canonical, and an empty list takes up no space.

use std::ops::Range;

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use super::bytes::PoisonedRangeBytes;
use crate::file::BLOCK_BYTES;
use crate::file::error::{FilePart, FormatError, ensure};

/// The blocks in a snapshot whose saved bytes might be stale or torn, stored as address ranges. The
/// ranges are block-aligned, non-empty and sorted, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoisonedBlocks {
    ranges: Vec<Range<u64>>,
}

impl PoisonedBlocks {
    /// Returns the address ranges of the poisoned blocks, in ascending order.
    pub fn ranges(&self) -> &[Range<u64>] {
        &self.ranges
    }

    /// Returns the number of poisoned blocks.
    pub fn count(&self) -> u64 {
        self.ranges
            .iter()
            .map(|range| (range.end - range.start) / BLOCK_BYTES)
            .sum()
    }

    /// Returns the address just past the last poisoned block, or 0 if there are none.
    pub fn end(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.end)
    }

    /// Returns the poisoned blocks that overlap the address range `range`.
    pub(crate) fn within(&self, range: Range<u64>) -> PoisonedBlocks {
        if range.is_empty() {
            return PoisonedBlocks::default();
        }
        let start = range.start - range.start % BLOCK_BYTES;
        let end = range.end.next_multiple_of(BLOCK_BYTES);
        let first = self.ranges.partition_point(|range| range.end <= start);
        let touched = self.ranges[first..]
            .iter()
            .take_while(|range| range.start < end);
        PoisonedBlocks {
            ranges: touched
                .map(|range| range.start.max(start)..range.end.min(end))
                .collect(),
        }
    }

    /// Builds the set from address ranges in any order, merging adjacent ones. Fails if the ranges
    /// overlap, aren't block-aligned, or lie outside the address space.
    pub(crate) fn from_unsorted(
        mut ranges: Vec<Range<u64>>,
        space_bytes: u64,
    ) -> Result<PoisonedBlocks, FormatError> {
        ranges.sort_unstable_by_key(|range| range.start);
        let mut poison = PoisonedBlocks::default();
        for range in ranges {
            check_range(&range, space_bytes)?;
            match poison.ranges.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => poison.push(range)?,
            }
        }
        Ok(poison)
    }

    /// Decodes and validates one poisoned range from a file, and appends it to the set.
    pub(crate) fn parse_next(&mut self, bytes: &[u8], space_bytes: u64) -> Result<(), FormatError> {
        let entry = PoisonedRangeBytes::ref_from_bytes(bytes)
            .expect("the caller passes entries of the right size");
        let range = entry.start.get()..entry.end.get();
        check_range(&range, space_bytes)?;
        self.push(range)
    }

    /// Encodes the poisoned ranges in their on-disk format.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let entry = |range: &Range<u64>| PoisonedRangeBytes {
            start: U64::new(range.start),
            end: U64::new(range.end),
        };
        self.ranges
            .iter()
            .map(entry)
            .collect::<Vec<_>>()
            .as_bytes()
            .to_vec()
    }

    fn push(&mut self, range: Range<u64>) -> Result<(), FormatError> {
        ensure(
            self.ranges.is_empty() || range.start > self.end(),
            FilePart::PoisonedBlocks,
            || {
                format!(
                    "the range {range:#x?} does not begin after the end of its predecessor, {:#x}",
                    self.end()
                )
            },
        )?;
        self.ranges.push(range);
        Ok(())
    }
}

fn check_range(range: &Range<u64>, space_bytes: u64) -> Result<(), FormatError> {
    let is_aligned =
        range.start.is_multiple_of(BLOCK_BYTES) && range.end.is_multiple_of(BLOCK_BYTES);
    ensure(
        is_aligned && !range.is_empty() && range.end <= space_bytes,
        FilePart::PoisonedBlocks,
        || format!("{range:#x?} is not a range of whole blocks in a memory of {space_bytes} bytes"),
    )
}
