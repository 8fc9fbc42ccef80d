//! The data operations of a segment: read, write, fill, copy, compare and atomic updates.
//!
//! An operation is split at block boundaries into *parts*. Each part is atomic, but the operation
//! as a whole is not.
//!
//! Reads are optimistic, as in a seqlock: we load the block's sequence number `seq`, copy the
//! bytes, and load `seq` again. The copy is valid if both loads return the same even number.
//! Acquire fences after the first load and before the second keep the copy between them. After
//! [`READ_TRIES`] failed attempts, the reader locks the block instead, because the writer may have
//! been descheduled. The writer's side of the protocol is in the module `change`.
//!
//! The lock order is one redo slot, then one block at a time. Only the module `stream` takes
//! another semaphore in between.
//! [`SegmentWriter::copy`] passes its bytes through the redo slot so that it never has to lock two
//! blocks.

use std::marker::PhantomData;
use std::mem::MaybeUninit;

use crate::copy;
use crate::error::{BlockError, Torn};
use crate::export;
use crate::layout::{BLOCK_BYTES, FLAG_TORN};
use crate::map::Map;
use crate::resume::{Execution, NotResumable, Progress};
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span, Word8, Word16};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::{READ_TRIES, spin_loop};

impl Segment {
    /// Copies the span into `bytes`.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be read. The bytes before that block
    /// have been copied.
    ///
    /// # Panics
    /// If `bytes` and the span differ in length, or if the span was created for a larger segment.
    #[inline]
    pub fn read_into(&self, span: Span, bytes: &mut [u8]) -> Result<(), BlockError> {
        assert_eq!(span.len_bytes(), bytes.len(), "buffer of a read");
        // SAFETY: `bytes` is exactly as long as the span, and we borrow it exclusively.
        unsafe { self.read_to(span, bytes.as_mut_ptr()) }
    }

    /// Appends the contents of the span to `bytes`, growing the vector if necessary. This avoids
    /// zeroing a buffer before reading into it.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be read, and leaves the length of
    /// `bytes` unchanged.
    #[inline]
    pub fn read_append(&self, span: Span, bytes: &mut Vec<u8>) -> Result<(), BlockError> {
        bytes.reserve(span.len_bytes());
        // SAFETY: we just reserved enough spare capacity for the span, and we borrow it
        // exclusively.
        unsafe { self.read_to(span, bytes.spare_capacity_mut().as_mut_ptr().cast())? };
        // SAFETY: the read has initialised exactly these bytes.
        unsafe { bytes.set_len(bytes.len() + span.len_bytes()) };
        Ok(())
    }

    /// Writes `bytes` to the span. A torn (half-written or lost) block becomes readable again if
    /// the span covers all of it.
    ///
    /// # Errors
    /// - [`BlockError::Torn`] if the span covers only part of a torn block. Nothing has been
    ///   written.
    /// - [`BlockError::Mapped`] if an unresponsive program can still store to a block. The blocks
    ///   before it have been written.
    ///
    /// # Panics
    /// If `bytes` and the span differ in length, or if the span was created for a larger segment.
    #[inline]
    pub fn write(&self, span: Span, bytes: &[u8]) -> Result<(), BlockError> {
        self.writer().write(span, bytes)
    }

