//! The list of address ranges in a vectored request (READV, WRITEV or ACCUMULATE).
//!
//! The ranges can share a [`Pattern`], which makes them strided. Many short ranges of one length
//! form a sorted list instead (see [`ListedBlock`]). A list can also end with the
//! layout of a [`Source`], if the data that follows it is broadcast. `docs/internals/protocol.md`
//! specifies the encoding.

use super::FieldReader;
use super::list::{ListedBlock, SortedList};
use crate::{BLOCK_SIZE, InvalidPattern, Malformed, Pattern, Source, StridedRange, limits};

/// The fields that each entry of a list has. We choose the shortest form that fits all entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryForm {
    AddressAndLength = 0,
    /// All ranges have the same length, which precedes the entries.
    Address = 1,
    /// The third field is the position in the pattern at which the range starts.
    AddressLengthAndSkip = 2,
    /// Each entry is a block of a sorted list.
    Block = 3,
}

impl EntryForm {
    fn words(self) -> usize {
        match self {
            EntryForm::Address | EntryForm::Block => 1,
            EntryForm::AddressAndLength => 2,
            EntryForm::AddressLengthAndSkip => 3,
        }
    }
}

/// A validated list of ranges, borrowed from the frame. [`Ranges::decode`] gives access to them.
///
/// Invariant: the list is within the limits for the request's kind, and each entry is a valid
/// [`StridedRange`]. The server still has to check that the ranges lie within its memory.
///
/// We keep the patterns encoded here, because decoded patterns would make every
/// [`Request`](super::Request) ten times as large.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Ranges<'a> {
    bytes: &'a [u8],
    total: u32,
    touched_len: u32,
}

const _: () = assert!(Ranges::MAX_HEAD_LEN + 24 * limits::MAX_RANGES <= limits::MAX_OVERHEAD);

/// A list of ranges with its patterns decoded.
#[derive(Debug)]
pub struct DecodedRanges<'a> {
    form: EntryForm,
    /// The length of every range, if the form is [`EntryForm::Address`].
    common_len: u64,
    /// The entries, unless the form is [`EntryForm::Block`].
    entries: &'a [[u8; 8]],
    /// The entries if the form is [`EntryForm::Block`].
    list: SortedList<'a>,
    pattern: Pattern,
    /// How the request's data is broadcast: the layout of the source for the whole client call,
    /// which can span several requests, and the position in that layout where this request's data
    /// starts.
    source: (Pattern, u64),
}

impl<'a> Ranges<'a> {
    /// The maximum length in bytes of an encoded list, without its entries.
    pub const MAX_HEAD_LEN: usize = 8 + 8 + 2 * (8 + 16 * limits::MAX_AXES) + 8;

    /// Parses the list of ranges at the start of `body`, and returns it with the remaining bytes.
    pub fn parse(body: &'a [u8]) -> Result<(Ranges<'a>, &'a [u8]), Malformed> {
        let mut fields = FieldReader(body);
        let decoded = DecodedRanges::parse(&mut fields)?;
        let is_broadcast = !decoded.source.0.is_contiguous();
        let max_total = if is_broadcast {
            limits::MAX_SPAN
        } else {
            limits::MAX_PAYLOAD as u64
        };
        let mut total = decoded.list.check()?;
        for range in decoded.unlisted() {
            total = total.saturating_add(range.len);
        }
        check_limit(total, max_total)?;
        let touched_len = if decoded.is_strided() {
            decoded.check_strided()? * BLOCK_SIZE
        } else if decoded.form == EntryForm::Block {
            decoded.listed().len() as u64 * BLOCK_SIZE
        } else if is_broadcast {
            total
        } else {
            0
        };
        let ranges = Ranges {
            bytes: &body[..body.len() - fields.0.len()],
            total: total as u32,
            touched_len: touched_len as u32,
        };
        Ok((ranges, fields.0))
    }

    /// Appends a list of ordinary ranges to `out`, each given by its address and length.
    pub fn emit(list: &[(u64, u64)], out: &mut Vec<u8>) {
        let contiguous = |&(addr, len): &(u64, u64)| StridedRange::contiguous(addr, len);
        Ranges::emit_strided(list.iter().map(contiguous), None, out);
    }

