//! Random access to the memory in a snapshot.
//!
//! A read decodes only the pieces of chunks that it needs (see the module `pieces`), but every byte
//! that it returns is still verified:
//!
//! - The chunk tables tell us which file in the chain provides a byte, or that the byte is zero.
//!   They are covered by the hash in the trailer and thus by the MAC, and checking those requires
//!   no chunks.
//! - Every time that we read a piece from disk, we verify it against its chunk's piece index, or
//!   the whole chunk against its table entry.
//! - Reading a poisoned block fails, because its saved bytes might be stale.
//!
//! Damage elsewhere goes unnoticed. Use [`Chain::verify`] to find it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;

use super::error::{FilePart, ensure};
use super::format::chunk::{Codec, Decoded};
use super::merge::{ChunkPart, MergePlan};
use super::{Chain, FileError, SnapshotFile};

/// Maximum number of piece indexes in a [`ChunkCache`]. They cover 8 GiB of memory, and take at
/// most 36 MiB. Reading a row without a cached index costs about twice as much.
const MAX_INDEXES: usize = 8192;

/// Caches piece indexes, and the most recently decoded memory of each file in a snapshot chain. A
/// cache must only be used with one chain.
#[derive(Debug, Default)]
pub(crate) struct ChunkCache {
    recent: Vec<RecentMemory>,
    /// Piece indexes, by the file's index in the chain and the chunk's index in that file.
    indexes: HashMap<(usize, usize), Vec<u8>>,
}

#[derive(Debug, Default)]
struct RecentMemory {
    /// The addresses of the memory in `decoded`. Empty unless that memory has been verified.
    addresses: Range<u64>,
    decoded: Decoded,
}

impl Chain {
    /// Fills `into` with the snapshot's memory at `address`. After an error, the buffer's contents
    /// are unspecified.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Rejected`] if the range is outside the address space, and
    /// [`FileError::Poisoned`] if it overlaps a poisoned block. See [`SnapshotFile::read_chunk`]
    /// for other errors.
    pub fn read_at(&self, address: u64, into: &mut [u8]) -> Result<(), FileError> {
        self.read_cached(address, into, &mut ChunkCache::default())
    }

    /// Like [`Chain::read_at`], but with a cache of decoded chunks. Sequential reads that share a
    /// `cache` decode each piece only once.
    pub(crate) fn read_cached(
        &self,
        address: u64,
        into: &mut [u8],
        cache: &mut ChunkCache,
    ) -> Result<(), FileError> {
        let Range { start, end } = self.check_readable(address, into.len() as u64)?;
        let in_buffer = |address: u64| (address - start) as usize;
        let mut done = 0;
        for mut part in MergePlan::within(self.files(), start..end) {
            let file = &self.files()[part.file];
            let entry = &file.chunks()[part.chunk];
            if entry.codec == Codec::Zero {
                continue;
            }
            into[done..in_buffer(part.address)].fill(0);
            while part.address < part.end {
                let memory = cache.load(file, part)?;
                into[in_buffer(part.address)..][..memory.len()].copy_from_slice(memory);
                part.address += memory.len() as u64;
            }
            done = in_buffer(part.end);
        }
        into[done..].fill(0);
        Ok(())
    }

    /// Checks that the `len` bytes at `address` lie within the address space and overlap no
    /// poisoned block. Returns them as a range.
    pub(crate) fn check_readable(&self, address: u64, len: u64) -> Result<Range<u64>, FileError> {
        let end = address.saturating_add(len);
        let space_bytes = self.meta().space_bytes();
        let exceeds =
            || format!("{len} bytes at {address:#x} exceed its memory of {space_bytes} bytes");
        ensure(end <= space_bytes, FilePart::File, exceeds)
            .map_err(|fault| fault.into_rejection())?;
        self.reject_poisoned_in(address..end, "a copy of these bytes")?;
        Ok(address..end)
    }
}

