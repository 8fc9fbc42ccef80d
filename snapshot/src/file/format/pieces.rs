//! The *piece index* of a chunk, which lets a reader verify and decode a small part of the chunk.
//!
//! A *piece* is 8 KiB of an uncompressed chunk, or one zstd frame of a compressed chunk. The index
//! follows the chunk's encoded data, and has a record for each piece: the offset at which the piece
//! ends in that data, and its checksum. A chunk with a single piece needs no index.
//!
//! In a signed file the checksum is a BLAKE3 hash, and the chunk table has a hash of the index, so
//! these hashes form a Merkle tree. In an unsigned file the checksum is a CRC-32 computed over the
//! chunk's CRC, the piece's number and the piece's data, so a misplaced record fails verification.
//!
//! Smaller chunks would also allow small reads, but they would enlarge the chunk table, which
//! readers and the writer keep in memory. A piece index is only read when it is needed.

use std::ops::Range;

use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

use super::bytes::DIGEST_BYTES;
use super::chunk::{Codec, FRAME_BYTES};

/// An uncompressed chunk is checksummed in pieces of this size. BLAKE3 needs 8 KiB of input to use
/// all AVX2 lanes, so smaller pieces would slow down writing a snapshot.
const RAW_PIECE_BYTES: usize = 8 << 10;

/// Size of the first field of an index record: the offset at which the record's piece ends in the
/// chunk's encoded data.
const END_BYTES: usize = size_of::<u32>();

/// Describes how a snapshot chunk is divided into *pieces*, small parts that can be verified and
/// decoded on their own, and how those pieces are checksummed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pieces {
    pub(crate) codec: Codec,
    /// The chunk's uncompressed size in bytes.
    pub(crate) length: u32,
    /// The chunk's CRC-32.
    pub(crate) crc: u32,
    pub(crate) is_signed: bool,
}

impl Pieces {
    /// Returns the number of pieces that the chunk is divided into, which is at most 128.
    pub(crate) fn count(self) -> usize {
        (self.length as usize).div_ceil(self.piece_bytes())
    }

    /// Returns the size in bytes of the chunk's piece index, which has one record per piece. The
    /// result is meaningless for a chunk that is stored without an index.
    pub(crate) fn index_bytes(self) -> usize {
        self.count() * self.record_bytes()
    }

    /// Returns the numbers of the pieces that overlap `memory`, a byte range of the uncompressed
    /// chunk.
    pub(crate) fn covering(self, memory: &Range<usize>) -> Range<usize> {
        memory.start / self.piece_bytes()..memory.end.div_ceil(self.piece_bytes())
    }

    /// Returns the byte range of the uncompressed chunk that the given range of pieces covers.
    pub(crate) fn memory_of(self, pieces: &Range<usize>) -> Range<usize> {
        let end = pieces.end * self.piece_bytes();
        pieces.start * self.piece_bytes()..end.min(self.length as usize)
    }

    /// Builds the piece index, which lists each piece's end offset and checksum, for the chunk's
    /// encoded data `stored`. Returns `None` if the chunk has a single piece, or if it is
    /// compressed and its zstd frames don't each decompress to exactly one piece.
    pub(crate) fn build_index(self, stored: &[u8]) -> Option<Vec<u8>> {
        if self.count() == 1 {
            return None;
        }
        let mut index = Vec::with_capacity(self.index_bytes());
        let mut rest = stored;
        for piece in 0..self.count() {
            let memory_bytes = self.memory_of(&(piece..piece + 1)).len();
            let mut stored_bytes = memory_bytes;
            if self.codec == Codec::Zstd {
                if get_frame_content_size(rest).ok()? != Some(memory_bytes as u64) {
                    return None;
                }
                stored_bytes = find_frame_compressed_size(rest).ok()?;
            }
            let bytes = rest.split_off(..stored_bytes)?;
            let end = (stored.len() - rest.len()) as u32;
            index.extend_from_slice(&end.to_le_bytes());
            index.extend_from_slice(&self.checksum(piece, bytes)[..self.checksum_bytes()]);
        }
        rest.is_empty().then_some(index)
    }

    /// Looks up in `index` which byte range of the chunk's encoded data holds `pieces`. The caller
    /// must bounds-check the result, since the index might be damaged.
    pub(crate) fn stored_range(self, index: &[u8], pieces: &Range<usize>) -> Range<usize> {
        let end_of = |piece: usize| {
            let end = self.record(index, piece).first_chunk();
            u32::from_le_bytes(*end.expect("a record starts with an offset")) as usize
        };
        pieces.start.checked_sub(1).map_or(0, end_of)..end_of(pieces.end - 1)
    }

    /// Whether the encoded bytes of `pieces` match their checksums in `index`. `stored` must be the
    /// part of the chunk's data that [`Pieces::stored_range`] returns for those pieces.
    pub(crate) fn are_intact(self, index: &[u8], pieces: Range<usize>, mut stored: &[u8]) -> bool {
        for piece in pieces {
            let stored_bytes = self.stored_range(index, &(piece..piece + 1)).len();
            let Some(bytes) = stored.split_off(..stored_bytes) else {
                return false;
            };
            let expected = &self.record(index, piece)[END_BYTES..];
            if !self.checksum(piece, bytes).starts_with(expected) {
                return false;
            }
        }
        stored.is_empty()
    }

    fn piece_bytes(self) -> usize {
        match self.codec {
            Codec::Raw => RAW_PIECE_BYTES,
            Codec::Zstd => FRAME_BYTES,
            Codec::Zero => self.length as usize,
        }
    }

    fn record(self, index: &[u8], piece: usize) -> &[u8] {
        &index[piece * self.record_bytes()..][..self.record_bytes()]
    }

    fn record_bytes(self) -> usize {
        END_BYTES + self.checksum_bytes()
    }

    fn checksum_bytes(self) -> usize {
        if self.is_signed {
            DIGEST_BYTES
        } else {
            size_of::<u32>()
        }
    }

    /// Computes a piece's checksum: a BLAKE3 hash in a signed file, or else a CRC-32 padded with
    /// zeros. Only the first [`Pieces::checksum_bytes`] bytes are stored in the index.
    fn checksum(self, piece: usize, stored: &[u8]) -> [u8; DIGEST_BYTES] {
        if self.is_signed {
            return blake3::hash(stored).into();
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.crc.to_le_bytes());
        hasher.update(&(piece as u32).to_le_bytes());
        hasher.update(stored);
        let mut checksum = [0; DIGEST_BYTES];
        checksum[..size_of::<u32>()].copy_from_slice(&hasher.finalize().to_le_bytes());
        checksum
    }
}