    /// Returns a writer that locks this thread's redo slot once for a whole series of writes. Until
    /// the writer is dropped, the thread must not change the segment in any other way, because it
    /// would deadlock on its own slot.
    #[inline]
    pub fn writer(&self) -> SegmentWriter<'_> {
        self.writer_for(None)
    }

    /// Starts to execute a request, or to resume it if it has been executed before.
    ///
    /// # Errors
    /// Returns [`NotResumable`] without changing the progress record.
    #[inline]
    pub fn begin_execution(&self, progress: Progress) -> Result<Execution<'_>, NotResumable> {
        Execution::begin(self.map.progress(progress.record), progress)
    }

    /// Like [`Segment::writer`], for the writes of a resumable request. The writer skips the parts
    /// that an earlier execution has applied, and records its own progress.
    #[inline]
    pub fn writer_for<'a>(&'a self, execution: Option<&'a Execution<'a>>) -> SegmentWriter<'a> {
        SegmentWriter {
            segment: self,
            slot: RedoSlot::lock_for(&self.map, execution),
            not_send: PhantomData,
        }
    }

    /// Sets every byte of the span to `byte`. See [`SegmentWriter::fill`].
    ///
    /// # Errors
    /// The same as for [`Segment::write`].
    pub fn fill(&self, span: Span, byte: u8) -> Result<(), BlockError> {
        self.writer().fill(span, byte)
    }

    /// Compares the span with `bytes`, and returns the index of the first difference, if any.
    ///
    /// # Errors
    /// Returns a [`BlockError`] if a block before the first difference can't be read.
    ///
    /// # Panics
    /// If `bytes` and the span differ in length, or if the span was created for a larger segment.
    pub fn compare(&self, span: Span, bytes: &[u8]) -> Result<Option<u64>, BlockError> {
        assert_eq!(span.len_bytes(), bytes.len(), "bytes of a comparison");
        let mut bounce = BounceBuffer::new();
        for part in span.block_spans() {
            let found = bounce.read(self, span.part(part.skip_bytes, part.len_bytes))?;
            let expected = &bytes[part.skip_bytes..][..part.len_bytes];
            if found != expected {
                let equal = found
                    .iter()
                    .zip(expected)
                    .take_while(|(found, expected)| found == expected)
                    .count();
                return Ok(Some((part.skip_bytes + equal) as u64));
            }
        }
        Ok(None)
    }

    /// Reads the span block by block in ascending order, and passes each piece to `visit`. Every
    /// piece is a private copy that was read atomically.
    ///
    /// # Errors
    /// Returns a [`BlockError`] for the first block that can't be read. `visit` has already seen
    /// the blocks before it.
    pub fn for_each_block(
        &self,
        span: Span,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), BlockError> {
        let mut bounce = BounceBuffer::new();
        for part in span.block_spans() {
            visit(bounce.read(self, span.part(part.skip_bytes, part.len_bytes))?);
        }
        Ok(())
    }

    /// Copies the span to `bytes`, one block at a time.
    ///
    /// # Safety
    /// `bytes` must be writable for the length of the span, and no other thread may access it.
    #[inline]
    unsafe fn read_to(&self, span: Span, bytes: *mut u8) -> Result<(), BlockError> {
        for part in span.block_spans() {
            // SAFETY: each part lies inside the span, so it also lies inside the caller's buffer.
            unsafe { self.read_part(part, bytes.add(part.skip_bytes))? };
        }
        Ok(())
    }

    /// Atomically copies a range within one block to `bytes`. We first try without a lock, and lock
    /// the block only if that keeps failing.
    ///
    /// # Safety
    /// `bytes` must be writable for the length of the part, and no other thread may access it.
    #[inline]
    unsafe fn read_part(&self, part: BlockSpan, bytes: *mut u8) -> Result<(), BlockError> {
        for _ in 0..READ_TRIES {
            // SAFETY: the caller guarantees that `bytes` is ours to write for the part's length.
            match unsafe { attempt(&self.map, part, bytes) } {
                ReadAttempt::Done => return Ok(()),
                ReadAttempt::Torn => return Err(Torn { block: part.block }.into()),
                ReadAttempt::Changing if export::is_exported(self.map.entry(part.block)) => break,
                ReadAttempt::Changing => spin_loop(),
            }
        }
        // SAFETY: the caller guarantees that `bytes` is ours to write for the part's length.
        unsafe { self.read_part_locked(part, bytes) }
    }

    /// The slow path of [`Segment::read_part`]. It reads under the block's lock, unless it can read
    /// a single word of a block that programs are storing to.
    ///
    /// # Safety
    /// The same as for [`Segment::read_part`].
    #[cold]
    unsafe fn read_part_locked(&self, part: BlockSpan, bytes: *mut u8) -> Result<(), BlockError> {
        if let Some(word) = export::read_word(&self.map, part) {
            // SAFETY: `read_word` succeeds only for parts of at most eight bytes, so `word` is long
            // enough. The caller guarantees that `bytes` is writable.
            unsafe { std::ptr::copy_nonoverlapping(word.as_ptr(), bytes, part.len_bytes) };
            return Ok(());
        }
        let _guard = self.lock_whole_block(part.block)?;
        // SAFETY: the part lies inside its block, which is mapped. The caller guarantees that
        // `bytes` is writable.
        unsafe {
            copy::from_shared(
                self.map.block(part.block).add(part.within),
                bytes,
                part.len_bytes,
            )
        };
        Ok(())
    }

    /// Checks that the span doesn't touch any torn (half-written or lost) block.
    ///
    /// # Errors
    /// Returns [`Torn`] for the first such block.
    #[inline]
    pub fn reject_torn(&self, span: Span) -> Result<(), Torn> {
        for part in span.block_spans() {
            self.reject_torn_block(part.block)?;
        }
        Ok(())
    }

    /// Checks that the span doesn't partially cover a torn (half-written or lost) block, since only
    /// overwriting the whole block can repair it. A request with several writes should check all of
    /// them up front, so that a rejected request has no effect.
    ///
    /// # Errors
    /// Returns [`Torn`] for the first such block. No block becomes torn while the server is using
    /// it, so a successful check stays valid.
    #[inline]
    pub fn reject_torn_edges(&self, span: Span) -> Result<(), Torn> {
        for part in span.block_spans() {
            if !part.is_whole() {
                self.reject_torn_block(part.block)?;
            }
        }
        Ok(())
    }
}

