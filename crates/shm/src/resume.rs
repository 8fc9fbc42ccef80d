//! Resumable requests, which take effect exactly once even if the server is killed halfway.
//!
//! A request is executed as a sequence of *parts*, one for each block of each range. The client's
//! session owns a *progress record* in the segment, in which one word stores the request ID and the
//! position of the last finished part. When the client resends the request, we skip the parts up to
//! that position. Assignments need this as much as additions do: if we repeated one, it could
//! overwrite what another client has written after seeing its first execution.
//!
//! For example, request 7 adds 1 to three words, the second of which is 40. The writer locks that
//! word's block, and logs the result 41 and the progress (7, 2) in its redo slot. It makes the
//! block's `seq` odd and is then killed. Recovery stores 41 and (7, 2), and makes `seq` even. When
//! the client resends request 7, the new server starts at the third word.
//!
//! - The redo slot contains the result rather than the operand, so replaying it is idempotent.
//! - The position only advances while `seq` is odd, so after recovery it covers exactly the parts
//!   that have been applied. After the last part, we replace it by a mark for "complete".
//! - An atomic operation stores the word's old value in the record before its only part, so that a
//!   resent one gets the original result.
//!
//! A client can pipeline requests by linking them into a *chain*, in which each request names its
//! predecessor. We only start a request once its predecessor is complete. The record therefore
//! needs just one more word, the ID at which the chain began: all requests from there up to the
//! latest one have been applied completely.

use std::cell::Cell;

use mcomp_wire::limits;

use crate::layout::ProgressRecord;
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::compiler_fence;

/// The low bits of a position, which count the parts of one request or batch item from 1.
const PART_BITS: u32 = 16;
/// The bits of a position: the index of the batch item, followed by the part. The progress word has
/// the request ID above them.
const POSITION_BITS: u32 = limits::MAX_BATCH.ilog2() + PART_BITS;
/// The position that marks a request as complete.
const COMPLETE: u64 = (1 << POSITION_BITS) - 1;
/// The position during a change that has no redo record; see [`Execution::without_redo`].
const IN_DOUBT: u64 = COMPLETE - 1;

const _: () = assert!(limits::MAX_BATCH.is_power_of_two());
const _: () = assert!(limits::MAX_RESUMABLE_ID == u64::MAX >> POSITION_BITS);

/// Identifies a request that modifies memory, and the *progress record* in the segment that tracks
/// how much of it has been applied. Only one thread at a time may use a given record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Index of the progress record that belongs to the client's session.
    pub record: u32,
    /// The request ID, at most [`limits::MAX_RESUMABLE_ID`].
    pub request: u64,
    /// The ID of the request's predecessor in a chain, which must be complete before it starts.
    pub follows: Option<u64>,
}

impl Progress {
    /// The maximum number of per-block parts in one request or batch item.
    pub const MAX_PARTS: usize = (1 << PART_BITS) - 3;
}

/// Why a session's progress record doesn't allow a request to be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotResumable {
    /// The request ID exceeds [`limits::MAX_RESUMABLE_ID`].
    IdTooHigh,
    /// The request's predecessor in the chain is incomplete.
    Blocked,
    /// The record can't tell what became of an earlier execution of the request.
    Forgotten,
}

/// One execution of a request, which continues where any earlier one stopped. Pass it to
/// [`crate::Segment::writer_for`], and make the same changes in the same order as in every other
/// execution of the request.
pub struct Execution<'a> {
    record: &'a ProgressRecord,
    record_index: u32,
    /// The progress word of this request at position 0.
    start: u64,
    /// The progress word up to which earlier executions have applied the request.
    finished: u64,
    /// The progress word of the current part.
    current: Cell<u64>,
}

