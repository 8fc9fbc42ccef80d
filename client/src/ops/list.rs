//! Prepares a call that accesses a list of equal *rows*: the bytes that one pattern selects at each
//! of many start offsets. A row can be a single array element.
//!
//! We cut the list into *pieces* by position, which bounds the memory that a call needs. We sort
//! each piece by offset, so that a server visits each block once, and we merge the rows that have
//! the same start. A read fetches such a row once, a write keeps the last one, and an accumulation
//! combines their operands in the caller's order. For example, adding `[1, 2, 3]` at `[64, 0, 64]`
//! sends 2 for offset 0, and 4 for offset 64.
//!
//! None of this depends on the servers, so a call always gives the same result, down to the
//! rounding of floats. [Progress records](super::resumable) in snapshots count elements in this
//! order, so the size of a piece is part of the format of arrays.

use std::ops::Range;

use mcomp_wire::{Accumulation, ElementType, Kind, Pattern, Source, StridedRange};

use crate::{Cluster, Error};

/// The number of bits in a row's position within its piece. Larger pieces have more rows in each
/// block, but no longer fit in the processor's cache while we sort them.
///
/// This and [`MAX_PIECE_BYTES`] decide the order in which the progress records of idempotency keys
/// count elements. Snapshots contain those records, so both values are part of a stored format.
const POSITION_BITS: u32 = 18;
/// The maximum size of a piece's rows in bytes, unless a single row is larger.
const MAX_PIECE_BYTES: u64 = 64 << 20;
/// The longest row that we send in a [sorted list](mcomp_wire::ListedBlock), in bytes. Longer rows
/// travel as ordinary ranges, whose overhead no longer matters, and which need one copy less.
const MAX_LISTED_ROW: u64 = 1024;
/// Fewer keys than this are sorted faster by comparison than by a radix sort.
const MIN_RADIX_KEYS: usize = 512;
/// The maximum number of bits that one pass of the radix sort handles.
const MAX_DIGIT_BITS: u32 = 11;

/// What a call does with its rows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action<'a> {
    Read,
    Write(Source<'a>),
    Accumulate(Accumulation, Source<'a>),
}

impl<'a> Action<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Action::Read => Kind::ReadV,
            Action::Write(_) => Kind::WriteV,
            Action::Accumulate(..) => Kind::Accumulate,
        }
    }

    pub(crate) fn source(self) -> Option<Source<'a>> {
        match self {
            Action::Read => None,
            Action::Write(source) | Action::Accumulate(_, source) => Some(source),
        }
    }
}

/// The arguments of a call. The rows lie back to back in the caller's buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct List<'a> {
    pub(crate) action: Action<'a>,
    pub(crate) starts: &'a [u64],
    pub(crate) pattern: &'a Pattern,
    /// The number of bytes that each row selects.
    pub(crate) row_len: u64,
    /// Whether to merge repeated rows even where that doesn't pay; see [`List::resumable`].
    must_merge: bool,
}

/// A section of a [`List`], ready to be divided among the servers.
#[derive(Debug, Default)]
pub(crate) struct Piece {
    /// The starts. They are distinct and ascend, except that a write whose order might matter and
    /// a broadcast to long rows keep the caller's order.
    pub(crate) starts: Vec<u64>,
    /// Whether the rows are short, ascending and disjoint, so that they form a sorted list.
    pub(crate) is_listed: bool,
    /// For each start, the index of its row in the buffer, counted from `base`. This is empty if
    /// the rows already have the order of `starts`.
    rows: Vec<u32>,
    /// The offset of the piece's first row in the buffer.
    base: usize,
    pub(crate) row_len: usize,
    /// Merged or expanded data, which then replaces the caller's buffer.
    pub(crate) data: Option<Vec<u8>>,
    pub(crate) repeats: Repeats,
}

/// The rows that a read doesn't fetch, because they repeat other rows.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    base: usize,
    row_len: usize,
    /// The index of a fetched row, and that of a row which repeats it.
    pairs: Vec<(u32, u32)>,
}

