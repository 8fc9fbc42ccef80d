//! Reading one snapshot file.
//!
//! Opening a file reads everything except the chunks, and checks that the parts belong together.
//! This reads at most 1/1000 of the size of the memory. [`SnapshotFile::verify`] reads the chunks.
//! All reads use explicit offsets, so several threads can read one snapshot at a time.

use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use zerocopy::{FromBytes, IntoBytes};

use super::allocation_table::{self, AllocationTable, MissingAllocation, SavedAllocation};
use super::error::{FilePart, FormatError, ensure};
use super::format::bytes::{
    CHUNK_HEADER_BYTES, ChunkBytes, HEADER_BYTES, POISONED_RANGE_BYTES, entry_bytes,
};
use super::format::chunk::{Codec, Decoded, checksum, chunk_bytes, decode, digest};
use super::format::footer::{self, ChunkEntry, ChunkTable, TAIL_BYTES, Tail};
use super::format::header::{FileHeader, parse_header, parse_servers, server_section_bytes};
use super::format::mac::Signature;
use super::source::SnapshotSource;
use super::{Dir, FileError, FileKeys, Mac, Meta, PoisonedBlocks, ProgressFn};

/// Number of table entries that are read at a time: 1 MiB, or 2 MiB in a signed file.
const ENTRIES_AT_ONCE: usize = (1 << 20) / entry_bytes(false);

/// Maximum number of threads that verify a file.
const MAX_READERS: usize = 4;

/// An open snapshot file whose header, tables and trailer are valid.
///
/// - The chunks are disjoint, sorted by address, within the memory, and leave no gap in the file.
/// - The contents of a chunk are checked when it is read.
#[derive(Debug)]
pub struct SnapshotFile {
    pub(super) source: SnapshotSource,
    meta: Meta,
    /// None if the file is not signed.
    signature: Option<Signature>,
    /// Hash of everything except the chunks. In a signed file that includes a hash of each chunk.
    pub(super) hash: blake3::Hash,
    /// None if the file has no allocation table.
    allocations: Option<AllocationTable>,
    table: ChunkTable,
    poison: PoisonedBlocks,
    /// Indexes of the chunks, in the order of the file.
    order: Vec<usize>,
}

impl SnapshotFile {
    /// Opens the file at `path`.
    ///
    /// # Errors
    ///
    /// [`FileError::Io`] when it cannot be read. [`FileError::Bad`] when it is no snapshot, or
    /// damaged outside its chunks.
    pub fn open(path: impl AsRef<Path>) -> Result<SnapshotFile, FileError> {
        SnapshotFile::load(SnapshotSource::open(path.as_ref())?)
    }

    /// Opens the file with this name in a folder. Links are not followed.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::open`].
    pub fn open_in(dir: &Dir, name: &str) -> Result<SnapshotFile, FileError> {
        SnapshotFile::load(SnapshotSource::open_in(dir, name)?)
    }

    /// Path by which the file was opened.
    pub fn path(&self) -> &Path {
        &self.source.path
    }

    /// The facts of the snapshot.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Checks the MAC with the given keys. The chunks are checked when they are read.
    pub fn mac(&self, keys: Option<&FileKeys>) -> Mac {
        Mac::check(self.signature.as_ref(), &self.hash, &self.meta, keys)
    }

    /// Number of allocations. None if there is no allocation table.
    pub fn allocations(&self) -> Option<u64> {
        self.allocations
            .as_ref()
            .map(|allocations| allocations.count)
    }

    /// Address after the last allocation, or 0.
    pub fn allocations_end(&self) -> u64 {
        self.allocations
            .as_ref()
            .map_or(0, |allocations| allocations.end)
    }

    /// The allocations that are missing; see [`SavedTable::missing`](super::SavedTable::missing).
    pub fn missing(&self) -> &[MissingAllocation] {
        self.allocations
            .as_ref()
            .map_or(&[], |allocations| &allocations.missing)
    }

    /// Reads the allocation table, if there is one, in address order.
    ///
    /// # Errors
    ///
    /// [`FileError::Bad`] when it has changed since the file was opened. [`FileError::Io`] when it
    /// cannot be read.
    pub fn allocation_table(&self) -> Result<Option<Vec<SavedAllocation>>, FileError> {
        let Some(known) = &self.allocations else {
            return Ok(None);
        };
        let mut allocations = Vec::new();
        let mut take = |allocation| allocations.push(allocation);
        let found = allocation_table::read(
            &self.source,
            known.at,
            known.bytes,
            self.meta.space_bytes(),
            |_| (),
            &mut take,
        )?;
        let changed = || {
            FormatError::new(
                FilePart::Allocations,
                "it has changed since the file was opened",
            )
            .read_from(self.path())
        };
        if found == *known {
            Ok(Some(allocations))
        } else {
            Err(changed())
        }
    }