impl<'a> Execution<'a> {
    /// Starts or resumes a request. `record` is the one that `progress` names.
    #[inline]
    pub(crate) fn begin(
        record: &'a ProgressRecord,
        progress: Progress,
    ) -> Result<Execution<'a>, NotResumable> {
        if progress.request > limits::MAX_RESUMABLE_ID {
            return Err(NotResumable::IdTooHigh);
        }
        let start = progress.request << POSITION_BITS;
        let word = record.word.load(Relaxed);
        let finished = if word < start {
            match progress.follows {
                // This precedes the first store of the progress word. Otherwise, earlier requests
                // that have failed would pass for members of the new chain.
                None => record.chain_start.store(progress.request, Relaxed),
                Some(id) if id == word >> POSITION_BITS && word & COMPLETE == COMPLETE => {}
                Some(_) => return Err(NotResumable::Blocked),
            }
            start
        } else if progress.request < record.chain_start.load(Relaxed) || word == start | IN_DOUBT {
            return Err(NotResumable::Forgotten);
        } else {
            word.min(start | COMPLETE)
        };
        compiler_fence(SeqCst);
        Ok(Execution {
            record,
            record_index: progress.record,
            start,
            finished,
            current: Cell::new(start),
        })
    }

    /// Continues with the batch item at `index`. Each item counts its parts on its own, so their
    /// positions don't depend on how far a rejected item has got.
    #[inline]
    pub fn begin_item(&self, index: usize) {
        debug_assert!(index < limits::MAX_BATCH, "item {index}");
        self.current.set(self.start | ((index as u64) << PART_BITS));
    }

    /// Whether an earlier execution has applied at least the first part of the current request or
    /// batch item, or anything after it.
    #[inline]
    pub fn is_repeated(&self) -> bool {
        self.finished > (self.current.get() >> PART_BITS) << PART_BITS
    }

    /// Whether this or an earlier execution has applied any part of the request.
    pub fn has_modified(&self) -> bool {
        self.record.word.load(Relaxed) > self.start
    }

    /// If the request is one atomic operation that an earlier execution has applied, and the
    /// session has changed nothing since, returns the old value of an 8-byte word.
    pub fn old_value(&self) -> Option<u64> {
        (self.finished == self.start + 1).then(|| self.record.old_value.load(Relaxed))
    }

    /// Records that a batch item was rejected. The record has no room to say which one, so neither
    /// this request nor the earlier ones of its chain can be resumed from now on.
    pub fn reject_item(&self) {
        let next_request = (self.start >> POSITION_BITS) + 1;
        self.record.chain_start.store(next_request, Relaxed);
        compiler_fence(SeqCst);
    }

    /// Marks the request as complete, which allows its successor in the chain to start.
    #[inline]
    pub fn complete(self) {
        let complete = self.start | COMPLETE;
        // If the request was complete before, the word might belong to a later one by now.
        if self.finished != complete {
            self.record.word.store(complete, Release);
        }
    }

    #[inline]
    pub(crate) fn record_index(&self) -> u32 {
        self.record_index
    }

    /// Advances to the next part, and returns the progress word that covers it. Returns `None` if
    /// an earlier execution has applied the part.
    #[inline]
    pub(crate) fn next_part(&self) -> Option<u64> {
        let word = self.current.get() + 1;
        self.current.set(word);
        (word > self.finished).then_some(word)
    }

    /// Records that the current part has been applied. The `seq` of its block must still be odd.
    #[inline]
    pub(crate) fn finish_part(&self) {
        self.record.word.store(self.current.get(), Relaxed);
    }

    /// Saves the result of an atomic operation, before its part counts as finished.
    #[inline]
    pub(crate) fn save_old_value(&self, value: u64) {
        self.record.old_value.store(value, Relaxed);
    }

    /// Applies the current part with `change`, a single instruction on a word that programs are
    /// storing to through their own mappings.
    ///
    /// Recovery can neither redo that instruction nor tell whether it ran, because the programs
    /// keep changing the word. If we are killed right here, the outcome is therefore unknown.
    pub(crate) fn without_redo<T>(&self, change: impl FnOnce() -> T) -> T {
        self.record.word.store(self.start | IN_DOUBT, Relaxed);
        compiler_fence(SeqCst);
        let result = change();
        compiler_fence(SeqCst);
        self.finish_part();
        result
    }
}
