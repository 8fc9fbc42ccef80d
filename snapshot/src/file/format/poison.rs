//! Marks: the blocks that were torn or lost at the cut.
//!
//! The chunks have the last bytes of such a block, and the mark says that they are not its value.
//! Each file lists all marks of its cut, so those of its ancestors do not matter. A set of blocks
//! has one encoding, and no marks take no bytes.

use std::ops::Range;

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use super::bytes::PoisonedRangeBytes;
use crate::file::BLOCK_BYTES;
use crate::file::error::{FilePart, FormatError, ensure};

/// The poisoned blocks of a snapshot.
///
/// - Each run has at least one block, and only whole ones.
/// - The runs are sorted, and at least one other block lies between two of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoisonedBlocks {
    runs: Vec<Range<u64>>,
}

impl PoisonedBlocks {
    /// Addresses of the runs of poisoned blocks, in ascending order.
    pub fn runs(&self) -> &[Range<u64>] {
        &self.runs
    }

    /// Number of poisoned blocks.
    pub fn blocks(&self) -> u64 {
        self.runs
            .iter()
            .map(|run| (run.end - run.start) / BLOCK_BYTES)
            .sum()
    }

    /// Address after the last poisoned block, or 0.
    pub fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// The marks of the blocks that a range of addresses touches.
    pub(crate) fn within(&self, range: Range<u64>) -> PoisonedBlocks {
        if range.is_empty() {
            return PoisonedBlocks::default();
        }
        let start = range.start - range.start % BLOCK_BYTES;
        let end = range.end.next_multiple_of(BLOCK_BYTES);
        let first = self.runs.partition_point(|run| run.end <= start);
        let touched = self.runs[first..].iter().take_while(|run| run.start < end);
        PoisonedBlocks {
            runs: touched
                .map(|run| run.start.max(start)..run.end.min(end))
                .collect(),
        }
    }

    /// Joins runs that come in any order, and must not overlap.
    pub(crate) fn from_unsorted(
        mut runs: Vec<Range<u64>>,
        space_bytes: u64,
    ) -> Result<PoisonedBlocks, FormatError> {
        runs.sort_unstable_by_key(|run| run.start);
        let mut poison = PoisonedBlocks::default();
        for run in runs {
            check_run(&run, space_bytes)?;
            match poison.runs.last_mut() {
                Some(last) if last.end == run.start => last.end = run.end,
                _ => poison.push(run)?,
            }
        }
        Ok(poison)
    }

    /// Parses the next entry of a file.
    pub(crate) fn parse_next(&mut self, bytes: &[u8], space_bytes: u64) -> Result<(), FormatError> {
        let entry = PoisonedRangeBytes::ref_from_bytes(bytes)
            .expect("the caller passes entries of the right size");
        let run = entry.start.get()..entry.end.get();
        check_run(&run, space_bytes)?;
        self.push(run)
    }

    /// Encodes all entries.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let entry = |run: &Range<u64>| PoisonedRangeBytes {
            start: U64::new(run.start),
            end: U64::new(run.end),
        };
        self.runs
            .iter()
            .map(entry)
            .collect::<Vec<_>>()
            .as_bytes()
            .to_vec()
    }

    fn push(&mut self, run: Range<u64>) -> Result<(), FormatError> {
        ensure(
            self.runs.is_empty() || run.start > self.end(),
            FilePart::PoisonedBlocks,
            || {
                format!(
                    "the run {run:#x?} does not begin after the end of its predecessor, {:#x}",
                    self.end()
                )
            },
        )?;
        self.runs.push(run);
        Ok(())
    }
}

fn check_run(run: &Range<u64>, space_bytes: u64) -> Result<(), FormatError> {
    let is_aligned = run.start.is_multiple_of(BLOCK_BYTES) && run.end.is_multiple_of(BLOCK_BYTES);
    ensure(
        is_aligned && !run.is_empty() && run.end <= space_bytes,
        FilePart::PoisonedBlocks,
        || format!("{run:#x?} is not a run of whole blocks in a memory of {space_bytes} bytes"),
    )
}