/// Evaluates `$body` with `$len` as a constant if it is the size of a typical array element. The
/// compiler then copies a row with one instruction instead of calling `memcpy`.
macro_rules! with_constant {
    ($len:ident, $body:expr) => {
        match $len {
            $len @ 1 => $body,
            $len @ 2 => $body,
            $len @ 4 => $body,
            $len @ 8 => $body,
            $len => $body,
        }
    };
}

impl<'a> List<'a> {
    /// Describes a call on all bytes that `pattern` selects at each start.
    pub(crate) fn new(action: Action<'a>, starts: &'a [u64], pattern: &'a Pattern) -> List<'a> {
        List {
            action,
            starts,
            pattern,
            row_len: pattern.selected_len(),
            must_merge: false,
        }
    }

    /// Describes a call on `len` contiguous bytes at each start. `len` can be 0.
    pub(crate) fn of_ranges(action: Action<'a>, starts: &'a [u64], len: u64) -> List<'a> {
        List {
            action,
            starts,
            pattern: &Pattern::CONTIGUOUS,
            row_len: len,
            must_merge: false,
        }
    }

    /// Makes the order of an accumulation's elements independent of whether its operands are
    /// broadcast, so that any attempt can [resume](super::resumable) any other.
    pub(crate) fn resumable(self) -> List<'a> {
        List {
            must_merge: true,
            ..self
        }
    }

    /// Checks all arguments, so that an invalid call fails before its first piece changes anything.
    /// `total` is the length of the caller's buffer.
    pub(crate) fn check(&self, cluster: &Cluster, total: u64) -> Result<(), Error> {
        self.pattern.check_ascending()?;
        let count = self.starts.len() as u64;
        let len = self.row_len;
        if count.checked_mul(len) != Some(total) {
            return Err(Error::Usage(format!(
                "the buffer has {total} bytes, but must hold {count} ranges of {len} bytes"
            )));
        }
        cluster.reconnect_epoch()?;
        if count == 0 {
            return Ok(());
        }
        let mut last = 0;
        let mut all_bits = 0;
        for &start in self.starts {
            last = last.max(start);
            all_bits |= start;
        }
        if let Action::Accumulate(accumulation, _) = self.action {
            let mask = accumulation.element.size() - 1;
            let mut suspect = last;
            if all_bits & mask != 0 {
                let unaligned = self.starts.iter().find(|start| **start & mask != 0);
                suspect = unaligned.copied().unwrap_or(last);
            }
            check_elements(accumulation, self.row_at(suspect))?;
        }
        cluster.locate(last, self.row_at(last).span()).map(drop)
    }

    fn row_at(&self, addr: u64) -> StridedRange<'a> {
        StridedRange {
            addr,
            len: self.row_len,
            skip: 0,
            pattern: self.pattern,
        }
    }

    fn rows_per_piece(&self) -> usize {
        (MAX_PIECE_BYTES / self.row_len.max(1)).clamp(1, 1 << POSITION_BITS) as usize
    }

    pub(crate) fn piece_count(&self) -> usize {
        match self.row_len {
            0 => 0,
            _ => self.starts.len().div_ceil(self.rows_per_piece()),
        }
    }

    /// Sorts and merges one piece of a list that has passed [`List::check`].
    pub(crate) fn piece(&self, index: usize) -> Piece {
        let first = index * self.rows_per_piece();
        let rest = &self.starts[first..];
        let starts = &rest[..rest.len().min(self.rows_per_piece())];
        let mut piece = Piece {
            base: first * self.row_len as usize,
            row_len: self.row_len as usize,
            ..Piece::default()
        };
        if starts.is_sorted_by(|a, b| a < b) {
            piece.starts = starts.to_vec();
            piece.is_listed = self.can_list(starts);
            return piece;
        }
        let sorted = Sorted::new(starts);
        piece.is_listed = self.can_list(&sorted.starts);
        let Some(source) = self.action.source() else {
            piece.keep_first_rows(sorted);
            return piece;
        };
        let source = source.slice(piece.base as u64, starts.len() as u64 * self.row_len);
        match self.action {
            Action::Accumulate(accumulation, _) if sorted.has_repeats() => {
                // Merging expands broadcast operands, which can be far more than the repeats save.
                let merged_len = sorted.starts.len() as u64 * self.row_len;
                let is_cheap = source.as_slice().is_some()
                    || merged_len <= starts.len() as u64 * MAX_LISTED_ROW;
                let is_short = matches!(accumulation.element, ElementType::F16 | ElementType::Bf16);
                if is_cheap || is_short || self.must_merge {
                    piece.merge_rows(sorted, accumulation, source);
                } else {
                    piece.starts = starts.to_vec();
                }
            }
            Action::Write(_) if !piece.is_listed => piece.keep_last_rows_in_order(sorted),
            _ => piece.keep_last_rows(sorted, source),
        }
        piece
    }

    /// Whether the rows at these ascending starts can be sent as a sorted list.
    fn can_list(&self, starts: &[u64]) -> bool {
        self.pattern.is_contiguous()
            && self.row_len <= MAX_LISTED_ROW
            && starts.len() > 1
            && starts.is_sorted_by(|a, b| b.wrapping_sub(*a) >= self.row_len)
    }
}

