//! Deletes a cluster's unused [object copies](object_copies), which is safe while servers run.

use std::path::PathBuf;

use mcomp_shm::object_copies;
use serde::Serialize;

use crate::exit::CliError;

/// The path and size of a cached object copy that we deleted.
#[derive(Debug, Serialize)]
pub(super) struct ObjectCopy {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Deletes the current user's cached copies of this cluster's objects, except for those in use.
pub(super) fn purge(cluster: &str) -> Result<Vec<ObjectCopy>, CliError> {
    let mut deleted = Vec::new();
    for copy in object_copies::unused().filter(|copy| copy.cluster == cluster) {
        copy.delete()
            .map_err(|error| CliError::io(format!("delete {}", copy.path.display()), &error))?;
        deleted.push(ObjectCopy {
            path: copy.path,
            bytes: copy.bytes,
        });
    }
    Ok(deleted)
}
