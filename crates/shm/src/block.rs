//! Operations on blocks: read, write, fill, copy, compare and atomics.
//!
//! - **Atomicity.** Each block's part of an operation is atomic. An operation on several blocks is
//!   a sequence of such parts.
//! - **Reads** take no lock: they read `seq`, copy, and read `seq` again. The copy is valid if both
//!   are the same even number. An acquire fence after the first read of `seq` and one before the
//!   second keep the copy between them. After [`READ_TRIES`] tries the reader locks the block: the
//!   scheduler may have suspended the writer.
//! - **Changes** are in `change`.
//! - **Lock order:** a redo slot, then one block at a time. Nothing else is locked meanwhile.
//!   `copy` moves its bytes through the slot, so that it never locks two blocks.

use std::marker::PhantomData;
use std::mem::MaybeUninit;

use crate::copy;
use crate::error::{BlockError, Torn};
use crate::export;
use crate::layout::{BLOCK_BYTES, FLAG_TORN};
use crate::map::Map;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::{BlockSpan, Span, Word8, Word16};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::{READ_TRIES, spin_loop};

impl Segment {
    /// Copies the span into `bytes`, which has its length.
    ///
    /// # Errors
    /// [`BlockError`] for the first block that cannot be read; the bytes before it have been
    /// copied.
    ///
    /// # Panics
    /// If `bytes` has another length than the span, or the span is of a larger segment.
    #[inline]
    pub fn read_into(&self, span: Span, bytes: &mut [u8]) -> Result<(), BlockError> {
        assert_eq!(span.len_bytes(), bytes.len(), "buffer of a read");
        // SAFETY: `bytes` has the span's length, and is borrowed exclusively.
        unsafe { self.read_to(span, bytes.as_mut_ptr()) }
    }

    /// Appends the span to `bytes`, and allocates if the capacity is too small. The new bytes are
    /// not zeroed first.
    ///
    /// # Errors
    /// [`BlockError`] for the first block that cannot be read; `bytes` has its old length then.
    #[inline]
    pub fn read_append(&self, span: Span, bytes: &mut Vec<u8>) -> Result<(), BlockError> {
        bytes.reserve(span.len_bytes());
        // SAFETY: the spare capacity has the span's length, and is borrowed exclusively.
        unsafe { self.read_to(span, bytes.spare_capacity_mut().as_mut_ptr().cast())? };
        // SAFETY: the read has initialised exactly these bytes.
        unsafe { bytes.set_len(bytes.len() + span.len_bytes()) };
        Ok(())
    }

    /// Writes `bytes`, which has the span's length. A torn block that is written completely is no
    /// longer torn.
    ///
    /// # Errors
    /// [`BlockError::Torn`] if the span covers a part of a torn block. Nothing has been written
    /// then. After [`BlockError::Mapped`] the blocks before that one have been written.
    ///
    /// # Panics
    /// If `bytes` has another length than the span, or the span is of a larger segment.
    #[inline]
    pub fn write(&self, span: Span, bytes: &[u8]) -> Result<(), BlockError> {
        self.writer().write(span, bytes)
    }