impl Piece {
    fn keep_first_rows(&mut self, sorted: Sorted) {
        if !sorted.has_repeats() {
            self.rows = sorted.order;
            self.starts = sorted.starts;
            return;
        }
        let mut pairs = Vec::with_capacity(sorted.order.len() - sorted.starts.len());
        self.rows.reserve_exact(sorted.starts.len());
        for group in sorted.groups() {
            self.rows.push(group[0]);
            pairs.extend(group[1..].iter().map(|row| (group[0], *row)));
        }
        self.repeats = Repeats {
            base: self.base,
            row_len: self.row_len,
            pairs,
        };
        self.starts = sorted.starts;
    }

    /// `source` is the piece's section of the caller's data.
    fn keep_last_rows(&mut self, sorted: Sorted, source: Source<'_>) {
        // If all rows are equal, their order doesn't matter, and the servers can broadcast one.
        if !source.repeats_every(self.row_len as u64) {
            self.rows = sorted.last_rows().collect();
            if self.is_listed && source.as_slice().is_none() {
                self.replace_data(expanded(source));
            }
        }
        self.starts = sorted.starts;
    }

    /// Keeps the caller's order, for a write whose rows might overlap without being equal.
    fn keep_last_rows_in_order(&mut self, sorted: Sorted) {
        let mut pairs: Vec<_> = sorted.last_rows().zip(&sorted.starts).collect();
        pairs.sort_unstable();
        for (row, start) in pairs {
            self.rows.push(row);
            self.starts.push(*start);
        }
    }

    fn merge_rows(
        &mut self,
        mut sorted: Sorted,
        accumulation: Accumulation,
        mut source: Source<'_>,
    ) {
        if source.repeats_every(self.row_len as u64) {
            source = source.slice(0, self.row_len as u64);
            sorted.order.fill(0);
        }
        let merge =
            |rows: &[u8]| accumulation.merge(rows, self.row_len, &sorted.order, &sorted.ends);
        let merged = match source.as_slice() {
            Some(rows) => merge(rows),
            None => merge(&expanded(source)),
        };
        self.replace_data(merged);
        self.starts = sorted.starts;
    }

    fn replace_data(&mut self, data: Vec<u8>) {
        self.data = Some(data);
        self.base = 0;
    }

    /// Returns the offset in the buffer of the row that belongs to `starts[index]`.
    pub(crate) fn offset_of_row(&self, index: usize) -> usize {
        let row = self.rows.get(index).map_or(index, |row| *row as usize);
        self.base + row * self.row_len
    }

    /// If the buffer has the rows in the order of `starts`, returns the offset of the first one.
    pub(crate) fn offset_if_in_order(&self) -> Option<usize> {
        self.rows.is_empty().then_some(self.base)
    }

