//! Regular selections of bytes, such as a tile of a matrix or one channel of an image.
//!
//! A [`Pattern`] describes equally long *runs* of bytes at regular distances, like the shape and
//! strides of a NumPy array. We refer to a selected byte in two ways. Its *offset* is its distance
//! in memory from the pattern's first byte. Its *position* is its index once the selected bytes are
//! packed back to back, as they are on the wire. For runs of 2 bytes at a stride of 5:
//!
//! ```text
//! offset     0 1 2 3 4 5 6 7 8 9 10 11
//! position   0 1 . . . 2 3 . . . 4  5
//! ```
//!
//! A [`StridedRange`] is a section of a pattern, such as positions 1 to 4, together with the
//! address of the section's first byte. If we cut such a range at an address, both halves are
//! strided ranges again. The client cuts them between servers, and a server cuts them between
//! blocks, so nobody ever has to list the individual runs.
//!
//! A [`Source`] also has a pattern, its *layout*, which says where in a buffer the bytes for a
//! write come from. In a layout, a stride of 0 repeats bytes, as in NumPy's broadcasting.

use std::ops::Range;

use crate::BLOCK_SIZE;
use crate::limits::MAX_AXES;

/// Why counts and strides don't form a usable [`Pattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidPattern {
    /// The length of a run or the count of an axis is 0.
    #[error("a pattern has an empty run or axis: use lengths and counts of at least 1")]
    Empty,
    /// The pattern selects or spans 2^63 bytes or more.
    #[error("a pattern covers 2^63 bytes or more: use smaller counts and strides")]
    Overflow,
    /// More than [`MAX_AXES`] axes remain after contiguous ones have been merged.
    #[error("a pattern has more than {MAX_AXES} axes: list the outer ones as start addresses")]
    TooManyAxes,
    /// The runs of a pattern that selects memory overlap, or aren't in ascending order.
    #[error("the runs of a pattern overlap: sort its axes by descending stride")]
    Overlap,
    /// A range needs more bytes than its pattern selects.
    #[error("a range extends beyond the end of its pattern")]
    BeyondEnd,
}

/// Equally long runs of bytes, repeated along up to [`MAX_AXES`] axes.
///
/// ```
/// # use mcomp_wire::Pattern;
/// // `matrix[:3, :10:2]` of a float32 matrix with 100 columns.
/// let tile = Pattern::new(4, &[(3, 400), (5, 8)])?;
/// assert_eq!((tile.selected_len(), tile.span()), (60, 836));
/// # Ok::<(), mcomp_wire::InvalidPattern>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Pattern {
    run: u64,
    /// The first `axis_count` entries are the axes, innermost first. Each has a count of at least
    /// 2.
    axes: [Axis; MAX_AXES],
    axis_count: usize,
    selected_len: u64,
    span: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Axis {
    count: u64,
    stride: u64,
    /// The number of bytes that the inner axes select in one step along this axis.
    inner_len: u64,
    /// The distance from the first of those bytes to just past the last one.
    inner_span: u64,
}

/// `count` runs of `run` bytes, `stride` bytes apart: what one tight copy loop can handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Strip {
    /// The offset of the first run.
    pub offset: usize,
    /// The length of each run in bytes.
    pub run: usize,
    /// The distance between the starts of two runs in bytes.
    pub stride: usize,
    /// The number of runs.
    pub count: usize,
}

impl Pattern {
    /// One endless run. With this pattern, a [`StridedRange`] is an ordinary range of bytes.
    pub const CONTIGUOUS: Pattern = Pattern::of_run(u64::MAX);

    const fn of_run(run: u64) -> Pattern {
        let unused = Axis {
            count: 0,
            stride: 0,
            inner_len: 0,
            inner_span: 0,
        };
        Pattern {
            run,
            axes: [unused; MAX_AXES],
            axis_count: 0,
            selected_len: run,
            span: run,
        }
    }

    /// Creates a pattern with runs of `run` bytes. Each entry of `axes` is a count and a stride in
    /// bytes, outermost first. Axes that just continue an inner axis or the run are merged with it.
    pub fn new(run: u64, axes: &[(u64, u64)]) -> Result<Pattern, InvalidPattern> {
        if run == 0 {
            return Err(InvalidPattern::Empty);
        }
        let mut pattern = Pattern::of_run(run);
        for &(count, stride) in axes.iter().rev() {
            pattern.repeat(count, stride)?;
        }
        if pattern.selected_len.max(pattern.span) > i64::MAX as u64 {
            return Err(InvalidPattern::Overflow);
        }
        Ok(pattern)
    }

