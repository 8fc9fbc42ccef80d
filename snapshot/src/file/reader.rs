//! Reads a single snapshot file.
//!
//! Opening a file reads and validates everything except the chunks of memory. Those are verified
//! when they are read, or all at once by [`SnapshotFile::verify`].
//!
//! All reads use explicit offsets, so several threads can read the same file concurrently.

use std::ops::Range;
use std::path::Path;

use super::allocation_table::{self, AllocationTable, SavedAllocation};
use super::error::{FilePart, FormatError, ensure};
use super::format::bytes::{CHUNK_HEADER_BYTES, HEADER_BYTES, POISONED_RANGE_BYTES, entry_bytes};
use super::format::chunk::Decoded;
use super::format::footer::{self, ChunkEntry, ChunkTable, TAIL_BYTES, Tail};
use super::format::header::{FileHeader, parse_header, parse_servers, server_section_bytes};
use super::format::mac::Signature;
use super::format::pieces::Pieces;
use super::source::{Ownership, SnapshotSource};
use super::{Dir, FileError, FileKeys, Mac, Meta, PoisonedBlocks};
use crate::s3::SnapshotPath;

/// Number of footer entries that we read at a time. For the chunk table, that is 1 MiB, or 2 MiB in
/// a signed file.
const ENTRIES_AT_ONCE: usize = (1 << 20) / entry_bytes(false);

/// An open snapshot file whose header, tables and trailer have been validated.
///
/// We know that its chunks don't overlap, lie within the address space, and leave no gaps in
/// the file other than padding. Their contents are only verified when they are read.
#[derive(Debug)]
pub struct SnapshotFile {
    pub(super) source: SnapshotSource,
    meta: Meta,
    /// The file's key ID and MAC, or `None` if it isn't signed.
    pub(super) signature: Option<Signature>,
    /// The hash from the file's trailer, which covers the header and tables. In a signed file it
    /// indirectly covers the chunks too, because the chunk table contains their hashes.
    pub(super) hash: blake3::Hash,
    /// A summary of the allocation table, or `None` if the file has none.
    allocations: Option<AllocationTable>,
    pub(super) table: ChunkTable,
    poison: PoisonedBlocks,
    /// Indices into the chunk table, sorted by file offset, so that we can verify the file
    /// sequentially.
    pub(super) order: Vec<usize>,
    /// The offsets of all chunks and padding.
    pub(super) body: Range<u64>,
}

impl SnapshotFile {
    /// Opens the snapshot file at `path`, and validates everything except the chunks of memory.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if the file can't be read, and [`FileError::Bad`] if it isn't a
    /// snapshot or fails validation.
    pub fn open(path: impl Into<SnapshotPath>) -> Result<SnapshotFile, FileError> {
        SnapshotFile::load(SnapshotSource::open(&path.into())?)
    }

    /// Like [`SnapshotFile::open`], but opens the file `name` in the folder `dir`, without
    /// following symlinks.
    ///
    /// # Errors
    ///
    /// See [`SnapshotFile::open`].
    pub fn open_in(dir: &Dir, name: &str) -> Result<SnapshotFile, FileError> {
        SnapshotFile::load(SnapshotSource::open_in(dir, name)?)
    }

    /// Returns the path that the file was opened with.
    pub fn path(&self) -> &Path {
        &self.source.path
    }

    /// Returns the owner and mode of the opened file, or `None` if it isn't local.
    pub(crate) fn ownership(&self) -> Option<Ownership> {
        self.source.ownership
    }

    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Checks the file's MAC against `keys`. This reads no chunks: the MAC covers their hashes,
    /// which we verify whenever a chunk is read.
    pub fn mac(&self, keys: Option<&FileKeys>) -> Mac {
        Mac::check(self.signature.as_ref(), &self.hash, &self.meta, keys)
    }

    /// Returns the number of allocations in the snapshot, not counting children, or `None` if it
    /// has no allocation table.
    pub fn allocation_count(&self) -> Option<u64> {
        self.allocations
            .as_ref()
            .map(|allocations| allocations.count)
    }