    /// Finds some bytes of the rows in the buffer. `packed` says where those bytes would be if the
    /// rows lay back to back in the order of `starts`. We call `action` for each contiguous
    /// section, with its offset from `packed.start`, its offset in the buffer, and its length.
    #[inline]
    pub(crate) fn locate(&self, packed: Range<usize>, mut action: impl FnMut(usize, usize, usize)) {
        if let Some(base) = self.offset_if_in_order() {
            return action(0, base + packed.start, packed.len());
        }
        let len = self.row_len;
        let mut done = 0;
        let within = packed.start % len;
        if within > 0 {
            done = packed.len().min(len - within);
            action(0, self.offset_of_row(packed.start / len) + within, done);
        }
        let first = packed.start.div_ceil(len);
        let whole = &self.rows[first..][..(packed.len() - done) / len];
        with_constant!(len, {
            for row in whole {
                action(done, self.base + *row as usize * len, len);
                done += len;
            }
        });
        if done < packed.len() {
            let last = self.offset_of_row(first + whole.len());
            action(done, last, packed.len() - done);
        }
    }
}

impl Repeats {
    /// Copies the fetched rows of the caller's buffer to the rows that repeat them.
    pub(crate) fn fill_in(&self, buffer: &mut [u8]) {
        let rows = &mut buffer[self.base..];
        let len = self.row_len;
        with_constant!(len, {
            for &(fetched, repeated) in &self.pairs {
                let from = fetched as usize * len;
                rows.copy_within(from..from + len, repeated as usize * len);
            }
        });
    }
}

fn expanded(source: Source<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    source.append_to(&mut bytes);
    bytes
}

/// The rows of a piece, grouped by start.
#[derive(Debug, PartialEq, Eq)]
struct Sorted {
    /// The distinct starts in ascending order.
    starts: Vec<u64>,
    /// The positions of the rows, group after group. They ascend within each group.
    order: Vec<u32>,
    /// For each start, the index in `order` at which its group ends.
    ends: Vec<u32>,
}

impl Sorted {
    fn new(starts: &[u64]) -> Sorted {
        // All starts agree in the bits outside `differences`, so we only need to sort the others.
        let differences = starts
            .iter()
            .fold(0, |bits, start| bits | (start ^ starts[0]));
        let shift = differences.trailing_zeros() % u64::BITS;
        let bits = u64::BITS - (differences >> shift).leading_zeros();
        if starts.len() < MIN_RADIX_KEYS || bits + POSITION_BITS > u64::BITS {
            let mut pairs: Vec<(u64, u32)> = starts.iter().copied().zip(0..).collect();
            pairs.sort_unstable();
            let indices = (0..pairs.len() as u64).collect();
            return Sorted::group(indices, |index| pairs[index as usize]);
        }
        let mask = (1 << bits) - 1;
        let key = |(position, start): (usize, &u64)| {
            (((start >> shift) & mask) << POSITION_BITS) | position as u64
        };
        let keys = radix_sort(starts.iter().enumerate().map(key).collect(), bits);
        let common = starts[0] & !(mask << shift);
        Sorted::group(keys, |key| {
            let position = key & ((1 << POSITION_BITS) - 1);
            (common | ((key >> POSITION_BITS) << shift), position as u32)
        })
    }

    /// Groups sorted keys, which `decode` turns into a start and a position. The distinct starts
    /// replace the keys, because faulting in fresh memory would take as long as this loop.
    #[inline]
    fn group(mut keys: Vec<u64>, decode: impl Fn(u64) -> (u64, u32)) -> Sorted {
        let mut order = vec![0; keys.len()];
        let mut ends = vec![0; keys.len()];
        let mut count = 0;
        let mut previous = None;
        // Repeats are unpredictable, so instead of branching on them we overwrite the last group.
        for (index, place) in order.iter_mut().enumerate() {
            let (start, position) = decode(keys[index]);
            count += usize::from(previous != Some(start));
            previous = Some(start);
            *place = position;
            keys[count - 1] = start;
            ends[count - 1] = index as u32 + 1;
        }
        keys.truncate(count);
        ends.truncate(count);
        Sorted {
            starts: keys,
            order,
            ends,
        }
    }

