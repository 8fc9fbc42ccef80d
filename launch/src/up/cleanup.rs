//! Deletes the segments that a failed `mcomp up` has created. Otherwise, a second attempt with less
//! memory per server would run out of space, or be rejected because the old segments have the wrong
//! size.
//!
//! We delete a segment only if it didn't exist before the start, its server didn't report taking
//! over an existing one, and no process is serving it. If the whole cluster is new, we delete its
//! metadata too. If it isn't, we keep any segment that the metadata has already recorded, because
//! the next start would report that memory as lost.

use std::fs;
use std::path::PathBuf;

use mcomp_config::Config;
use mcomp_shm::{PurgeOutcome, SavedMemory, SegmentReader, ShmError, list, purge_those};

use super::{Role, Supervisor};

/// Records which of the cluster's segments existed before `mcomp up` started its servers.
#[derive(Debug)]
pub(super) struct ExistingSegments {
    config: Config,
    /// The IDs of the servers that already had a segment, or memory saved on disk.
    ids: Vec<u32>,
    /// Whether any server already had a metadata file.
    has_metadata: bool,
}

/// What the cleanup after a failed start achieved.
#[derive(Debug, Default)]
pub(super) struct CleanupReport {
    /// The number of segments that were deleted.
    pub(super) deleted: usize,
    /// The paths of new segments that couldn't be deleted.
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

    /// Deletes the segments that the servers in `roles` created during this start. Those servers
    /// must have exited.
    pub(super) fn delete_new(&self, roles: &[Role], supervisor: &Supervisor<'_>) -> CleanupReport {
        let cluster = self.config.name();
        let is_whole = (0..self.config.n()).all(|id| roles.contains(&Role::Server(id)));
        let is_new_cluster = is_whole && self.ids.is_empty() && !self.has_metadata;
        let is_new = |id: u32| {
            let is_taken_over = supervisor.taken_over.contains(&Role::Server(id));
            let is_recorded =
                SegmentReader::open(cluster, id).is_ok_and(|segment| segment.is_accepted());
            let is_of_start = !self.ids.contains(&id) && !is_taken_over;
            roles.contains(&Role::Server(id)) && is_of_start && (is_new_cluster || !is_recorded)
        };
        let mut report = CleanupReport::default();
        // Ignore errors here, because the error that made the start fail matters more.
        for segment in purge_those(cluster, |listed| is_new(listed.id)).unwrap_or_default() {
            match segment.outcome {
                PurgeOutcome::Removed => report.deleted += 1,
                _ => report.left.push(segment.path),
            }
        }
        if is_new_cluster && report.left.is_empty() {
            for path in (0..self.config.n()).map(|id| self.config.metadata_file(id)) {
                // Ignore errors, because a server may have failed before it created these files.
                let _ = fs::remove_file(path.with_extension("journal"));
                let _ = fs::remove_file(path.with_extension("history"));
                let _ = fs::remove_file(path);
            }
        }
        report
    }
}
