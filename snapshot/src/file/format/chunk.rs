//! One chunk: up to 1 MiB of memory, encoded for a file, and decoded again.
//!
//! Encoding needs no file. So many threads or machines can compress at the same time, while one
//! writer appends.
//!
//! The CRC-32 covers the cut id, the address and the stored bytes. So a chunk that was copied from
//! another snapshot, or to another address, is rejected. Decoding accepts only exactly the length
//! in the table, which is at most 1 MiB.

use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};

use super::bytes::{CHUNK_HEADER_BYTES, CHUNK_MARKER, ChunkBytes};
use crate::file::error::{FilePart, FormatError, ensure};
use crate::file::{BLOCK_BYTES, FileError};

/// Maximum number of bytes of memory in one chunk.
pub const MAX_CHUNK_BYTES: u32 = 1 << 20;

/// Encoding of the stored bytes of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    /// The memory itself.
    Raw = 0,
    /// One zstd frame, which is smaller than the memory.
    Zstd = 1,
    /// No stored bytes: the memory is zero.
    Zero = 2,
}

impl Codec {
    /// The codec with this number, if there is one.
    pub fn from_number(number: u8) -> Option<Codec> {
        [Codec::Raw, Codec::Zstd, Codec::Zero]
            .into_iter()
            .find(|codec| *codec as u8 == number)
    }
}

/// A chunk as it will be in a file.
///
/// - `address` and `length` are multiples of 4096, and `length` is 4096 to 1 MiB.
/// - `stored` has `length` bytes if raw, 1 to `length - 1` if zstd, and none if zero.
/// - `crc` is not verified before [`SnapshotWriter::append`](crate::file::SnapshotWriter::append).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedChunk {
    address: u64,
    length: u32,
    codec: Codec,
    crc: u32,
    stored: Vec<u8>,
}

impl EncodedChunk {
    /// Encodes memory with the codec that needs the fewest bytes. `level` is that of zstd.
    ///
    /// # Errors
    ///
    /// [`FileError::Rejected`] when no chunk can have this address or length, or zstd fails.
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

    /// Creates a chunk from its encoded parts. This checks the lengths, and the writer later checks
    /// the CRC.
    ///
    /// # Errors
    ///
    /// [`FileError::Rejected`] with the invalid value.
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

    /// Address of its first byte of memory.
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Bytes of memory.
    pub fn length(&self) -> u32 {
        self.length
    }

    /// Encoding of the stored bytes.
    pub fn codec(&self) -> Codec {
        self.codec
    }

    /// CRC-32 of cut id, address, length, codec and stored bytes.
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// The stored bytes.
    pub fn stored(&self) -> &[u8] {
        &self.stored
    }

    /// Whether the CRC is correct for a chunk of this cut.
    pub(crate) fn belongs_to(&self, cut: Uuid) -> bool {
        self.crc == checksum(cut, self.address, self.length, self.codec, &self.stored)
    }
}

impl<'a> From<&'a EncodedChunk> for mcomp_wire::Chunk<'a> {
    /// Body of SNAPSHOT_CHUNK.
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

/// The header of a chunk in the file, before the stored bytes.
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

/// Rejects addresses and lengths that no chunk can have.
pub(crate) fn check_shape(
    address: u64,
    length: u32,
    stored: u32,
    codec: Codec,
) -> Result<(), FormatError> {
    check_range(address, length)?;
    let right = match codec {
        Codec::Raw => stored == length,
        Codec::Zstd => (1..length).contains(&stored),
        Codec::Zero => stored == 0,
    };
    ensure(right, FilePart::Chunk(address), || {
        format!("{stored} stored bytes for {length} bytes of memory as {codec:?}")
    })
}

/// CRC-32 of a chunk of this cut.
pub(crate) fn checksum(cut: Uuid, address: u64, length: u32, codec: Codec, stored: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(cut.as_bytes());
    hasher.update(&address.to_le_bytes());
    hasher.update(&length.to_le_bytes());
    hasher.update(&[codec as u8]);
    hasher.update(stored);
    hasher.finalize()
}

/// Hash of a chunk in a signed file: of its header and the stored bytes.
pub(crate) fn digest(header: &[u8], stored: &[u8]) -> blake3::Hash {
    blake3::Hasher::new()
        .update(header)
        .update(stored)
        .finalize()
}

/// A chunk that was read, and its memory. Reusing it saves allocations.
#[derive(Debug, Default)]
pub struct Decoded {
    /// The chunk as in the file.
    pub(crate) chunk: Vec<u8>,
    /// The decoded memory. None if the stored bytes are the memory.
    pub(crate) memory: Option<Vec<u8>>,
}

impl Decoded {
    /// The memory. Empty before a chunk was read.
    pub fn memory(&self) -> &[u8] {
        match &self.memory {
            Some(memory) => memory,
            None => self.chunk.get(CHUNK_HEADER_BYTES..).unwrap_or_default(),
        }
    }
}

/// Why the stored bytes of a chunk do not decode to its memory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("zstd does not decode it into {length} bytes: {source}")]
    Zstd { length: u32, source: std::io::Error },
    #[error("it decodes to {decoded} bytes instead of {length}")]
    WrongLength { decoded: usize, length: u32 },
}

/// Decodes `stored` into `memory`, which gets `length` bytes. The lengths were checked before.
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
    let compressed = zstd::bulk::compress(memory, level)?;
    if compressed.len() < memory.len() {
        Ok((Codec::Zstd, compressed))
    } else {
        Ok((Codec::Raw, memory.to_vec()))
    }
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(memory: &[u8]) -> bool {
    // Every byte equals the next one. This is one `memcmp`, which is several times faster than a
    // loop over bytes.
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