impl ChunkCache {
    /// Returns the memory of `part`, reading it from `file` unless it is already cached. If only
    /// its start is cached, we return just that, so that a row across two pieces reads neither
    /// twice.
    fn load(&mut self, file: &SnapshotFile, part: ChunkPart) -> Result<&[u8], FileError> {
        if self.recent.len() <= part.file {
            self.recent
                .resize_with(part.file + 1, RecentMemory::default);
        }
        if !self.recent[part.file].addresses.contains(&part.address) {
            self.recent[part.file].addresses = 0..0;
            self.recent[part.file].addresses = self.read(file, part)?;
        }
        let RecentMemory { addresses, decoded } = &self.recent[part.file];
        let skip = (part.address - addresses.start) as usize;
        let end = (part.end.min(addresses.end) - addresses.start) as usize;
        Ok(&decoded.memory()[skip..end])
    }

    /// Decodes at least the memory of `part` into the file's buffer, and returns the addresses that
    /// the buffer now contains.
    fn read(&mut self, file: &SnapshotFile, part: ChunkPart) -> Result<Range<u64>, FileError> {
        let entry = &file.chunks()[part.chunk];
        let decoded = &mut self.recent[part.file].decoded;
        // A remote file is read in whole chunks, because a request costs more than the extra bytes.
        let Some(layout) = entry.pieces().filter(|_| !file.source.is_remote()) else {
            file.read_chunk(part.chunk, decoded)?;
            return Ok(entry.address..entry.end());
        };
        let key = (part.file, part.chunk);
        if self.indexes.len() >= MAX_INDEXES && !self.indexes.contains_key(&key) {
            self.indexes.clear();
        }
        let index = match self.indexes.entry(key) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(file.read_index(entry, layout)?),
        };
        let pieces = layout.covering(&part.within(entry));
        let memory = layout.memory_of(&pieces);
        file.read_pieces(entry, layout, index, pieces, decoded)?;
        Ok(entry.address + memory.start as u64..entry.address + memory.end as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;

    use super::*;
    use crate::file::fixture::{full, incremental, noise, write_chunks};
    use crate::file::mac_tests::{OLD_KEY, keys};
    use crate::file::{Dir, SnapshotWriter};

    fn read(
        chain: &Chain,
        address: u64,
        len: usize,
        cache: &mut ChunkCache,
    ) -> Result<Vec<u8>, FileError> {
        let mut bytes = vec![0xee; len];
        chain
            .read_cached(address, &mut bytes, cache)
            .map(|()| bytes)
    }

    #[test]
    fn damage_after_the_opening_fails_only_the_reads_of_its_chunk() {
        let folder = tempfile::tempdir().unwrap();
        let dir = Dir::open(folder.path()).unwrap();
        let parent = full(1, 8);
        let old = noise(1, 4096);
        let damaged =
            write_chunks(&dir, &parent, &[(0, &old), (0x1000, &old), (0x2000, &old)]).path;
        let chain =
            Chain::open(write_chunks(&dir, &incremental(2, &parent), &[(0x2000, &[7; 4096])]).path)
                .unwrap();
        let file = OpenOptions::new().write(true).open(&damaged).unwrap();
        for entry in &chain.files()[1].chunks()[1..] {
            file.write_all_at(b"damage", entry.offset + 3000).unwrap();
        }
        std::fs::remove_file(damaged).unwrap();

        let cache = &mut ChunkCache::default();
        for _ in 0..2 {
            assert_eq!(read(&chain, 0, 4096, cache).unwrap(), old);
            assert!(matches!(
                read(&chain, 0x1000, 1, cache),
                Err(FileError::Bad { .. })
            ));
            assert!(matches!(
                read(&chain, 0x1000, 1, cache),
                Err(FileError::Bad { .. })
            ));
            assert_eq!(read(&chain, 0x2ffe, 4, cache).unwrap(), [7, 7, 0, 0]);
        }
        file.set_len(700).unwrap();
        assert!(matches!(
            read(&chain, 0, 1, cache),
            Err(FileError::Bad { .. })
        ));
    }

    /// Writes a file with an uncompressed chunk at address 0 and a compressed chunk after it. Each
    /// has three pieces, of which the last is shorter. Returns the file's path and memory.
    fn file_with_pieces(dir: &Dir, is_signed: bool) -> (PathBuf, Vec<u8>) {
        let raw = noise(1, 5 * 4096);
        let text: Vec<u8> = (0..17 * 4096).map(|at| (at / 1000) as u8).collect();
        let meta = full(1, 32);
        let keys = is_signed.then(|| keys(&[OLD_KEY]));
        let mut writer = SnapshotWriter::begin(dir, meta.clone(), keys.as_ref(), None).unwrap();
        for (address, memory) in [(0, &raw), (raw.len() as u64, &text)] {
            writer.append_memory(address, memory).unwrap();
        }
        (writer.finish().unwrap().path, [raw, text].concat())
    }

    #[test]
    fn a_damaged_byte_fails_the_verification_and_never_reaches_a_reader_of_pieces() {
        for is_signed in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let (path, memory) = file_with_pieces(&Dir::open(folder.path()).unwrap(), is_signed);
            let chain = Chain::open(&path).unwrap();
            let original = std::fs::read(&path).unwrap();
            let file = OpenOptions::new().write(true).open(&path).unwrap();
            for (i, entry) in chain.newest().chunks().iter().enumerate() {
                let layout = entry.pieces().unwrap();
                let index_at = entry.offset + 28 + u64::from(entry.stored);
                let data = (entry.offset + 28..index_at).step_by(entry.stored as usize / 20);
                for at in data.chain(index_at..entry.offset + entry.file_bytes()) {
                    file.write_all_at(&[original[at as usize] ^ 0x10], at)
                        .unwrap();
                    let whole = chain.newest().read_chunk(i, &mut Decoded::default());
                    assert!(matches!(whole, Err(FileError::Bad { .. })), "byte {at}");
                    let cache = &mut ChunkCache::default();
                    let mut failed = 0;
                    for piece in 0..3 {
                        let range = layout.memory_of(&(piece..piece + 1));
                        let address = entry.address + range.start as u64;
                        match read(&chain, address, range.len(), cache) {
                            Ok(bytes) => assert!(memory[address as usize..].starts_with(&bytes)),
                            Err(FileError::Bad { .. }) => failed += 1,
                            Err(error) => panic!("byte {at}: {error}"),
                        }
                    }
                    // Damaged data affects only its own piece, but a damaged index can affect more.
                    assert!(failed == 1 || (at >= index_at && failed > 1), "byte {at}");
                    file.write_all_at(&[original[at as usize]], at).unwrap();
                }
            }
            let cache = &mut ChunkCache::default();
            assert!(read(&chain, 1, memory.len() - 1, cache).unwrap() == memory[1..]);
        }
    }

