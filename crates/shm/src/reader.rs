//! A segment of another process, mapped read-only by a snapshot process, a client or another
//! server.
//!
//! A `SegmentReader` holds nothing for which the server could wait: it may be killed or frozen at
//! any time without an effect on writers. It checks everything after the read. After a freeze it
//! finds that the memory has changed, and gives up. The reads are in `client_read`, `cut_read` and
//! `replica_read`.
//!
//! Shadow pages are read with `pread` instead of the mapping. The reader may have been frozen
//! beyond the end of its cut, and an access to a freed page would allocate it again, or cause a
//! SIGBUS on a full machine.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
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

/// A segment of another process, mapped read-only.
///
/// * It makes only relaxed loads, ordered by fences. Read-only memory allows no other atomics.
pub struct SegmentReader {
    pub(crate) map: Map,
    /// `None` after [`SegmentReader::without_file`].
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
    /// Maps the segment of a server on this machine.
    ///
    /// # Errors
    /// [`ShmError::Missing`], [`ShmError::Unfinished`] and [`ShmError::Retired`] end when the
    /// server starts; the others need an operator.
    pub fn open(cluster: &str, id: u32) -> Result<SegmentReader, ShmError> {
        layout::check_cluster(cluster)?;
        let file = SegmentFile::open(cluster, id, OpenMode::ReadOnly)?;
        let header = HeaderCopy::of(&file)?;
        if header.is_unfinished() {
            return Err(ShmError::Unfinished { path: file.path });
        }
        header.verify_layout(&file.path)?;
        if !matches!(header.state(), SegmentState::Serving | SegmentState::Clean) {
            return Err(ShmError::Retired { path: file.path });
        }
        let regions = header.verify(&file.path, file.file_bytes()?, cluster, id)?;
        let map =
            Map::new(&file.file, regions, Access::ReadOnly).map_err(|source| ShmError::Io {
                action: "map",
                path: file.path.clone(),
                source,
            })?;
        let SegmentFile { file, path } = file;
        Ok(SegmentReader {
            map,
            file: Some(file),
            path,
            n: header.n(),
            id: header.id(),
            mutant: mutant::active(),
        })
    }

    /// Closes the descriptor, which only reads of a cut need. So a client keeps none that its
    /// program could close.
    #[must_use]
    pub fn without_file(self) -> SegmentReader {
        SegmentReader { file: None, ..self }
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    /// The checked span of `len_bytes` from `offset`, or `None` if it is not inside the segment.
    pub fn span(&self, offset: u64, len_bytes: u64) -> Option<Span> {
        Span::new(offset, len_bytes, self.k_bytes())
    }

    /// Size of the data in bytes.
    pub fn k_bytes(&self) -> u64 {
        self.map.regions().k_bytes
    }

    /// Number of blocks.
    pub fn blocks(&self) -> u64 {
        self.map.regions().blocks()
    }

    /// Bytes in blocks that have ever been written, as
    /// [`Segment::bytes_used`](crate::Segment::bytes_used).
    pub fn bytes_used(&self) -> u64 {
        self.map.bytes_used()
    }

    /// Whether the blocks are replicated.
    pub fn has_registers(&self) -> bool {
        self.map.regions().has_registers()
    }

    /// Number of servers of the cluster, when the segment was opened.
    pub fn n(&self) -> u32 {
        self.n
    }

    /// Id of the server.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Path of the segment's file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Random id of the segment, from its creation.
    pub fn segment_id(&self) -> [u8; 16] {
        words_to_bytes(&self.header().segment_id)
    }

    /// Incarnation of the server process; it grows each time a server opens the segment, or
    /// replaces its contents.
    #[inline]
    pub fn incarnation(&self) -> u64 {
        self.header().incarnation.load(Relaxed)
    }

    /// Process id of the server, 0 after a clean stop.
    pub fn pid(&self) -> u32 {
        self.header().pid.load(Relaxed)
    }

    /// Reads a block's shadow page with `pread`.
    pub(crate) fn pread_shadow(&self, block: u64, bytes: &mut [u8; BLOCK_BYTES]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        file.read_exact_at(bytes, self.map.shadow_offset(block))
    }
}
