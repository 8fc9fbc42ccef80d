//! Merges a full snapshot and the incremental snapshots on top of it into one view of the memory.
//!
//! `MergePlan` works out from the chunk tables alone which file provides each byte.
//! [`MemoryCursor`] follows that plan in address order, and decodes each chunk only once. It holds
//! one decoded chunk of at most 1 MiB per file, and as much that it has read ahead. Addresses that
//! no file contains are zero, and are skipped.

use std::ops::Range;

use rangemap::RangeSet;

use super::format::chunk::{Codec, Decoded, is_zero};
use super::verify::MAX_SPAN_BYTES;
use super::{ChunkEntry, FileError, FilePart, SnapshotFile};

/// A contiguous range of a snapshot's memory, with its contents.
#[derive(Debug, PartialEq, Eq)]
pub struct MemoryRange<'a> {
    /// Start address of the range.
    pub address: u64,
    /// The bytes in the range.
    pub contents: RangeContents<'a>,
}

/// The contents of a range of a snapshot's memory.
#[derive(Debug, PartialEq, Eq)]
pub enum RangeContents<'a> {
    /// Bytes from a decompressed chunk.
    Data(&'a [u8]),
    /// This many zero bytes.
    Zero(u64),
}

impl MemoryRange<'_> {
    /// Returns the address just past the end of the range.
    pub fn end(&self) -> u64 {
        match &self.contents {
            RangeContents::Data(bytes) => self.address + bytes.len() as u64,
            RangeContents::Zero(bytes) => self.address + bytes,
        }
    }
}

/// A cursor that yields a snapshot's memory as non-overlapping ranges in address order, merging
/// incremental snapshots with their parents.
#[derive(Debug)]
pub struct MemoryCursor<'a> {
    files: &'a [SnapshotFile],
    plan: MergePlan<'a>,
    /// One for each file.
    readers: Vec<SequentialReader>,
}

/// Reads the chunks of one file in address order. Scattered changes make many small chunks, so we
/// fetch neighbors with a single read.
#[derive(Debug, Default)]
struct SequentialReader {
    /// The index of the chunk in `decoded`.
    current: Option<usize>,
    decoded: Decoded,
    /// The indices of the chunks in `ahead`.
    buffered: Range<usize>,
    ahead: Vec<u8>,
}

impl SequentialReader {
    fn memory_of(&mut self, file: &SnapshotFile, index: usize) -> Result<&[u8], FileError> {
        if self.current.take() != Some(index) {
            self.decode(file, index)?;
        }
        self.current = Some(index);
        Ok(self.decoded.memory())
    }

    fn decode(&mut self, file: &SnapshotFile, index: usize) -> Result<(), FileError> {
        let entry = &file.chunks()[index];
        if entry.file_bytes() > MAX_SPAN_BYTES / 2 {
            return file.read_chunk(index, &mut self.decoded);
        }
        if !self.buffered.contains(&index) {
            self.read_ahead(file, index)?;
        }
        let skip = entry.offset - file.chunks()[self.buffered.start].offset;
        let chunk = &self.ahead[skip as usize..][..entry.file_bytes() as usize];
        self.decoded.buffer(chunk.len()).copy_from_slice(chunk);
        file.decode_chunk(entry, &mut self.decoded)
    }

    fn read_ahead(&mut self, file: &SnapshotFile, index: usize) -> Result<(), FileError> {
        let first = &file.chunks()[index];
        let mut len = 0;
        let mut end = index;
        while let Some(next) = file.chunks().get(end)
            && next.offset == first.offset + len
            && len + next.file_bytes() <= MAX_SPAN_BYTES
        {
            len += next.file_bytes();
            end += 1;
        }
        self.buffered = 0..0;
        self.ahead.resize(len as usize, 0);
        file.source.read(
            FilePart::Chunk(first.address),
            first.offset,
            &mut self.ahead,
        )?;
        self.buffered = index..end;
        Ok(())
    }
}

impl<'a> MemoryCursor<'a> {
    /// Creates a cursor over the merged memory of a chain's `files`, which must be ordered newest
    /// first.
    pub(super) fn of(files: &'a [SnapshotFile]) -> MemoryCursor<'a> {
        MemoryCursor {
            files,
            plan: MergePlan::of(files),
            readers: files.iter().map(|_| SequentialReader::default()).collect(),
        }
    }

    /// Makes the cursor yield only these addresses next.
    pub(crate) fn select(&mut self, addresses: Range<u64>) {
        self.plan = MergePlan::within(self.files, addresses);
    }

    /// Returns the next range of memory, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Bad`] if a chunk is damaged, and [`FileError::Io`] if it can't be read.
    pub fn next_range(&mut self) -> Result<Option<MemoryRange<'_>>, FileError> {
        let Some(part) = self.plan.next() else {
            return Ok(None);
        };
        let file = &self.files[part.file];
        let entry = &file.chunks()[part.chunk];
        let contents = if entry.codec == Codec::Zero {
            RangeContents::Zero(part.end - part.address)
        } else {
            let memory = self.readers[part.file].memory_of(file, part.chunk)?;
            RangeContents::Data(&memory[part.within(entry)])
        };
        Ok(Some(MemoryRange {
            address: part.address,
            contents,
        }))
    }
}

