//! Accumulation: changes whose result depends on the old bytes, made once even if the server is
//! killed.
//!
//! A request is a sequence of parts, one for each block of each span. The word of its session's
//! progress record has the id of the request and the number of its finished parts.
//!
//! Example: request 7 adds 1 to three words. The second word is 40. The writer locks its block, and
//! records the result 41 and the progress (7, 2) in its redo slot. It makes `seq` odd, and is
//! killed. Recovery stores 41 and (7, 2), and makes `seq` even. The client sends request 7 again,
//! and the next server begins with the third word.
//!
//! - The slot has the result, and not the operand. So recovery can be repeated.
//! - The word changes only while `seq` is odd. So after recovery it counts exactly the parts whose
//!   bytes have changed.

use crate::copy;
use crate::error::BlockError;
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span};
use crate::sync::atomic::Ordering::Relaxed;

/// Low bits of the word, which count parts. The others are the id of the request.
const PART_BITS: u32 = 16;

/// A request of the session that owns a progress record. One thread at a time uses the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Number of the record.
    pub record: u32,
    /// Id of the request, at most [`Progress::MAX_REQUEST`].
    pub request: u64,
}

impl Progress {
    /// Highest id of a request.
    pub const MAX_REQUEST: u64 = u64::MAX >> PART_BITS;
    /// Maximum number of parts of a request.
    pub const MAX_PARTS: usize = (1 << PART_BITS) - 1;

    /// The word after `parts` parts.
    #[inline]
    fn word(self, parts: usize) -> u64 {
        assert!(
            self.request <= Progress::MAX_REQUEST && parts <= Progress::MAX_PARTS,
            "{parts} parts of {self:?}"
        );
        (self.request << PART_BITS) | parts as u64
    }
}

impl Segment {
    /// Number of finished parts of a request. `None` if a later request has replaced that number.
    pub fn finished_parts(&self, progress: Progress) -> Option<usize> {
        let word = self.map.progress(progress.record).word.load(Relaxed);
        let newest_request = word >> PART_BITS;
        if newest_request > progress.request {
            return None;
        }
        Some(word.saturating_sub(progress.word(0)) as usize)
    }

    /// Changes the spans in order, and skips the parts that `progress` has finished. `operands` has
    /// the bytes for all spans.
    ///
    /// `combine` gets a copy of a part and its operands, and turns the copy into the result. The
    /// block is locked meanwhile, so `combine` must be short, and must not use the segment.
    ///
    /// Never inlined: its stack frame contains a block.
    ///
    /// # Errors
    /// [`BlockError`] for the first block that cannot be changed; the parts before it are finished.
    ///
    /// # Panics
    /// If `operands` is too short, or if the request exceeds a limit of [`Progress`].
    #[inline(never)]
    pub fn accumulate(
        &self,
        spans: &[Span],
        mut operands: &[u8],
        progress: Option<Progress>,
        combine: impl Fn(&mut [u8], &[u8]),
    ) -> Result<(), BlockError> {
        let finished = match progress {
            Some(progress) => self.finished_parts(progress).unwrap_or(usize::MAX),
            None => 0,
        };
        let slot = RedoSlot::lock(&self.map);
        let mut page = [0; BLOCK_BYTES];
        for (count, part) in (1..).zip(spans.iter().flat_map(|span| span.block_spans())) {
            let part_operands = operands
                .split_off(..part.len_bytes)
                .expect("operands for each span");
            if count > finished {
                let next = progress.map(|progress| (progress.record, progress.word(count)));
                self.accumulate_part(&slot, part, &mut page, next, |bytes| {
                    combine(bytes, part_operands)
                })?;
            }
        }
        Ok(())
    }

    /// Changes one part. `next` is the number of a progress record, and its word after the change.
    #[inline]
    fn accumulate_part(
        &self,
        slot: &RedoSlot<'_>,
        part: BlockSpan,
        page: &mut [u8; BLOCK_BYTES],
        next: Option<(u32, u64)>,
        combine: impl FnOnce(&mut [u8]),
    ) -> Result<(), BlockError> {
        let result = &mut page[..part.len_bytes];
        let guard = self.lock_whole_block(part.block)?;
        // SAFETY: the part lies inside its block, which is mapped. `result` has its length, and is
        // borrowed exclusively.
        unsafe {
            copy::from_shared(
                self.map.block(part.block).add(part.within),
                result.as_mut_ptr(),
                part.len_bytes,
            )
        };
        combine(result);
        match next {
            Some((record, word)) => slot.record_with_progress(&part, result, record, word),
            None => slot.record(&part, result),
        }
        self.change(part.block, &guard, slot, false, || {
            // SAFETY: `result` has the part's length, and is private.
            unsafe { self.store_part(part, result.as_ptr()) };
            if let Some((record, word)) = next {
                self.map.progress(record).word.store(word, Relaxed);
            }
        });
        Ok(())
    }
}
