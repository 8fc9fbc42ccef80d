//! Bounds-checked addresses in a segment: byte ranges (spans), strided selections and aligned
//! words.
//!
//! Offsets and lengths from outside can't be trusted. Only methods of [`crate::Segment`] and
//! [`crate::SegmentReader`] can turn them into these types, so having such a value proves that the
//! range lies inside a segment. Operations still assert their bounds, in case the value was created
//! for a different, larger segment.

use std::ops::Range;

use mcomp_wire::{ListedBlock, StridedRange};

use crate::layout::BLOCK_BYTES;

/// A possibly empty byte range that has been checked to lie inside a segment's data.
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

    /// Returns the offset of the span's first byte within the segment's data.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the length of the span in bytes.
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Whether the span has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len_bytes == 0
    }

    /// Returns the offset just past the span's last byte.
    pub fn end(&self) -> u64 {
        self.offset + self.len_bytes as u64
    }

    /// Returns the blocks that contain the span's bytes.
    #[inline]
    pub(crate) fn blocks(self) -> Range<u64> {
        if self.is_empty() {
            return 0..0;
        }
        self.offset / BLOCK_BYTES as u64..self.end().div_ceil(BLOCK_BYTES as u64)
    }

    /// Splits the span at block boundaries, in ascending order.
    #[inline]
    pub(crate) fn block_spans(self) -> BlockSpans {
        BlockSpans {
            offset: self.offset,
            done_bytes: 0,
            left_bytes: self.len_bytes,
        }
    }

    /// Returns the subrange of `len_bytes` that starts `skip_bytes` into the span. Panics if it
    /// doesn't fit.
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

/// The part of a [`Span`] that lies within a single block. It is never empty, and
/// `within + len_bytes <= BLOCK_BYTES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockSpan {
    pub(crate) block: u64,
    /// The offset of the part's first byte within the block.
    pub(crate) within: usize,
    pub(crate) len_bytes: usize,
    /// The offset of this part within the whole span.
    pub(crate) skip_bytes: usize,
}

impl BlockSpan {
    /// Returns the part that covers all of `block`.
    #[inline]
    pub(crate) fn whole(block: u64) -> BlockSpan {
        BlockSpan {
            block,
            within: 0,
            len_bytes: BLOCK_BYTES,
            skip_bytes: 0,
        }
    }

    /// Whether this part covers its entire block.
    pub(crate) fn is_whole(&self) -> bool {
        self.len_bytes == BLOCK_BYTES
    }
}

/// An iterator that splits a span at block boundaries.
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

/// Which bytes a [`Selection`] or one of its parts selects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape<'p> {
    Strided(StridedRange<'p>),
    Listed(ListedBlock<'p>),
}

impl Shape<'_> {
    #[inline]
    fn addr(self) -> u64 {
        match self {
            Shape::Strided(range) => range.addr,
            Shape::Listed(listed) => listed.addr,
        }
    }

    #[inline]
    fn len_bytes(self) -> usize {
        match self {
            Shape::Strided(range) => range.len as usize,
            Shape::Listed(listed) => listed.selected_len(),
        }
    }
}

/// A [`StridedRange`] or a [`ListedBlock`] that has been checked to lie inside a segment's data.
/// Its address is an offset in that data.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'p>(pub(crate) Shape<'p>);

impl From<Span> for Selection<'static> {
    #[inline]
    fn from(span: Span) -> Selection<'static> {
        let range = StridedRange::contiguous(span.offset, span.len_bytes as u64);
        Selection(Shape::Strided(range))
    }
}

