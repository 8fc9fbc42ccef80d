//! The footer of a snapshot file: the chunk table, the list of poisoned blocks, the totals, and the
//! trailer.
//!
//! The chunk table is the file's index. It is sorted by address, so a reader can find an address by
//! binary search and merge the tables of several files. It also proves that the file is complete:
//! the chunks must not overlap in memory, and must fill the file between the allocation table and
//! the footer. The only gaps are the ends of stripes, which are padded with zeros.
//!
//! The BLAKE3 hash in the trailer covers everything before the MAC except for the chunks, whose
//! CRCs are in the chunk table.

use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use super::bytes::{
    CHUNK_HEADER_BYTES, ChunkBytes, DIGEST_BYTES, EntryBytes, POISONED_RANGE_BYTES, TOTALS_BYTES,
    TRAILER_BYTES, TRAILER_MAGIC, TotalsBytes, TrailerBytes, entry_bytes,
};
use super::chunk::{Codec, check_shape, checksum, chunk_bytes, digest};
use super::pieces::Pieces;
use crate::file::STRIPE_BYTES;
use crate::file::error::{FilePart, FormatError, ensure};

/// Size of the fixed-size end of a snapshot file, which consists of the totals and the trailer.
pub(crate) const TAIL_BYTES: usize = TOTALS_BYTES + TRAILER_BYTES;

/// An entry in the chunk table, the index of a snapshot file. It says which memory a chunk
/// contains, and where in the file the chunk is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkEntry {
    /// The address at which the chunk's memory starts.
    pub address: u64,
    /// The chunk's uncompressed size in bytes.
    pub length: u32,
    /// Size of the chunk's encoded data in bytes, excluding the chunk header and the piece index.
    pub stored: u32,
    /// File offset of the chunk header.
    pub offset: u64,
    /// How the chunk's data is encoded.
    pub codec: Codec,
    /// Whether the encoded data is followed by a piece index, with which a reader can verify parts
    /// of the chunk.
    pub has_index: bool,
    /// CRC-32 of the snapshot's ID and the chunk's address, length, codec and encoded data.
    pub crc: u32,
    /// Hash of the chunk's header and piece index, or without an index, its header and encoded
    /// data. Only signed files have it.
    pub digest: Option<blake3::Hash>,
}

impl ChunkEntry {
    /// Returns the address just past the end of the chunk's memory.
    pub fn end(&self) -> u64 {
        self.address + u64::from(self.length)
    }

    /// Returns the number of bytes that the chunk occupies in the file, including its header and
    /// its piece index.
    pub fn file_bytes(&self) -> u64 {
        let index_bytes = self.pieces().map_or(0, Pieces::index_bytes);
        (CHUNK_HEADER_BYTES + index_bytes) as u64 + u64::from(self.stored)
    }

    /// Returns the header that the chunk must have in the file.
    pub(crate) fn header(&self) -> ChunkBytes {
        chunk_bytes(self.address, self.length, self.stored, self.codec, self.crc)
    }

    /// Returns how the chunk is divided into pieces, or `None` if it has no piece index.
    pub(crate) fn pieces(&self) -> Option<Pieces> {
        self.has_index.then_some(Pieces {
            codec: self.codec,
            length: self.length,
            crc: self.crc,
            is_signed: self.digest.is_some(),
        })
    }

    /// Verifies every byte of a `chunk` of the snapshot `cut` against this entry: the header, the
    /// CRC, the piece index, and in a signed file the hashes.
    pub(crate) fn check(&self, cut: Uuid, chunk: &[u8]) -> Result<(), FormatError> {
        self.check_against_accidents(cut, chunk)?;
        if self.digest.is_some() {
            self.check_pieces(chunk)?;
        }
        Ok(())
    }

