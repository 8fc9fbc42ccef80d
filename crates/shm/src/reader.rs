//! Read-only access to a server's segment, for clients, snapshot processes and other servers on the
//! same machine.
//!
//! A `SegmentReader` never holds a lock, so its process can be killed or frozen at any time without
//! affecting writers. It validates each read afterwards, so a reader that was frozen notices that
//! the memory has changed and discards its copy. The read methods are in the modules `client_read`,
//! `cut_read` and `replica_read`.
//!
//! We read a snapshot's shadow pages with `pread` rather than through the mapping. A frozen reader
//! might resume after those pages have been freed, and touching a freed page would allocate it
//! again, or raise SIGBUS on a full machine.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use crate::error::ShmError;
use crate::file::image::HeaderCopy;
use crate::file::object::{OpenMode, SegmentFile};
use crate::layout::{self, BLOCK_BYTES, SegmentHeader, SegmentState};
use crate::map::{Access, Map};
use crate::mutant::{self, Mutant};
use crate::segment::words_to_bytes;
use crate::span::Span;

/// A read-only mapping of a segment that another process serves.
///
/// Rust allows only relaxed atomic loads on read-only memory, so reads are ordered with fences.
pub struct SegmentReader {
    pub(crate) map: Map,
    /// The segment's file, or `None` after [`SegmentReader::without_file`].
    file: Option<File>,
    path: PathBuf,
    n: u32,
    id: u32,
    pub(crate) mutant: Mutant,
}

impl std::fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentReader")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl SegmentReader {
    /// Maps the segment of server `id`, which must be on this machine.
    ///
    /// # Errors
    /// [`ShmError::Missing`], [`ShmError::Unfinished`] and [`ShmError::Retired`] go away once the
    /// server has started. The other errors need an operator's attention.
    pub fn open(cluster: &str, id: u32) -> Result<SegmentReader, ShmError> {
        layout::check_cluster(cluster)?;
        let file = SegmentFile::open(cluster, id, OpenMode::ReadOnly)?;
        SegmentReader::of(file, cluster, id)
    }

    /// Maps the segment with the ID `segment_id` through the file descriptor of its server, process
    /// `pid`. This works even after the segment's name has been removed from `/dev/shm`. Returns
    /// `None` if we can't see that process, or if it doesn't have this segment open.
    pub fn open_through(
        pid: u32,
        cluster: &str,
        id: u32,
        segment_id: [u8; 16],
    ) -> Option<SegmentReader> {
        let links = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
        links
            .filter_map(|link| SegmentFile::reopen(link.ok()?.path()))
            .filter_map(|file| SegmentReader::of(file, cluster, id).ok())
            .find(|reader| reader.segment_id() == segment_id)
    }

    fn of(file: SegmentFile, cluster: &str, id: u32) -> Result<SegmentReader, ShmError> {
        let header = HeaderCopy::of(&file)?;
        if header.is_unfinished() {
            return Err(ShmError::Unfinished { path: file.path });
        }
        header.verify_layout(&file.path)?;
        if !matches!(header.state(), SegmentState::Serving | SegmentState::Clean) {
            return Err(ShmError::Retired { path: file.path });
        }
        let regions = header.verify(&file.path, file.file_bytes()?, cluster, id)?;
        let map = Map::new(&file.file, regions, Access::ReadOnly)
            .map_err(|source| ShmError::io("map", &file.path, source))?;
        let SegmentFile { file, path, .. } = file;
        Ok(SegmentReader {
            map,
            file: Some(file),
            path,
            n: header.n(),
            id: header.id(),
            mutant: mutant::active(),
        })
    }

    /// Closes the file descriptor but keeps the mapping. Only snapshot reads need the descriptor,
    /// and the client library shouldn't keep one that the application might close behind its back.
    #[must_use]
    pub(crate) fn without_file(self) -> SegmentReader {
        SegmentReader { file: None, ..self }
    }

    /// Hands the segment's open file to the caller. Snapshot reads fail afterwards.
    pub fn take_file(&mut self) -> Option<File> {
        self.file.take()
    }

    /// Returns the offset in the segment's file at which a block's bytes start.
    pub fn block_offset(&self, block: u64) -> u64 {
        self.map.regions().data_offset + block * BLOCK_BYTES as u64
    }

    /// Returns the file's `st_blksize`, in which tmpfs reports the size of its huge pages if it
    /// uses them, and otherwise that of a base page.
    pub(crate) fn max_page_bytes(&self) -> Option<u64> {
        Some(self.file.as_ref()?.metadata().ok()?.blksize())
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    /// Returns the span of `len_bytes` at `offset`, or `None` if it doesn't lie inside the segment.
    pub fn span(&self, offset: u64, len_bytes: u64) -> Option<Span> {
        Span::new(offset, len_bytes, self.k_bytes())
    }

    /// Returns the size of the segment's data in bytes.
    pub fn k_bytes(&self) -> u64 {
        self.map.regions().k_bytes
    }

    /// Returns the number of blocks in the segment.
    pub fn blocks(&self) -> u64 {
        self.map.regions().blocks()
    }

    /// Returns the total size of the blocks that have ever been written, like
    /// [`Segment::bytes_used`](crate::Segment::bytes_used).
    pub fn bytes_used(&self) -> u64 {
        self.map.bytes_used()
    }

    /// Yields the ranges within `blocks` that have ever had memory. All other blocks have never
    /// been written, so a snapshot can skip them.
    pub fn table_ranges(&self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.map.table_ranges(blocks)
    }

    /// Whether blocks are replicated, and so have registers for their Paxos state.
    pub fn has_registers(&self) -> bool {
        self.map.regions().has_registers()
    }

    /// Returns the number of servers that the cluster had when we opened the segment.
    pub fn n(&self) -> u32 {
        self.n
    }

    /// Returns the ID of the server that the segment belongs to.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Path of the segment's file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the random ID that the segment was given at its creation.
    pub fn segment_id(&self) -> [u8; 16] {
        words_to_bytes(&self.header().segment_id)
    }

    /// Returns the server's incarnation number, which grows each time a server opens the segment or
    /// replaces its contents.
    #[inline]
    pub fn incarnation(&self) -> u64 {
        self.header().incarnation.load(Relaxed)
    }

    /// Returns the server's process ID, or 0 after a clean shutdown.
    pub fn pid(&self) -> u32 {
        self.header().pid.load(Relaxed)
    }

    /// Reads the copy of a block that a writer preserved for the current snapshot. We use `pread`
    /// because the page may have been freed, and touching it through the mapping would reallocate
    /// it.
    pub(crate) fn pread_shadow(&self, block: u64, bytes: &mut [u8; BLOCK_BYTES]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        file.read_exact_at(bytes, self.map.shadow_offset(block))
    }
}