impl<'p> Selection<'p> {
    /// Places `range` in `span`, which must be as long as the range's own span. The range's address
    /// is ignored.
    #[inline]
    pub fn new(span: Span, range: StridedRange<'p>) -> Selection<'p> {
        assert_eq!(span.len_bytes as u64, range.span(), "span of {range:?}");
        Selection(Shape::Strided(StridedRange {
            addr: span.offset,
            ..range
        }))
    }

    /// Places `listed` in `block`, which must be a whole block. The address of `listed` is ignored.
    #[inline]
    pub fn listed(block: Span, mut listed: ListedBlock<'p>) -> Selection<'p> {
        let is_block =
            block.offset.is_multiple_of(BLOCK_BYTES as u64) && block.len_bytes == BLOCK_BYTES;
        assert!(is_block, "{block:?} is not a block");
        listed.addr = block.offset;
        Selection(Shape::Listed(listed))
    }

    /// Returns the number of selected bytes.
    #[inline]
    pub fn len_bytes(self) -> usize {
        self.0.len_bytes()
    }

    /// Returns the selection as a span if it is a range whose pattern has no gaps.
    #[inline]
    pub(crate) fn as_span(self) -> Option<Span> {
        match self.0 {
            Shape::Strided(range) if range.pattern.is_contiguous() => Some(Span {
                offset: range.addr,
                len_bytes: range.len as usize,
            }),
            _ => None,
        }
    }

    /// Splits the selection at block boundaries, in ascending order.
    #[inline]
    pub(crate) fn parts(self) -> impl Iterator<Item = SelectedPart<'p>> {
        let mut listed = None;
        let mut strided = StridedRange::contiguous(0, 0);
        match self.0 {
            Shape::Strided(range) => strided = range,
            shape @ Shape::Listed(_) => listed = Some(SelectedPart::new(shape, 0)),
        }
        let mut pieces = strided.per_block(BLOCK_BYTES as u64);
        std::iter::from_fn(move || {
            let Some(range) = pieces.next() else {
                return listed.take();
            };
            let skip_bytes = (range.skip - strided.skip) as usize;
            Some(SelectedPart::new(Shape::Strided(range), skip_bytes))
        })
    }
}

/// The part of a [`Selection`] that lies within a single block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SelectedPart<'p> {
    shape: Shape<'p>,
    len_bytes: usize,
    /// The number of bytes that the whole selection has before this part.
    skip_bytes: usize,
}

impl<'p> SelectedPart<'p> {
    #[inline]
    fn new(shape: Shape<'p>, skip_bytes: usize) -> SelectedPart<'p> {
        SelectedPart {
            shape,
            len_bytes: shape.len_bytes(),
            skip_bytes,
        }
    }

    #[inline]
    pub(crate) fn block(self) -> u64 {
        self.shape.addr() / BLOCK_BYTES as u64
    }

    /// Returns the selected bytes. The address of a strided range is an offset in the block.
    #[inline]
    pub(crate) fn shape(self) -> Shape<'p> {
        match self.shape {
            Shape::Strided(range) => Shape::Strided(StridedRange {
                addr: range.addr % BLOCK_BYTES as u64,
                ..range
            }),
            listed @ Shape::Listed(_) => listed,
        }
    }

    /// Returns the number of selected bytes.
    #[inline]
    pub(crate) fn len_bytes(self) -> usize {
        self.len_bytes
    }

    /// Returns where this part's bytes are among those of the whole selection, once they are packed
    /// back to back.
    #[inline]
    pub(crate) fn packed(self) -> Range<usize> {
        self.skip_bytes..self.skip_bytes + self.len_bytes
    }

    /// Returns the part as a span if it has no gaps.
    #[inline]
    pub(crate) fn as_span(self) -> Option<Span> {
        let len_bytes = self.len_bytes;
        match self.shape {
            Shape::Strided(range) => {
                let fits_in_run = range.len <= range.pattern.run();
                let offset = range.addr;
                (fits_in_run && range.span() == range.len).then_some(Span { offset, len_bytes })
            }
            Shape::Listed(listed) => {
                let hull = listed.hull();
                let offset = listed.addr + hull.start as u64;
                (hull.len() == len_bytes).then_some(Span { offset, len_bytes })
            }
        }
    }

    /// Returns the beginning of this part, with about `len_bytes` selected bytes.
    pub(crate) fn prefix(self, len_bytes: usize) -> SelectedPart<'p> {
        let shape = match self.shape {
            Shape::Strided(mut range) => Shape::Strided(range.split_off(len_bytes as u64)),
            Shape::Listed(listed) => Shape::Listed(listed.prefix(1.max(len_bytes / listed.run()))),
        };
        SelectedPart::new(shape, self.skip_bytes)
    }
}

/// The address of an aligned 8-byte word inside a segment, for atomic operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word8 {
    span: Span,
}

impl Word8 {
    pub(crate) fn new(offset: u64, k_bytes: u64) -> Option<Word8> {
        let span = Span::new(offset, 8, k_bytes)?;
        offset.is_multiple_of(8).then_some(Word8 { span })
    }

    /// Returns the byte range that the word occupies.
    pub fn span(&self) -> Span {
        self.span
    }
}

/// The address of an aligned 16-byte word inside a segment. The alignment ensures that it never
/// crosses a block boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word16 {
    span: Span,
}

impl Word16 {
    pub(crate) fn new(offset: u64, k_bytes: u64) -> Option<Word16> {
        let span = Span::new(offset, 16, k_bytes)?;
        offset.is_multiple_of(16).then_some(Word16 { span })
    }

    /// Returns the byte range that the word occupies.
    pub fn span(&self) -> Span {
        self.span
    }
}
