//! The check that this server can run the active cluster version.
//!
//! A server notes that version at a fixed place of its write-ahead log. So a start can read it
//! without a lock, before it changes a file, and whatever the format of the log is. A running
//! server that finds a version outside its range notes it too, and restarts. That start fails.

use std::path::Path;

use mcomp_wire::versions::VersionRange;

use super::wal;
use crate::error::MetadataError;

/// The active cluster version that the server with the log at `path` has last seen, if it has seen
/// one.
pub fn noted_version(path: &Path) -> Option<u16> {
    wal::version_in(&path.with_extension("journal"))
}

/// Checks that a server with these `versions` can run the one that is noted beside the log at
/// `path`.
///
/// # Errors
/// [`MetadataError::Version`].
pub fn check_noted_version(path: &Path, versions: VersionRange) -> Result<(), MetadataError> {
    noted_version(path).map_or(Ok(()), |active| check(active, versions))
}

/// The versions of a running server, and the one that it has noted.
#[derive(Debug)]
pub(super) struct VersionWatch {
    pub(super) versions: VersionRange,
    /// 0 before the first note of this start.
    noted: u16,
}

impl VersionWatch {
    pub(super) fn new(versions: VersionRange) -> VersionWatch {
        VersionWatch { versions, noted: 0 }
    }

    /// Notes the `active` version beside the log at `path`, and checks it. A server without a log
    /// has the version 0.
    pub(super) fn follow(&mut self, path: &Path, active: u16) -> Result<(), MetadataError> {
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
