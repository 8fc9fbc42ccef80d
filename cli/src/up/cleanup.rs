//! Deletes the memory of a failed start.
//!
//! Otherwise a second attempt with a smaller k would lack the space, or reject the old size. A
//! segment is deleted only if it did not exist before the start, its server did not report an
//! existing one, and no process serves it. If the whole cluster is new, its metadata is deleted
//! too. Otherwise memory that the metadata has recorded stays, because the next start would report
//! its loss.

use std::fs;
use std::path::PathBuf;

use mcomp_config::Config;
use mcomp_shm::{PurgeOutcome, SavedMemory, SegmentReader, ShmError, list, purge_those};

use super::{ReadyLine, Role, SegmentOrigin, Supervisor};

/// Segments of the cluster before the start.
#[derive(Debug)]
pub(super) struct ExistingSegments {
    config: Config,
    /// Ids of the servers with a segment or with saved memory.
    ids: Vec<u32>,
    /// Whether any server has metadata.
    has_metadata: bool,
}

/// Result of the cleanup.
#[derive(Debug, Default)]
pub(super) struct CleanupReport {
    /// Number of deleted segments.
    pub(super) deleted: usize,
    /// Segments that could not be deleted.
    pub(super) left: Vec<PathBuf>,
}

impl ExistingSegments {
    pub(super) fn find(config: &Config) -> Result<ExistingSegments, ShmError> {
        let saved = (0..config.n()).filter(|id| {
            SavedMemory::beside(&config.metadata_file(*id))
                .path()
                .exists()
        });
        let ids = list(config.name())?
            .into_iter()
            .map(|listed| listed.id)
            .chain(saved)
            .collect();
        let has_metadata = (0..config.n()).any(|id| config.metadata_file(id).exists());
        Ok(ExistingSegments {
            config: config.clone(),
            ids,
            has_metadata,
        })
    }

    /// Deletes the segments that the servers of `roles` have created. Call this after the end of
    /// these servers.
    pub(super) fn delete_new(&self, roles: &[Role], supervisor: &Supervisor<'_>) -> CleanupReport {
        let cluster = self.config.name();
        let is_whole = (0..self.config.n()).all(|id| roles.contains(&Role::Server(id)));
        let is_new_cluster = is_whole && self.ids.is_empty() && !self.has_metadata;
        let is_new = |id: u32| {
            let ready_line = supervisor
                .ready_line(Role::Server(id))
                .and_then(ReadyLine::parse);
            let is_taken_over =
                ready_line.is_some_and(|line| line.segment == SegmentOrigin::TakenOver);
            let is_recorded =
                SegmentReader::open(cluster, id).is_ok_and(|segment| segment.is_accepted());
            let is_of_start = !self.ids.contains(&id) && !is_taken_over;
            roles.contains(&Role::Server(id)) && is_of_start && (is_new_cluster || !is_recorded)
        };
        let mut report = CleanupReport::default();
        // An error here is ignored, because the error of the start matters more.
        for segment in purge_those(cluster, |listed| is_new(listed.id)).unwrap_or_default() {
            match segment.outcome {
                PurgeOutcome::Removed => report.deleted += 1,
                _ => report.left.push(segment.path),
            }
        }
        if is_new_cluster && report.left.is_empty() {
            for path in (0..self.config.n()).map(|id| self.config.metadata_file(id)) {
                // A server may have failed before it created them.
                let _ = fs::remove_file(path.with_extension("journal"));
                let _ = fs::remove_file(path.with_extension("history"));
                let _ = fs::remove_file(path);
            }
        }
        report
    }
}
