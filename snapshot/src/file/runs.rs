//! The memory of a chain, merged from its files.
//!
//! `MergePlan` uses only the chunk tables to decide which file provides each byte. [`Runs`] decodes
//! each chunk once, in address order. So it holds one decoded chunk of at most 1 MiB for each file,
//! and those that the caller still uses. Memory that no file contains is zero, and is skipped.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use super::format::chunk::{Codec, Decoded};
use super::{ChunkEntry, FileError, SnapshotFile};

/// Maximum number of unused chunks that are kept for reuse.
const MAX_SPARE: usize = 4;

/// A contiguous range of memory.
#[derive(Debug, PartialEq, Eq)]
pub struct MemoryRun {
    /// Its first address.
    pub address: u64,
    /// Its contents.
    pub contents: RunContents,
}

/// Contents of a range of memory.
#[derive(Debug, PartialEq, Eq)]
pub enum RunContents {
    /// These bytes.
    Data(ChunkSlice),
    /// This number of zero bytes.
    Zero(u64),
}

/// A part of a decoded chunk.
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

impl MemoryRun {
    /// Address after its last byte.
    pub fn end(&self) -> u64 {
        match &self.contents {
            RunContents::Data(bytes) => self.address + bytes.len() as u64,
            RunContents::Zero(bytes) => self.address + bytes,
        }
    }
}

/// The recorded memory of a chain, in ascending order and without overlap.
#[derive(Debug)]
pub struct Runs<'a> {
    files: &'a [SnapshotFile],
    plan: MergePlan<'a>,
    /// The last decoded chunk of each file.
    decoded: Vec<Option<(usize, Arc<Decoded>)>>,
    /// Earlier chunks, which the caller may still use.
    spare: Vec<Arc<Decoded>>,
}

impl<'a> Runs<'a> {
    /// The memory of `files`, the newest first.
    pub(super) fn of(files: &'a [SnapshotFile]) -> Runs<'a> {
        Runs {
            files,
            plan: MergePlan::of(files),
            decoded: files.iter().map(|_| None).collect(),
            spare: Vec::new(),
        }
    }

    /// The next range, or none at the end.
    ///
    /// # Errors
    ///
    /// [`FileError::Bad`] when a chunk is damaged, [`FileError::Io`] when it cannot be read.
    pub fn next_run(&mut self) -> Result<Option<MemoryRun>, FileError> {
        let Some(part) = self.plan.next() else {
            return Ok(None);
        };
        let entry = &self.files[part.file].chunks()[part.chunk];
        if entry.codec == Codec::Zero {
            let contents = RunContents::Zero(part.end - part.address);
            return Ok(Some(MemoryRun {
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
        Ok(Some(MemoryRun {
            address: part.address,
            contents: RunContents::Data(ChunkSlice {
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

/// Address after the last byte that is not zero, or 0. Decodes from the end of the memory, and only
/// as far as needed.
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

/// A range of memory that comes from one chunk of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChunkPart {
    pub(super) address: u64,
    pub(super) end: u64,
    pub(super) file: usize,
    pub(super) chunk: usize,
}

impl ChunkPart {
    /// Its range within the memory of its chunk.
    pub(super) fn within(&self, entry: &ChunkEntry) -> Range<usize> {
        (self.address - entry.address) as usize..(self.end - entry.address) as usize
    }
}

/// Merges the chunk tables of a chain.
///
/// - `at` is the end of the last part. Chunks before the cursor of a file end at `at` or earlier.
#[derive(Debug)]
pub(super) struct MergePlan<'a> {
    /// The newest file first.
    tables: Vec<&'a [ChunkEntry]>,
    cursors: Vec<usize>,
    at: u64,
    /// No part exceeds this address.
    end: u64,
}

impl<'a> MergePlan<'a> {
    fn of(files: &'a [SnapshotFile]) -> MergePlan<'a> {
        MergePlan::within(files, 0..u64::MAX)
    }

    /// The parts of a range of the memory.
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

    /// The chunk at the cursor of a file, after skipping chunks that are done.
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
        // A newer file takes over where its next chunk begins.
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