    /// Returns the address just past the highest allocation, or 0 if there are none.
    pub fn allocations_end(&self) -> u64 {
        self.allocations
            .as_ref()
            .map_or(0, |allocations| allocations.end)
    }

    /// Reads the snapshot's allocations from the file, sorted by address. Returns `None` if it has
    /// no allocation table.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Bad`] if the table has changed since the file was opened, and
    /// [`FileError::Io`] if it can't be read.
    pub fn allocation_table(&self) -> Result<Option<Vec<SavedAllocation>>, FileError> {
        let Some(known) = &self.allocations else {
            return Ok(None);
        };
        let mut allocations = Vec::new();
        let found = allocation_table::read(
            &self.source,
            known.at,
            known.bytes,
            self.meta.space_bytes(),
            None,
            &mut |allocation| allocations.push(allocation),
        )?;
        if found != *known {
            let why = "it has changed since the file was opened";
            return Err(FormatError::new(FilePart::Allocations, why).read_from(self.path()));
        }
        Ok(Some(allocations))
    }

    /// Returns the poisoned blocks, which were torn or lost when the snapshot was taken. The bytes
    /// that are saved for them can't be trusted.
    pub fn poisoned_blocks(&self) -> &PoisonedBlocks {
        &self.poison
    }

    /// Returns the entries of the file's chunk table, sorted by address.
    pub fn chunks(&self) -> &[ChunkEntry] {
        self.table.entries()
    }

