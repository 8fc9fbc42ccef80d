//! Lets a program keep the pages that it maps in place when their cluster is stopped.
//!
//! We open the server's segment while it still has a name. Once the server has ended and the
//! segment has been removed, we map the same pages privately instead of revoking them. That copies
//! nothing, so it works even for an array that fills the machine. The rest of the segment is freed
//! at once (see [`mcomp_shm::free_pages`]).

use std::fs::File;
use std::io;
use std::ops::Range;

use mcomp_coherence::range_while;
use mcomp_process::Descriptor;
use mcomp_shm::{SegmentReader, segment_path};
use mcomp_wire::BLOCK_SIZE;

use crate::application::backing::Backing;
use crate::application::part::Part;

/// A segment that we hold open, so that its mapped pages can outlive its server.
pub(crate) struct KeptSegment {
    reader: SegmentReader,
    file: Descriptor<File>,
}

impl KeptSegment {
    /// Returns `None` unless `backing` is a segment of `cluster` that we can open.
    pub(crate) fn open(cluster: &str, backing: &Backing) -> Option<KeptSegment> {
        let Backing::Segment { id, path, .. } = backing else {
            return None;
        };
        if *path != segment_path(cluster, id.server) {
            return None;
        }
        let mut reader = SegmentReader::open(cluster, id.server).ok()?;
        let file = reader.take_file()?.into();
        (reader.segment_id() == id.segment_id).then_some(KeptSegment { reader, file })
    }

    /// Returns the runs of a part's blocks that the server can recall from another machine.
    pub(crate) fn recallable_blocks(&self, part: &Part) -> Vec<Range<u64>> {
        runs(part.source.spec.blocks(), |block| {
            self.reader.is_recallable(block)
        })
    }

    /// Turns a part's pages into private memory, except for the stale ones, which are revoked.
    /// Returns whether all pages were kept. The server must have ended.
    pub(crate) fn make_private(&self, part: &Part) -> io::Result<bool> {
        let file = self.file.shared().ok_or(io::ErrorKind::NotFound)?;
        let blocks = part.source.spec.blocks();
        let pages_of = |run: &Range<u64>| {
            let offset = |block| ((block - blocks.start) * BLOCK_SIZE) as usize;
            part.pages.slice(offset(run.start)..offset(run.end))
        };
        let keep = |run: Range<u64>| {
            if run.is_empty() {
                return Ok(());
            }
            pages_of(&run).map_private(file, self.reader.block_offset(run.start))
        };
        let stale = runs(blocks.clone(), |block| self.reader.is_stale(block));
        let mut next = blocks.start;
        for run in &stale {
            keep(next..run.start)?;
            pages_of(run).revoke()?;
            next = run.end;
        }
        keep(next..blocks.end)?;
        Ok(stale.is_empty())
    }
}

/// Returns the runs of consecutive chosen blocks.
fn runs(mut blocks: Range<u64>, is_chosen: impl Fn(u64) -> bool) -> Vec<Range<u64>> {
    let mut runs = Vec::new();
    while let Some(first) = blocks.find(|block| is_chosen(*block)) {
        let run = range_while(&(first..blocks.end), &is_chosen);
        blocks.start = run.end;
        runs.push(run);
    }
    runs
}