    /// Like [`ChunkEntry::check`], but relies on the CRC instead of hashing each piece.
    pub(crate) fn check_against_accidents(
        &self,
        cut: Uuid,
        chunk: &[u8],
    ) -> Result<(), FormatError> {
        self.check_header(chunk)?;
        let (stored, index) = chunk[CHUNK_HEADER_BYTES..].split_at(self.stored as usize);
        let crc = checksum(cut, self.address, self.length, self.codec, stored);
        ensure(crc == self.crc, FilePart::Chunk(self.address), || {
            format!(
                "CRC mismatch: stored {:#010x}, computed {crc:#010x}",
                self.crc
            )
        })?;
        match self.digest {
            Some(_) if self.has_index => self.check_digest(index),
            Some(_) => self.check_digest(stored),
            None => self.check_pieces(chunk),
        }
    }

    pub(super) fn check_header(&self, chunk: &[u8]) -> Result<(), FormatError> {
        let is_same = chunk.starts_with(self.header().as_bytes());
        ensure(is_same, FilePart::Chunk(self.address), || {
            format!("at offset {} does not match the chunk table", self.offset)
        })
    }

    /// In a signed file, verifies the chunk's `contents` against this entry's hash; see [`digest`].
    pub(crate) fn check_digest(&self, contents: &[u8]) -> Result<(), FormatError> {
        let found = self
            .digest
            .map(|_| digest(self.header().as_bytes(), contents));
        ensure(found == self.digest, FilePart::Chunk(self.address), || {
            "its bytes do not match the hash in the chunk table".into()
        })
    }

    fn check_pieces(&self, chunk: &[u8]) -> Result<(), FormatError> {
        let Some(layout) = self.pieces() else {
            return Ok(());
        };
        let (stored, index) = chunk[CHUNK_HEADER_BYTES..].split_at(self.stored as usize);
        let is_same = layout.build_index(stored).as_deref() == Some(index);
        ensure(is_same, FilePart::Chunk(self.address), || {
            "its bytes do not match the checksums in its piece index".into()
        })
    }

    /// Decodes and validates consecutive entries.
    pub(crate) fn parse_all(bytes: &[u8], is_signed: bool) -> Result<Vec<ChunkEntry>, FormatError> {
        let entries = bytes.chunks_exact(entry_bytes(is_signed));
        ensure(entries.remainder().is_empty(), FilePart::Table, || {
            "it is truncated".into()
        })?;
        entries.map(ChunkEntry::parse).collect()
    }

    /// Encodes the entry in its on-disk format.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let fixed = EntryBytes {
            address: U64::new(self.address),
            length: U32::new(self.length),
            stored: U32::new(self.stored),
            offset: U64::new(self.offset),
            codec: self.codec as u8,
            has_index: self.has_index.into(),
            reserved: [0; 2],
            crc: U32::new(self.crc),
        };
        let mut bytes = fixed.as_bytes().to_vec();
        bytes.extend(self.digest.iter().flat_map(|digest| digest.as_bytes()));
        bytes
    }

    /// Decodes and validates a chunk table entry. In a signed file, `bytes` also includes the
    /// chunk's hash.
    pub(crate) fn parse(bytes: &[u8]) -> Result<ChunkEntry, FormatError> {
        let (raw, digest) = EntryBytes::ref_from_prefix(bytes)
            .expect("the caller passes entries of the right size");
        let digest = <[u8; DIGEST_BYTES]>::try_from(digest)
            .ok()
            .map(blake3::Hash::from_bytes);
        let address = raw.address.get();
        let codec = match Codec::from_number(raw.codec) {
            Some(codec) if raw.has_index <= 1 && raw.reserved == [0; 2] => codec,
            _ => {
                let why = format!(
                    "codec {} {:?} at {address:#x} is unknown",
                    raw.codec,
                    [raw.has_index, raw.reserved[0], raw.reserved[1]]
                );
                return Err(FormatError::new(FilePart::Table, why));
            }
        };
        let length = raw.length.get();
        let stored = raw.stored.get();
        check_shape(address, length, stored, codec)?;
        let entry = ChunkEntry {
            address,
            length,
            stored,
            offset: raw.offset.get(),
            codec,
            has_index: raw.has_index == 1,
            crc: raw.crc.get(),
            digest,
        };
        let is_valid = entry.pieces().is_none_or(|pieces| pieces.count() > 1);
        ensure(is_valid, FilePart::Table, || {
            format!("the chunk at {address:#x} has a piece index, but only one piece")
        })?;
        Ok(entry)
    }
}