/// Performs a series of writes while locking the thread's redo slot only once. See
/// [`Segment::writer`].
pub struct SegmentWriter<'a> {
    pub(crate) segment: &'a Segment,
    pub(crate) slot: RedoSlot<'a>,
    /// Makes the writer `!Send`, because the redo slot's lock belongs to the thread that took it.
    not_send: PhantomData<*const ()>,
}

impl SegmentWriter<'_> {
    /// Writes `bytes` to the span.
    ///
    /// # Errors
    /// The same as for [`Segment::write`].
    ///
    /// # Panics
    /// In the same cases as [`Segment::write`].
    #[inline]
    pub fn write(&self, span: Span, bytes: &[u8]) -> Result<(), BlockError> {
        assert_eq!(span.len_bytes(), bytes.len(), "bytes of a write");
        self.segment.reject_torn_edges(span)?;
        for part in span.block_spans() {
            if !self.slot.begin_part() {
                continue;
            }
            let bytes = &bytes[part.skip_bytes..][..part.len_bytes];
            self.slot.record(&part, bytes);
            // SAFETY: `bytes` is a borrowed slice that is exactly as long as the part.
            unsafe { self.segment.write_part(&self.slot, part, bytes.as_ptr())? };
        }
        Ok(())
    }

    /// Sets every byte of the span to `byte`. A torn (half-written or lost) block becomes readable
    /// again if the span covers all of it.
    ///
    /// # Errors
    /// The same as for [`Segment::write`].
    pub fn fill(&self, span: Span, byte: u8) -> Result<(), BlockError> {
        let SegmentWriter { segment, slot, .. } = self;
        segment.reject_torn_edges(span)?;
        let page = [byte; BLOCK_BYTES];
        for part in span.block_spans() {
            if !slot.begin_part() {
                continue;
            }
            slot.record_fill(&part, byte);
            // SAFETY: `page` is one block long, and no part is longer than that.
            unsafe { segment.write_part(slot, part, page.as_ptr())? };
        }
        Ok(())
    }

    /// Copies one span to another of the same length. The spans may overlap: without concurrent
    /// writes, the result is the same as with `memmove`.
    ///
    /// # Errors
    /// - [`BlockError::Torn`] if a source block is torn, or if the target covers only part of a
    ///   torn block. Nothing has been written.
    /// - [`BlockError::Mapped`] if an unresponsive program can still store to a block. Some of the
    ///   target may have been written.
    ///
    /// # Panics
    /// If the spans differ in length, or if either was created for a larger segment.
    pub fn copy(&self, from: Span, to: Span) -> Result<(), BlockError> {
        let SegmentWriter { segment, slot, .. } = self;
        assert_eq!(from.len_bytes(), to.len_bytes(), "lengths of a copy");
        segment.reject_torn(from)?;
        segment.reject_torn_edges(to)?;
        let copy_part = |part: BlockSpan| {
            if !slot.begin_part() {
                return Ok(());
            }
            let bytes = slot.page_at(&part);
            // SAFETY: we hold the redo slot's lock, and its page has room for the part at `bytes`.
            unsafe { segment.read_to(from.part(part.skip_bytes, part.len_bytes), bytes)? };
            slot.record_placed(&part);
            // SAFETY: the read above initialised `bytes`, and we still hold the redo slot's lock.
            unsafe { segment.write_part(slot, part, bytes) }
        };
        // Copy backwards when the target is at a higher address. Otherwise, overlapping spans would
        // make us overwrite source bytes before we have read them.
        if to.offset() > from.offset() {
            for part in to.block_spans().rev() {
                copy_part(part)?;
            }
        } else {
            for part in to.block_spans() {
                copy_part(part)?;
            }
        }
        Ok(())
    }

    /// Atomically updates an 8-byte word and returns its previous value. `decide` receives the
    /// current value and returns the new one, or `None` to leave the word unchanged.
    ///
    /// `decide` runs under the block's lock, so it must be quick and must not access the segment.
    /// It is called again if a program changes the word concurrently through its own mapping.
    ///
    /// # Errors
    /// Returns a [`BlockError`] without calling `decide` or changing the word.
    ///
    /// # Panics
    /// If the request [is repeated](Execution::is_repeated).
    #[inline]
    pub fn update8(
        &self,
        word: Word8,
        mut decide: impl FnMut(u64) -> Option<u64>,
    ) -> Result<u64, BlockError> {
        let SegmentWriter { segment, slot, .. } = self;
        let part = part_of_word(word.span());
        assert!(slot.begin_part(), "an atomic operation is applied twice");
        let save = |old| {
            if let Some(execution) = slot.execution() {
                execution.save_old_value(old);
            }
        };
        let mut guard = segment.lock_reserved_block(part.block)?;
        if guard.is_exported() {
            let update = |word: &AtomicU64| {
                slot.without_redo(|| {
                    let updated = word.try_update(SeqCst, SeqCst, &mut decide);
                    let old = updated.unwrap_or_else(|old| old);
                    save(old);
                    old
                })
            };
            if let Some(old) = segment.in_exported_word(part, update) {
                return Ok(old);
            }
            segment.take_back(part.block, &mut guard)?;
        }
        segment.reject_torn_block(part.block)?;
        let target = segment.map.word(part.block, part.within);
        let mut old = target.load(Relaxed);
        if let Some(new) = decide(old) {
            save(old);
            slot.record(&part, &new.to_le_bytes());
            segment.change(part.block, &guard, slot, false, || {
                // A program that maps the block without userfaultfd can store to it despite our
                // lock. Use a compare-and-swap, so that we don't overwrite such a store.
                if target.compare_exchange(old, new, Relaxed, Relaxed).is_err() {
                    old = target
                        .try_update(SeqCst, SeqCst, &mut decide)
                        .unwrap_or_else(|old| old);
                    save(old);
                }
            });
        }
        Ok(old)
    }

    /// Atomically updates a 16-byte word, like [`SegmentWriter::update8`].
    ///
    /// # Errors
    /// Returns a [`BlockError`] without changing the word.
    ///
    /// # Panics
    /// If the request [is repeated](Execution::is_repeated).
    #[inline]
    pub fn update16(
        &self,
        word: Word16,
        decide: impl FnOnce(u128) -> Option<u128>,
    ) -> Result<u128, BlockError> {
        let SegmentWriter { segment, slot, .. } = self;
        let part = part_of_word(word.span());
        assert!(slot.begin_part(), "an atomic operation is applied twice");
        let guard = segment.lock_whole_block(part.block)?;
        let low = segment.map.word(part.block, part.within);
        let high = segment.map.word(part.block, part.within + 8);
        let old = u128::from(low.load(Relaxed)) | (u128::from(high.load(Relaxed)) << 64);
        if let Some(new) = decide(old) {
            slot.record(&part, &new.to_le_bytes());
            segment.change(part.block, &guard, slot, false, || {
                low.store(new as u64, Relaxed);
                high.store((new >> 64) as u64, Relaxed);
            });
        }
        Ok(old)
    }
}

