//! Accumulations: read-modify-write requests, such as adding to an array, that take effect exactly
//! once even if the server is killed halfway.
//!
//! A request is executed as a sequence of parts, one for each block of each range. The client's
//! session owns a *progress record* in the segment, in which one word stores the request ID and the
//! number of finished parts. When the client retries the request, we skip those parts.
//!
//! For example, request 7 adds 1 to three words, the second of which is 40. The writer locks that
//! word's block, and logs the result 41 and the progress (7, 2) in its redo slot. It makes the
//! block's `seq` odd and is then killed. Recovery stores 41 and (7, 2), and makes `seq` even. When
//! the client resends request 7, the new server starts at the third word.
//!
//! - The redo slot contains the result rather than the operand, so replaying it is idempotent.
//! - The count of parts only rises while `seq` is odd, so after recovery it counts exactly the
//!   parts that have been applied. After the last part, we replace it by a mark for "complete".
//!
//! A client can pipeline accumulations by linking them into a *chain*, in which each request names
//! its predecessor. We only start a request once its predecessor is complete. The record therefore
//! needs just one more word, the ID at which the chain began: all requests from there up to the
//! latest one have been applied completely.

use mcomp_wire::Source;

use crate::error::BlockError;
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::Selection;
use crate::strided::gather;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};

/// We store a request's progress in one word. This many low bits count its finished per-block
/// parts, and the high bits hold the request ID.
const PART_BITS: u32 = 16;
/// The count of finished parts that marks a request as complete.
const ALL_PARTS: usize = (1 << PART_BITS) - 1;

/// Identifies a read-modify-write request, and the *progress record* in the segment that counts how
/// much of it has been applied. Only one thread at a time may use a given record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Index of the progress record that belongs to the client's session.
    pub record: u32,
    /// The request ID, at most [`Progress::MAX_REQUEST`].
    pub request: u64,
    /// The ID of the request's predecessor in a chain, which must be complete before it starts.
    pub follows: Option<u64>,
}

/// What a session's progress record says about one accumulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumption {
    /// The request can be executed, except for this many parts that have been applied already.
    After(usize),
    /// The request has been applied completely.
    Complete,
    /// The request must not start, because its predecessor in the chain is incomplete.
    Blocked,
    /// A later chain has reused the record, so we can't tell what became of the request.
    Forgotten,
}

impl Progress {
    /// The highest request ID that fits into a progress record.
    pub const MAX_REQUEST: u64 = u64::MAX >> PART_BITS;
    /// The maximum number of per-block parts in one request.
    pub const MAX_PARTS: usize = ALL_PARTS - 1;

    /// Encodes the progress word which says that the first `parts` parts of this request are done.
    #[inline]
    fn word(self, parts: usize) -> u64 {
        assert!(
            self.request <= Progress::MAX_REQUEST && parts <= ALL_PARTS,
            "{parts} parts of {self:?}"
        );
        (self.request << PART_BITS) | parts as u64
    }
}

impl Segment {
    /// Looks up how far a request has got.
    pub fn resumption(&self, progress: Progress) -> Resumption {
        let record = self.map.progress(progress.record);
        let word = record.word.load(Relaxed);
        let latest = word >> PART_BITS;
        let finished = word as usize & ALL_PARTS;
        if progress.request > latest {
            let is_next = |follows| follows == latest && finished == ALL_PARTS;
            return if progress.follows.is_none_or(is_next) {
                Resumption::After(0)
            } else {
                Resumption::Blocked
            };
        }
        if progress.request == latest && finished != ALL_PARTS {
            Resumption::After(finished)
        } else if progress.request == latest || progress.request >= record.chain_start.load(Relaxed)
        {
            Resumption::Complete
        } else {
            Resumption::Forgotten
        }
    }

    /// Applies a read-modify-write operation to each selection in order. If `progress` shows that
    /// an earlier attempt was interrupted, the parts that it finished are skipped. Does nothing
    /// unless the request's [`Segment::resumption`] is [`Resumption::After`].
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
    /// If `operands` is too short, or if the request exceeds a limit of [`Progress`].
    #[inline(never)]
    pub fn accumulate(
        &self,
        selections: &[Selection<'_>],
        mut operands: Source<'_>,
        progress: Option<Progress>,
        combine: impl Fn(&mut [u8], &[u8]),
    ) -> Result<(), BlockError> {
        let resumption =
            progress.map_or(Resumption::After(0), |progress| self.resumption(progress));
        let Resumption::After(finished) = resumption else {
            return Ok(());
        };
        if let Some(progress) = progress
            && progress.follows.is_none()
            && finished == 0
        {
            // This must precede the first store of the progress word, or earlier requests that have
            // failed would pass for members of the new chain.
            let record = self.map.progress(progress.record);
            record.chain_start.swap(progress.request, SeqCst);
        }
        let slot = RedoSlot::lock(&self.map);
        let mut results = [0; BLOCK_BYTES];
        let mut scratch = [0; BLOCK_BYTES];
        let parts = selections.iter().flat_map(|selection| selection.parts());
        for (count, part) in (1..).zip(parts) {
            let part_operands = operands.split_off(part.range().len);
            if count <= finished {
                continue;
            }
            let part_operands = part_operands.expand(&mut scratch);
            let result = &mut results[..part_operands.len()];
            let guard = self.lock_whole_block(part.block())?;
            gather(&self.map, part, result);
            combine(result, part_operands);
            let next = progress.map(|progress| (progress.record, progress.word(count)));
            slot.record_selected(part, result, next);
            self.change_part(part, result, &guard, &slot, || {
                if let Some((record, word)) = next {
                    self.map.progress(record).word.store(word, Relaxed);
                }
            });
        }
        if let Some(progress) = progress {
            let record = self.map.progress(progress.record);
            record.word.store(progress.word(ALL_PARTS), SeqCst);
        }
        Ok(())
    }
}
