//! Reads and writes of a [`Selection`], whose bytes can have gaps between them.
//!
//! As with a contiguous span, the selected bytes within one block form a *part*, which we read or
//! write atomically. We touch only the selected bytes, even while we hold the block's lock: a
//! program that maps the block without userfaultfd can store to the gaps at any time.

use mcomp_wire::Source;

use crate::block::{self, ReadAttempt, SegmentWriter};
use crate::change::BlockGuard;
use crate::copy;
use crate::error::{BlockError, Torn};
use crate::layout::BLOCK_BYTES;
use crate::map::Map;
use crate::mutant;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{SelectedPart, Selection, Shape};

/// How many blocks of a sorted list we prefetch ahead of the one that we access. A list often has
/// only one element in a block, and the processor can wait for about this many blocks at once.
const PREFETCHED_BLOCKS: usize = 8;

impl Segment {
    /// Appends the bytes of the selections to `bytes`.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be read. `bytes` might have grown.
    #[inline]
    pub fn read_selections(
        &self,
        selections: &[Selection<'_>],
        bytes: &mut Vec<u8>,
    ) -> Result<(), BlockError> {
        for selection in prefetching(&self.map, selections) {
            if let Some(span) = selection.as_span() {
                self.read_append(span, bytes)?;
                continue;
            }
            let start = bytes.len();
            bytes.resize(start + selection.len_bytes(), 0);
            for part in selection.parts() {
                self.read_selected_part(part, &mut bytes[start..][part.packed()])?;
            }
        }
        Ok(())
    }

    #[inline]
    fn read_selected_part(
        &self,
        part: SelectedPart<'_>,
        packed: &mut [u8],
    ) -> Result<(), BlockError> {
        if let ReadAttempt::Done = attempt(&self.map, part, packed) {
            return Ok(());
        }
        if let Some(span) = part.as_span() {
            return self.read_into(span, packed);
        }
        let _guard = self.lock_whole_block(part.block())?;
        gather(&self.map, part, packed);
        Ok(())
    }

    /// Checks that the selection doesn't touch any torn (half-written or lost) block. If
    /// `is_overwritten` is set, we ignore blocks that the selection covers completely, since
    /// overwriting a whole block repairs it.
    ///
    /// # Errors
    /// Returns [`Torn`] for the first such block.
    #[inline]
    pub fn reject_torn_selection(
        &self,
        selection: Selection<'_>,
        is_overwritten: bool,
    ) -> Result<(), Torn> {
        if self.torn_blocks() == 0 {
            return Ok(());
        }
        for part in selection.parts() {
            let is_repaired = is_overwritten && part.len_bytes() == BLOCK_BYTES;
            if !is_repaired {
                self.reject_torn_block(part.block())?;
            }
        }
        Ok(())
    }

    /// Stores `packed` in the selected bytes of a locked block. `slot` must already hold the redo
    /// record for this change, which recovery replays if the server is killed midway.
    #[inline]
    pub(crate) fn change_part(
        &self,
        part: SelectedPart<'_>,
        packed: &[u8],
        guard: &BlockGuard<'_>,
        slot: &RedoSlot<'_>,
    ) {
        self.change(part.block(), guard, slot, false, || {
            self.store_selected(part, packed)
        });
    }

    /// Copies `packed` to the selected bytes of a block. Call this only from inside
    /// [`Segment::change`], after logging the same bytes, which has checked their length.
    #[inline]
    pub(crate) fn store_selected(&self, part: SelectedPart<'_>, packed: &[u8]) {
        assert_eq!(packed.len(), part.len_bytes(), "bytes of a part");
        let scatter = |part: SelectedPart<'_>| {
            // SAFETY: the part lies inside its block, which is mapped writably, and `packed` is
            // at least as long as the part.
            unsafe { copy::scatter(packed.as_ptr(), self.map.block(part.block()), part.shape()) }
        };
        mutant::pause_in_copy(packed.len(), |half| scatter(part.prefix(half)));
        scatter(part);
    }
}

impl SegmentWriter<'_> {
    /// Writes the bytes of `source` to the selections in order. Check the selections with
    /// [`Segment::reject_torn_selection`] first, so that a rejected write has no effect.
    ///
    /// This function is never inlined, because it keeps a 4 KiB buffer on the stack.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be changed. The blocks before it
    /// have been written.
    ///
    /// # Panics
    /// If `source` is shorter than all selections together.
    #[inline(never)]
    pub fn write_selections(
        &self,
        selections: &[Selection<'_>],
        mut source: Source<'_>,
    ) -> Result<(), BlockError> {
        let mut scratch = [0; BLOCK_BYTES];
        for part in prefetching(&self.segment.map, selections).flat_map(Selection::parts) {
            let packed = source
                .split_off(part.len_bytes() as u64)
                .expand(&mut scratch);
            if let Some(span) = part.as_span() {
                self.write(span, packed)?;
                continue;
            }
            if !self.slot.begin_part() {
                continue;
            }
            self.slot.record_selected(part, packed);
            let guard = self.segment.lock_whole_block(part.block())?;
            self.segment.change_part(part, packed, &guard, &self.slot);
        }
        Ok(())
    }
}

/// Iterates over the selections, and prefetches the sequence numbers and the ranges of upcoming
/// listed blocks. The processor can't look that far ahead by itself, least of all past a lock.
#[inline]
pub(crate) fn prefetching<'s, 'p>(
    map: &'s Map,
    selections: &'s [Selection<'p>],
) -> impl Iterator<Item = Selection<'p>> + use<'s, 'p> {
    selections.iter().enumerate().map(|(index, selection)| {
        if let Some(Selection(Shape::Listed(listed))) = selections.get(index + PREFETCHED_BLOCKS) {
            let block = listed.addr / BLOCK_BYTES as u64;
            copy::prefetch(std::ptr::from_ref(map.entry(block)).cast());
            let data = map.block(block);
            for offset in listed.offsets() {
                copy::prefetch(data.wrapping_add(offset));
            }
        }
        *selection
    })
}

/// Makes one lock-free (seqlock) attempt to copy the selected bytes of a block to `packed`.
#[inline]
pub(crate) fn attempt(map: &Map, part: SelectedPart<'_>, packed: &mut [u8]) -> ReadAttempt {
    block::attempt_copy(map, part.block(), |is_reserved| {
        if is_reserved {
            gather(map, part, packed);
        } else {
            packed.fill(0);
        }
    })
}

/// Copies the selected bytes of a block to `packed`. The caller must hold the block's lock, or
/// validate the copy with the seqlock.
#[inline]
pub(crate) fn gather(map: &Map, part: SelectedPart<'_>, packed: &mut [u8]) {
    assert_eq!(packed.len(), part.len_bytes(), "buffer of a part");
    // SAFETY: the part lies inside its block, which is mapped. `packed` is exactly as long as the
    // part, and we borrow it exclusively.
    unsafe { copy::gather(map.block(part.block()), part.shape(), packed.as_mut_ptr()) }
}