    #[test]
    fn a_piece_cannot_be_forged_together_with_its_hash() {
        let folder = tempfile::tempdir().unwrap();
        let (path, _) = file_with_pieces(&Dir::open(folder.path()).unwrap(), true);
        let chain = Chain::open(&path).unwrap();
        let entry = chain.newest().chunks()[0];
        let forged = noise(2, entry.length as usize);
        let index = entry.pieces().unwrap().build_index(&forged).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[forged, index].concat(), entry.offset + 28)
            .unwrap();
        let error = read(&chain, 0, 1, &mut ChunkCache::default()).unwrap_err();
        assert!(
            error.to_string().contains("hash in the chunk table"),
            "{error}"
        );
    }

    #[test]
    fn poisoned_blocks_and_addresses_outside_the_memory_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer =
            SnapshotWriter::create(&Dir::open(folder.path()).unwrap(), full(1, 8)).unwrap();
        writer.poison(&[0x1000..0x4000, 0x8000..0x9000]);
        let chain = Chain::open(writer.finish().unwrap().path).unwrap();
        let read = |address, len| read(&chain, address, len, &mut ChunkCache::default());
        assert!(read(0, 0x1000).is_ok() && read(0x4000, 0x4000).is_ok() && read(0x2001, 0).is_ok());
        assert!(matches!(
            read(0xfff, 2),
            Err(FileError::Poisoned {
                blocks: 1,
                first: 0x1000,
                ..
            })
        ));
        assert!(matches!(
            read(0x3fff, 0x4002),
            Err(FileError::Poisoned {
                blocks: 2,
                first: 0x3000,
                ..
            })
        ));
        for address in [0xffff, u64::MAX] {
            assert!(matches!(read(address, 2), Err(FileError::Rejected { .. })));
        }
    }
}