    /// Appends a list of ranges to `out`. They must all have the same pattern.
    ///
    /// If the request's data is to be broadcast, pass it as `source`. We then append its layout and
    /// its buffer too. Otherwise, the caller appends the data.
    pub fn emit_strided<'p>(
        ranges: impl ExactSizeIterator<Item = StridedRange<'p>> + Clone,
        source: Option<Source<'_>>,
        out: &mut Vec<u8>,
    ) {
        let first = ranges.clone().next();
        let first = first.unwrap_or(StridedRange::contiguous(0, 0));
        let pattern = first.pattern;
        let form = if !pattern.is_contiguous() && ranges.clone().any(|range| range.skip != 0) {
            EntryForm::AddressLengthAndSkip
        } else if ranges.len() > 1 && ranges.clone().all(|range| range.len == first.len) {
            EntryForm::Address
        } else {
            EntryForm::AddressAndLength
        };
        emit_head(ranges.len(), form, pattern, source, out);
        emit_pattern(pattern, out);
        if form == EntryForm::Address {
            out.extend_from_slice(&first.len.to_le_bytes());
        }
        for range in ranges {
            let entry = [range.addr, range.len, range.skip].map(u64::to_le_bytes);
            out.extend_from_slice(entry[..form.words()].as_flattened());
        }
        emit_source(source, out);
    }

    /// Appends a sorted list to `out`. The `blocks` must ascend, and have ranges of the same
    /// length. `source` has the same meaning as in [`Ranges::emit_strided`].
    ///
    /// # Panics
    /// If there are no blocks, or if they span more than [`limits::MAX_LIST_SPAN`].
    pub fn emit_sorted(blocks: &[ListedBlock<'_>], source: Option<Source<'_>>, out: &mut Vec<u8>) {
        emit_head(
            blocks.len(),
            EntryForm::Block,
            &Pattern::CONTIGUOUS,
            source,
            out,
        );
        SortedList::emit(blocks, out);
        emit_source(source, out);
    }

    /// Decodes the list, so that the caller can iterate over its ranges.
    pub fn decode(&self) -> DecodedRanges<'a> {
        DecodedRanges::parse(&mut FieldReader(self.bytes)).expect("parsed before")
    }

    /// Returns the list in its encoded form.
    pub(crate) fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the total number of bytes that the ranges select.
    pub fn total(&self) -> usize {
        self.total as usize
    }

    /// Returns how many bytes of memory the server touches for a strided, sorted or broadcast
    /// request, which can be far more than the request or its reply carries. Returns 0 for other
    /// requests.
    pub(crate) fn touched_len(&self) -> u64 {
        self.touched_len.into()
    }

    /// Checks that `data` has exactly the bytes that a write to these ranges needs.
    pub(crate) fn check_data(&self, data: &[u8]) -> Result<(), Malformed> {
        match self.decode().try_source(data, self.total.into()) {
            Some(_) => Ok(()),
            None => Err(Malformed::LengthMismatch {
                ranges: self.total(),
                data: data.len(),
            }),
        }
    }

    /// Checks that the list doesn't describe broadcast data, since a read carries no data.
    pub(crate) fn check_read(&self) -> Result<(), Malformed> {
        if self.decode().source.0.is_contiguous() {
            Ok(())
        } else {
            Err(Malformed::Reserved)
        }
    }
}

impl<'a> DecodedRanges<'a> {
    fn parse(fields: &mut FieldReader<'a>) -> Result<DecodedRanges<'a>, Malformed> {
        let count = u32::from_le_bytes(fields.bytes()?) as usize;
        let [form, axes, source_axes, reserved] = fields.bytes()?;
        let form = match (form, reserved) {
            (0, 0) => EntryForm::AddressAndLength,
            (1, 0) => EntryForm::Address,
            (2, 0) if axes > 0 => EntryForm::AddressLengthAndSkip,
            (3, 0) if axes == 0 => EntryForm::Block,
            _ => return Err(Malformed::Reserved),
        };
        let max = limits::MAX_RANGES;
        if count > max && form != EntryForm::Block {
            return Err(Malformed::TooMany { count, max });
        }
        let pattern = parse_pattern(axes, fields)?;
        let common_len = match form {
            EntryForm::Address => fields.u64()?,
            _ => 0,
        };
        let mut entries = &[][..];
        let mut list = SortedList::default();
        if form == EntryForm::Block {
            list = SortedList::parse(count, fields)?;
        } else {
            let bytes = fields.0.split_off(..8 * form.words() * count);
            entries = bytes.ok_or(Malformed::Short)?.as_chunks().0;
        }
        let layout = parse_pattern(source_axes, fields)?;
        let source_skip = if source_axes > 0 { fields.u64()? } else { 0 };
        Ok(DecodedRanges {
            form,
            common_len,
            entries,
            list,
            pattern,
            source: (layout, source_skip),
        })
    }

    /// Checks that all entries are valid strided ranges, and returns how many blocks they touch.
    fn check_strided(&self) -> Result<u64, Malformed> {
        self.pattern.check_ascending()?;
        let mut blocks = 0;
        for range in self.unlisted() {
            if range.skip.saturating_add(range.len) > self.pattern.selected_len() {
                return Err(InvalidPattern::BeyondEnd.into());
            }
            blocks += range.blocks(limits::MAX_STRIDED_BLOCKS);
            check_limit(blocks.saturating_mul(BLOCK_SIZE), limits::MAX_SPAN)?;
        }
        Ok(blocks)
    }

    /// Whether the ranges have gaps, as described by a common pattern.
    pub fn is_strided(&self) -> bool {
        !self.pattern.is_contiguous()
    }

    /// Iterates over the ranges in request order. Those of a sorted list are cut at block
    /// boundaries. It is much faster to handle such a list [block by block](Self::listed).
    pub fn iter(&self) -> impl Iterator<Item = StridedRange<'_>> + Clone {
        let listed = self.listed().flat_map(|listed| {
            listed.ranges().map(move |range| {
                StridedRange::contiguous(listed.addr + range.start as u64, range.len() as u64)
            })
        });
        self.unlisted().chain(listed)
    }

