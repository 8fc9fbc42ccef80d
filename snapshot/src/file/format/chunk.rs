//! Encodes and decodes *chunks*. A chunk is a contiguous range of up to 1 MiB of memory that is
//! compressed, sent and checksummed as a unit. The module `pieces` lets us read parts of a chunk.
//!
//! Encoding doesn't involve the file, so many threads or machines can compress in parallel while a
//! single writer appends the results.
//!
//! A chunk's CRC-32 covers the snapshot's unique cut ID and the chunk's address as well as its
//! data. We therefore detect a chunk that was copied from another snapshot or moved to another
//! address. A chunk must decompress to exactly the length in the chunk table, which is at most 1
//! MiB, so a decompression bomb is harmless.

use std::io::Cursor;

use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};

use super::bytes::{CHUNK_HEADER_BYTES, CHUNK_MARKER, ChunkBytes};
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, FileError};

/// Maximum uncompressed size of a chunk, in bytes.
pub const MAX_CHUNK_BYTES: u32 = 1 << 20;

/// The amount of memory in each zstd frame of a chunk. A small read has to decompress a whole
/// frame, but smaller frames make compression slower and less effective.
pub(crate) const FRAME_BYTES: usize = 32 << 10;

/// How a chunk's memory is encoded in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    /// The memory is stored uncompressed.
    Raw = 0,
    /// The memory is stored as zstd frames, which together must be smaller than the memory.
    Zstd = 1,
    /// The memory is all zeros, so no data is stored.
    Zero = 2,
}

impl Codec {
    /// Returns the codec with this on-disk number, or `None` if the number is unknown.
    pub fn from_number(number: u8) -> Option<Codec> {
        [Codec::Raw, Codec::Zstd, Codec::Zero]
            .into_iter()
            .find(|codec| *codec as u8 == number)
    }
}

/// A range of memory that has been compressed and checksummed, ready to be appended to a snapshot
/// file.
///
/// - `address` and `length` are multiples of 4096, and `length` is between 4096 bytes and 1 MiB.
/// - `stored` is `length` bytes long for the raw codec, shorter but not empty for zstd, and empty
///   for the zero codec.
/// - `crc` can be wrong, because only
///   [`SnapshotWriter::append`](crate::file::SnapshotWriter::append) verifies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedChunk {
    address: u64,
    length: u32,
    codec: Codec,
    crc: u32,
    stored: Vec<u8>,
}

impl EncodedChunk {
    /// Encodes the `memory` at `address` for the snapshot with the ID `cut`, using whichever codec
    /// gives the smallest result. `level` is the zstd compression level.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if the address or length is invalid for a chunk, or if zstd
    /// fails.
    pub fn encode(
        cut: Uuid,
        address: u64,
        memory: &[u8],
        level: i32,
    ) -> Result<EncodedChunk, FileError> {
        let length = u32::try_from(memory.len()).unwrap_or(u32::MAX);
        check_range(address, length).map_err(FormatError::into_rejection)?;
        let (codec, stored) = shortest(memory, level).map_err(|error| {
            FormatError::new(FilePart::Chunk(address), format!("zstd failed: {error}"))
                .into_rejection()
        })?;
        let crc = checksum(cut, address, length, codec, &stored);
        Ok(EncodedChunk {
            address,
            length,
            codec,
            crc,
            stored,
        })
    }

    /// Reassembles a chunk that was encoded elsewhere, for example by another snapshot process.
    /// This validates the address and lengths. The CRC is only verified when the chunk is appended
    /// to a file.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if the address or a length is invalid.
    pub fn from_parts(
        address: u64,
        length: u32,
        codec: Codec,
        crc: u32,
        stored: Vec<u8>,
    ) -> Result<EncodedChunk, FileError> {
        let stored_bytes = u32::try_from(stored.len()).unwrap_or(u32::MAX);
        check_shape(address, length, stored_bytes, codec).map_err(FormatError::into_rejection)?;
        Ok(EncodedChunk {
            address,
            length,
            codec,
            crc,
            stored,
        })
    }

    /// Returns the address at which the chunk's memory starts.
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Returns the chunk's uncompressed size in bytes.
    pub fn length(&self) -> u32 {
        self.length
    }

    /// Returns the codec that the chunk's data is encoded with.
    pub fn codec(&self) -> Codec {
        self.codec
    }

    /// Returns the chunk's CRC-32, which covers the snapshot's ID and the chunk's address, length,
    /// codec and encoded data.
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// Returns the encoded data, as it is stored in the file.
    pub fn stored(&self) -> &[u8] {
        &self.stored
    }

    /// Verifies the chunk's CRC. The CRC covers the snapshot's ID, `cut`, so this also fails for a
    /// chunk from another snapshot.
    pub(crate) fn belongs_to(&self, cut: Uuid) -> bool {
        self.crc == checksum(cut, self.address, self.length, self.codec, &self.stored)
    }
}

