//! Listing and removing the segments of a cluster on this machine.
//!
//! File names must match exactly, so a purge of `demo` does not remove segments of `demo2`.
//! Segments that are in use or belong to another user are reported and stay.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::FlockOperation;

use crate::error::ShmError;
use crate::file::identity;
use crate::file::image::HeaderCopy;
use crate::file::object::{self, OpenMode, SegmentFile};
use crate::layout::{self, SegmentState};
use crate::mapping::mapping_lock::is_mapped;

/// A segment of a cluster in /dev/shm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Id of its server.
    pub id: u32,
    /// Path of its file.
    pub path: PathBuf,
    /// User id of the owner.
    pub owner: u32,
    /// Size of the file.
    pub file_bytes: u64,
    /// Memory in use. It is less than the file size, except during a cut.
    pub allocated_bytes: u64,
    /// Process id of its server, `Some(0)` if that has not stored its id yet. `None` for a segment
    /// without a server, and for segments of other users, whose lock cannot be tested.
    pub served_by: Option<u32>,
}

/// All segments of a cluster on this machine, by id. Segments of other users are included.
pub fn list(cluster: &str) -> Result<Vec<SegmentInfo>, ShmError> {
    layout::check_cluster(cluster)?;
    let unreadable = |source| ShmError::Io {
        action: "list",
        path: object::FOLDER.into(),
        source,
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(object::FOLDER).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let id = entry
            .file_name()
            .to_str()
            .and_then(|name| object::parse_id(name, cluster));
        // The file may have been removed since the folder was read.
        if let (Some(id), Ok(stat)) = (id, std::fs::symlink_metadata(entry.path())) {
            found.push(SegmentInfo {
                id,
                path: entry.path(),
                owner: stat.uid(),
                file_bytes: stat.len(),
                allocated_bytes: stat.blocks() * 512,
                served_by: if stat.uid() == identity::user_id() {
                    server_of(cluster, id)
                } else {
                    None
                },
            });
        }
    }
    found.sort_by_key(|listed| listed.id);
    Ok(found)
}

/// Process id of a segment's server. This locks the file in shared mode for an instant; a server
/// that starts meanwhile waits for the lock.
fn server_of(cluster: &str, id: u32) -> Option<u32> {
    holder_of(&SegmentFile::open(cluster, id, OpenMode::ReadOnly).ok()?)
}

/// Process id of the server that has locked the file, `None` if the file is not locked.
pub(crate) fn holder_of(file: &SegmentFile) -> Option<u32> {
    let free = rustix::fs::flock(&file.file, FlockOperation::NonBlockingLockShared).is_ok();
    (!free).then(|| pid_of(file))
}

/// Process id in the header, 0 if it cannot be read.
pub(crate) fn pid_of(file: &SegmentFile) -> u32 {
    HeaderCopy::read(&file.file).map_or(0, |header| header.pid())
}

/// Result of a purge for one segment.
#[derive(Debug)]
pub struct PurgeResult {
    /// Id of its server.
    pub id: u32,
    /// Path of its file.
    pub path: PathBuf,
    /// Memory that it used.
    pub allocated_bytes: u64,
    /// Whether it was removed.
    pub outcome: PurgeOutcome,
}

/// Whether a segment was removed.
#[derive(Debug)]
pub enum PurgeOutcome {
    /// The segment was removed. Processes that still map it see the state retired.
    Removed,
    /// A running server has the segment open.
    Busy {
        /// Process id of the server.
        pid: u32,
    },
    /// The segment belongs to another user.
    Foreign {
        /// User id of the owner.
        owner: u32,
    },
    /// A system call failed.
    Failed(ShmError),
}

/// Removes all segments of a cluster from this machine, except those in use and those of other
/// users. Their memory is lost.
pub fn purge(cluster: &str) -> Result<Vec<PurgeResult>, ShmError> {
    purge_those(cluster, |_| true)
}

/// Removes segments like [`purge`], but only those for which `is_selected` is true.
pub fn purge_those(
    cluster: &str,
    is_selected: impl Fn(&SegmentInfo) -> bool,
) -> Result<Vec<PurgeResult>, ShmError> {
    let purged = list(cluster)?
        .into_iter()
        .filter(is_selected)
        .map(|listed| PurgeResult {
            outcome: purge_one(cluster, &listed),
            id: listed.id,
            path: listed.path,
            allocated_bytes: listed.allocated_bytes,
        });
    Ok(purged.collect())
}

fn purge_one(cluster: &str, listed: &SegmentInfo) -> PurgeOutcome {
    if listed.owner != identity::user_id() {
        return PurgeOutcome::Foreign {
            owner: listed.owner,
        };
    }
    match try_remove(cluster, listed.id) {
        Ok(()) | Err(ShmError::Missing { .. }) => PurgeOutcome::Removed,
        Err(ShmError::Busy { pid, .. }) => PurgeOutcome::Busy { pid },
        Err(ShmError::Foreign { owner, .. }) => PurgeOutcome::Foreign { owner },
        Err(error) => PurgeOutcome::Failed(error),
    }
}

fn try_remove(cluster: &str, id: u32) -> Result<(), ShmError> {
    let file = match SegmentFile::open(cluster, id, OpenMode::ReadWrite) {
        // Other users had access, so its memory cannot be used. It belongs to this user and can be
        // removed.
        Err(ShmError::Exposed { path, .. }) => {
            return std::fs::remove_file(&path).map_err(|source| ShmError::Io {
                action: "remove",
                path,
                source,
            });
        }
        opened => opened?,
    };
    if !file.lock()? {
        return Err(ShmError::Busy {
            pid: pid_of(&file),
            path: file.path,
        });
    }
    // A program would go on storing to memory that nothing else can read.
    if is_mapped(&file)? {
        return Err(ShmError::Mapped { path: file.path });
    }
    if file.is_current()? {
        retire(&file)?;
        file.unlink()?;
    }
    Ok(())
}

/// Sets the state to retired, so that processes that map the file stop using it. `pwrite` works for
/// a file of any size and content, also for one that must not be mapped.
fn retire(file: &SegmentFile) -> Result<(), ShmError> {
    use std::os::unix::fs::FileExt;
    let word = SegmentState::RETIRED.to_le_bytes();
    let at = std::mem::offset_of!(layout::SegmentHeader, state) as u64;
    let wrote = if file.file_bytes()? == 0 {
        Ok(())
    } else {
        file.file.write_all_at(&word, at)
    };
    wrote.map_err(|source| ShmError::Io {
        action: "retire",
        path: file.path.clone(),
        source,
    })
}