/// The index of a snapshot file's chunks. The entries are sorted by address, don't overlap, and lie
/// within an address space of `space_bytes` bytes.
#[derive(Debug)]
pub(crate) struct ChunkTable {
    entries: Vec<ChunkEntry>,
    space_bytes: u64,
}

impl ChunkTable {
    pub(crate) fn new(space_bytes: u64) -> ChunkTable {
        ChunkTable {
            entries: Vec::new(),
            space_bytes,
        }
    }

    /// Builds a chunk table from entries in any order. Fails if they overlap or lie outside the
    /// address space.
    pub(crate) fn from_unsorted(
        mut entries: Vec<ChunkEntry>,
        space_bytes: u64,
    ) -> Result<ChunkTable, FormatError> {
        entries.sort_unstable_by_key(|entry| entry.address);
        let mut table = ChunkTable {
            entries: Vec::with_capacity(entries.len()),
            space_bytes,
        };
        for entry in entries {
            table.push(entry)?;
        }
        Ok(table)
    }

    /// Appends an entry. Fails if it starts before the end of the previous entry, or lies outside
    /// the address space.
    pub(crate) fn push(&mut self, entry: ChunkEntry) -> Result<(), FormatError> {
        let floor = self.entries.last().map_or(0, ChunkEntry::end);
        ensure(entry.address >= floor, FilePart::Table, || {
            format!(
                "the chunk at {:#x} begins before its predecessor ends, at {floor:#x}",
                entry.address
            )
        })?;
        check_space(entry.address, entry.length, self.space_bytes)?;
        self.entries.push(entry);
        Ok(())
    }

    pub(crate) fn entries(&self) -> &[ChunkEntry] {
        &self.entries
    }

    /// Checks that the chunks fill the file from offset `start` to `end`, without overlaps, and
    /// with gaps only up to the end of a stripe. Returns the indices of the entries, sorted by
    /// offset.
    pub(crate) fn tiling(&self, start: u64, end: u64) -> Result<Vec<usize>, FormatError> {
        let mut order: Vec<usize> = (0..self.entries.len()).collect();
        order.sort_unstable_by_key(|i| self.entries[*i].offset);
        let follows =
            |at: u64, next| next == at || Some(next) == at.checked_next_multiple_of(STRIPE_BYTES);
        let mut at = start;
        for entry in order.iter().map(|i| &self.entries[*i]) {
            ensure(follows(at, entry.offset), FilePart::Table, || {
                format!(
                    "the chunk at {:#x} has the offset {} instead of {at}",
                    entry.address, entry.offset
                )
            })?;
            at = entry.offset.saturating_add(entry.file_bytes());
        }
        ensure(follows(at, end), FilePart::Table, || {
            format!("the chunks end at offset {at}, but the footer begins at {end}")
        })?;
        Ok(order)
    }

    pub(crate) fn totals(&self) -> Totals {
        Totals {
            count: self.entries.len() as u64,
            memory_bytes: self.entries.iter().map(|e| u64::from(e.length)).sum(),
            stored_bytes: self.entries.iter().map(|e| u64::from(e.stored)).sum(),
        }
    }
}

/// Totals over a file's chunks: their number, their uncompressed size, and their encoded size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) count: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) stored_bytes: u64,
}

impl Totals {
    /// Encodes the totals, leaving the MAC field zeroed for the caller to fill in.
    pub(crate) fn to_bytes(self) -> TotalsBytes {
        TotalsBytes {
            count: U64::new(self.count),
            memory_bytes: U64::new(self.memory_bytes),
            stored_bytes: U64::new(self.stored_bytes),
            mac: [0; 32],
        }
    }
}

/// Returns the bytes of `totals` that go into the file's hash. We exclude the MAC field, because
/// the MAC is computed from that hash.
pub(crate) fn hashed_totals(totals: &TotalsBytes) -> &[u8] {
    &totals.as_bytes()[..std::mem::offset_of!(TotalsBytes, mac)]
}