    /// The blocks that were torn or lost at the cut. Their bytes in the chunks of a chain are not
    /// their value.
    pub fn poison(&self) -> &PoisonedBlocks {
        &self.poison
    }

    /// The chunks, sorted by address.
    pub fn chunks(&self) -> &[ChunkEntry] {
        self.table.entries()
    }

    /// Size of the file.
    pub fn file_bytes(&self) -> u64 {
        self.source.file_bytes
    }

    /// Removes the file from the page cache.
    pub(super) fn leave_cache(&self) {
        self.source.leave_cache();
    }

    /// Bytes of memory in the chunks.
    pub fn memory_bytes(&self) -> u64 {
        self.table.totals().memory_bytes
    }

    /// Stored bytes of the chunks.
    pub fn stored_bytes(&self) -> u64 {
        self.table.totals().stored_bytes
    }

    /// Reads chunk `i` of [`SnapshotFile::chunks`]. After an error, the content of `decoded` is
    /// undefined.
    ///
    /// # Errors
    ///
    /// [`FileError::Bad`] when the chunk is damaged. [`FileError::Io`] when it cannot be read.
    ///
    /// # Panics
    ///
    /// If there is no chunk `i`.
    pub fn read_chunk(&self, i: usize, decoded: &mut Decoded) -> Result<(), FileError> {
        let entry = &self.chunks()[i];
        let part = FilePart::Chunk(entry.address);
        let Decoded { chunk, memory } = decoded;
        let length = CHUNK_HEADER_BYTES + entry.stored as usize;
        if chunk.capacity() < length {
            *chunk = vec![0; length];
        }
        chunk.resize(length, 0);
        self.source.read(part, entry.offset, chunk)?;
        let stored = self
            .check_chunk(entry, chunk)
            .map_err(|fault| fault.read_from(self.path()))?;
        if entry.codec == Codec::Raw && entry.stored == entry.length {
            *memory = None;
            return Ok(());
        }
        let memory = memory.get_or_insert_default();
        decode(entry.codec, stored, entry.length, memory)
            .map_err(|error| FormatError::new(part, error.to_string()).read_from(self.path()))
    }

    /// Reads and checks every chunk with a few threads. Progress is in bytes of the file.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::read_chunk`], for the first damaged chunk in the file.
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), FileError> {
        let total = self.file_bytes();
        let done = total
            - self
                .chunks()
                .iter()
                .map(ChunkEntry::file_bytes)
                .sum::<u64>();
        let state = VerifyProgress {
            next: AtomicUsize::new(0),
            damaged: AtomicUsize::new(usize::MAX),
            done: AtomicU64::new(done),
        };
        progress(done, total);
        let damaged = std::thread::scope(|scope| {
            // With fewer threads, this only takes longer.
            let help = |_| {
                std::thread::Builder::new()
                    .spawn_scoped(scope, || self.check_chunks(&state, &mut |_| ()))
                    .ok()
            };
            let helpers: Vec<_> = (1..readers().min(self.order.len()))
                .map_while(help)
                .collect();
            let own = self.check_chunks(&state, &mut |done| progress(done, total));
            let found = helpers
                .into_iter()
                .map(|helper| helper.join().expect("a reader does not panic"));
            found.chain([own]).flatten().min_by_key(|(at, _)| *at)
        });
        if let Some((_, error)) = damaged {
            return Err(error);
        }
        progress(total, total);
        Ok(())
    }

    /// Checks chunks until there are none left. Returns a damaged one with its position in the
    /// file.
    fn check_chunks(
        &self,
        state: &VerifyProgress,
        report: &mut dyn FnMut(u64),
    ) -> Option<(usize, FileError)> {
        let mut decoded = Decoded::default();
        loop {
            let at = state.next.fetch_add(1, Ordering::Relaxed);
            let i = *self.order.get(at)?;
            // Other threads still check the earlier chunks, so the first damaged one is found.
            if at > state.damaged.load(Ordering::Relaxed) {
                return None;
            }
            if let Err(error) = self.read_chunk(i, &mut decoded) {
                state.damaged.fetch_min(at, Ordering::Relaxed);
                return Some((at, error));
            }
            let bytes = self.chunks()[i].file_bytes();
            report(state.done.fetch_add(bytes, Ordering::Relaxed) + bytes);
        }
    }

    fn load(source: SnapshotSource) -> Result<SnapshotFile, FileError> {
        let in_file = |fault: FormatError| fault.read_from(&source.path);
        let mut head = source.read_header_bytes()?.to_vec();
        let parsed =
            parse_header(head.as_slice().try_into().expect("a whole header")).map_err(in_file)?;
        let FileHeader {
            mut meta,
            key,
            allocations_bytes,
        } = parsed;
        head.resize(HEADER_BYTES + server_section_bytes(meta.n()), 0);
        source.read(
            FilePart::Servers,
            HEADER_BYTES as u64,
            &mut head[HEADER_BYTES..],
        )?;
        parse_servers(&mut meta, &head[HEADER_BYTES..]).map_err(in_file)?;
        let at = head.len() as u64;
        let space_bytes = meta.space_bytes();
        let chunks_at = at.saturating_add(allocations_bytes.unwrap_or(0));
        let tail = read_tail(&source, chunks_at, key.is_some())?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&head);
        let mut hash = |bytes: &[u8]| {
            hasher.update(bytes);
        };
        let read_allocations =
            |bytes| allocation_table::read(&source, at, bytes, space_bytes, &mut hash, &mut drop);
        let allocations = allocations_bytes.map(read_allocations).transpose()?;
        let (table, poison) = read_footer(
            &source,
            hasher,
            &tail,
            space_bytes,
            entry_bytes(key.is_some()),
        )?;
        let order = table
            .tiling(chunks_at, tail.footer_offset)
            .map_err(in_file)?;
        let signature = key.map(|key| Signature { key, mac: tail.mac });
        Ok(SnapshotFile {
            meta,
            signature,
            hash: tail.hash,
            allocations,
            table,
            poison,
            order,
            source,
        })
    }

    /// Returns the stored bytes of a chunk, if it matches its table entry and belongs to this cut.
    fn check_chunk<'a>(
        &self,
        entry: &ChunkEntry,
        chunk: &'a [u8],
    ) -> Result<&'a [u8], FormatError> {
        let (header, stored) =
            ChunkBytes::ref_from_prefix(chunk).expect("the chunk has its header");
        let expected = chunk_bytes(
            entry.address,
            entry.length,
            entry.stored,
            entry.codec,
            entry.crc,
        );
        let part = FilePart::Chunk(entry.address);
        ensure(*header == expected, part, || {
            format!("at offset {} does not match the chunk table", entry.offset)
        })?;
        let crc = checksum(
            self.meta.cut,
            entry.address,
            entry.length,
            entry.codec,
            stored,
        );
        ensure(crc == entry.crc, part, || {
            format!("its CRC is {:#010x}, its bytes have {crc:#010x}", entry.crc)
        })?;
        let found = entry.digest.map(|_| digest(header.as_bytes(), stored));
        ensure(found == entry.digest, part, || {
            "its bytes do not match the hash in the chunk table".into()
        })?;
        Ok(stored)
    }
}

