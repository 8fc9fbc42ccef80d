//! Checks that this build supports the active *cluster version*, which determines the data formats
//! that all servers use.
//!
//! We record the active version at a fixed offset in the write-ahead log. At startup, we can then
//! read it without taking a lock, before modifying any file, and regardless of the log's format. A
//! running server that sees an unsupported version records it too and restarts, and that restart
//! fails with a clear error.

use std::path::Path;

use mcomp_wire::versions::VersionRange;

use super::wal;
use crate::error::MetadataError;

/// Returns the active cluster version that was last recorded by the server whose log is at `path`,
/// if any.
pub fn noted_version(path: &Path) -> Option<u16> {
    wal::version_in(&path.with_extension("journal"))
}

/// Checks that `versions` includes the cluster version recorded for the log at `path`.
///
/// # Errors
/// [`MetadataError::Version`] if it doesn't.
pub fn check_noted_version(path: &Path, versions: VersionRange) -> Result<(), MetadataError> {
    noted_version(path).map_or(Ok(()), |active| check(active, versions))
}

/// Tracks the active cluster version while the server runs, and checks it against the supported
/// versions.
#[derive(Debug)]
pub(super) struct VersionWatch {
    pub(super) versions: VersionRange,
    /// The version that we last recorded on disk, or 0 if we haven't recorded one since startup.
    noted: u16,
}

impl VersionWatch {
    pub(super) fn new(versions: VersionRange) -> VersionWatch {
        VersionWatch { versions, noted: 0 }
    }

    /// Records the `active` cluster version for the log at `path`, and fails if this build doesn't
    /// support it. `active` is 0 while the server has no log, in which case we do nothing.
    pub(super) fn record(&mut self, path: &Path, active: u16) -> Result<(), MetadataError> {
        if active == 0 {
            return Ok(());
        }
        let has_changed = self.noted != active;
        self.noted = active;
        if has_changed && let Err(error) = wal::set_version(&path.with_extension("journal"), active)
        {
            tracing::warn!(
                %error,
                active,
                "cannot record the cluster version: the next start will read it from the log"
            );
        }
        check(active, self.versions)
    }
}

fn check(active: u16, versions: VersionRange) -> Result<(), MetadataError> {
    if versions.contains(active) {
        Ok(())
    } else {
        Err(MetadataError::Version { active, versions })
    }
}
