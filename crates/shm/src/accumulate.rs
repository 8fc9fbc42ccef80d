//! Accumulations: read-modify-write requests, such as adding to an array, that take effect exactly
//! once even if the server is killed halfway.
//!
//! A request is executed as a sequence of parts, one for each block of each span. The client's
//! session owns a *progress record* in the segment, in which one word stores the request ID and the
//! number of finished parts. When the client retries the request, we skip those parts.
//!
//! For example, request 7 adds 1 to three words, the second of which is 40. The writer locks that
//! word's block, and logs the result 41 and the progress (7, 2) in its redo slot. It makes the
//! block's `seq` odd and is then killed. Recovery stores 41 and (7, 2), and makes `seq` even. When
//! the client resends request 7, the new server starts at the third word.
//!
//! - The redo slot contains the result rather than the operand, so replaying it is idempotent.
//! - The progress word changes only while `seq` is odd, so after recovery it counts exactly the
//!   parts that have been applied.

use crate::copy;
use crate::error::BlockError;
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span};
use crate::sync::atomic::Ordering::Relaxed;

/// We store a request's progress in one word. This many low bits count its finished per-block
/// parts, and the high bits hold the request ID.
const PART_BITS: u32 = 16;

/// Identifies a read-modify-write request, and the *progress record* in the segment that counts how
/// much of it has been applied. Only one thread at a time may use a given record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Index of the progress record that belongs to the client's session.
    pub record: u32,
    /// The request ID, at most [`Progress::MAX_REQUEST`].
    pub request: u64,
}

impl Progress {
    /// The highest request ID that fits into a progress record.
    pub const MAX_REQUEST: u64 = u64::MAX >> PART_BITS;
    /// The maximum number of per-block parts in one request.
    pub const MAX_PARTS: usize = (1 << PART_BITS) - 1;

    /// Encodes the progress word which says that the first `parts` parts of this request are done.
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
    /// Returns how many parts of the request have already been applied, or `None` if a later
    /// request has overwritten that count.
    pub fn finished_parts(&self, progress: Progress) -> Option<usize> {
        let word = self.map.progress(progress.record).word.load(Relaxed);
        let newest_request = word >> PART_BITS;
        if newest_request > progress.request {
            return None;
        }
        Some(word.saturating_sub(progress.word(0)) as usize)
    }

    /// Applies a read-modify-write operation to each span in order. If `progress` shows that an
    /// earlier attempt was interrupted, the parts that it finished are skipped. `operands` holds
    /// the operand bytes for all spans, concatenated.
    ///
    /// For each per-block part, `combine` receives a copy of the current bytes and the matching
    /// operands, and updates the copy in place. It runs under the block's lock, so it must be quick
    /// and must not access the segment.
    ///
    /// This function is never inlined, because it keeps a 4 KiB buffer on the stack.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be changed. The parts before that
    /// block have been applied.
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

    /// Applies the operation to the bytes within one block. If progress is tracked, `next` holds
    /// the index of the progress record and the word to store in it together with the result.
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
        // SAFETY: the part lies inside its block, which is mapped. `result` is exactly as long as
        // the part, and we borrow it exclusively.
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
            // SAFETY: `result` is exactly as long as the part, and no other thread can access it.
            unsafe { self.store_part(part, result.as_ptr()) };
            if let Some((record, word)) = next {
                self.map.progress(record).word.store(word, Relaxed);
            }
        });
        Ok(())
    }
}
