//! Writes a single snapshot file.
//!
//! Compressed chunks can arrive in any order. We append each one immediately and keep only its
//! chunk table entry in memory. At the end, we sort the table, check it for overlaps, and write it
//! as part of the footer.
//!
//! Other processes can write chunks to the same file, in *stripes* that we reserve for them. They
//! then only send us the table entries. Our own chunks continue after their stripes.
//!
//! An incomplete snapshot is useless, so any error deletes the file and makes all further calls
//! fail.

use std::ops::Range;
use std::path::PathBuf;

use zerocopy::IntoBytes;

use super::error::{FilePart, FormatError};
use super::format::footer::{self, ChunkEntry, ChunkTable};
use super::format::header::encode_head;
use super::format::mac::Signer;
use super::out::SnapshotOutput;
use super::temp::{Publish, TempFile};
use super::{
    ChunkBatch, ChunkEncoder, Dir, FileError, FileKeys, Meta, PoisonedBlocks, STRIPE_BYTES,
    SavedAllocation, SnapshotFile, SnapshotName, allocation_table,
};

/// Writes a snapshot file under a temporary name, until [`SnapshotWriter::finish`] completes and
/// renames it. The file is deleted if an error occurs or the writer is dropped before that.
#[derive(Debug)]
pub struct SnapshotWriter {
    meta: Meta,
    dir: Dir,
    /// The output file, or `None` after an error, which makes the writer unusable.
    out: Option<(SnapshotOutput, TempFile)>,
    /// The offset of the first chunk.
    body_start: u64,
    /// The offsets of the stripes ahead of our own position that belong to other processes.
    reserved: Option<Range<u64>>,
    has_stripes: bool,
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
        let temp = TempFile::create(dir)?;
        let mut out = SnapshotOutput::of(&temp)?;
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
            body_start: out.position(),
            out: Some((out, temp)),
            reserved: None,
            has_stripes: false,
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

    pub(crate) fn is_signed(&self) -> bool {
        self.signer.is_some()
    }

    /// Encodes the `memory` at `address` as one chunk, and appends it.
    ///
    /// # Errors
    ///
    /// See [`ChunkEncoder::encode`] and [`SnapshotWriter::append`].
    pub fn append_memory(&mut self, address: u64, memory: &[u8]) -> Result<(), FileError> {
        let encoder = ChunkEncoder {
            cut: self.meta.cut,
            level: 1,
            is_signed: self.is_signed(),
        };
        let mut batch = ChunkBatch::default();
        encoder.encode(address, memory, &mut batch)?;
        self.append(&batch)
    }

    /// Appends chunks that were encoded for this file. They can come in any order, and only
    /// [`SnapshotWriter::finish`] checks their addresses.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Io`] if writing fails. The file is then deleted, and the writer is
    /// unusable.
    pub fn append(&mut self, batch: &ChunkBatch) -> Result<(), FileError> {
        let (mut out, temp) = self.take_out()?;
        let end = out.position() + batch.bytes.len() as u64;
        if let Some(reserved) = self.reserved.take_if(|reserved| end > reserved.start) {
            out.seek(reserved.end)?;
        }
        self.record(out.position(), batch);
        out.put(&batch.bytes)?;
        self.out = Some((out, temp));
        Ok(())
    }

    /// Makes the header visible to other machines, and returns the name with which they can
    /// [join](SnapshotOutput::join) us.
    pub(crate) fn share(&mut self) -> Result<String, FileError> {
        let (mut out, temp) = self.take_out()?;
        out.sync()?;
        let name = temp.name().to_owned();
        self.out = Some((out, temp));
        Ok(name)
    }

    /// Returns the offset of a stripe that nobody else will ever be given. Its writer must put at
    /// least one chunk into it.
    pub(crate) fn reserve_stripe(&mut self) -> Result<u64, FileError> {
        let (out, _) = self.out.as_ref().ok_or_else(discarded)?;
        let first = out.position().next_multiple_of(STRIPE_BYTES);
        let reserved = self.reserved.get_or_insert(first..first);
        reserved.end += STRIPE_BYTES;
        self.has_stripes = true;
        Ok(reserved.end - STRIPE_BYTES)
    }

    /// Whether we have ever reserved a stripe.
    pub(crate) fn has_stripes(&self) -> bool {
        self.has_stripes
    }

    /// Adds the entries of a batch at the file offset `offset` to the chunk table.
    pub(crate) fn record(&mut self, mut offset: u64, batch: &ChunkBatch) {
        for entry in &batch.entries {
            self.entries.push(ChunkEntry { offset, ..*entry });
            offset += entry.file_bytes();
        }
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
    /// Returns [`FileError::Rejected`] if the chunks or the poisoned ranges are misplaced, and
    /// [`FileError::Io`] if writing or syncing fails or the name already exists. After any error,
    /// the file is deleted.
    pub fn finish(self) -> Result<FinishedSnapshot, FileError> {
        self.seal()?.publish()
    }

    /// Writes the footer, but leaves the file under its temporary name.
    pub(crate) fn seal(mut self) -> Result<SealedSnapshot, FileError> {
        let (mut out, temp) = self.take_out()?;
        if let Some(reserved) = &self.reserved {
            out.seek(reserved.end)?;
        }
        let entries = std::mem::take(&mut self.entries);
        let table = ChunkTable::from_unsorted(entries, self.meta.space_bytes())
            .map_err(FormatError::into_rejection)?;
        table
            .tiling(self.body_start, out.position())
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
        out.close()?;
        let totals = table.totals();
        let summary = FinishedSnapshot {
            path: self.dir.path_of(name.as_str()),
            name,
            file_bytes,
            memory_bytes: totals.memory_bytes,
            chunks: totals.count,
            poisoned_blocks: poison.count(),
        };
        Ok(SealedSnapshot {
            dir: self.dir,
            temp,
            summary,
        })
    }

    /// Moves the output file out of `self`. The caller puts it back only on success, so an early
    /// return with an error drops the file and thereby deletes it.
    fn take_out(&mut self) -> Result<(SnapshotOutput, TempFile), FileError> {
        self.out.take().ok_or_else(discarded)
    }
}

/// A complete snapshot file that still has its temporary name. It is deleted on drop.
#[derive(Debug)]
pub(crate) struct SealedSnapshot {
    dir: Dir,
    temp: TempFile,
    summary: FinishedSnapshot,
}

impl SealedSnapshot {
    /// Makes the whole file visible to other machines, and opens it anew in order to check it.
    pub(crate) fn open(&self) -> Result<SnapshotFile, FileError> {
        SnapshotOutput::of(&self.temp)?.sync()?;
        SnapshotFile::open_in(&self.dir, self.temp.name())
    }

    /// Syncs the file, renames it to its final name, and syncs the folder.
    pub(crate) fn publish(self) -> Result<FinishedSnapshot, FileError> {
        self.temp
            .publish(self.summary.name.as_str(), Publish::New)?;
        Ok(self.summary)
    }
}

fn discarded() -> FileError {
    let why = "it was discarded after an earlier error: start a new snapshot";
    FormatError::new(FilePart::File, why).into_rejection()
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