    /// Returns the file's size in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.source.file_bytes
    }

    /// Returns the total uncompressed size of the file's chunks, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.table.totals().memory_bytes
    }

    /// Returns the total encoded size of the file's chunks in bytes, excluding their headers.
    pub fn stored_bytes(&self) -> u64 {
        self.table.totals().stored_bytes
    }

    /// Reads, verifies and decompresses a chunk into `decoded`. `i` is an index into
    /// [`SnapshotFile::chunks`]. After an error, the contents of `decoded` are unspecified.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Bad`] if the chunk is damaged, and [`FileError::Io`] if it can't be
    /// read.
    ///
    /// # Panics
    ///
    /// If `i` is out of range.
    pub fn read_chunk(&self, i: usize, decoded: &mut Decoded) -> Result<(), FileError> {
        let entry = &self.chunks()[i];
        let part = FilePart::Chunk(entry.address);
        let chunk = decoded.buffer(entry.file_bytes() as usize);
        self.source.read(part, entry.offset, chunk)?;
        self.decode_chunk(entry, decoded)
    }

    /// Verifies and decompresses a chunk that has been read into `decoded`.
    pub(super) fn decode_chunk(
        &self,
        entry: &ChunkEntry,
        decoded: &mut Decoded,
    ) -> Result<(), FileError> {
        let part = FilePart::Chunk(entry.address);
        entry
            .check(self.meta.cut, &decoded.chunk)
            .map_err(|fault| fault.read_from(self.path()))?;
        decoded
            .chunk
            .truncate(CHUNK_HEADER_BYTES + entry.stored as usize);
        decoded
            .decode(entry.codec, entry.length)
            .map_err(|error| FormatError::new(part, error.to_string()).read_from(self.path()))
    }

    /// Reads the piece index of a chunk that has one. In a signed file, we verify it against the
    /// hash in the chunk table. In an unsigned file, a damaged record shows when its piece is read.
    pub(super) fn read_index(
        &self,
        entry: &ChunkEntry,
        layout: Pieces,
    ) -> Result<Vec<u8>, FileError> {
        let mut index = vec![0; layout.index_bytes()];
        let offset = entry.offset + CHUNK_HEADER_BYTES as u64 + u64::from(entry.stored);
        self.source
            .read(FilePart::Chunk(entry.address), offset, &mut index)?;
        entry
            .check_digest(&index)
            .map_err(|fault| fault.read_from(self.path()))?;
        Ok(index)
    }

    /// Reads, verifies and decompresses consecutive `pieces` of a chunk into `decoded`. `index`
    /// must come from [`SnapshotFile::read_index`].
    pub(super) fn read_pieces(
        &self,
        entry: &ChunkEntry,
        layout: Pieces,
        index: &[u8],
        pieces: Range<usize>,
        decoded: &mut Decoded,
    ) -> Result<(), FileError> {
        let part = FilePart::Chunk(entry.address);
        let damaged = |why: String| FormatError::new(part, why).read_from(self.path());
        let memory = layout.memory_of(&pieces);
        let range = layout.stored_range(index, &pieces);
        if range.is_empty() || range.end > entry.stored as usize {
            return Err(damaged(format!(
                "its piece index places bytes {memory:?} at {range:?} of {} stored bytes",
                entry.stored
            )));
        }
        // `Decoded` expects the data after a chunk header, which we don't need to read.
        let stored = &mut decoded.buffer(CHUNK_HEADER_BYTES + range.len())[CHUNK_HEADER_BYTES..];
        let offset = entry.offset + (CHUNK_HEADER_BYTES + range.start) as u64;
        self.source.read(part, offset, stored)?;
        if !layout.are_intact(index, pieces, stored) {
            return Err(damaged(format!(
                "its bytes {memory:?} do not match the checksums in its piece index"
            )));
        }
        decoded
            .decode(entry.codec, memory.len() as u32)
            .map_err(|error| damaged(error.to_string()))
    }

    pub(super) fn load(source: SnapshotSource) -> Result<SnapshotFile, FileError> {
        let mut hasher = blake3::Hasher::new();
        let FileHeader {
            meta,
            key,
            allocations_bytes,
        } = read_head(&source, &mut hasher)?;
        let space_bytes = meta.space_bytes();
        let allocations_at = (HEADER_BYTES + server_section_bytes(meta.n())) as u64;
        let chunks_at = allocations_at.saturating_add(allocations_bytes.unwrap_or(0));
        let tail = read_tail(&source, chunks_at, key.is_some())?;

        let allocations = match allocations_bytes {
            Some(bytes) => Some(allocation_table::read(
                &source,
                allocations_at,
                bytes,
                space_bytes,
                Some(&mut hasher),
                &mut drop,
            )?),
            None => None,
        };
        let (table, poison) = read_footer(
            &source,
            hasher,
            &tail,
            space_bytes,
            entry_bytes(key.is_some()),
        )?;
        let order = table
            .tiling(chunks_at, tail.footer_offset)
            .map_err(|fault| fault.read_from(&source.path))?;
        let signature = key.map(|key| Signature { key, mac: tail.mac });
        Ok(SnapshotFile {
            meta,
            signature,
            hash: tail.hash,
            allocations,
            table,
            poison,
            order,
            body: chunks_at..tail.footer_offset,
            source,
        })
    }
}

/// Reads a snapshot's metadata from its header alone, which works even if the rest of the file is
/// damaged. The per-server records aren't in the header, so they are zeroed in the result.
pub(super) fn peek(dir: &Dir, name: &str) -> Result<Meta, FileError> {
    let source = SnapshotSource::open_in(dir, name)?;
    let parsed =
        parse_header(&source.read_header_bytes()?).map_err(|fault| fault.read_from(&source.path));
    Ok(parsed?.meta)
}

/// Reads and validates the header and the per-server records, and feeds their bytes to `hasher`.
fn read_head(
    source: &SnapshotSource,
    hasher: &mut blake3::Hasher,
) -> Result<FileHeader, FileError> {
    let in_file = |fault: FormatError| fault.read_from(&source.path);
    let header_bytes = source.read_header_bytes()?;
    let mut header = parse_header(&header_bytes).map_err(in_file)?;
    let mut servers = vec![0; server_section_bytes(header.meta.n())];
    source.read(FilePart::Servers, HEADER_BYTES as u64, &mut servers)?;
    parse_servers(&mut header.meta, &servers).map_err(in_file)?;
    hasher.update(&header_bytes).update(&servers);
    Ok(header)
}