/// Returns the address just past the last nonzero byte in the merged memory of `files`, or 0 if
/// there is none. We search backward from the end, to decode as few chunks as possible.
pub(super) fn non_zero_end(files: &[SnapshotFile]) -> Result<u64, FileError> {
    let data: Vec<ChunkPart> = data_parts(files).collect();
    let mut decoded = None;
    let mut chunk = Decoded::default();
    for part in data.iter().rev() {
        let source = (part.file, part.chunk);
        if decoded != Some(source) {
            files[part.file].read_chunk(part.chunk, &mut chunk)?;
            decoded = Some(source);
        }
        let bytes = &chunk.memory()[part.within(&files[part.file].chunks()[part.chunk])];
        if let Some(last) = bytes.iter().rposition(|b| *b != 0) {
            return Ok(part.address + last as u64 + 1);
        }
    }
    Ok(0)
}

/// Yields the parts of the merged memory that come from chunks with a nonzero byte.
pub(super) fn data_parts(files: &[SnapshotFile]) -> impl Iterator<Item = ChunkPart> {
    MergePlan::of(files).filter(|part| files[part.file].chunks()[part.chunk].codec != Codec::Zero)
}

/// Returns ranges that cover all nonzero bytes outside of `excluded`. Each has such a byte. We only
/// decode the chunks that are partly excluded or partly overridden.
pub(super) fn data_outside(
    files: &[SnapshotFile],
    excluded: &RangeSet<u64>,
) -> Result<RangeSet<u64>, FileError> {
    let mut found = RangeSet::new();
    let mut readers = Vec::from_iter(files.iter().map(|_| SequentialReader::default()));
    for part in data_parts(files) {
        let file = &files[part.file];
        let entry = &file.chunks()[part.chunk];
        for gap in excluded.gaps(&(part.address..part.end)) {
            let within = (gap.start - entry.address) as usize..(gap.end - entry.address) as usize;
            if within.len() == entry.length as usize
                || !is_zero(&readers[part.file].memory_of(file, part.chunk)?[within])
            {
                found.insert(gap);
            }
        }
    }
    Ok(found)
}

/// An address range whose contents come from a single chunk. `file` is an index into the snapshot
/// chain, and `chunk` is an index into that file's chunk table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChunkPart {
    pub(super) address: u64,
    pub(super) end: u64,
    pub(super) file: usize,
    pub(super) chunk: usize,
}

impl ChunkPart {
    /// Converts the address range to offsets within the uncompressed memory of its chunk, `entry`.
    pub(super) fn within(&self, entry: &ChunkEntry) -> Range<usize> {
        (self.address - entry.address) as usize..(self.end - entry.address) as usize
    }
}

/// An iterator that merges the chunk tables of a snapshot chain. It yields address ranges in
/// ascending order, each from the newest file that contains it.
///
/// `at` is the end of the last range that we yielded. `cursors` has an index into each table, and
/// all chunks before that index end at or below `at`.
#[derive(Debug)]
pub(super) struct MergePlan<'a> {
    /// The chunk table of each file, newest file first.
    tables: Vec<&'a [ChunkEntry]>,
    cursors: Vec<usize>,
    at: u64,
    /// The address at which the iteration stops (exclusive).
    end: u64,
}

impl<'a> MergePlan<'a> {
    fn of(files: &'a [SnapshotFile]) -> MergePlan<'a> {
        MergePlan::within(files, 0..u64::MAX)
    }

    /// Creates a plan that covers only the addresses `start..end`.
    pub(super) fn within(
        files: &'a [SnapshotFile],
        Range { start, end }: Range<u64>,
    ) -> MergePlan<'a> {
        let tables: Vec<_> = files.iter().map(SnapshotFile::chunks).collect();
        let cursors = tables
            .iter()
            .map(|table| table.partition_point(|entry| entry.end() <= start))
            .collect();
        MergePlan {
            tables,
            cursors,
            at: start,
            end,
        }
    }

    /// Advances a file's cursor past the chunks that end at or below the current address, and
    /// returns the next chunk, if any.
    fn current(&mut self, file: usize) -> Option<&'a ChunkEntry> {
        let rest = &self.tables[file][self.cursors[file]..];
        self.cursors[file] += rest
            .iter()
            .take_while(|entry| entry.end() <= self.at)
            .count();
        self.tables[file].get(self.cursors[file])
    }
}

impl Iterator for MergePlan<'_> {
    type Item = ChunkPart;

    fn next(&mut self) -> Option<ChunkPart> {
        let heads: Vec<_> = (0..self.tables.len())
            .map(|file| self.current(file))
            .collect();
        let address = heads
            .iter()
            .flatten()
            .map(|entry| entry.address.max(self.at))
            .min()?;
        if address >= self.end {
            return None;
        }
        let file = heads
            .iter()
            .position(|head| head.is_some_and(|entry| entry.address <= address))?;
        let own_end = heads[file]?.end().min(self.end);
        // Newer files take precedence, so this range ends early if one of their chunks starts
        // inside it.
        let newer = heads[..file]
            .iter()
            .flatten()
            .map(|entry| entry.address)
            .min();
        let end = newer.map_or(own_end, |newer| newer.min(own_end));
        self.at = end;
        Some(ChunkPart {
            address,
            end,
            file,
            chunk: self.cursors[file],
        })
    }
}