    fn has_repeats(&self) -> bool {
        self.starts.len() < self.order.len()
    }

    /// Iterates over the positions of each start's rows.
    fn groups(&self) -> impl Iterator<Item = &[u32]> {
        let mut start = 0;
        self.ends.iter().map(move |&end| {
            let group = &self.order[start..end as usize];
            start = end as usize;
            group
        })
    }

    /// Iterates over the position of each start's last row.
    fn last_rows(&self) -> impl Iterator<Item = u32> {
        self.ends.iter().map(|&end| self.order[end as usize - 1])
    }
}

/// Sorts keys by the `bits` bits above their position, with a least-significant-digit radix sort
/// (Knuth, TAOCP 5.2.5). It is stable, and several times faster than sorting by comparison.
fn radix_sort(mut keys: Vec<u64>, bits: u32) -> Vec<u64> {
    let passes = bits.div_ceil(MAX_DIGIT_BITS);
    let digit_bits = bits.div_ceil(passes.max(1));
    // The second operand only tells the compiler that a digit is a valid index.
    let mask = ((1 << digit_bits) - 1) & ((1 << MAX_DIGIT_BITS) - 1);
    let mut counts = [0u32; 1 << MAX_DIGIT_BITS];
    for key in &keys {
        counts[(key >> POSITION_BITS) as usize & mask] += 1;
    }
    let mut sorted = vec![0; keys.len()];
    for pass in 0..passes {
        let mut places = [0u32; 1 << MAX_DIGIT_BITS];
        let mut next = 0;
        for (place, count) in places.iter_mut().zip(&mut counts[..=mask]) {
            *place = next;
            next += std::mem::take(count);
        }
        // Each pass also counts the digits for the next one, which saves reading the keys again.
        for key in &keys {
            let digits = (key >> (POSITION_BITS + pass * digit_bits)) as usize;
            counts[(digits >> digit_bits) & mask] += 1;
            let place = &mut places[digits & mask];
            sorted[*place as usize] = *key;
            *place += 1;
        }
        std::mem::swap(&mut keys, &mut sorted);
    }
    keys
}

/// Checks that a range consists of whole, aligned elements.
fn check_elements(accumulation: Accumulation, range: StridedRange<'_>) -> Result<(), Error> {
    if accumulation.is_aligned(range) {
        return Ok(());
    }
    let element = accumulation.element;
    let size = element.size();
    if !range.addr.is_multiple_of(size) {
        return Err(Error::Unaligned {
            addr: range.addr,
            align: size,
        });
    }
    Err(Error::Usage(if range.pattern.is_contiguous() {
        let len = range.len;
        format!(
            "{len} bytes are not a whole number of {element} elements: use a multiple of {size}"
        )
    } else {
        let pattern = range.pattern;
        format!("{pattern:?} cuts {element} elements: use multiples of {size} for runs and strides")
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_radix_sort_agrees_with_a_stable_sort() {
        let mut random = fastrand::Rng::with_seed(1);
        for bits in [0, 1, 10, 11, 12, 23, 45, 46, 47, 60] {
            for (origin, shift) in [(0, 0), (5, 3), (u64::MAX << 62, 2)] {
                let start = |_| origin | (random.u64(..1 << bits) << shift);
                let starts: Vec<u64> = (0..4 * MIN_RADIX_KEYS).map(start).collect();
                let mut pairs: Vec<(u64, u32)> = starts.iter().copied().zip(0..).collect();
                pairs.sort_by_key(|(start, _)| *start);
                let indices = (0..pairs.len() as u64).collect();
                let expected = Sorted::group(indices, |index| pairs[index as usize]);
                assert_eq!(Sorted::new(&starts), expected, "{bits} bits above {shift}");
            }
        }
    }
}