/// Progress of the threads that verify a file. Relaxed: the values are independent, and the threads
/// are joined at the end.
struct VerifyProgress {
    /// Position of the next chunk, in the order of the file.
    next: AtomicUsize,
    /// Position of the first chunk that is known to be damaged.
    damaged: AtomicUsize,
    /// Checked bytes of the file.
    done: AtomicU64,
}

fn readers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_READERS)
}

/// Reads only the header. Its facts are those that a damaged file claims, and its servers are
/// blank.
pub(super) fn peek(dir: &Dir, name: &str) -> Result<Meta, FileError> {
    let source = SnapshotSource::open_in(dir, name)?;
    let parsed =
        parse_header(&source.read_header_bytes()?).map_err(|fault| fault.read_from(&source.path));
    Ok(parsed?.meta)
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

/// Reads the chunk table and the marks, and checks the hash.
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

/// Position in the footer, and the hash up to it.
struct FooterReader<'a> {
    source: &'a SnapshotSource,
    hasher: blake3::Hasher,
    offset: u64,
}

impl FooterReader<'_> {
    /// Reads a list in parts, and checks each entry before the next part is allocated. So a wrong
    /// count, or a hole in the file, cannot allocate much memory.
    fn read(
        &mut self,
        part: FilePart,
        mut count: u64,
        entry_bytes: usize,
        mut take: impl FnMut(&[u8]) -> Result<(), FormatError>,
    ) -> Result<(), FileError> {
        let mut bytes = Vec::new();
        while count > 0 {
            let entries = count.min(ENTRIES_AT_ONCE as u64);
            bytes.resize(entries as usize * entry_bytes, 0);
            self.source.read(part, self.offset, &mut bytes)?;
            self.hasher.update(&bytes);
            for entry in bytes.chunks_exact(entry_bytes) {
                take(entry).map_err(|fault| fault.read_from(&self.source.path))?;
            }
            self.offset += bytes.len() as u64;
            count -= entries;
        }
        Ok(())
    }
}

fn check_sums(table: &ChunkTable, tail: &Tail, hash: blake3::Hash) -> Result<(), FormatError> {
    ensure(tail.hash == hash, FilePart::Footer, || {
        format!("its hash is {}, its bytes have {hash}", tail.hash)
    })?;
    let totals = table.totals();
    ensure(totals == tail.totals, FilePart::Footer, || {
        format!(
            "its totals are {:?}, but the table has {totals:?}",
            tail.totals
        )
    })
}
