//! Checked addresses: a span of bytes, and aligned words.
//!
//! An offset or a length from outside may be wrong. Only the constructors of [`crate::Segment`] and
//! [`crate::SegmentReader`] turn them into one of these types, which prove that the range is inside
//! the segment. Operations still assert that the range belongs to a segment of their size.

use crate::layout::BLOCK_BYTES;

/// A range of bytes in a segment.
///
/// * `offset + len_bytes <= k`, without overflow; `len_bytes` may be 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    offset: u64,
    len_bytes: usize,
}

impl Span {
    #[inline]
    pub(crate) fn new(offset: u64, len_bytes: u64, k_bytes: u64) -> Option<Span> {
        let end = offset.checked_add(len_bytes)?;
        let len_bytes = usize::try_from(len_bytes).ok()?;
        (end <= k_bytes).then_some(Span { offset, len_bytes })
    }

    /// First byte, counted from the start of the segment's data.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Number of bytes.
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Whether the span has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len_bytes == 0
    }

    /// First byte after the span.
    pub fn end(&self) -> u64 {
        self.offset + self.len_bytes as u64
    }

    /// The parts of the span, one for each block, in ascending order.
    #[inline]
    pub(crate) fn block_spans(self) -> BlockSpans {
        BlockSpans {
            offset: self.offset,
            done_bytes: 0,
            left_bytes: self.len_bytes,
        }
    }

    /// The `len_bytes` that follow the first `skip_bytes` of the span. Panics if they are not
    /// inside.
    pub(crate) fn part(self, skip_bytes: usize, len_bytes: usize) -> Span {
        assert!(
            skip_bytes
                .checked_add(len_bytes)
                .is_some_and(|end| end <= self.len_bytes),
            "part {skip_bytes}+{len_bytes} of a span of {} bytes",
            self.len_bytes
        );
        Span {
            offset: self.offset + skip_bytes as u64,
            len_bytes,
        }
    }
}

/// The part of a span that is in one block.
///
/// * `within + len_bytes <= BLOCK_BYTES` and `len_bytes > 0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockSpan {
    pub(crate) block: u64,
    /// First byte, counted from the start of the block.
    pub(crate) within: usize,
    pub(crate) len_bytes: usize,
    /// Bytes of the span before this part.
    pub(crate) skip_bytes: usize,
}

impl BlockSpan {
    /// Whether the part is the whole block.
    pub(crate) fn is_whole(&self) -> bool {
        self.len_bytes == BLOCK_BYTES
    }
}

/// Iterator over the parts of a span.
pub(crate) struct BlockSpans {
    offset: u64,
    done_bytes: usize,
    left_bytes: usize,
}

impl Iterator for BlockSpans {
    type Item = BlockSpan;

    #[inline]
    fn next(&mut self) -> Option<BlockSpan> {
        if self.left_bytes == 0 {
            return None;
        }
        let block_bytes = BLOCK_BYTES as u64;
        let within = (self.offset % block_bytes) as usize;
        let len_bytes = self.left_bytes.min(BLOCK_BYTES - within);
        let part = BlockSpan {
            block: self.offset / block_bytes,
            within,
            len_bytes,
            skip_bytes: self.done_bytes,
        };
        self.offset += len_bytes as u64;
        self.done_bytes += len_bytes;
        self.left_bytes -= len_bytes;
        Some(part)
    }
}

impl DoubleEndedIterator for BlockSpans {
    fn next_back(&mut self) -> Option<BlockSpan> {
        if self.left_bytes == 0 {
            return None;
        }
        let block_bytes = BLOCK_BYTES as u64;
        let end = self.offset + self.left_bytes as u64;
        let block = (end - 1) / block_bytes;
        let start = self.offset.max(block * block_bytes);
        let len_bytes = (end - start) as usize;
        self.left_bytes -= len_bytes;
        let within = (start % block_bytes) as usize;
        Some(BlockSpan {
            block,
            within,
            len_bytes,
            skip_bytes: self.done_bytes + self.left_bytes,
        })
    }
}

/// Eight bytes at a multiple of 8, inside the segment: a target of atomics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word8 {
    span: Span,
}

impl Word8 {
    pub(crate) fn new(offset: u64, k_bytes: u64) -> Option<Word8> {
        let span = Span::new(offset, 8, k_bytes)?;
        offset.is_multiple_of(8).then_some(Word8 { span })
    }

    /// The bytes of the word.
    pub fn span(&self) -> Span {
        self.span
    }
}

/// Sixteen bytes at a multiple of 16, which are never in two blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word16 {
    span: Span,
}

impl Word16 {
    pub(crate) fn new(offset: u64, k_bytes: u64) -> Option<Word16> {
        let span = Span::new(offset, 16, k_bytes)?;
        offset.is_multiple_of(16).then_some(Word16 { span })
    }

    /// The bytes of the word.
    pub fn span(&self) -> Span {
        self.span
    }
}
