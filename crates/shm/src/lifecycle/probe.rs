//! Inspects segments from outside, without changing them.
//!
//! [`probe`] runs the same checks as [`Segment::open`](crate::Segment::open), to tell whether a
//! server could open a segment now. The answer can be stale a moment later, so use it only for
//! diagnostics.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::error::ShmError;
use crate::file::anonymous;
use crate::file::image::HeaderCopy;
use crate::file::object::{self, FileId, OpenMode, SegmentFile};
use crate::layout::{self, SegmentSpec, SegmentState};
use crate::lifecycle::purge::holder_of;

/// The state in which [`probe`] found a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentProbe {
    /// A server is running on the segment.
    Served {
        /// That server's process ID, or 0 if it hasn't stored it yet.
        pid: u32,
    },
    /// No server is running on the segment. The next one will take it over with all its data.
    Left {
        /// Whether the last server shut down cleanly.
        clean: bool,
    },
    /// The segment's creation or removal was interrupted. The next server will create a new
    /// segment.
    Unfinished,
}

/// Inspects the segment described by `spec` without changing it. This briefly takes a shared lock
/// on the file, which a starting server waits for.
///
/// # Errors
/// [`ShmError::Missing`] if the segment doesn't exist. Also fails if `spec` or the file is invalid,
/// or if they don't match, with the same error as [`Segment::open`](crate::Segment::open).
pub fn probe(spec: &SegmentSpec) -> Result<SegmentProbe, ShmError> {
    spec.check()?;
    let file = SegmentFile::open(&spec.cluster, spec.id, OpenMode::ReadOnly)?;
    let served = holder_of(&file);
    let header = HeaderCopy::of(&file)?;
    match (header.state(), served) {
        (_, Some(pid)) if header.is_unfinished() => Ok(SegmentProbe::Served { pid }),
        (SegmentState::Retired, _) => Ok(SegmentProbe::Unfinished),
        _ if header.is_unfinished() => Ok(SegmentProbe::Unfinished),
        (state, served) => {
            header.verify_for(spec, &file)?;
            let clean = state == SegmentState::Clean;
            match served {
                Some(pid) => Ok(SegmentProbe::Served { pid }),
                None => Ok(SegmentProbe::Left { clean }),
            }
        }
    }
}

/// Returns the path of the segment file for server `id`.
pub fn segment_path(cluster: &str, id: u32) -> PathBuf {
    object::path(cluster, id)
}

/// Returns the ID of the user who owns server `id`'s segment, if that segment exists on this
/// machine.
///
/// Any user can create a segment under a name that is still unused, but no user can replace another
/// user's segment.
pub fn segment_owner(cluster: &str, id: u32) -> Option<u32> {
    segment_file(cluster, id).map(|(_, owner)| owner)
}

/// Like [`segment_owner`], but also returns the identity of the segment's file.
pub fn segment_file(cluster: &str, id: u32) -> Option<(FileId, u32)> {
    let metadata = anonymous::metadata(&object::path(cluster, id)).ok()?;
    metadata
        .is_file()
        .then(|| (FileId::of(&metadata), metadata.uid()))
}

/// Returns the sorted names of all clusters that have a segment on this machine, including those of
/// other users.
pub fn clusters() -> Result<Vec<String>, ShmError> {
    let unreadable = |source| ShmError::io("list", object::FOLDER, source);
    let mut clusters = BTreeSet::new();
    for entry in std::fs::read_dir(object::FOLDER).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        clusters.extend(name.to_str().and_then(cluster_of));
    }
    Ok(clusters.into_iter().collect())
}

/// Extracts the cluster name from a segment's file name. Returns `None` for other files.
fn cluster_of(name: &str) -> Option<String> {
    let (cluster, _) = name.strip_prefix("mcomp.")?.rsplit_once('.')?;
    layout::check_cluster(cluster).ok()?;
    object::parse_id(name, cluster).map(|_| cluster.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_segment_names_have_a_cluster() {
        assert_eq!(cluster_of("mcomp.demo-1_x.12").as_deref(), Some("demo-1_x"));
        for name in [
            "mcomp.demo.01",
            "mcomp.demo.x",
            "mcomp.de.mo.1",
            "mcomp..1",
            "demo.1",
            "mcomp.demo",
            "sem.mcomp.1",
        ] {
            assert_eq!(cluster_of(name), None, "{name}");
        }
    }
}