    /// Returns a writer for several writes in sequence, which locks the redo slot once. Until the
    /// writer is dropped, the calling thread must not change the segment in any other way, because
    /// it would wait for its own slot.
    #[inline]
    pub fn writer(&self) -> SegmentWriter<'_> {
        SegmentWriter {
            segment: self,
            slot: RedoSlot::lock(&self.map),
            not_send: PhantomData,
        }
    }

    /// Sets every byte of the span to `byte`. A torn block that is filled completely is no longer
    /// torn.
    ///
    /// # Errors
    /// [`BlockError`] as for [`Segment::write`].
    pub fn fill(&self, span: Span, byte: u8) -> Result<(), BlockError> {
        self.reject_torn_edges(span)?;
        let page = [byte; BLOCK_BYTES];
        let slot = RedoSlot::lock(&self.map);
        for part in span.block_spans() {
            slot.record_fill(&part, byte);
            // SAFETY: no part is longer than a page.
            unsafe { self.write_part(&slot, part, page.as_ptr())? };
        }
        Ok(())
    }

    /// Copies a span to another one of the same length. If they overlap and no other client writes,
    /// the result is that of `memmove`.
    ///
    /// # Errors
    /// [`BlockError::Torn`] if a source block is torn, or if the target covers a part of a torn
    /// block. Nothing has been written then. After [`BlockError::Mapped`] a part of the target may
    /// have been written.
    ///
    /// # Panics
    /// If the lengths differ, or a span is of a larger segment.
    pub fn copy(&self, from: Span, to: Span) -> Result<(), BlockError> {
        assert_eq!(from.len_bytes(), to.len_bytes(), "lengths of a copy");
        self.reject_torn(from)?;
        self.reject_torn_edges(to)?;
        let slot = RedoSlot::lock(&self.map);
        let copy_part = |part: BlockSpan| {
            let bytes = slot.page_at(&part);
            // SAFETY: the slot is locked, and its page has room for the part at this address.
            unsafe { self.read_to(from.part(part.skip_bytes, part.len_bytes), bytes)? };
            slot.record_placed(&part);
            // SAFETY: the read has written these bytes, and the slot is still locked.
            unsafe { self.write_part(&slot, part, bytes) }
        };
        // A copy to higher addresses begins with the last part, because otherwise it could
        // overwrite bytes that it has not read yet.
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

    /// Compares the span with `bytes`, which has its length. Returns the first index at which they
    /// differ.
    ///
    /// # Errors
    /// [`BlockError`] if a block before the first difference cannot be read.
    ///
    /// # Panics
    /// If `bytes` has another length than the span, or the span is of a larger segment.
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

    /// Calls `visit` with a private copy of each block's part of the span, in ascending order. Each
    /// copy is the part at one instant.
    ///
    /// # Errors
    /// [`BlockError`] for the first block that cannot be read; `visit` has been called with the
    /// parts before it.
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

    /// Replaces a word of 8 bytes atomically. `decide` gets the value and returns the new one, or
    /// `None` to keep the old. Returns the value before the change.
    ///
    /// The block is locked while `decide` runs: it must be short, and must not use the segment. It
    /// runs again if a program that maps the block changes the word meanwhile.
    ///
    /// # Errors
    /// [`BlockError`]; the word is unchanged, and `decide` has not been called.
    #[inline]
    pub fn update8(
        &self,
        word: Word8,
        mut decide: impl FnMut(u64) -> Option<u64>,
    ) -> Result<u64, BlockError> {
        let part = part_of_word(word.span());
        let slot = RedoSlot::lock(&self.map);
        let mut guard = self.lock_block(part.block);
        if guard.is_exported() {
            let update = |word: &AtomicU64| {
                word.fetch_update(SeqCst, SeqCst, &mut decide)
                    .unwrap_or_else(|old| old)
            };
            if let Some(old) = self.in_exported_word(part, update) {
                return Ok(old);
            }
            self.take_back(part.block, &mut guard)?;
        }
        self.reject_torn_block(part.block)?;
        let target = self.map.word(part.block, part.within);
        let mut old = target.load(Relaxed);
        if let Some(new) = decide(old) {
            slot.record(&part, &new.to_le_bytes());
            self.change(part.block, &guard, &slot, false, || {
                // Only a program with a plain mapping changes a locked block that is not exported.
                if target.compare_exchange(old, new, Relaxed, Relaxed).is_err() {
                    old = target
                        .fetch_update(SeqCst, SeqCst, &mut decide)
                        .unwrap_or_else(|old| old);
                }
            });
        }
        Ok(old)
    }

    /// Replaces a word of 16 bytes atomically, like [`Segment::update8`].
    ///
    /// # Errors
    /// [`BlockError`]; the word is unchanged.
    #[inline]
    pub fn update16(
        &self,
        word: Word16,
        decide: impl FnOnce(u128) -> Option<u128>,
    ) -> Result<u128, BlockError> {
        let part = part_of_word(word.span());
        let slot = RedoSlot::lock(&self.map);
        let guard = self.lock_whole_block(part.block)?;
        let low = self.map.word(part.block, part.within);
        let high = self.map.word(part.block, part.within + 8);
        let old = u128::from(low.load(Relaxed)) | (u128::from(high.load(Relaxed)) << 64);
        if let Some(new) = decide(old) {
            slot.record(&part, &new.to_le_bytes());
            self.change(part.block, &guard, &slot, false, || {
                low.store(new as u64, Relaxed);
                high.store((new >> 64) as u64, Relaxed);
            });
        }
        Ok(old)
    }

    /// # Safety
    /// `bytes` is writable for the span's length, and no other thread uses it.
    #[inline]
    unsafe fn read_to(&self, span: Span, bytes: *mut u8) -> Result<(), BlockError> {
        for part in span.block_spans() {
            // SAFETY: the lengths of a span's parts add up to its length.
            unsafe { self.read_part(part, bytes.add(part.skip_bytes))? };
        }
        Ok(())
    }

    /// # Safety
    /// `bytes` is writable for the part's length, and no other thread uses it.
    #[inline]
    unsafe fn read_part(&self, part: BlockSpan, bytes: *mut u8) -> Result<(), BlockError> {
        for _ in 0..READ_TRIES {
            // SAFETY: the caller's promise.
            match unsafe { attempt(&self.map, part, bytes) } {
                ReadAttempt::Done => return Ok(()),
                ReadAttempt::Torn => return Err(Torn { block: part.block }.into()),
                ReadAttempt::Changing if export::is_exported(self.map.entry(part.block)) => break,
                ReadAttempt::Changing => spin_loop(),
            }
        }
        // SAFETY: the caller's promise.
        unsafe { self.read_part_locked(part, bytes) }
    }

    /// # Safety
    /// As for [`Segment::read_part`].
    #[cold]
    unsafe fn read_part_locked(&self, part: BlockSpan, bytes: *mut u8) -> Result<(), BlockError> {
        if let Some(word) = export::read_word(&self.map, part) {
            // SAFETY: the part has at most eight bytes; the rest is the caller's promise.
            unsafe { std::ptr::copy_nonoverlapping(word.as_ptr(), bytes, part.len_bytes) };
            return Ok(());
        }
        let _guard = self.lock_whole_block(part.block)?;
        // SAFETY: the part lies inside its block, which is mapped. `bytes` is the caller's promise.
        unsafe {
            copy::from_shared(
                self.map.block(part.block).add(part.within),
                bytes,
                part.len_bytes,
            )
        };
        Ok(())
    }

    /// Rejects a span that touches a torn block.
    ///
    /// # Errors
    /// As for [`Segment::reject_torn_edges`].
    #[inline]
    pub fn reject_torn(&self, span: Span) -> Result<(), Torn> {
        for part in span.block_spans() {
            self.reject_torn_block(part.block)?;
        }
        Ok(())
    }

    /// Rejects a span that covers a part of a torn block, because only a write of the whole block
    /// repairs it. A request of several writes checks all of them first, so that it is rejected
    /// without effect.
    ///
    /// # Errors
    /// [`Torn`] for the first such block. No block becomes torn while the server uses it, so the
    /// result stays valid.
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

/// Writes that share one lock of a redo slot; see [`Segment::writer`].
pub struct SegmentWriter<'a> {
    segment: &'a Segment,
    slot: RedoSlot<'a>,
    /// Prevents a move to another thread: the slot belongs to the thread that has locked it.
    not_send: PhantomData<*const ()>,
}

