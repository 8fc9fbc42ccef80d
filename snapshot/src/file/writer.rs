//! Writes a single snapshot file.
//!
//! Compressed chunks can arrive in any order. We append each one immediately and keep only its
//! chunk table entry in memory. At the end, we sort the table, check it for overlaps, and write it
//! as part of the footer.
//!
//! An incomplete snapshot is useless, so any error deletes the file and makes all further calls
//! fail.

use std::ops::Range;
use std::path::PathBuf;

use zerocopy::IntoBytes;

use super::error::{FilePart, FormatError, ensure};
use super::format::chunk::{chunk_bytes, digest};
use super::format::footer::{self, ChunkEntry, ChunkTable};
use super::format::header::encode_head;
use super::format::mac::Signer;
use super::format::pieces::Pieces;
use super::out::SnapshotOutput;
use super::{
    Dir, EncodedChunk, FileError, FileKeys, Meta, PoisonedBlocks, SavedAllocation, SnapshotName,
    allocation_table,
};

/// Writes a snapshot file under a temporary name, until [`SnapshotWriter::finish`] completes and
/// renames it. The file is deleted if an error occurs or the writer is dropped before that.
#[derive(Debug)]
pub struct SnapshotWriter {
    meta: Meta,
    dir: Dir,
    /// The output file, or `None` after an error, which makes the writer unusable.
    out: Option<SnapshotOutput>,
    /// Computes the file's MAC. `None` if we are writing an unsigned file.
    signer: Option<Signer>,
    /// The running hash for the file's trailer. Until we write the footer, it covers only the
    /// header, the server records and the allocation table.
    hasher: blake3::Hasher,
    entries: Vec<ChunkEntry>,
    /// Address ranges of the poisoned blocks that have been reported so far, in any order.
    poisoned: Vec<Range<u64>>,
}

/// A summary of a snapshot file that was written successfully.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishedSnapshot {
    /// The file's name.
    pub name: SnapshotName,
    /// The file's full path.
    pub path: PathBuf,
    /// The file's size in bytes.
    pub file_bytes: u64,
    /// Total uncompressed size of the file's chunks, in bytes.
    pub memory_bytes: u64,
    /// Number of chunks in the file.
    pub chunks: u64,
    /// Number of poisoned blocks.
    pub poisoned_blocks: u64,
}

impl SnapshotWriter {
    /// Starts writing an unsigned snapshot file in `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if `meta` is invalid, and [`FileError::Io`] if the file
    /// can't be created.
    pub fn create(dir: &Dir, meta: Meta) -> Result<SnapshotWriter, FileError> {
        SnapshotWriter::begin(dir, meta, None, None)
    }

    /// Starts writing a snapshot file in `dir`. If `keys` is given, the file will be signed with
    /// the first key. If `allocations` is given, it must be sorted by address, and becomes the
    /// file's allocation table.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if `keys` is empty or the allocation table is invalid. See
    /// [`SnapshotWriter::create`] for other errors.
    pub fn begin(
        dir: &Dir,
        meta: Meta,
        keys: Option<&FileKeys>,
        allocations: Option<&[SavedAllocation]>,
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

    /// Returns the metadata of the snapshot that is being written.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Appends a chunk of memory to the file. Chunks can be appended in any order, and overlaps are
    /// only detected by [`SnapshotWriter::finish`].
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if the chunk is damaged, lies outside the address space, or
    /// belongs to another snapshot, and [`FileError::Io`] if writing fails. After any error, the
    /// file is deleted and the writer is unusable.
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
        let index = Pieces::of(chunk, self.signer.is_some()).build_index(stored);
        let entry = ChunkEntry {
            address,
            length,
            stored: stored.len() as u32,
            offset: out.position(),
            codec,
            has_index: index.is_some(),
            crc,
            digest: self
                .signer
                .as_ref()
                .map(|_| digest(header.as_bytes(), index.as_deref().unwrap_or(stored))),
        };
        out.put(header.as_bytes())?;
        out.put(stored)?;
        if let Some(index) = &index {
            out.put(index)?;
        }
        self.entries.push(entry);
        self.out = Some(out);
        Ok(())
    }

    /// Records blocks as poisoned, meaning that their saved bytes might be stale or torn. `ranges`
    /// are block-aligned address ranges in any order, which [`SnapshotWriter::finish`] validates.
    pub fn poison(&mut self, ranges: &[Range<u64>]) {
        self.poisoned.extend_from_slice(ranges);
    }

    /// Completes the snapshot: writes the footer, syncs the file, renames it to its final name, and
    /// syncs the folder.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if chunks overlap or the poisoned ranges are invalid, and
    /// [`FileError::Io`] if writing or syncing fails or the name already exists. After any error,
    /// the file is deleted.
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
            chunks: totals.count,
            poisoned_blocks: poison.count(),
        })
    }

    /// Moves the output file out of `self`. The caller puts it back only on success, so an early
    /// return with an error drops the file and thereby deletes it.
    fn take_out(&mut self) -> Result<SnapshotOutput, FileError> {
        let ended = || {
            FormatError::new(
                FilePart::File,
                "it was discarded after an earlier error: start a new snapshot",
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
