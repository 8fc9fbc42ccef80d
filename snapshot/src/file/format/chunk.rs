//! Checks and decodes *chunks*. A chunk is a contiguous range of up to 1 MiB of memory that is
//! compressed, sent and checksummed as a unit. The module `pieces` lets us read parts of a chunk.
//!
//! A chunk's CRC-32 covers the snapshot's unique cut ID and the chunk's address as well as its
//! data. We therefore detect a chunk that was copied from another snapshot or moved to another
//! address. A chunk must decompress to exactly the length in the chunk table, which is at most 1
//! MiB, so a decompression bomb is harmless.

use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};

use super::bytes::{CHUNK_HEADER_BYTES, CHUNK_MARKER, ChunkBytes};
use crate::file::BLOCK_BYTES;
use crate::file::error::{FilePart, FormatError, ensure};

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
pub(crate) fn decode(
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

pub(super) fn check_range(address: u64, length: u32) -> Result<(), FormatError> {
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

    #[test]
    fn the_stored_size_must_match_the_codec() {
        for (codec, stored) in [
            (Codec::Raw, 4095),
            (Codec::Zero, 1),
            (Codec::Zstd, 0),
            (Codec::Zstd, 4096),
        ] {
            assert!(
                check_shape(0, 4096, stored, codec).is_err(),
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
