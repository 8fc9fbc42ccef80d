//! Turns memory into chunks, exactly as they will be stored in a file.
//!
//! All compression and hashing happens here. None of it depends on a chunk's position in the file,
//! so every machine encodes its own memory, and whoever writes the result only copies bytes.

use std::io::{self, Cursor};
use std::ops::Range;

use uuid::Uuid;
use zerocopy::IntoBytes;
use zstd::bulk::Compressor;

use super::bytes::{CHUNK_HEADER_BYTES, entry_bytes};
use super::chunk::{Codec, FRAME_BYTES, check_range, checksum, digest, is_zero};
use super::footer::ChunkEntry;
use super::pieces::Pieces;
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, FileError};

/// Consecutive chunks of a snapshot file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChunkBatch {
    /// The chunks' table entries. Their offsets are assigned when the batch gets its position.
    pub entries: Vec<ChunkEntry>,
    /// The chunks, each with its header and its piece index.
    pub bytes: Vec<u8>,
}

impl ChunkBatch {
    /// Encodes the start of a SNAPSHOT_CHUNKS frame: the number of chunks and their entries.
    pub fn emit_entries(&self) -> Vec<u8> {
        let mut out = (self.entries.len() as u32).to_le_bytes().to_vec();
        for entry in &self.entries {
            out.extend(entry.to_bytes());
        }
        out
    }

    /// Decodes a SNAPSHOT_CHUNKS frame. It has no `bytes` if its sender writes them to the file.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if an entry is invalid, or doesn't match its chunk's header.
    pub fn parse(body: &[u8], is_signed: bool) -> Result<ChunkBatch, FileError> {
        let short = || FormatError::new(FilePart::Table, "it is truncated").into_rejection();
        let (count, rest) = body.split_first_chunk().ok_or_else(short)?;
        let table_bytes = u32::from_le_bytes(*count) as usize * entry_bytes(is_signed);
        let (table, bytes) = rest.split_at_checked(table_bytes).ok_or_else(short)?;
        let entries =
            ChunkEntry::parse_all(table, is_signed).map_err(FormatError::into_rejection)?;
        if !bytes.is_empty() {
            split_chunks(&entries, bytes).map_err(FormatError::into_rejection)?;
        }
        Ok(ChunkBatch {
            entries,
            bytes: bytes.to_vec(),
        })
    }

    /// Returns the number of bytes that the chunks occupy in the file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.entries.iter().map(ChunkEntry::file_bytes).sum()
    }
}

/// Divides `bytes` into the chunks that `entries` describe, and checks their headers.
pub(crate) fn split_chunks<'a>(
    entries: &[ChunkEntry],
    mut bytes: &'a [u8],
) -> Result<Vec<&'a [u8]>, FormatError> {
    let mut chunks = Vec::with_capacity(entries.len());
    for entry in entries {
        let chunk = bytes.split_off(..entry.file_bytes() as usize);
        let chunk = chunk.unwrap_or_default();
        entry.check_header(chunk)?;
        chunks.push(chunk);
    }
    ensure(bytes.is_empty(), FilePart::Table, || {
        format!("{} bytes belong to no chunk", bytes.len())
    })?;
    Ok(chunks)
}

/// Encodes the chunks of one snapshot.
#[derive(Debug, Clone, Copy)]
pub struct ChunkEncoder {
    /// The snapshot's ID.
    pub cut: Uuid,
    /// The zstd level, or 0 for no compression.
    pub level: i32,
    /// Whether the file will be signed, so that its chunks need hashes.
    pub is_signed: bool,
}

impl ChunkEncoder {
    /// Adds the `memory` at `address` to `batch`, as one chunk.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if the address or length is invalid for a chunk, or if zstd
    /// fails. The batch is unusable afterwards.
    pub fn encode(
        self,
        address: u64,
        memory: &[u8],
        batch: &mut ChunkBatch,
    ) -> Result<(), FileError> {
        let length = u32::try_from(memory.len()).unwrap_or(u32::MAX);
        check_range(address, length).map_err(FormatError::into_rejection)?;
        let start = batch.bytes.len();
        batch.bytes.extend([0; CHUNK_HEADER_BYTES]);
        let codec = self.store(memory, batch).map_err(|error| {
            FormatError::new(FilePart::Chunk(address), format!("zstd failed: {error}"))
                .into_rejection()
        })?;

        let (header, stored) = batch.bytes[start..].split_at_mut(CHUNK_HEADER_BYTES);
        let crc = checksum(self.cut, address, length, codec, stored);
        let pieces = Pieces {
            codec,
            length,
            crc,
            is_signed: self.is_signed,
        };
        let index = pieces.build_index(stored);
        let mut entry = ChunkEntry {
            address,
            length,
            stored: stored.len() as u32,
            offset: 0,
            codec,
            has_index: index.is_some(),
            crc,
            digest: None,
        };
        header.copy_from_slice(entry.header().as_bytes());
        if self.is_signed {
            entry.digest = Some(digest(header, index.as_deref().unwrap_or(stored)));
        }
        batch.bytes.extend(index.unwrap_or_default());
        batch.entries.push(entry);
        Ok(())
    }

    /// Appends a chunk's stored bytes to the batch, and returns the codec that we have chosen.
    fn store(self, memory: &[u8], batch: &mut ChunkBatch) -> io::Result<Codec> {
        if is_zero(memory) {
            return Ok(Codec::Zero);
        }
        if self.level != 0
            && self.might_shrink(memory, batch)?
            && self.compress(memory, &mut batch.bytes)?
        {
            return Ok(Codec::Zstd);
        }
        batch.bytes.extend_from_slice(memory);
        Ok(Codec::Raw)
    }

