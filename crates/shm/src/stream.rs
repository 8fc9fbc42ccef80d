//! Accumulations that any session can repeat without adding anything twice.
//!
//! The operands that one client call sends to this server form a *stream*, and a word of ordinary
//! memory, the *stream record*, counts how many of its bytes have been applied. We skip the bytes
//! below that count. Unlike a session's progress record (module `resume`), a stream record is part
//! of the data, so it is in snapshots and doesn't depend on how the call is cut into requests.
//!
//! The records of hundreds of calls share a block. Locking that block for each part would make
//! unrelated calls wait for each other, so a writer counts in its redo slot instead, and writes the
//! record once, when it *closes* the stream. Nobody who relies on the record can see it lag:
//!
//! - **Other attempts.** The writer holds the record's *stream lock* from reading the record until
//!   it has written it back. That is for one request at most, and never while it waits for a
//!   client.
//! - **Crashes.** The count in the slot only advances while the `seq` of the part's block is odd,
//!   and replaying the part advances it too. Recovery then closes every open stream.
//! - **Snapshots.** A cut takes all stream locks before it starts its epoch. So the parts and the
//!   write of the record that counts them always belong to the same epoch. To keep the cut from
//!   waiting for a long request, a writer that notices it closes its stream and opens it again.
//!
//! The lock order is the redo slot, one stream lock, and then one block at a time.

use mcomp_wire::Source;

use crate::block::{SegmentWriter, part_of_word};
use crate::error::{BlockError, StreamError};
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;
use crate::semaphore::{self, SemaphoreGuard};
use crate::slot::RedoSlot;
use crate::span::{SelectedPart, Selection, Word8};
use crate::strided::{gather, prefetching};
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::yield_now;

/// Where a request lies in its stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamPosition {
    /// The word that counts the applied bytes of the stream.
    pub record: Word8,
    /// The number of operand bytes of the stream that precede the request.
    pub position: u64,
    /// The size of an element in bytes. We never apply only some of an element's bytes.
    pub element_bytes: u64,
}

impl Segment {
    /// Like [`SegmentWriter::accumulate`], but skips the operands that the stream's record counts
    /// as applied, and advances the record past the others. The thread must not have a writer.
    ///
    /// This function is never inlined, because it keeps two 4 KiB buffers on the stack.
    ///
    /// # Errors
    /// Returns a [`StreamError`] if the record doesn't fit the request, or for the first block that
    /// can't be changed. The record counts the parts that have been applied before that block.
    ///
    /// # Panics
    /// If `operands` is too short. The end of the request in its stream must fit in a `u64`.
    #[inline(never)]
    pub fn accumulate_once(
        &self,
        start: StreamPosition,
        selections: &[Selection<'_>],
        mut operands: Source<'_>,
        combine: impl Fn(&mut [u8], &[u8]),
    ) -> Result<(), StreamError> {
        let SegmentWriter { slot, .. } = &self.writer();
        let mut results = [0; BLOCK_BYTES];
        let mut scratch = [0; BLOCK_BYTES];
        let mut next = start;
        let end = start.position + operands.len();
        let mut stream = OpenStream::open(self, slot, next, end)?;
        for part in prefetching(&self.map, selections).flat_map(Selection::parts) {
            if self.is_switching() {
                drop(stream);
                stream = OpenStream::open(self, slot, next, end)?;
            }
            let len_bytes = part.len_bytes();
            let part_operands = operands.split_off(len_bytes as u64);
            let skipped = (stream.applied - next.position) as usize;
            next.position += len_bytes as u64;
            if skipped >= len_bytes {
                continue;
            }
            let part_operands = &part_operands.expand(&mut scratch)[skipped..];
            stream.apply(part, &mut results[..len_bytes], next.position, |result| {
                combine(&mut result[skipped..], part_operands);
            })?;
        }
        Ok(())
    }
}

/// A stream whose lock we hold, and whose count is in our redo slot. Dropping it writes the count
/// to the record.
struct OpenStream<'a> {
    segment: &'a Segment,
    slot: &'a RedoSlot<'a>,
    record: Word8,
    /// The number of the stream's bytes that have been applied.
    applied: u64,
    /// Whether `applied` is ahead of the record.
    has_advanced: bool,
    _lock: SemaphoreGuard<'a>,
}

impl<'a> OpenStream<'a> {
    /// Locks a stream in order to apply its bytes from `start` up to the position `end`.
    fn open(
        segment: &'a Segment,
        slot: &'a RedoSlot<'a>,
        start: StreamPosition,
        end: u64,
    ) -> Result<OpenStream<'a>, StreamError> {
        let StreamPosition {
            record, position, ..
        } = start;
        let offset = record.span().offset();
        let locks = &segment.stream_locks;
        let own_lock = &locks[(offset / 8) as usize % locks.len()];
        let mut lock = semaphore::lock(own_lock);
        // Semaphores aren't fair, so step aside until the cut has got this lock.
        while segment.is_switching() {
            drop(lock);
            yield_now();
            lock = semaphore::lock(own_lock);
        }
        // Closing the stream writes the record, and can't report a lack of memory.
        let block = part_of_word(record.span()).block;
        if !segment.map.is_reserved(block) {
            segment
                .reserve_for_write(block..block + 1)
                .map_err(BlockError::from)?;
        }
        let mut bytes = [0; 8];
        segment.read_into(record.span(), &mut bytes)?;
        let applied = u64::from_le_bytes(bytes);
        if applied < position {
            return Err(StreamError::Gap { applied, position });
        }
        if applied < end && !(applied - position).is_multiple_of(start.element_bytes) {
            return Err(StreamError::InsideElement { applied, position });
        }
        slot.open_stream(offset);
        Ok(OpenStream {
            segment,
            slot,
            record,
            applied,
            has_advanced: false,
            _lock: lock,
        })
    }

    /// Updates the bytes of `part`, which ends at the position `end` of the stream. `update`
    /// receives a copy of them in `buffer`.
    #[inline]
    fn apply(
        &mut self,
        part: SelectedPart<'_>,
        buffer: &mut [u8],
        end: u64,
        update: impl FnOnce(&mut [u8]),
    ) -> Result<(), BlockError> {
        let OpenStream { segment, slot, .. } = *self;
        let guard = segment.lock_whole_block(part.block())?;
        gather(&segment.map, part, buffer);
        update(buffer);
        slot.record_stream_end(end);
        slot.record_selected(part, buffer);
        segment.change(part.block(), &guard, slot, false, || {
            segment.store_selected(part, buffer);
            slot.advance_stream(end);
        });
        self.applied = end;
        self.has_advanced = true;
        Ok(())
    }
}

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        let OpenStream { segment, slot, .. } = *self;
        if !self.has_advanced {
            slot.close_stream();
            return;
        }
        let part = part_of_word(self.record.span());
        // We close the stream before anyone else can change the block. Otherwise, recovery could
        // overwrite a later value of the word.
        let store = || {
            let word = segment.map.word(part.block, part.within);
            word.store(self.applied, Relaxed);
            slot.close_stream();
        };
        let guard = segment.lock_block(part.block);
        if guard.is_exported() {
            // Taking the block back could fail, and one aligned word doesn't need that.
            store();
        } else {
            slot.record(&part, &self.applied.to_le_bytes());
            segment.change(part.block, &guard, slot, false, store);
        }
    }
}