    /// Iterates over the blocks of a sorted list. Other lists have none.
    #[inline]
    pub fn listed(&self) -> impl ExactSizeIterator<Item = ListedBlock<'a>> + Clone + use<'a> {
        self.list.blocks()
    }

    /// Iterates over the ranges in request order, unless they form a sorted list.
    pub fn unlisted(&self) -> impl ExactSizeIterator<Item = StridedRange<'_>> + Clone {
        self.entries.chunks_exact(self.form.words()).map(|entry| {
            let field = |index: usize| entry.get(index).copied().map(u64::from_le_bytes);
            StridedRange {
                addr: u64::from_le_bytes(entry[0]),
                len: field(1).unwrap_or(self.common_len),
                skip: field(2).unwrap_or(0),
                pattern: &self.pattern,
            }
        })
    }

    /// Returns the bytes to write to the ranges, given the `data` of the same request.
    pub fn source<'s>(&'s self, data: &'s [u8]) -> Source<'s> {
        let listed: usize = self.listed().map(ListedBlock::selected_len).sum();
        let unlisted: u64 = self.unlisted().map(|range| range.len).sum();
        self.try_source(data, listed as u64 + unlisted)
            .expect("checked when the request was parsed")
    }

    fn try_source<'s>(&'s self, data: &'s [u8], total: u64) -> Option<Source<'s>> {
        let (layout, skip) = &self.source;
        Source::from_parts(data, layout, *skip, total)
    }
}

fn check_limit(length: u64, max: u64) -> Result<(), Malformed> {
    if length > max {
        return Err(Malformed::TooLarge { length, max });
    }
    Ok(())
}

/// Appends the first eight bytes of a list with `count` entries.
fn emit_head(
    count: usize,
    form: EntryForm,
    pattern: &Pattern,
    source: Option<Source<'_>>,
    out: &mut Vec<u8>,
) {
    let source_axes = source.map_or(0, |source| source.layout().0.axes().len());
    out.extend_from_slice(&(count as u32).to_le_bytes());
    out.extend_from_slice(&[form as u8, pattern.axes().len() as u8, source_axes as u8, 0]);
}

/// Appends the layout and the buffer of broadcast data, if there is any.
fn emit_source(source: Option<Source<'_>>, out: &mut Vec<u8>) {
    let Some(source) = source else { return };
    let (layout, skip) = source.layout();
    emit_pattern(layout, out);
    if !layout.is_contiguous() {
        out.extend_from_slice(&skip.to_le_bytes());
    }
    out.extend_from_slice(source.buffer());
}

/// Appends the run and the axes of a pattern. A contiguous pattern has no encoding.
fn emit_pattern(pattern: &Pattern, out: &mut Vec<u8>) {
    if pattern.is_contiguous() {
        return;
    }
    out.extend_from_slice(&pattern.run().to_le_bytes());
    for (count, stride) in pattern.axes() {
        out.extend_from_slice(&count.to_le_bytes());
        out.extend_from_slice(&stride.to_le_bytes());
    }
}

fn parse_pattern(axis_count: u8, fields: &mut FieldReader<'_>) -> Result<Pattern, Malformed> {
    if axis_count == 0 {
        return Ok(Pattern::CONTIGUOUS);
    }
    let run = fields.u64()?;
    let mut buffer = [(0, 0); limits::MAX_AXES];
    let axes = buffer.get_mut(..axis_count.into());
    let axes = axes.ok_or(InvalidPattern::TooManyAxes)?;
    for axis in axes.iter_mut() {
        *axis = (fields.u64()?, fields.u64()?);
    }
    let pattern = Pattern::new(run, axes)?;
    // A pattern whose axes all merge into its run would pass for "no pattern", and escape the
    // checks for strided ranges.
    if pattern.is_contiguous() {
        return Err(Malformed::Reserved);
    }
    Ok(pattern)
}

impl std::fmt::Debug for Ranges<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let decoded = self.decode();
        let entries = decoded.iter().map(|range| (range.addr, range.len));
        f.debug_list().entries(entries).finish()?;
        if decoded.is_strided() {
            write!(f, " of {:?}", decoded.pattern)?;
        }
        Ok(())
    }
}