    /// Guesses whether `memory` compresses well. Finding that out costs more than all other work on
    /// a chunk, so we judge a large chunk by a sample, and a small one by its neighbor.
    fn might_shrink(self, memory: &[u8], batch: &ChunkBatch) -> io::Result<bool> {
        let blocks = memory.chunks(BLOCK_BYTES as usize);
        let non_zero_blocks = blocks.clone().filter(|block| !is_zero(block)).count();
        if is_worthwhile(non_zero_blocks, blocks.len()) {
            return Ok(true);
        }
        if memory.len() <= 2 * FRAME_BYTES {
            let neighbor = batch.entries.last();
            return Ok(neighbor.is_none_or(|entry| entry.codec != Codec::Raw));
        }
        self.compress(&memory[memory.len() / 2..][..FRAME_BYTES], &mut Vec::new())
    }

    /// Appends `memory` to `out` as zstd frames, unless it hardly shrinks. Returns whether we did.
    fn compress(self, memory: &[u8], out: &mut Vec<u8>) -> io::Result<bool> {
        let start = out.len();
        let mut compressor = Compressor::new(self.level)?;
        for frame in memory.chunks(FRAME_BYTES) {
            out.reserve(zstd::zstd_safe::compress_bound(frame.len()));
            let mut end = Cursor::new(&mut *out);
            end.set_position(end.get_ref().len() as u64);
            compressor.compress_to_buffer(frame, &mut end)?;
        }
        let has_shrunk = is_worthwhile(out.len() - start, memory.len());
        if !has_shrunk {
            out.truncate(start);
        }
        Ok(has_shrunk)
    }
}

/// Whether a reduction is worth the time for compressing and decompressing. Random floats shrink by
/// a tenth, because of their exponents, so we ask for a sixth.
fn is_worthwhile(after: usize, before: usize) -> bool {
    after <= before - before.div_ceil(6)
}

/// Groups ascending block numbers into the ranges of chunks, bridging gaps of up to `max_gap`
/// blocks.
pub(crate) fn chunk_ranges(blocks: impl Iterator<Item = u64>, max_gap: u64) -> Vec<Range<u64>> {
    let max_blocks = u64::from(super::chunk::MAX_CHUNK_BYTES) / BLOCK_BYTES;
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for block in blocks {
        if let Some(last) = ranges.last_mut()
            && block - last.end <= max_gap
            && block - last.start < max_blocks
        {
            last.end = block + 1;
        } else {
            ranges.push(block..block + 1);
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::fixture::noise;

    fn encode(address: u64, memory: &[u8], level: i32) -> Result<ChunkBatch, FileError> {
        let encoder = ChunkEncoder {
            cut: Uuid::from_u128(7),
            level,
            is_signed: true,
        };
        let mut batch = ChunkBatch::default();
        encoder.encode(address, memory, &mut batch)?;
        Ok(batch)
    }

    #[test]
    fn only_memory_that_shrinks_well_is_compressed() {
        let codec = |memory: &[u8], level| encode(0, memory, level).unwrap().entries[0].codec;
        assert_eq!(codec(&[0; 4096], 1), Codec::Zero);
        assert_eq!(codec(&[7; 4096], 0), Codec::Raw);
        assert_eq!(codec(&[7; 4096], 1), Codec::Zstd);
        assert_eq!(codec(&vec![5; 1 << 20], 1), Codec::Zstd);
        assert_eq!(codec(&noise(1, 8192), 1), Codec::Raw);

        let mut random = fastrand::Rng::with_seed(1);
        let floats = (0..1 << 18).flat_map(|_| random.f32().to_le_bytes());
        let mut floats: Vec<u8> = floats.collect();
        assert_eq!(codec(&floats, 1), Codec::Raw);
        floats[..1 << 18].fill(0);
        assert_eq!(codec(&floats, 1), Codec::Zstd);
    }

    #[test]
    fn invalid_lengths_and_addresses_are_rejected() {
        for (address, bytes) in [(0, 0), (0, 4095), (1, 4096), (0, (1 << 20) + 4096)] {
            let encoded = encode(address, &vec![1; bytes], 1);
            assert!(encoded.is_err(), "{bytes} at {address}");
        }
    }

    #[test]
    fn a_frame_has_all_bytes_of_its_chunks_or_none() {
        let batch = encode(4096, &[5; 1 << 16], 1).unwrap();
        let entries = batch.emit_entries();
        let body = [&entries[..], &batch.bytes, &[0]].concat();
        let valid: Vec<usize> = (0..=body.len())
            .filter(|len| ChunkBatch::parse(&body[..*len], true).is_ok())
            .collect();
        assert_eq!(valid, [entries.len(), body.len() - 1]);
        assert_eq!(ChunkBatch::parse(&body[..valid[1]], true).unwrap(), batch);
    }

    #[test]
    fn a_chunk_ends_at_a_long_gap_or_at_its_maximum_size() {
        assert_eq!(chunk_ranges([1, 2, 4].into_iter(), 0), [1..3, 4..5]);
        assert_eq!(chunk_ranges([1, 4, 8].into_iter(), 2), [1..5, 8..9]);
        assert_eq!(chunk_ranges(0..257, 0), [0..256, 256..257]);
    }
}