    /// Adds a new outermost axis.
    fn repeat(&mut self, count: u64, stride: u64) -> Result<(), InvalidPattern> {
        match count {
            0 => return Err(InvalidPattern::Empty),
            1 => return Ok(()),
            _ => {}
        }
        let selected_len = self.selected_len.checked_mul(count);
        let last_step = stride.checked_mul(count - 1);
        let span = last_step.and_then(|offset| offset.checked_add(self.span));
        let (selected_len, span) = selected_len.zip(span).ok_or(InvalidPattern::Overflow)?;
        match self.axes[..self.axis_count].last_mut() {
            None if stride == self.run => self.run = selected_len,
            Some(inner) if inner.stride.checked_mul(inner.count) == Some(stride) => {
                inner.count *= count;
            }
            _ => {
                let free = self.axes.get_mut(self.axis_count);
                *free.ok_or(InvalidPattern::TooManyAxes)? = Axis {
                    count,
                    stride,
                    inner_len: self.selected_len,
                    inner_span: self.span,
                };
                self.axis_count += 1;
            }
        }
        self.selected_len = selected_len;
        self.span = span;
        Ok(())
    }

    /// Checks that the runs lie in ascending order and don't overlap. A pattern must pass this
    /// check before it is used to select memory.
    pub fn check_ascending(&self) -> Result<(), InvalidPattern> {
        if self.inner_first().any(|axis| axis.stride < axis.inner_span) {
            return Err(InvalidPattern::Overlap);
        }
        Ok(())
    }

    /// Returns the length of each run in bytes.
    pub fn run(&self) -> u64 {
        self.run
    }

    /// Returns the count and stride of each axis, outermost first.
    pub fn axes(&self) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.inner_first()
            .rev()
            .map(|axis| (axis.count, axis.stride))
    }

    /// Whether the pattern is a single run.
    #[inline]
    pub fn is_contiguous(&self) -> bool {
        self.axis_count == 0
    }

    /// Returns the total length of all runs in bytes.
    pub fn selected_len(&self) -> u64 {
        self.selected_len
    }

    /// Returns the number of bytes from the start of the first run to the end of the last one.
    pub fn span(&self) -> u64 {
        self.span
    }

    #[inline]
    fn inner_first(&self) -> std::slice::Iter<'_, Axis> {
        self.axes[..self.axis_count].iter()
    }

    /// Returns the offset of the byte at `position`.
    #[inline]
    pub fn offset_of(&self, mut position: u64) -> u64 {
        let mut offset = 0;
        for axis in self.inner_first().rev() {
            offset += position / axis.inner_len * axis.stride;
            position %= axis.inner_len;
        }
        offset + position
    }

    /// Returns the number of selected bytes that lie below `offset`. The runs must be ascending.
    #[inline]
    pub fn position_of(&self, mut offset: u64) -> u64 {
        let mut position = 0;
        for axis in self.inner_first().rev() {
            let step = (offset / axis.stride).min(axis.count - 1);
            position += step * axis.inner_len;
            offset -= step * axis.stride;
        }
        position + offset.min(self.run)
    }

    /// Returns a range of offsets that contains the bytes at all `positions`, which must not be
    /// empty. With a stride of 0, offsets don't grow with positions, so the range can be wider than
    /// from the first position to the last.
    pub fn hull(&self, positions: Range<u64>) -> Range<u64> {
        let mut first = positions.start;
        let mut last = positions.end - 1;
        let mut offset = 0;
        for axis in self.inner_first().rev() {
            let first_step = first / axis.inner_len;
            let last_step = last / axis.inner_len;
            if first_step != last_step {
                let end = offset + last_step * axis.stride + axis.inner_span;
                return offset + first_step * axis.stride..end;
            }
            offset += first_step * axis.stride;
            first %= axis.inner_len;
            last %= axis.inner_len;
        }
        offset + first..offset + last + 1
    }

    /// Divides `positions` into strips. Their offsets are relative to the offset `origin`, which
    /// defaults to the offset of the first position.
    #[inline]
    fn strips(&self, positions: Range<u64>, origin: Option<u64>) -> impl Iterator<Item = Strip> {
        // We advance like an odometer. `steps` holds the current index along each axis,
        // `run_offset` the offset of the run at those indices, and `within` the byte in that run.
        let mut steps = [0; MAX_AXES];
        let mut run_offset = 0;
        let mut within = positions.start;
        for (axis, step) in self.inner_first().zip(&mut steps).rev() {
            *step = within / axis.inner_len;
            run_offset += *step * axis.stride;
            within %= axis.inner_len;
        }
        let origin = origin.unwrap_or(run_offset + within);
        let mut left = positions.end - positions.start;
        std::iter::from_fn(move || {
            if left == 0 {
                return None;
            }
            let run = (self.run - within).min(left);
            let mut strip = Strip {
                offset: (run_offset + within - origin) as usize,
                run: run as usize,
                stride: run as usize,
                count: 1,
            };
            if let Some(axis) = self.inner_first().next()
                && run == self.run
            {
                strip.count = (axis.count - steps[0]).min(left / run) as usize;
                strip.stride = axis.stride as usize;
            }
            left -= strip.selected_len() as u64;
            within = 0;
            let mut carry = strip.count as u64;
            for (axis, step) in self.inner_first().zip(&mut steps) {
                if *step + carry < axis.count {
                    *step += carry;
                    run_offset += carry * axis.stride;
                    break;
                }
                run_offset -= *step * axis.stride;
                *step = 0;
                carry = 1;
            }
            Some(strip)
        })
    }

    /// Returns the number of selected bytes between two large gaps, meaning gaps that could contain
    /// a whole block. Going outwards from the innermost axis, we stop at the first axis with such
    /// gaps, and return the bytes in one step along it. Returns `u64::MAX` if there is no such
    /// axis.
    #[inline]
    fn len_without_large_gaps(&self) -> u64 {
        let has_large_gaps = |axis: &&Axis| axis.stride - axis.inner_span >= BLOCK_SIZE;
        match self.inner_first().find(has_large_gaps) {
            Some(axis) => axis.inner_len,
            None => u64::MAX,
        }
    }

    /// Returns the number of positions after which the offsets start to repeat.
    fn period(&self) -> u64 {
        match self.inner_first().last() {
            Some(outermost) if outermost.stride == 0 => outermost.inner_len,
            _ => self.selected_len,
        }
    }
}