impl<'a> From<&'a EncodedChunk> for mcomp_wire::Chunk<'a> {
    /// Borrows the chunk as the body of a `SNAPSHOT_CHUNK` message, for sending it to the process
    /// that writes the file.
    fn from(chunk: &'a EncodedChunk) -> mcomp_wire::Chunk<'a> {
        mcomp_wire::Chunk {
            addr: chunk.address,
            length: chunk.length,
            crc: chunk.crc,
            codec: chunk.codec as u8,
            stored: &chunk.stored,
        }
    }
}

/// Builds the header that precedes a chunk's encoded data in the file.
pub(crate) fn chunk_bytes(
    address: u64,
    length: u32,
    stored: u32,
    codec: Codec,
    crc: u32,
) -> ChunkBytes {
    ChunkBytes {
        marker: CHUNK_MARKER,
        codec: codec as u8,
        reserved: [0; 3],
        address: U64::new(address),
        length: U32::new(length),
        stored: U32::new(stored),
        crc: U32::new(crc),
    }
}

/// Checks that a chunk's address and uncompressed `length` are valid, and that its encoded size,
/// `stored`, is consistent with its codec.
pub(crate) fn check_shape(
    address: u64,
    length: u32,
    stored: u32,
    codec: Codec,
) -> Result<(), FormatError> {
    check_range(address, length)?;
    let is_valid = match codec {
        Codec::Raw => stored == length,
        Codec::Zstd => (1..length).contains(&stored),
        Codec::Zero => stored == 0,
    };
    ensure(is_valid, FilePart::Chunk(address), || {
        format!("{stored} stored bytes for {length} bytes of memory as {codec:?}")
    })
}

/// Computes a chunk's CRC-32. Including the snapshot's ID, `cut`, ties the chunk to that snapshot.
pub(crate) fn checksum(cut: Uuid, address: u64, length: u32, codec: Codec, stored: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(cut.as_bytes());
    hasher.update(&address.to_le_bytes());
    hasher.update(&length.to_le_bytes());
    hasher.update(&[codec as u8]);
    hasher.update(stored);
    hasher.finalize()
}

/// Hashes a chunk's header and `contents`: its piece index if it has one, and otherwise its encoded
/// data. A signed file stores this hash in its chunk table, because a CRC doesn't protect against
/// tampering.
pub(crate) fn digest(header: &[u8], contents: &[u8]) -> blake3::Hash {
    blake3::Hasher::new()
        .update(header)
        .update(contents)
        .finalize()
}

/// Buffers for reading and decompressing one chunk, or some of its pieces. Reuse them across reads
/// to avoid allocations.
#[derive(Debug, Default)]
pub struct Decoded {
    /// The chunk's header and encoded data, as read from the file.
    pub(crate) chunk: Vec<u8>,
    /// The decompressed memory. `None` if the chunk is stored uncompressed, in which case we use
    /// the data in `chunk` directly.
    pub(crate) memory: Option<Vec<u8>>,
}

impl Decoded {
    /// Decodes the verified data in `self.chunk`, which must yield `length` bytes of memory.
    pub(crate) fn decode(&mut self, codec: Codec, length: u32) -> Result<(), DecodeError> {
        let stored = &self.chunk[CHUNK_HEADER_BYTES..];
        if codec == Codec::Raw && stored.len() == length as usize {
            self.memory = None;
            return Ok(());
        }
        decode(codec, stored, length, self.memory.get_or_insert_default())
    }

    /// Resizes `self.chunk` to `len` bytes with unspecified contents, and returns them.
    pub(crate) fn buffer(&mut self, len: usize) -> &mut [u8] {
        if self.chunk.capacity() < len {
            self.chunk = vec![0; len];
        }
        self.chunk.resize(len, 0);
        &mut self.chunk
    }

    /// Returns the chunk's uncompressed memory, which is empty if no chunk has been read yet.
    pub fn memory(&self) -> &[u8] {
        match &self.memory {
            Some(memory) => memory,
            None => self.chunk.get(CHUNK_HEADER_BYTES..).unwrap_or_default(),
        }
    }
}

/// An error from decompressing a chunk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("zstd does not decode it into {length} bytes: {source}")]
    Zstd { length: u32, source: std::io::Error },
    #[error("it decodes to {decoded} bytes instead of {length}")]
    WrongLength { decoded: usize, length: u32 },
}

/// Decodes a chunk's data, `stored`, into `memory`. Fails unless the result is exactly `length`
/// bytes long. The caller must already have validated `length`, since we allocate that much.
fn decode(
    codec: Codec,
    stored: &[u8],
    length: u32,
    memory: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    match codec {
        Codec::Raw => stored.clone_into(memory),
        Codec::Zero => {
            memory.clear();
            memory.resize(length as usize, 0);
        }
        Codec::Zstd => {
            memory.resize(length as usize, 0);
            let decoded = zstd::bulk::decompress_to_buffer(stored, memory.as_mut_slice())
                .map_err(|source| DecodeError::Zstd { length, source })?;
            memory.truncate(decoded);
        }
    }
    if memory.len() == length as usize {
        return Ok(());
    }
    Err(DecodeError::WrongLength {
        decoded: memory.len(),
        length,
    })
}

