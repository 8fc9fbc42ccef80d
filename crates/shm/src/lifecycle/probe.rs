//! Inspection of a segment: whether a server could open it now.
//!
//! [`probe`] makes the checks of [`Segment::open`](crate::Segment::open) without its changes. The
//! result may be stale a moment later, so use it for messages only.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::error::ShmError;
use crate::file::image::HeaderCopy;
use crate::file::object::{self, FileId, OpenMode, SegmentFile};
use crate::layout::{self, SegmentSpec, SegmentState};
use crate::lifecycle::purge::holder_of;

/// State of a segment that a server could open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentProbe {
    /// A server is running on the segment.
    Served {
        /// Process id of that server, 0 if it has not stored its id yet.
        pid: u32,
    },
    /// The segment has no server. The next one takes it over with all data.
    Left {
        /// Whether the last server stopped cleanly.
        clean: bool,
    },
    /// The creation or removal of the segment was interrupted. The next server creates a new one.
    Unfinished,
}

/// Inspects the segment of this specification. This locks the file in shared mode for an instant; a
/// server that starts meanwhile waits for the lock.
///
/// # Errors
/// Those of [`Segment::open`](crate::Segment::open), and [`ShmError::Missing`] if there is no
/// segment.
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

/// Path of the segment of a server.
pub fn segment_path(cluster: &str, id: u32) -> PathBuf {
    object::path(cluster, id)
}

/// Owner of the segment of a server, if there is one on this machine.
///
/// Any user can create a segment for a cluster that has none here. No user can replace that of
/// another one.
pub fn segment_owner(cluster: &str, id: u32) -> Option<u32> {
    segment_file(cluster, id).map(|(_, owner)| owner)
}

/// Like [`segment_owner`], with the file.
pub fn segment_file(cluster: &str, id: u32) -> Option<(FileId, u32)> {
    let metadata = std::fs::symlink_metadata(object::path(cluster, id)).ok()?;
    metadata
        .is_file()
        .then(|| (FileId::of(&metadata), metadata.uid()))
}

/// Names of all clusters with segments on this machine, in order. Segments of other users are
/// included.
pub fn clusters() -> Result<Vec<String>, ShmError> {
    let unreadable = |source| ShmError::Io {
        action: "list",
        path: object::FOLDER.into(),
        source,
    };
    let mut clusters = BTreeSet::new();
    for entry in std::fs::read_dir(object::FOLDER).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        clusters.extend(name.to_str().and_then(cluster_of));
    }
    Ok(clusters.into_iter().collect())
}

/// Cluster name in the name of a segment's file, `None` for any other name.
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