impl std::fmt::Debug for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let axes: Vec<_> = self.axes().collect();
        write!(f, "Pattern({}, {axes:?})", self.run)
    }
}

/// Calls `$function` with a strip's run length, passed as a constant if it is the size of a typical
/// array element. The compiler then copies each run with one instruction instead of calling
/// `memcpy`.
macro_rules! with_constant_run {
    ($strip:ident.$function:ident($($argument:expr),*)) => {
        match $strip.run {
            1 => $strip.$function(1, $($argument),*),
            2 => $strip.$function(2, $($argument),*),
            4 => $strip.$function(4, $($argument),*),
            8 => $strip.$function(8, $($argument),*),
            run => $strip.$function(run, $($argument),*),
        }
    };
}

impl Strip {
    /// Returns the total length of the runs in bytes.
    #[inline]
    pub fn selected_len(self) -> usize {
        self.run * self.count
    }

    /// Returns the offset just past the last run.
    #[inline]
    pub fn end(self) -> usize {
        self.offset + (self.count - 1) * self.stride + self.run
    }

    #[inline(always)]
    fn gather_runs(self, run: usize, memory: &[u8], packed: &mut [u8]) {
        for (index, target) in packed.chunks_exact_mut(run).enumerate() {
            target.copy_from_slice(&memory[self.offset + index * self.stride..][..run]);
        }
    }

    #[inline(always)]
    fn scatter_runs(self, run: usize, packed: &[u8], memory: &mut [u8]) {
        for (index, source) in packed.chunks_exact(run).enumerate() {
            memory[self.offset + index * self.stride..][..run].copy_from_slice(source);
        }
    }
}

/// Copies the runs of `strips` out of `memory`, and stores them back to back in `packed`.
fn gather(strips: impl Iterator<Item = Strip>, memory: &[u8], mut packed: &mut [u8]) {
    for strip in strips {
        let target = packed.split_off_mut(..strip.selected_len());
        let target = target.expect("room for all runs");
        if strip.stride == 0 && strip.count >= MIN_DOUBLED_RUNS {
            fill_by_doubling(&memory[strip.offset..][..strip.run], target);
        } else {
            with_constant_run!(strip.gather_runs(memory, target));
        }
    }
}