fn check_range(address: u64, length: u32) -> Result<(), FormatError> {
    let aligned =
        address.is_multiple_of(BLOCK_BYTES) && u64::from(length).is_multiple_of(BLOCK_BYTES);
    ensure(
        aligned && length > 0 && length <= MAX_CHUNK_BYTES,
        FilePart::Chunk(address),
        || {
            format!(
                "{length} bytes at {address}: both must be multiples of {BLOCK_BYTES}, and the \
                 length 1 to 256 blocks"
            )
        },
    )
}

fn shortest(memory: &[u8], level: i32) -> std::io::Result<(Codec, Vec<u8>)> {
    if is_zero(memory) {
        return Ok((Codec::Zero, Vec::new()));
    }
    // For us, level 0 means no compression. zstd would use its default level instead.
    if level == 0 {
        return Ok((Codec::Raw, memory.to_vec()));
    }
    let mut compressor = zstd::bulk::Compressor::new(level)?;
    let frames = memory.chunks(FRAME_BYTES);
    let capacity = frames.len() * zstd::zstd_safe::compress_bound(FRAME_BYTES);
    let mut output = Cursor::new(Vec::with_capacity(capacity));
    for frame in frames {
        // zstd writes at the cursor's position, but doesn't advance it.
        output.set_position(output.get_ref().len() as u64);
        compressor.compress_to_buffer(frame, &mut output)?;
    }
    let compressed = output.into_inner();
    if compressed.len() < memory.len() {
        Ok((Codec::Zstd, compressed))
    } else {
        Ok((Codec::Raw, memory.to_vec()))
    }
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(memory: &[u8]) -> bool {
    // If the first byte is zero and every byte equals its successor, they are all zero. This
    // comparison compiles to a single `memcmp`, which is several times faster than a loop over the
    // bytes.
    memory
        .first()
        .is_none_or(|first| *first == 0 && memory[1..] == memory[..memory.len() - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: Uuid = Uuid::from_u128(7);

    fn round_trip(memory: &[u8]) -> Codec {
        let chunk = EncodedChunk::encode(CUT, 8192, memory, 1).unwrap();
        let mut decoded = vec![9; 5];
        decode(chunk.codec, &chunk.stored, chunk.length, &mut decoded).unwrap();
        assert_eq!(decoded, memory);
        assert!(chunk.belongs_to(CUT) && !chunk.belongs_to(Uuid::from_u128(8)));
        let codec = chunk.codec;
        let crc = chunk.crc;
        let again =
            EncodedChunk::from_parts(8192, chunk.length, codec, crc, chunk.stored.clone()).unwrap();
        assert_eq!(again, chunk);
        codec
    }

    /// Bytes that cannot be compressed, the same in every run.
    fn noise(bytes: usize) -> Vec<u8> {
        let mut out = vec![0; bytes];
        blake3::Hasher::new().finalize_xof().fill(&mut out);
        out
    }

    #[test]
    fn the_shortest_codec_is_used_and_decodes_to_the_memory() {
        assert_eq!(shortest(&[7; 4096], 0).unwrap().0, Codec::Raw);
        assert_eq!(round_trip(&[0; 4096]), Codec::Zero);
        assert_eq!(round_trip(&vec![5; 1 << 20]), Codec::Zstd);
        assert_eq!(round_trip(&noise(8192)), Codec::Raw);
        let mut late = vec![0; 4096];
        late[4095] = 1;
        assert_eq!(round_trip(&late), Codec::Zstd);
    }

    #[test]
    fn invalid_lengths_and_addresses_are_rejected() {
        for (address, bytes) in [(0, 0), (0, 4095), (1, 4096), (0, (1 << 20) + 4096)] {
            assert!(
                EncodedChunk::encode(CUT, address, &vec![1; bytes], 1).is_err(),
                "{bytes} at {address}"
            );
        }
        for (codec, stored) in [
            (Codec::Raw, 4095),
            (Codec::Zero, 1),
            (Codec::Zstd, 0),
            (Codec::Zstd, 4096),
        ] {
            assert!(
                EncodedChunk::from_parts(0, 4096, codec, 0, vec![0; stored]).is_err(),
                "{stored} as {codec:?}"
            );
        }
    }

    #[test]
    fn a_frame_must_decode_to_exactly_the_given_length() {
        let compressed = zstd::bulk::compress(&[3; 8192], 1).unwrap();
        for length in [4096, 12288] {
            assert!(decode(Codec::Zstd, &compressed, length, &mut Vec::new()).is_err());
        }
    }
}
