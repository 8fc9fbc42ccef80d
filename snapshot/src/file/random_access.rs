//! Random access to the memory in a snapshot.
//!
//! A read decodes only the chunks that it needs, but every byte that it returns is still verified:
//!
//! - The chunk tables tell us which file in the chain provides a byte, or that the byte is zero.
//!   They are covered by the hash in the trailer and thus by the MAC, and checking those requires
//!   no chunks.
//! - Every time that we read a chunk from disk, we verify all of it against its table entry.
//! - Reading a poisoned block fails, because its saved bytes might be stale.
//!
//! Damage in other chunks goes unnoticed. Use [`Chain::verify`] to find it.

use std::ops::Range;

use super::error::{FilePart, ensure};
use super::format::chunk::{Codec, Decoded};
use super::merge::MergePlan;
use super::{Chain, FileError, SnapshotFile};

/// Caches the most recently decoded chunk of each file in a snapshot chain. A cache must only be
/// used with one chain.
#[derive(Debug, Default)]
pub(crate) struct ChunkCache(Vec<CachedChunk>);

#[derive(Debug, Default)]
struct CachedChunk {
    /// The cached chunk's index in the file's chunk table. `None` unless `decoded` contains a fully
    /// verified chunk.
    index: Option<usize>,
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
    /// `cache` decode each chunk only once.
    pub(crate) fn read_cached(
        &self,
        address: u64,
        into: &mut [u8],
        cache: &mut ChunkCache,
    ) -> Result<(), FileError> {
        let Range { start, end } = self.check_readable(address, into.len() as u64)?;
        let in_buffer = |address: u64| (address - start) as usize;
        let mut done = 0;
        for part in MergePlan::within(self.files(), start..end) {
            let file = &self.files()[part.file];
            let entry = &file.chunks()[part.chunk];
            if entry.codec == Codec::Zero {
                continue;
            }
            let memory = cache.of_file(part.file).load(file, part.chunk)?;
            let from = in_buffer(part.address);
            let to = in_buffer(part.end);
            into[done..from].fill(0);
            into[from..to].copy_from_slice(&memory[part.within(entry)]);
            done = to;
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
    fn of_file(&mut self, file: usize) -> &mut CachedChunk {
        if self.0.len() <= file {
            self.0.resize_with(file + 1, CachedChunk::default);
        }
        &mut self.0[file]
    }
}

impl CachedChunk {
    /// Returns the uncompressed memory of chunk `index`, reading it from `file` unless it is
    /// already cached.
    fn load(&mut self, file: &SnapshotFile, index: usize) -> Result<&[u8], FileError> {
        if self.index != Some(index) {
            self.index = None;
            file.read_chunk(index, &mut self.decoded)?;
            self.index = Some(index);
        }
        Ok(self.decoded.memory())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::file::fixture::{full, incremental, noise, write_chunks};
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