/// From this many repetitions of a run on, a few calls of `memcpy` beat a loop over the runs.
const MIN_DOUBLED_RUNS: usize = 64;

/// Fills `target` with copies of `run`, as for a scalar that is broadcast to a whole block.
fn fill_by_doubling(run: &[u8], target: &mut [u8]) {
    target[..run.len()].copy_from_slice(run);
    let mut filled = run.len();
    while filled < target.len() {
        let len = filled.min(target.len() - filled);
        target.copy_within(..len, filled);
        filled += len;
    }
}

/// `len` consecutive selected bytes of a pattern, placed in memory so that the first one is at
/// `addr`.
///
/// Invariant: the pattern's runs are ascending, and it selects at least `skip + len` bytes. The
/// addresses might come from a peer and lie outside any memory, so they wrap around instead of
/// overflowing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StridedRange<'p> {
    /// The address of the first selected byte.
    pub addr: u64,
    /// The number of selected bytes.
    pub len: u64,
    /// The position of the first selected byte in the pattern.
    pub skip: u64,
    /// The pattern that says where the following bytes are.
    pub pattern: &'p Pattern,
}

impl<'p> StridedRange<'p> {
    /// Returns the ordinary range of `len` bytes at `addr`.
    #[inline]
    pub fn contiguous(addr: u64, len: u64) -> StridedRange<'static> {
        StridedRange {
            addr,
            len,
            skip: 0,
            pattern: &Pattern::CONTIGUOUS,
        }
    }

    /// Returns the number of bytes from the first selected byte to just past the last one.
    #[inline]
    pub fn span(self) -> u64 {
        match self.len {
            0 => 0,
            len => self.distance_to(len - 1) + 1,
        }
    }

    /// Returns the distance in memory from the first selected byte to the one with this index.
    #[inline]
    fn distance_to(self, index: u64) -> u64 {
        self.pattern.offset_of(self.skip + index) - self.pattern.offset_of(self.skip)
    }

    /// Returns how many of the selected bytes lie less than `distance` bytes after the first one.
    #[inline]
    pub fn len_within(self, distance: u64) -> u64 {
        let end = self.pattern.offset_of(self.skip).saturating_add(distance);
        (self.pattern.position_of(end) - self.skip).min(self.len)
    }

    /// Removes the first `len` selected bytes from this range, and returns them.
    #[inline]
    pub fn split_off(&mut self, len: u64) -> StridedRange<'p> {
        let head = StridedRange { len, ..*self };
        if len < self.len {
            self.addr = self.addr.wrapping_add(self.distance_to(len));
        }
        self.skip += len;
        self.len -= len;
        head
    }

    /// Cuts the range wherever an address is a multiple of `block_size`, and returns the pieces
    /// that are not empty.
    #[inline]
    pub fn per_block(mut self, block_size: u64) -> impl Iterator<Item = StridedRange<'p>> {
        // This is equivalent to calling `len_within` and `split_off` for each block, except that we
        // carry `offset` (the pattern offset of the next selected byte) over from one iteration to
        // the next. Those methods would recompute it from `self.skip`, and the divisions in
        // `offset_of` are much of the work for a selection with few bytes per block.
        let mut offset = self.pattern.offset_of(self.skip);
        std::iter::from_fn(move || {
            if self.len == 0 {
                return None;
            }
            let block_end = offset.saturating_add(block_size - self.addr % block_size);
            let len = (self.pattern.position_of(block_end) - self.skip).min(self.len);
            let piece = StridedRange { len, ..self };
            self.skip += len;
            self.len -= len;
            if self.len > 0 {
                let next_offset = self.pattern.offset_of(self.skip);
                self.addr = self.addr.wrapping_add(next_offset - offset);
                offset = next_offset;
            }
            Some(piece)
        })
    }

    /// Cuts the range at each gap that could contain a whole block. As a result, every block within
    /// the span of a piece contains some selected bytes.
    #[inline]
    pub fn dense_pieces(mut self) -> impl Iterator<Item = StridedRange<'p>> {
        let dense_len = self.pattern.len_without_large_gaps();
        std::iter::from_fn(move || {
            if self.len == 0 {
                return None;
            }
            let len = (dense_len - self.skip % dense_len).min(self.len);
            Some(self.split_off(len))
        })
    }

    /// Returns the number of blocks that contain selected bytes, or some number above `max` if
    /// there are more. A block that two [dense pieces](StridedRange::dense_pieces) share counts
    /// twice.
    #[inline]
    pub fn blocks(self, max: u64) -> u64 {
        let mut blocks = 0;
        for piece in self.dense_pieces() {
            blocks += (piece.addr % BLOCK_SIZE + piece.span()).div_ceil(BLOCK_SIZE);
            if blocks > max {
                break;
            }
        }
        blocks
    }

    /// Returns the length of the longest prefix that has at most `max_len` bytes in at most
    /// `max_blocks` [blocks](StridedRange::blocks), and that ends at a block boundary or with the
    /// range. It is never empty if `max_len` is at least a block and `max_blocks` at least 2.
    pub fn prefix_len(self, max_len: u64, mut max_blocks: u64) -> u64 {
        let longest = StridedRange {
            len: self.len.min(max_len),
            ..self
        };
        let mut len = 0;
        for piece in longest.dense_pieces() {
            let blocks = piece.blocks(max_blocks);
            if blocks > max_blocks {
                let room = (max_blocks * BLOCK_SIZE).saturating_sub(piece.addr % BLOCK_SIZE);
                len += piece.len_within(room);
                break;
            }
            max_blocks -= blocks;
            len += piece.len;
        }
        if len == self.len {
            return len;
        }
        // Leave the block of the first excluded byte entirely to the next request.
        let distance = self.distance_to(len);
        let within_block = self.addr.wrapping_add(distance) % BLOCK_SIZE;
        self.len_within(distance.saturating_sub(within_block))
    }

    /// Divides the selected bytes into strips, whose offsets count from the first selected byte.
    #[inline]
    pub fn strips(self) -> impl Iterator<Item = Strip> {
        self.pattern.strips(self.skip..self.skip + self.len, None)
    }

    /// Copies the selected bytes of `memory` to `packed`. The range's address is an index into
    /// `memory`.
    pub fn gather(self, memory: &[u8], packed: &mut [u8]) {
        gather(self.strips(), &memory[self.addr as usize..], packed);
    }

    /// Copies `packed` to the selected bytes of `memory`, the reverse of [`StridedRange::gather`].
    pub fn scatter(self, mut packed: &[u8], memory: &mut [u8]) {
        let memory = &mut memory[self.addr as usize..];
        for strip in self.strips() {
            let source = packed.split_off(..strip.selected_len());
            with_constant_run!(strip.scatter_runs(source.expect("bytes for all runs"), memory));
        }
    }
}