impl SegmentWriter<'_> {
    /// Writes `bytes`, like [`Segment::write`].
    ///
    /// # Errors
    /// [`BlockError`] as for [`Segment::write`].
    ///
    /// # Panics
    /// As [`Segment::write`].
    #[inline]
    pub fn write(&self, span: Span, bytes: &[u8]) -> Result<(), BlockError> {
        assert_eq!(span.len_bytes(), bytes.len(), "bytes of a write");
        self.segment.reject_torn_edges(span)?;
        for part in span.block_spans() {
            let bytes = &bytes[part.skip_bytes..][..part.len_bytes];
            self.slot.record(&part, bytes);
            // SAFETY: `bytes` has the part's length.
            unsafe { self.segment.write_part(&self.slot, part, bytes.as_ptr())? };
        }
        Ok(())
    }
}

/// The block span of an aligned word, which never covers two blocks.
#[inline]
fn part_of_word(span: Span) -> BlockSpan {
    let within = (span.offset() % BLOCK_BYTES as u64) as usize;
    BlockSpan {
        block: span.offset() / BLOCK_BYTES as u64,
        within,
        len_bytes: span.len_bytes(),
        skip_bytes: 0,
    }
}

/// Result of one try to read a part of a block without a lock.
pub(crate) enum ReadAttempt {
    /// The copy is valid.
    Done,
    /// The block is torn.
    Torn,
    /// A writer changed the block meanwhile: try again.
    Changing,
}

/// Tries once to copy a part of a block without a lock. A read-only mapping suffices.
///
/// # Safety
/// `bytes` is writable for the part's length, and no other thread uses it.
#[inline]
pub(crate) unsafe fn attempt(map: &Map, part: BlockSpan, bytes: *mut u8) -> ReadAttempt {
    let entry = map.entry(part.block);
    let seq = entry.seq.load(Relaxed);
    fence(Acquire);
    if seq % 2 == 1 {
        return ReadAttempt::Changing;
    }
    // SAFETY: the part lies inside its block, which is mapped. `bytes` is the caller's promise.
    unsafe {
        copy::from_shared(
            map.block(part.block).add(part.within),
            bytes,
            part.len_bytes,
        )
    };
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

/// A private page on the stack. It is not zeroed, which would cost four times as much as the read
/// of a small part.
struct BounceBuffer {
    bytes: MaybeUninit<[u8; BLOCK_BYTES]>,
}

impl BounceBuffer {
    fn new() -> BounceBuffer {
        BounceBuffer {
            bytes: MaybeUninit::uninit(),
        }
    }

    /// Reads at most a page, which may lie in two blocks.
    fn read(&mut self, segment: &Segment, span: Span) -> Result<&[u8], BlockError> {
        assert!(
            span.len_bytes() <= BLOCK_BYTES,
            "{} bytes into a page",
            span.len_bytes()
        );
        let start = self.bytes.as_mut_ptr().cast::<u8>();
        // SAFETY: the page has room for the span by the assertion, and is borrowed exclusively.
        unsafe { segment.read_to(span, start)? };
        // SAFETY: the read has initialised these bytes, and the borrow of `self` protects them from
        // changes.
        Ok(unsafe { std::slice::from_raw_parts(start, span.len_bytes()) })
    }
}
