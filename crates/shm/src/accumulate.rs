//! Accumulations: element-wise read-modify-write operations, such as adding to an array.

use mcomp_wire::Source;

use crate::block::SegmentWriter;
use crate::error::BlockError;
use crate::layout::BLOCK_BYTES;
use crate::span::Selection;
use crate::strided::{gather, prefetching};

impl SegmentWriter<'_> {
    /// Applies a read-modify-write operation to each selection in order.
    ///
    /// For each per-block part, `combine` receives a copy of the selected bytes and the matching
    /// operands, and updates the copy in place. It runs under the block's lock, so it must be quick
    /// and must not access the segment.
    ///
    /// This function is never inlined, because it keeps two 4 KiB buffers on the stack.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be changed. The parts before that
    /// block have been applied.
    ///
    /// # Panics
    /// If `operands` is too short.
    #[inline(never)]
    pub fn accumulate(
        &self,
        selections: &[Selection<'_>],
        mut operands: Source<'_>,
        combine: impl Fn(&mut [u8], &[u8]),
    ) -> Result<(), BlockError> {
        let SegmentWriter { segment, slot, .. } = self;
        let mut results = [0; BLOCK_BYTES];
        let mut scratch = [0; BLOCK_BYTES];
        for part in prefetching(&segment.map, selections).flat_map(Selection::parts) {
            let part_operands = operands.split_off(part.len_bytes() as u64);
            if !slot.begin_part() {
                continue;
            }
            let part_operands = part_operands.expand(&mut scratch);
            let result = &mut results[..part_operands.len()];
            let guard = segment.lock_whole_block(part.block())?;
            gather(&segment.map, part, result);
            combine(result, part_operands);
            slot.record_selected(part, result);
            segment.change_part(part, result, &guard, slot);
        }
        Ok(())
    }
}
