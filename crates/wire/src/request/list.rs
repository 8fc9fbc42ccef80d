//! Sorted lists of equally long ranges, such as the elements or rows that an index array selects.
//!
//! A list is encoded block by block, because a server changes each block under one lock and with
//! one redo record. A range then costs only its 2-byte offset in the block. One that crosses into
//! the next block is cut there, and its rest is that block's *head*. With ranges of 6 bytes:
//!
//! ```text
//! addresses   100, 4094, 4200
//! block 0     no head, offsets 100 and 4094     selects 100..106 and 4094..4096
//! block 1     head of 4 bytes, offset 104       selects 0..4 and 104..110
//! ```
//!
//! So every block describes itself, and a list can be cut between any two blocks.

use std::ops::Range;

use super::FieldReader;
use crate::{BLOCK_SIZE, Malformed, limits};

const BLOCK_LEN: usize = BLOCK_SIZE as usize;

/// The bytes that a sorted list selects in one block.
///
/// Invariant: the ranges are ascending and don't overlap, and at least one byte is selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedBlock<'a> {
    /// The address of the block.
    pub addr: u64,
    head: u16,
    run: u16,
    offsets: &'a [[u8; 2]],
}

impl<'a> ListedBlock<'a> {
    /// Selects the first `head` bytes of the block at `addr`, and `run` bytes at each of the
    /// little-endian `offsets`. Returns `None` unless that satisfies the type's invariant.
    pub fn new(addr: u64, head: u16, run: u16, offsets: &'a [[u8; 2]]) -> Option<ListedBlock<'a>> {
        let listed = ListedBlock {
            addr,
            head,
            run,
            offsets,
        };
        listed.is_valid().then_some(listed)
    }

    fn is_valid(self) -> bool {
        if self.head() > BLOCK_LEN || !(1..=BLOCK_LEN).contains(&self.run()) {
            return false;
        }
        let Some(first) = self.offsets().next() else {
            return self.head > 0;
        };
        let last = self.offsets().next_back().unwrap_or(first);
        // Without an early exit, the compiler can vectorize this loop.
        let mut is_sorted = true;
        for (offset, next) in self.offsets().zip(self.offsets().skip(1)) {
            is_sorted &= offset as u32 + self.run() as u32 <= next as u32;
        }
        is_sorted && self.head() <= first && last < BLOCK_LEN
    }

    /// Returns the number of selected bytes at the start of the block, before the first offset.
    #[inline]
    pub fn head(self) -> usize {
        self.head.into()
    }

    /// Returns the length in bytes of each range that lies entirely in this block.
    #[inline]
    pub fn run(self) -> usize {
        self.run.into()
    }

    /// Iterates over the offsets of the ranges that start in this block.
    #[inline]
    pub fn offsets(self) -> impl DoubleEndedIterator<Item = usize> + ExactSizeIterator + Clone {
        let offset = |bytes: &[u8; 2]| usize::from(u16::from_le_bytes(*bytes));
        self.offsets.iter().map(offset)
    }

    /// Iterates over all selected ranges, including the head, as offsets in the block.
    #[inline]
    pub fn ranges(self) -> impl Iterator<Item = Range<usize>> + Clone {
        let head = (self.head > 0).then_some(0..self.head());
        let range = move |offset: usize| offset..BLOCK_LEN.min(offset + self.run());
        head.into_iter().chain(self.offsets().map(range))
    }

    /// Returns the offsets from the first selected byte to just past the last one.
    #[inline]
    pub fn hull(self) -> Range<usize> {
        let start = self.ranges().next().map_or(0, |range| range.start);
        match self.offsets().next_back() {
            Some(last) => start..BLOCK_LEN.min(last + self.run()),
            None => start..self.head(),
        }
    }

    /// Returns the number of selected bytes.
    #[inline]
    pub fn selected_len(self) -> usize {
        let end = self
            .offsets()
            .next_back()
            .map_or(0, |last| last + self.run());
        self.head() + self.offsets.len() * self.run() - end.saturating_sub(BLOCK_LEN)
    }

    /// Returns the head and at most the first `count` ranges after it. `count` must not be 0.
    pub fn prefix(self, count: usize) -> ListedBlock<'a> {
        assert_ne!(count, 0, "a listed block is never empty");
        ListedBlock {
            offsets: &self.offsets[..count.min(self.offsets.len())],
            ..self
        }
    }

    /// Whether the head, the length of the ranges and all offsets are multiples of `size`, which
    /// must be a power of two.
    #[inline]
    pub fn is_aligned(self, size: usize) -> bool {
        let mut bits = self.head() | self.run();
        for offset in self.offsets() {
            bits |= offset;
        }
        bits & (size - 1) == 0
    }
}