/// Builds the trailer, the last structure in a file. The footer starts at `footer_offset`, and
/// `table_bytes` is the combined size of its chunk table and its list of poisoned blocks.
pub(crate) fn trailer(footer_offset: u64, table_bytes: u64, hash: blake3::Hash) -> TrailerBytes {
    TrailerBytes {
        magic: TRAILER_MAGIC,
        footer_offset: U64::new(footer_offset),
        footer_bytes: U64::new(table_bytes + TOTALS_BYTES as u64),
        hash: *hash.as_bytes(),
    }
}

/// The decoded totals and trailer from the end of a snapshot file. Their offsets and sizes have
/// been checked against the file's size.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) totals: Totals,
    pub(crate) footer_offset: u64,
    /// Number of entries in the footer's list of poisoned block ranges.
    pub(crate) poisoned_ranges: u64,
    /// The file's MAC, or all zeros if the file isn't signed.
    pub(crate) mac: blake3::Hash,
    pub(crate) hash: blake3::Hash,
}

impl Tail {
    pub(crate) fn parse(
        bytes: &[u8; TAIL_BYTES],
        file_bytes: u64,
        is_signed: bool,
    ) -> Result<Tail, FormatError> {
        let (totals, trailer) = bytes.split_at(TOTALS_BYTES);
        let totals = TotalsBytes::ref_from_bytes(totals).expect("the sizes are equal");
        let trailer = TrailerBytes::ref_from_bytes(trailer).expect("the sizes are equal");
        ensure(trailer.magic == TRAILER_MAGIC, FilePart::Footer, || {
            "it does not end with a trailer: it was truncated or extended".into()
        })?;
        ensure(is_signed || totals.mac == [0; 32], FilePart::Footer, || {
            "it has a MAC, but not the flag of a signed file".into()
        })?;
        let count = totals.count.get();
        let offset = trailer.footer_offset.get();
        let bytes = trailer.footer_bytes.get();
        let end = offset
            .checked_add(bytes)
            .and_then(|end| end.checked_add(TRAILER_BYTES as u64));
        let poisoned_ranges = match poisoned_range_count(bytes, count, is_signed) {
            Some(ranges) if end == Some(file_bytes) => ranges,
            _ => {
                let why = format!(
                    "{count} chunks and a footer of {bytes} bytes at {offset} do not match the \
                     file size {file_bytes}"
                );
                return Err(FormatError::new(FilePart::Footer, why));
            }
        };
        let mac = blake3::Hash::from_bytes(totals.mac);
        let hash = blake3::Hash::from_bytes(trailer.hash);
        let totals = Totals {
            count,
            memory_bytes: totals.memory_bytes.get(),
            stored_bytes: totals.stored_bytes.get(),
        };
        Ok(Tail {
            totals,
            footer_offset: offset,
            poisoned_ranges,
            mac,
            hash,
        })
    }
}

/// Derives the number of poisoned ranges from the size of the footer, in which they take up
/// whatever the chunk table and the totals leave. Returns `None` if the sizes don't add up.
fn poisoned_range_count(footer_bytes: u64, chunks: u64, is_signed: bool) -> Option<u64> {
    let table_bytes = chunks.checked_mul(entry_bytes(is_signed) as u64)?;
    let list_bytes = footer_bytes
        .checked_sub(table_bytes)?
        .checked_sub(TOTALS_BYTES as u64)?;
    let range_bytes = POISONED_RANGE_BYTES as u64;
    list_bytes
        .is_multiple_of(range_bytes)
        .then_some(list_bytes / range_bytes)
}

/// Checks that a chunk lies within an address space of `space_bytes` bytes.
pub(crate) fn check_space(address: u64, length: u32, space_bytes: u64) -> Result<(), FormatError> {
    let fits = address
        .checked_add(u64::from(length))
        .is_some_and(|end| end <= space_bytes);
    ensure(fits, FilePart::Chunk(address), || {
        format!("its {length} bytes exceed the memory of {space_bytes} bytes")
    })
}
