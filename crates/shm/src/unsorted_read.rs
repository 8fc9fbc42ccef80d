//! Direct reads of many single elements in the caller's order.
//!
//! All elements of a block must be read at one instant, which a client normally achieves by sorting
//! them by block. Here we instead treat the seqlocks of all blocks as one: we load every sequence
//! number, copy the elements, and check that no number has changed. That is several times faster if
//! the elements aren't much fewer than the blocks, but any concurrent write makes it fail.

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::fence;

use crate::copy;
use crate::error::ReadError;
use crate::layout::{BLOCK_BYTES, FLAG_TORN};
use crate::reader::SegmentReader;
use crate::span::Span;

/// How many elements we prefetch ahead of the one that we copy.
const PREFETCHED_ELEMENTS: usize = 32;

impl SegmentReader {
    /// Like [`SegmentReader::read_as_client`], but copies one element for each of the `starts`,
    /// among which `origin` stands for the first byte of `span`.
    ///
    /// # Errors
    /// Also fails if an element is unaligned or outside `span`, or has no memory yet.
    ///
    /// # Panics
    /// If `starts` is empty, or unless `bytes` has 1, 2, 4 or 8 bytes for each of them.
    pub fn read_unsorted_as_client(
        &self,
        span: Span,
        origin: u64,
        starts: &[u64],
        bytes: &mut [u8],
        restore_epoch: u64,
    ) -> Result<u64, ReadError> {
        let mut seqs = Vec::new();
        for block in span.blocks() {
            let seq = self.map.peek(block).seq.load(Relaxed);
            if seq % 2 == 1 || self.is_exclusive(block) {
                return Err(ReadError::Contended { block });
            }
            seqs.push(seq);
        }
        fence(Acquire);
        self.copy_elements(span, origin, starts, bytes)?;
        for (block, seq) in span.blocks().zip(seqs) {
            let entry = self.map.peek(block);
            let flags = entry.flags.load(Relaxed);
            fence(Acquire);
            if entry.seq.load(Relaxed) != seq || flags & FLAG_TORN != 0 {
                return Err(ReadError::Contended { block });
            }
        }
        self.check_state()?;
        self.check_served(restore_epoch)
    }

    fn copy_elements(
        &self,
        span: Span,
        origin: u64,
        starts: &[u64],
        bytes: &mut [u8],
    ) -> Result<(), ReadError> {
        let len = bytes.len() / starts.len();
        assert!(matches!(len, 1 | 2 | 4 | 8), "elements of {len} bytes");
        assert!(span.end() <= self.k_bytes(), "span of a larger segment");
        let data = self.map.block(0);
        let shift = span.offset().wrapping_sub(origin);
        let inside = span.offset()..(span.end() + 1).saturating_sub(len as u64);
        let mut result = Ok(());
        let offsets = starts.iter().enumerate().map_while(|(index, start)| {
            if let Some(ahead) = starts.get(index + PREFETCHED_ELEMENTS) {
                copy::prefetch(data.wrapping_add(ahead.wrapping_add(shift) as usize));
            }
            let offset = start.wrapping_add(shift);
            let block = offset / BLOCK_BYTES as u64;
            let is_aligned = offset & (len as u64 - 1) == 0;
            // The array can be freed at any time, and reading a freed page would allocate it again.
            if is_aligned && inside.contains(&offset) && self.map.is_reserved(block) {
                return Some(offset as usize);
            }
            result = Err(ReadError::Contended { block });
            None
        });
        // SAFETY: `offsets` yields only aligned elements inside the segment's data. `bytes` has
        // room for all of them, and we borrow it exclusively.
        unsafe { copy::copy_runs::<false>(data, offsets, len, true, bytes.as_mut_ptr()) };
        result
    }
}