/// Locates an aligned word within its block. Such a word never crosses a block boundary.
#[inline]
pub(crate) fn part_of_word(span: Span) -> BlockSpan {
    let within = (span.offset() % BLOCK_BYTES as u64) as usize;
    BlockSpan {
        block: span.offset() / BLOCK_BYTES as u64,
        within,
        len_bytes: span.len_bytes(),
        skip_bytes: 0,
    }
}

/// The outcome of one attempt to read from a block without locking it.
pub(crate) enum ReadAttempt {
    /// The copy is valid.
    Done,
    /// The block is poisoned, because it was left half-written or its contents were lost.
    Torn,
    /// The read raced with a writer and must be retried.
    Changing,
}

/// Makes one lock-free (seqlock) attempt to copy `part` to `bytes`. This also works on a read-only
/// mapping.
///
/// # Safety
/// `bytes` must be writable for the length of the part, and no other thread may access it.
#[inline]
pub(crate) unsafe fn attempt(map: &Map, part: BlockSpan, bytes: *mut u8) -> ReadAttempt {
    // SAFETY: the part lies inside its block, which is mapped. The caller guarantees that `bytes`
    // is writable.
    attempt_copy(map, part.block, |is_reserved| unsafe {
        if is_reserved {
            copy::from_shared(
                map.block(part.block).add(part.within),
                bytes,
                part.len_bytes,
            );
        } else {
            bytes.write_bytes(0, part.len_bytes);
        }
    })
}