/// The bytes that a write stores, or the operands of an accumulation, as a sequence that can repeat
/// parts of a shorter buffer. A scalar or a row that is broadcast to a large selection thus takes
/// no more memory or network bandwidth than the scalar or the row.
///
/// A plain slice converts into a source that yields each of its bytes once.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The section of the original buffer that the sequence uses: the [hull](Pattern::hull) of the
    /// positions `skip..skip + len` in `layout`.
    bytes: &'a [u8],
    layout: &'a Pattern,
    /// The position in `layout` of the sequence's first byte.
    skip: u64,
    len: u64,
}

impl<'a> From<&'a [u8]> for Source<'a> {
    #[inline]
    fn from(bytes: &'a [u8]) -> Source<'a> {
        Source {
            bytes,
            layout: &Pattern::CONTIGUOUS,
            skip: 0,
            len: bytes.len() as u64,
        }
    }
}

impl<'a> Source<'a> {
    /// Returns the sequence of bytes that `layout` selects from `bytes`. The strides can be 0.
    /// Returns `None` unless `bytes` is exactly as long as the layout's span.
    ///
    /// ```
    /// # use mcomp_wire::{Pattern, Source};
    /// let thrice = Pattern::new(2, &[(3, 0)])?;
    /// let mut expanded = Vec::new();
    /// Source::broadcast(b"ab", &thrice).unwrap().append_to(&mut expanded);
    /// assert_eq!(expanded, b"ababab");
    /// # Ok::<(), mcomp_wire::InvalidPattern>(())
    /// ```
    pub fn broadcast(bytes: &'a [u8], layout: &'a Pattern) -> Option<Source<'a>> {
        Source::from_parts(bytes, layout, 0, layout.selected_len)
    }

    /// Returns `len` bytes of a layout's sequence, starting at position `skip`. Returns `None`
    /// unless the layout has these positions, and `bytes` is exactly as long as their hull.
    pub(crate) fn from_parts(
        bytes: &'a [u8],
        layout: &'a Pattern,
        skip: u64,
        len: u64,
    ) -> Option<Source<'a>> {
        if skip.checked_add(len)? > layout.selected_len {
            return None;
        }
        let source = Source {
            bytes,
            layout,
            skip,
            len,
        };
        let hull = source.hull();
        (hull.end - hull.start == bytes.len() as u64).then_some(source)
    }

    /// Returns the layout, and the position at which the sequence starts within it.
    pub(crate) fn layout(self) -> (&'a Pattern, u64) {
        (self.layout, self.skip)
    }

    #[inline]
    fn hull(self) -> Range<u64> {
        match self.len {
            0 => 0..0,
            len => self.layout.hull(self.skip..self.skip + len),
        }
    }

    /// Returns the length of the sequence in bytes.
    #[inline]
    pub fn len(self) -> u64 {
        self.len
    }

    /// Whether the sequence has no bytes.
    pub fn is_empty(self) -> bool {
        self.len == 0
    }

    /// Returns the buffer from which the sequence is taken.
    pub fn buffer(self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the sequence as a slice, unless it has to be [expanded](Source::expand) first.
    pub fn as_slice(self) -> Option<&'a [u8]> {
        self.layout.is_contiguous().then_some(self.bytes)
    }

    /// Whether the layout repeats the same bytes every `len` bytes.
    pub fn repeats_every(self, len: u64) -> bool {
        len.is_multiple_of(self.layout.period())
    }

    /// Returns the same sequence, taken from a copy of its [buffer](Source::buffer).
    pub fn with_buffer(self, copy: &'a [u8]) -> Source<'a> {
        assert_eq!(copy.len(), self.bytes.len(), "length of the copy");
        Source {
            bytes: copy,
            ..self
        }
    }

    /// Returns `len` bytes of the sequence, starting at index `at`.
    ///
    /// # Panics
    /// If the sequence is too short.
    #[inline]
    pub fn slice(self, at: u64, len: u64) -> Source<'a> {
        assert!(at + len <= self.len, "{at} + {len} of {} bytes", self.len);
        let slice = Source {
            bytes: &[],
            skip: self.skip + at,
            len,
            ..self
        };
        if len == 0 {
            return slice;
        }
        let origin = self.hull().start;
        let hull = slice.hull();
        Source {
            bytes: &self.bytes[(hull.start - origin) as usize..(hull.end - origin) as usize],
            ..slice
        }
    }

    /// Removes the first `len` bytes from the sequence, and returns them.
    #[inline]
    pub fn split_off(&mut self, len: u64) -> Source<'a> {
        let head = self.slice(0, len);
        *self = self.slice(len, self.len - len);
        head
    }

    /// Returns the concatenation of several slices, each given by its index and length, if that is
    /// itself a slice of this sequence. This holds if each slice starts where the previous one
    /// ended, or at the same point in another repetition of a broadcast sequence.
    pub fn concat(self, slices: impl Iterator<Item = (u64, u64)>) -> Option<Source<'a>> {
        let period = self.layout.period();
        let mut start = None;
        let mut total = 0;
        for (at, len) in slices {
            let start = *start.get_or_insert(at % period);
            if (start + total) % period != at % period {
                return None;
            }
            total += len;
        }
        let start = start?;
        (start + total <= self.len).then(|| self.slice(start, total))
    }

    /// Returns the whole sequence. If the layout is contiguous, that is the buffer itself.
    /// Otherwise we expand the sequence into `scratch`, which must be long enough.
    #[inline]
    pub fn expand<'s>(self, scratch: &'s mut [u8]) -> &'s [u8]
    where
        'a: 's,
    {
        if self.layout.is_contiguous() {
            return self.bytes;
        }
        let packed = &mut scratch[..self.len as usize];
        let positions = self.skip..self.skip + self.len;
        let strips = self.layout.strips(positions, Some(self.hull().start));
        gather(strips, self.bytes, packed);
        packed
    }

    /// Appends the whole sequence to `out`.
    #[inline]
    pub fn append_to(self, out: &mut Vec<u8>) {
        if self.layout.is_contiguous() {
            out.extend_from_slice(self.bytes);
            return;
        }
        let start = out.len();
        out.resize(start + self.len as usize, 0);
        self.expand(&mut out[start..]);
    }
}

#[cfg(test)]
mod tests;