/// The encoded blocks of a sorted list. The default list has none.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SortedList<'a> {
    first_block: u64,
    run: u16,
    /// For each block: its distance from `first_block` (4 bytes), its head (2), and the number of
    /// its offsets (2).
    entries: &'a [[u8; 8]],
    offsets: &'a [[u8; 2]],
}

impl<'a> SortedList<'a> {
    /// Splits off a list with `count` blocks. Call [`SortedList::check`] before using it.
    pub(super) fn parse(
        count: usize,
        fields: &mut FieldReader<'a>,
    ) -> Result<SortedList<'a>, Malformed> {
        let first_block = fields.u64()?;
        let ranges = u32::from_le_bytes(fields.bytes()?) as usize;
        let run = u32::from_le_bytes(fields.bytes()?);
        for (count, max) in [
            (count, limits::MAX_STRIDED_BLOCKS as usize),
            (ranges, limits::MAX_LISTED),
        ] {
            if count > max {
                return Err(Malformed::TooMany { count, max });
            }
        }
        let entries = fields.0.split_off(..8 * count).ok_or(Malformed::Short)?;
        let offsets = fields.0.split_off(..2 * ranges).ok_or(Malformed::Short)?;
        Ok(SortedList {
            first_block,
            run: u16::try_from(run).map_err(|_| Malformed::Unsorted)?,
            entries: entries.as_chunks().0,
            offsets: offsets.as_chunks().0,
        })
    }

    /// Checks that the list is sorted and has no overlaps, and returns how many bytes it selects.
    pub(super) fn check(self) -> Result<u64, Malformed> {
        let counts = self.entries.iter().map(|entry| Entry::parse(*entry).count);
        let last_possible = self.first_block.saturating_add(u32::MAX.into());
        if counts.map(usize::from).sum::<usize>() != self.offsets.len()
            || last_possible >= u64::MAX / BLOCK_SIZE
        {
            return Err(Malformed::Reserved);
        }
        let mut total = 0;
        let mut previous = None;
        for listed in self.blocks() {
            if !listed.is_valid() || previous >= Some(listed.addr) {
                return Err(Malformed::Unsorted);
            }
            previous = Some(listed.addr);
            total += listed.selected_len() as u64;
        }
        Ok(total)
    }

    #[inline]
    pub(super) fn blocks(self) -> impl ExactSizeIterator<Item = ListedBlock<'a>> + Clone {
        let mut rest = self.offsets;
        self.entries.iter().map(move |entry| {
            let entry = Entry::parse(*entry);
            let offsets = rest.split_off(..entry.count.into());
            ListedBlock {
                addr: (self.first_block + u64::from(entry.distance)) * BLOCK_SIZE,
                head: entry.head,
                run: self.run,
                offsets: offsets.expect("`check` has added up the counts"),
            }
        })
    }

    /// Appends a list of `blocks` to `out`.
    pub(super) fn emit(blocks: &[ListedBlock<'_>], out: &mut Vec<u8>) {
        let first_block = blocks[0].addr / BLOCK_SIZE;
        let ranges: usize = blocks.iter().map(|listed| listed.offsets.len()).sum();
        out.reserve(16 + 8 * blocks.len() + 2 * ranges);
        out.extend_from_slice(&first_block.to_le_bytes());
        out.extend_from_slice(&(ranges as u32).to_le_bytes());
        out.extend_from_slice(&u32::from(blocks[0].run).to_le_bytes());
        for listed in blocks {
            let distance = u32::try_from(listed.addr / BLOCK_SIZE - first_block);
            let entry = Entry {
                distance: distance.expect("the blocks are within `MAX_LIST_SPAN`"),
                head: listed.head,
                count: listed.offsets.len() as u16,
            };
            out.extend_from_slice(&entry.emit());
        }
        for listed in blocks {
            out.extend_from_slice(listed.offsets.as_flattened());
        }
    }
}

struct Entry {
    distance: u32,
    head: u16,
    count: u16,
}

impl Entry {
    #[inline]
    fn parse(bytes: [u8; 8]) -> Entry {
        let word = u64::from_le_bytes(bytes);
        Entry {
            distance: word as u32,
            head: (word >> 32) as u16,
            count: (word >> 48) as u16,
        }
    }

    #[inline]
    fn emit(self) -> [u8; 8] {
        let word =
            u64::from(self.distance) | (u64::from(self.head) << 32) | (u64::from(self.count) << 48);
        word.to_le_bytes()
    }
}