/// Calls `copy` to read from `block` without its lock, and checks with the seqlock whether the
/// result is valid. `copy` is told whether the block has memory, and must otherwise produce zeros.
#[inline(always)]
pub(crate) fn attempt_copy(map: &Map, block: u64, copy: impl FnOnce(bool)) -> ReadAttempt {
    if !map.has_table(block) {
        copy(false);
        return ReadAttempt::Done;
    }
    let entry = map.entry(block);
    let seq = entry.seq.load(Relaxed);
    fence(Acquire);
    if seq % 2 == 1 {
        return ReadAttempt::Changing;
    }
    copy(map.is_reserved(block));
    let flags = entry.flags.load(Relaxed);
    fence(Acquire);
    if entry.seq.load(Relaxed) != seq {
        return ReadAttempt::Changing;
    }
    if flags & FLAG_TORN != 0 {
        ReadAttempt::Torn
    } else {
        ReadAttempt::Done
    }
}

/// A page-sized buffer on the stack. We leave it uninitialised, because zeroing it would cost four
/// times as much as a small read.
struct BounceBuffer {
    bytes: MaybeUninit<[u8; BLOCK_BYTES]>,
}

impl BounceBuffer {
    fn new() -> BounceBuffer {
        BounceBuffer {
            bytes: MaybeUninit::uninit(),
        }
    }

    /// Reads a span of at most one page into the buffer. The span may cross a block boundary.
    fn read(&mut self, segment: &Segment, span: Span) -> Result<&[u8], BlockError> {
        assert!(
            span.len_bytes() <= BLOCK_BYTES,
            "{} bytes into a page",
            span.len_bytes()
        );
        let start = self.bytes.as_mut_ptr().cast::<u8>();
        // SAFETY: the assertion shows that the span fits into the buffer, which we borrow
        // exclusively.
        unsafe { segment.read_to(span, start)? };
        // SAFETY: the read initialised these bytes, and they can't change while the result borrows
        // `self`.
        Ok(unsafe { std::slice::from_raw_parts(start, span.len_bytes()) })
    }
}
