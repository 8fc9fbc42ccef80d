//! Writing one snapshot file.
//!
//! Compressed chunks arrive in any order, and are written at once. Only their table entries stay in
//! memory. At the end, the table is sorted, and checked for overlaps. Any error ends the writer and
//! removes the file, because an incomplete snapshot is useless.

use std::ops::Range;
use std::path::PathBuf;

use zerocopy::IntoBytes;

use super::error::{FilePart, FormatError, ensure};
use super::format::chunk::{chunk_bytes, digest};
use super::format::footer::{self, ChunkEntry, ChunkTable};
use super::format::header::encode_head;
use super::format::mac::Signer;
use super::out::SnapshotOutput;
use super::{
    Dir, EncodedChunk, FileError, FileKeys, Meta, PoisonedBlocks, SavedTable, SnapshotName,
    allocation_table,
};

/// A snapshot file that is being written.
///
/// - No file has the final name before [`SnapshotWriter::finish`] returns `Ok`.
/// - After an error, and when this is dropped, the temporary file is removed.
#[derive(Debug)]
pub struct SnapshotWriter {
    meta: Meta,
    dir: Dir,
    /// None after an error has ended this writer.
    out: Option<SnapshotOutput>,
    /// None if the file is not signed.
    signer: Option<Signer>,
    /// Hash of the bytes before the chunks.
    hasher: blake3::Hasher,
    entries: Vec<ChunkEntry>,
    /// Runs of poisoned blocks, in any order.
    poisoned: Vec<Range<u64>>,
}

/// A finished snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishedSnapshot {
    /// Its name in the folder.
    pub name: SnapshotName,
    /// Its path.
    pub path: PathBuf,
    /// Its size.
    pub file_bytes: u64,
    /// Bytes of memory in its chunks.
    pub memory_bytes: u64,
    /// Stored bytes of its chunks.
    pub stored_bytes: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// Number of poisoned blocks.
    pub poisoned_blocks: u64,
}

impl SnapshotWriter {
    /// Starts a file without a MAC in `dir`.
    ///
    /// # Errors
    ///
    /// [`FileError::Rejected`] when the facts are invalid, [`FileError::Io`] when the folder cannot
    /// be written.
    pub fn create(dir: &Dir, meta: Meta) -> Result<SnapshotWriter, FileError> {
        SnapshotWriter::begin(dir, meta, None, None)
    }

    /// Starts a file in `dir` that is signed with the first of `keys`.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotWriter::create`], and [`FileError::Rejected`] when there is no key.
    pub fn create_signed(
        dir: &Dir,
        meta: Meta,
        keys: &FileKeys,
    ) -> Result<SnapshotWriter, FileError> {
        SnapshotWriter::begin(dir, meta, Some(keys), None)
    }

    /// Starts a file in `dir`. It is signed with the first of `keys`, if there are any. It contains
    /// an allocation table, if there is one, which must be in address order.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotWriter::create_signed`], and [`FileError::Rejected`] when the
    /// allocation table is invalid.
    pub fn begin(
        dir: &Dir,
        meta: Meta,
        keys: Option<&FileKeys>,
        allocations: Option<&SavedTable>,
    ) -> Result<SnapshotWriter, FileError> {
        meta.check()?;
        let no_key = || {
            FormatError::new(
                FilePart::File,
                "it cannot be signed, because the secret has no node key: use the secret of the \
                 servers",
            )
            .into_rejection()
        };
        let signer = keys
            .map(|keys| keys.signer(&meta).ok_or_else(no_key))
            .transpose()?;
        let allocations_bytes =
            allocations.map(|allocations| allocation_table::check(allocations, meta.space_bytes()));
        let allocations_bytes = allocations_bytes
            .transpose()
            .map_err(FormatError::into_rejection)?;
        let mut out = SnapshotOutput::create(dir)?;
        let mut hasher = blake3::Hasher::new();
        let mut put = |bytes: &[u8]| {
            hasher.update(bytes);
            out.put(bytes)
        };
        put(&encode_head(
            &meta,
            signer.as_ref().map(Signer::id),
            allocations_bytes,
        ))?;
        if let Some(allocations) = allocations {
            allocation_table::write(allocations, put)?;
        }
        Ok(SnapshotWriter {
            meta,
            dir: dir.clone(),
            out: Some(out),
            signer,
            hasher,
            entries: Vec::new(),
            poisoned: Vec::new(),
        })
    }

