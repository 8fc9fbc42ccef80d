//! Verifies the chunks and the padding of a snapshot file.
//!
//! We divide them into *spans* of about 1 MiB, each of which takes a single read. A span comes with
//! the table entries of its chunks, so any thread or machine can check it without the file's table.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use mcomp_wire::control::FileSpan;
use uuid::Uuid;

use super::error::{FilePart, FormatError, ensure};
use super::format::batch::split_chunks;
use super::format::bytes::CHUNK_HEADER_BYTES;
use super::format::chunk::decode;
use super::source::SnapshotSource;
use super::{
    ChunkEntry, Codec, Dir, FileError, MAX_CHUNK_BYTES, ProgressFn, STRIPE_BYTES, SnapshotFile,
    is_zero,
};
use crate::parallel::{Effort, cores, for_each, with_reports};

/// The maximum size of a span. It has room for the largest chunk with its header and piece index.
pub(super) const MAX_SPAN_BYTES: u64 = MAX_CHUNK_BYTES as u64 + (16 << 10);
/// The maximum number of chunks in a span, so that several spans fit into a control message.
const MAX_SPAN_CHUNKS: usize = 256;
/// Maximum number of threads that verify a whole file.
const MAX_READERS: usize = 8;

/// The buffers of a thread that checks spans.
#[derive(Default)]
pub(crate) struct SpanBuffers {
    stored: Vec<u8>,
    memory: Vec<u8>,
}

/// How thoroughly we check a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// Detect any accident between the encoder and us, at half the cost of a full check.
    Checksums,
    /// Also detect forged bytes, and those that can't be decompressed.
    Full,
}

/// A snapshot file in which we check spans, without having loaded its chunk table.
pub(crate) struct SpanReader {
    source: SnapshotSource,
    cut: Uuid,
    is_signed: bool,
}

impl SpanReader {
    /// Opens the file `name`, which must belong to the snapshot `cut`. On NFS, only a new `open`
    /// shows what other machines have written.
    pub(crate) fn open(dir: &Dir, name: &str, cut: Uuid) -> Result<SpanReader, FileError> {
        let source = SnapshotSource::open_in(dir, name)?;
        let is_signed = source.header_of(cut)?.key.is_some();
        Ok(SpanReader {
            source,
            cut,
            is_signed,
        })
    }

    /// Verifies the checksums of a span's chunks, or that its padding is zero.
    pub(crate) fn check(
        &self,
        span: &FileSpan,
        buffers: &mut SpanBuffers,
    ) -> Result<(), FileError> {
        let entries = ChunkEntry::parse_all(&span.entries, self.is_signed)
            .map_err(FormatError::into_rejection)?;
        let depth = Depth::Checksums;
        check_span(
            &self.source,
            self.cut,
            &span.range,
            &entries,
            depth,
            buffers,
        )
    }
}

impl SnapshotFile {
    /// Reads and verifies every chunk and all padding, using a few threads. Progress is measured
    /// against the file's size.
    ///
    /// # Errors
    ///
    /// See [`SnapshotFile::read_chunk`]. If several chunks are damaged, we report the first one in
    /// the file.
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), FileError> {
        let total = self.file_bytes();
        let mut reported = total - (self.body.end - self.body.start);
        // Relaxed ordering suffices, because the count is only displayed.
        let done = AtomicU64::new(reported);
        let check = |range: &Range<u64>, buffers: &mut SpanBuffers| {
            let entries = self.entries_in(range);
            check_span(
                &self.source,
                self.meta().cut,
                range,
                &entries,
                Depth::Full,
                buffers,
            )?;
            done.fetch_add(range.end - range.start, Ordering::Relaxed);
            Ok(())
        };
        let effort = Effort::Threads(cores().min(MAX_READERS));
        progress(reported, total);
        with_reports(
            || for_each(&self.span_ranges(), effort, check),
            || {
                if done.load(Ordering::Relaxed) > reported {
                    reported = done.load(Ordering::Relaxed);
                    progress(reported, total);
                }
            },
        )?;
        progress(total, total);
        Ok(())
    }

    /// Returns the offsets of all spans, in ascending order. A span is either padding, or consists
    /// of chunks that begin in the same stripe.
    pub(crate) fn span_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut at = self.body.start;
        let mut chunks = 0;
        for index in &self.order {
            let entry = &self.chunks()[*index];
            ranges.extend(padding_spans(at..entry.offset));
            at = entry.offset + entry.file_bytes();
            // Padding ends with its stripe, so we never add a chunk to it.
            if let Some(last) = ranges.last_mut()
                && last.start / STRIPE_BYTES == entry.offset / STRIPE_BYTES
                && at - last.start <= MAX_SPAN_BYTES
                && chunks < MAX_SPAN_CHUNKS
            {
                last.end = at;
                chunks += 1;
            } else {
                ranges.push(entry.offset..at);
                chunks = 1;
            }
        }
        ranges.extend(padding_spans(at..self.body.end));
        ranges
    }

    /// Describes one of [`SnapshotFile::span_ranges`] for a [`SpanReader`].
    pub(crate) fn span(&self, range: &Range<u64>) -> FileSpan {
        let entries = self.entries_in(range).into_iter();
        FileSpan {
            range: range.clone(),
            entries: entries.flat_map(ChunkEntry::to_bytes).collect(),
        }
    }

    /// Returns the entries of the chunks that begin at these file offsets.
    pub(crate) fn entries_in(&self, offsets: &Range<u64>) -> Vec<ChunkEntry> {
        let chunks = self.chunks();
        let position = |offset| self.order.partition_point(|i| chunks[*i].offset < offset);
        let indices = &self.order[position(offsets.start)..position(offsets.end)];
        indices.iter().map(|i| chunks[*i]).collect()
    }
}

fn padding_spans(gap: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = gap.end;
    gap.step_by(MAX_SPAN_BYTES as usize)
        .map(move |start| start..end.min(start + MAX_SPAN_BYTES))
}

fn check_span(
    source: &SnapshotSource,
    cut: Uuid,
    range: &Range<u64>,
    entries: &[ChunkEntry],
    depth: Depth,
    SpanBuffers { stored, memory }: &mut SpanBuffers,
) -> Result<(), FileError> {
    let in_file = |fault: FormatError| fault.read_from(&source.path);
    let len = range.end.saturating_sub(range.start);
    let is_valid = (1..=MAX_SPAN_BYTES).contains(&len);
    ensure(is_valid, FilePart::File, || {
        format!("{range:?} is not a span")
    })
    .map_err(FormatError::into_rejection)?;
    stored.resize(len as usize, 0);

    let Some(first) = entries.first() else {
        source.read(FilePart::File, range.start, stored)?;
        let not_zero = || format!("the padding at the offsets {range:?} is not zero");
        return ensure(is_zero(stored), FilePart::File, not_zero).map_err(in_file);
    };
    source.read(FilePart::Chunk(first.address), range.start, stored)?;
    let chunks = split_chunks(entries, stored).map_err(in_file)?;
    for (entry, chunk) in entries.iter().zip(chunks) {
        if depth == Depth::Checksums {
            entry.check_against_accidents(cut, chunk).map_err(in_file)?;
            continue;
        }
        entry.check(cut, chunk).map_err(in_file)?;
        if entry.codec == Codec::Zstd {
            let frames = &chunk[CHUNK_HEADER_BYTES..][..entry.stored as usize];
            decode(entry.codec, frames, entry.length, memory).map_err(|error| {
                in_file(FormatError::new(
                    FilePart::Chunk(entry.address),
                    error.to_string(),
                ))
            })?;
        }
    }
    Ok(())
}