fn read_tail(source: &SnapshotSource, head_bytes: u64, is_signed: bool) -> Result<Tail, FileError> {
    let in_file = |fault: FormatError| fault.read_from(&source.path);
    let smallest = head_bytes.saturating_add(TAIL_BYTES as u64);
    ensure(source.file_bytes >= smallest, FilePart::File, || {
        format!(
            "it has {} bytes, but the minimum is {smallest}: it was truncated",
            source.file_bytes
        )
    })
    .map_err(in_file)?;
    let mut bytes = [0; TAIL_BYTES];
    source.read(
        FilePart::Footer,
        source.file_bytes - TAIL_BYTES as u64,
        &mut bytes,
    )?;
    Tail::parse(&bytes, source.file_bytes, is_signed).map_err(in_file)
}

/// Reads the chunk table and the list of poisoned blocks, and verifies the hash and totals in
/// `tail`. `hasher` must already have consumed everything before the chunks.
fn read_footer(
    source: &SnapshotSource,
    hasher: blake3::Hasher,
    tail: &Tail,
    space_bytes: u64,
    entry_bytes: usize,
) -> Result<(ChunkTable, PoisonedBlocks), FileError> {
    let mut reader = FooterReader {
        source,
        hasher,
        offset: tail.footer_offset,
    };
    let mut table = ChunkTable::new(space_bytes);
    let mut poison = PoisonedBlocks::default();
    reader.read(FilePart::Table, tail.totals.count, entry_bytes, |entry| {
        table.push(ChunkEntry::parse(entry)?)
    })?;
    reader.read(
        FilePart::PoisonedBlocks,
        tail.poisoned_ranges,
        POISONED_RANGE_BYTES,
        |entry| poison.parse_next(entry, space_bytes),
    )?;
    reader
        .hasher
        .update(footer::hashed_totals(&tail.totals.to_bytes()));
    check_sums(&table, tail, reader.hasher.finalize())
        .map_err(|fault| fault.read_from(&source.path))?;
    Ok((table, poison))
}

/// Reads a file's footer sequentially, and feeds everything that it reads into the file's hash.
struct FooterReader<'a> {
    source: &'a SnapshotSource,
    hasher: blake3::Hasher,
    offset: u64,
}

impl FooterReader<'_> {
    /// Reads `count` fixed-size entries in batches, and passes each one to `on_entry` for
    /// validation. We stop at the first invalid entry, so a forged count can't make us allocate
    /// much memory, even in a huge sparse file.
    fn read(
        &mut self,
        part: FilePart,
        mut count: u64,
        entry_bytes: usize,
        mut on_entry: impl FnMut(&[u8]) -> Result<(), FormatError>,
    ) -> Result<(), FileError> {
        let mut bytes = Vec::new();
        while count > 0 {
            let entries = count.min(ENTRIES_AT_ONCE as u64);
            bytes.resize(entries as usize * entry_bytes, 0);
            self.source.read(part, self.offset, &mut bytes)?;
            self.hasher.update(&bytes);
            for entry in bytes.chunks_exact(entry_bytes) {
                on_entry(entry).map_err(|fault| fault.read_from(&self.source.path))?;
            }
            self.offset += bytes.len() as u64;
            count -= entries;
        }
        Ok(())
    }
}

fn check_sums(table: &ChunkTable, tail: &Tail, hash: blake3::Hash) -> Result<(), FormatError> {
    ensure(tail.hash == hash, FilePart::Footer, || {
        format!("hash mismatch: stored {}, computed {hash}", tail.hash)
    })?;
    let totals = table.totals();
    ensure(totals == tail.totals, FilePart::Footer, || {
        format!(
            "its totals are {:?}, but the table has {totals:?}",
            tail.totals
        )
    })
}
