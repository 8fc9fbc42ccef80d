//! Decides which earlier file a new snapshot builds on, if any.
//!
//! People move and delete checkpoints by hand, so a periodic snapshot never builds on one. An
//! interruption has only the job's grace time, so it builds on whatever there is.

use std::collections::HashSet;

use mcomp_config::Config;
use mcomp_wire::control::Occasion;
use uuid::Uuid;

use super::SnapshotRequest;
use crate::cut_coordinator::CutCoordinator;
use crate::file::{
    Dir, FileKeys, FileSummary, MAX_CHAIN_FILES, Meta, SnapshotEntry, SnapshotKind, Timing,
};

/// As long as a chain's incremental files total less than this, their size never forces a new full
/// snapshot.
const MIN_CHAIN_BYTES: u64 = 16 << 20;

/// In a restore, every machine loads a chain's chunk tables, at 64 bytes for an entry. One entry
/// for this many bytes of a server limits them to a sixteenth of its memory.
const BYTES_PER_CHUNK: u64 = 1024;

/// A job's automatic snapshot isn't worth making dependent on files with less memory than this.
const MIN_JOB_PARENT_BYTES: u64 = 1 << 20;

/// The files in the master's folder, as candidates for the parent of the snapshot at `cut`.
pub(super) struct Parents<'a> {
    pub(super) config: &'a Config,
    pub(super) cut: &'a CutCoordinator,
    pub(super) dir: &'a Dir,
    pub(super) oldest_first: &'a [SnapshotEntry],
    pub(super) keys: Option<&'a FileKeys>,
    /// The snapshots in which we have found damaged chunks. A listing doesn't show that.
    pub(super) damaged: &'a HashSet<Uuid>,
    /// Whether a later run has taken the folder. It can prune our earlier files at any moment, so
    /// we then build only on superseded ones.
    pub(super) is_superseded: bool,
}

impl Parents<'_> {
    /// Returns the parent for this kind of snapshot, or `None` if it must be full.
    pub(super) fn choose(&self, request: SnapshotRequest) -> Option<Meta> {
        let chain = match request {
            SnapshotRequest::Full
            | SnapshotRequest::Rotating(_)
            | SnapshotRequest::Job(Occasion::Finished, _) => None,
            SnapshotRequest::Incremental => self
                .newest(|meta| meta.is_scheduled() || meta.kind.is_checkpoint())
                .filter(|chain| chain.len() < MAX_CHAIN_FILES),
            SnapshotRequest::RotatingIncremental(_) => self
                .newest(|meta| matches!(meta.kind, SnapshotKind::Rotating(_)))
                .filter(|chain| self.is_short(chain)),
            SnapshotRequest::Scheduled | SnapshotRequest::Job(Occasion::Periodic, _) => self
                .newest(Meta::is_scheduled)
                .filter(|chain| self.is_short(chain)),
            SnapshotRequest::Job(Occasion::FinalChanges, _) => self.newest(|_| true),
            SnapshotRequest::Job(
                Occasion::Interrupted {
                    is_always_valid, ..
                }
                | Occasion::Orphaned {
                    is_always_valid, ..
                },
                _,
            ) => {
                let is_automatic =
                    |meta: &Meta| meta.is_scheduled() || meta.kind == SnapshotKind::Interrupted;
                self.newest(|meta| is_always_valid && is_automatic(meta))
                    .or_else(|| self.newest(|_| true))
            }
        }?;
        let memory_bytes: u64 = chain.iter().map(|file| file.totals.memory_bytes).sum();
        if matches!(request, SnapshotRequest::Job(..)) && memory_bytes < MIN_JOB_PARENT_BYTES {
            return None;
        }
        // If the chain has no room, the new file becomes a sibling of its newest one.
        let index = usize::from(chain.len() == MAX_CHAIN_FILES);
        Some(chain[index].meta.clone())
    }

    /// Whether there is any file on which a snapshot can build.
    pub(super) fn exist(&self) -> bool {
        self.newest(|_| true).is_some()
    }

    /// Returns the chain of the newest wanted snapshot that we can build on, newest file first.
    fn newest(&self, is_wanted: impl Fn(&Meta) -> bool) -> Option<Vec<FileSummary>> {
        let newest_first = self.oldest_first.iter().rev();
        let chain = newest_first
            .filter_map(SnapshotEntry::complete_meta)
            .filter(|meta| is_wanted(meta) && self.has_same_segments(meta))
            .filter(|meta| !self.is_superseded || meta.timing == Timing::Superseded)
            .find_map(|meta| self.intact_chain(meta.cut))?;
        // Otherwise the new file would need `--unsigned`, at the latest once the old key is
        // retired.
        let current = self.keys.map(FileKeys::current);
        if let Some(file) = chain
            .iter()
            .find(|file| !file.is_authentic(current.as_ref()))
        {
            tracing::warn!(
                path = %self.dir.path().join(file.meta.name().as_str()).display(),
                "making a full snapshot instead of an incremental one: the parent is not signed \
                 with the current key"
            );
            return None;
        }
        Some(chain)
    }

    /// Describes the snapshot `cut` and the files that it builds on, unless one of them is damaged
    /// or unreadable.
    fn intact_chain(&self, mut cut: Uuid) -> Option<Vec<FileSummary>> {
        let mut chain = Vec::new();
        while chain.len() < MAX_CHAIN_FILES && !self.damaged.contains(&cut) {
            let mut newest_first = self.oldest_first.iter().rev();
            let entry = newest_first
                .find(|entry| entry.complete_meta().is_some_and(|meta| meta.cut == cut))?;
            let file = FileSummary::of(self.dir, &entry.name).ok()?;
            let parent = file.meta.parent;
            chain.push(file);
            match parent {
                Some(parent) => cut = parent.cut,
                None => return Some(chain),
            }
        }
        None
    }

    /// Whether the blocks' change epochs can tell us what was modified since the snapshot `meta`.
    fn has_same_segments(&self, meta: &Meta) -> bool {
        meta.cluster == self.config.name()
            && meta.k_bytes == self.config.k()
            && self.cut.has_segments_of(meta)
    }

    /// Whether a chain has fewer files than `full_every`, and its incremental files together are
    /// smaller than its full one. A restore then reads at most about two full snapshots.
    fn is_short(&self, chain: &[FileSummary]) -> bool {
        let (full, increments) = chain.split_last().expect("a chain has a file");
        let max_files = MAX_CHAIN_FILES.min(self.config.snapshot().full_every as usize);
        let bytes: u64 = increments.iter().map(|file| file.file_bytes).sum();
        let chunks: u64 = increments.iter().map(|file| file.totals.count).sum();
        let server_bytes = if full.meta.is_on_demand {
            full.totals.memory_bytes / full.meta.n() as u64
        } else {
            full.meta.k_bytes
        };
        chain.len() < max_files
            && bytes < full.file_bytes.max(MIN_CHAIN_BYTES)
            && chunks < server_bytes.max(MIN_CHAIN_BYTES) / BYTES_PER_CHUNK
    }
}