    /// The facts of the snapshot.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Adds a chunk. Chunks can come in any order, and are checked for overlaps at the end.
    ///
    /// # Errors
    ///
    /// [`FileError::Rejected`] when the chunk is damaged, outside the memory, or belongs to another
    /// cut. [`FileError::Io`] when it cannot be written. Both end the writer.
    pub fn append(&mut self, chunk: &EncodedChunk) -> Result<(), FileError> {
        let mut out = self.take_out()?;
        let address = chunk.address();
        footer::check_space(address, chunk.length(), self.meta.space_bytes())
            .map_err(FormatError::into_rejection)?;
        ensure(
            chunk.belongs_to(self.meta.cut),
            FilePart::Chunk(address),
            || {
                format!(
                    "its CRC {:#010x} does not belong to a chunk of cut {}",
                    chunk.crc(),
                    self.meta.cut
                )
            },
        )
        .map_err(FormatError::into_rejection)?;
        let length = chunk.length();
        let stored = chunk.stored();
        let codec = chunk.codec();
        let crc = chunk.crc();
        let header = chunk_bytes(address, length, stored.len() as u32, codec, crc);
        let entry = ChunkEntry {
            address,
            length,
            stored: stored.len() as u32,
            offset: out.position(),
            codec,
            crc,
            digest: self
                .signer
                .as_ref()
                .map(|_| digest(header.as_bytes(), stored)),
        };
        out.put(header.as_bytes())?;
        out.put(stored)?;
        self.entries.push(entry);
        self.out = Some(out);
        Ok(())
    }

    /// Marks blocks as torn or lost. `runs` are addresses of whole blocks. They can come in any
    /// order, and are checked at the end.
    pub fn poison(&mut self, ranges: &[Range<u64>]) {
        self.poisoned.extend_from_slice(ranges);
    }

    /// Writes the footer, syncs the file, gives it its final name, and syncs the folder.
    ///
    /// # Errors
    ///
    /// [`FileError::Rejected`] when chunks overlap, or marks are invalid. [`FileError::Io`] when
    /// the file cannot be made durable, or its name exists. Both remove the file.
    pub fn finish(mut self) -> Result<FinishedSnapshot, FileError> {
        let mut out = self.take_out()?;
        let entries = std::mem::take(&mut self.entries);
        let table = ChunkTable::from_unsorted(entries, self.meta.space_bytes())
            .map_err(FormatError::into_rejection)?;
        let poisoned = std::mem::take(&mut self.poisoned);
        let poison = PoisonedBlocks::from_unsorted(poisoned, self.meta.space_bytes())
            .map_err(FormatError::into_rejection)?;
        put_footer(
            &mut out,
            &mut self.hasher,
            &table,
            &poison,
            self.signer.as_ref(),
        )?;
        let file_bytes = out.position();
        let name = self.meta.name();
        out.publish(name.as_str())?;
        let totals = table.totals();
        Ok(FinishedSnapshot {
            path: self.dir.path_of(name.as_str()),
            name,
            file_bytes,
            memory_bytes: totals.memory_bytes,
            stored_bytes: totals.stored_bytes,
            chunks: totals.count,
            poisoned_blocks: poison.blocks(),
        })
    }

    /// Takes the output. The caller puts it back on success, so an error drops it and removes the
    /// file.
    fn take_out(&mut self) -> Result<SnapshotOutput, FileError> {
        let ended = || {
            FormatError::new(
                FilePart::File,
                "an earlier error has ended its writer: start a new snapshot",
            )
            .into_rejection()
        };
        self.out.take().ok_or_else(ended)
    }
}

fn put_footer(
    out: &mut SnapshotOutput,
    hasher: &mut blake3::Hasher,
    table: &ChunkTable,
    poison: &PoisonedBlocks,
    signer: Option<&Signer>,
) -> Result<(), FileError> {
    let footer_offset = out.position();
    let entries = table.entries().iter().map(|entry| entry.to_bytes());
    for bytes in entries.chain([poison.to_bytes()]) {
        hasher.update(&bytes);
        out.put(&bytes)?;
    }
    let table_bytes = out.position() - footer_offset;
    let mut totals = table.totals().to_bytes();
    hasher.update(footer::hashed_totals(&totals));
    let hash = hasher.finalize();
    if let Some(signer) = signer {
        totals.mac = *signer.mac(&hash).as_bytes();
    }
    out.put(totals.as_bytes())?;
    out.put(footer::trailer(footer_offset, table_bytes, hash).as_bytes())
}
