//! Merges a full snapshot and the incremental snapshots on top of it into one view of the memory.
//!
//! `MergePlan` works out from the chunk tables alone which file provides each byte.
//! [`MemoryCursor`] follows that plan in address order, and decodes each chunk only once. It holds
//! one decoded chunk of at most 1 MiB per file, plus a few spare buffers. Addresses that no file
//! contains are zero, and are skipped.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use super::format::chunk::{Codec, Decoded};
use super::{ChunkEntry, FileError, SnapshotFile};

/// Maximum number of old chunk buffers that we keep for reuse.
const MAX_SPARE: usize = 4;

/// A contiguous range of a snapshot's memory, with its contents.
#[derive(Debug, PartialEq, Eq)]
pub struct MemoryRange {
    /// Start address of the range.
    pub address: u64,
    /// The bytes in the range.
    pub contents: RangeContents,
}

/// The contents of a range of a snapshot's memory.
#[derive(Debug, PartialEq, Eq)]
pub enum RangeContents {
    /// Bytes from a decompressed chunk.
    Data(ChunkSlice),
    /// This many zero bytes.
    Zero(u64),
}

/// A reference-counted slice of a decompressed chunk.
#[derive(Clone)]
pub struct ChunkSlice {
    chunk: Arc<Decoded>,
    range: Range<usize>,
}

impl Deref for ChunkSlice {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.chunk.memory()[self.range.clone()]
    }
}

impl fmt::Debug for ChunkSlice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

impl PartialEq for ChunkSlice {
    fn eq(&self, other: &ChunkSlice) -> bool {
        **self == **other
    }
}

impl Eq for ChunkSlice {}

impl MemoryRange {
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
    /// The most recently decoded chunk of each file, with its index in that file's chunk table.
    decoded: Vec<Option<(usize, Arc<Decoded>)>>,
    /// Buffers of earlier chunks. We can reuse one as soon as the caller has dropped its slices of
    /// it.
    spare: Vec<Arc<Decoded>>,
}

impl<'a> MemoryCursor<'a> {
    /// Creates a cursor over the merged memory of a chain's `files`, which must be ordered newest
    /// first.
    pub(super) fn of(files: &'a [SnapshotFile]) -> MemoryCursor<'a> {
        MemoryCursor {
            files,
            plan: MergePlan::of(files),
            decoded: files.iter().map(|_| None).collect(),
            spare: Vec::new(),
        }
    }

    /// Returns the next range of memory, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Bad`] if a chunk is damaged, and [`FileError::Io`] if it can't be read.
    pub fn next_range(&mut self) -> Result<Option<MemoryRange>, FileError> {
        let Some(part) = self.plan.next() else {
            return Ok(None);
        };
        let entry = &self.files[part.file].chunks()[part.chunk];
        if entry.codec == Codec::Zero {
            let contents = RangeContents::Zero(part.end - part.address);
            return Ok(Some(MemoryRange {
                address: part.address,
                contents,
            }));
        }
        let known = self.decoded[part.file].take();
        let chunk = match known {
            Some((number, chunk)) if number == part.chunk => chunk,
            known => {
                if let Some((_, previous)) = known
                    && self.spare.len() < MAX_SPARE
                {
                    self.spare.push(previous);
                }
                let mut chunk = self.free_chunk();
                let decoded = Arc::get_mut(&mut chunk).expect("the chunk is unused");
                self.files[part.file].read_chunk(part.chunk, decoded)?;
                chunk
            }
        };
        self.decoded[part.file] = Some((part.chunk, Arc::clone(&chunk)));
        Ok(Some(MemoryRange {
            address: part.address,
            contents: RangeContents::Data(ChunkSlice {
                chunk,
                range: part.within(entry),
            }),
        }))
    }

    fn free_chunk(&mut self) -> Arc<Decoded> {
        let free = self
            .spare
            .iter_mut()
            .position(|chunk| Arc::get_mut(chunk).is_some());
        free.map(|at| self.spare.swap_remove(at))
            .unwrap_or_default()
    }
}

/// Returns the address just past the last nonzero byte in the merged memory of `files`, or 0 if
/// there is none. We search backward from the end, to decode as few chunks as possible.
pub(super) fn non_zero_end(files: &[SnapshotFile]) -> Result<u64, FileError> {
    let data: Vec<ChunkPart> = MergePlan::of(files)
        .filter(|p| files[p.file].chunks()[p.chunk].codec != Codec::Zero)
        .collect();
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
