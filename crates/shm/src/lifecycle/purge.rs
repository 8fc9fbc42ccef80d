//! Lists and removes a cluster's segments on this machine.
//!
//! File names must match exactly, so purging `demo` doesn't touch the segments of `demo2`. Segments
//! that are in use or belong to another user are reported, but not removed.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::FlockOperation;

use crate::error::ShmError;
use crate::file::image::HeaderCopy;
use crate::file::object::{self, OpenMode, SegmentFile};
use crate::file::{anonymous, identity};
use crate::layout::{self, BLOCK_BYTES, SegmentState};
use crate::mapping::mapping_lock::{is_mapped, mappings_of};

/// Describes a segment that [`list`] found in `/dev/shm`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The ID of the server that the segment belongs to.
    pub id: u32,
    /// Path of the segment's file.
    pub path: PathBuf,
    /// User ID of the file's owner.
    pub owner: u32,
    /// The apparent size of the file, which is sparse.
    pub file_bytes: u64,
    /// The memory that the file actually occupies. This is normally less than its size, because the
    /// shadow pages are only allocated during a snapshot.
    pub allocated_bytes: u64,
    /// The process ID of the running server, or `Some(0)` if it hasn't stored its ID yet. This is
    /// `None` if no server is running, and also for other users' segments, whose lock we can't
    /// test.
    pub served_by: Option<u32>,
}

/// Lists a cluster's segments on this machine, sorted by server ID. This includes the segments of
/// other users.
pub fn list(cluster: &str) -> Result<Vec<SegmentInfo>, ShmError> {
    layout::check_cluster(cluster)?;
    let unreadable = |source| ShmError::io("list", object::FOLDER, source);
    let mut found = Vec::new();
    for entry in std::fs::read_dir(object::FOLDER).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let id = entry
            .file_name()
            .to_str()
            .and_then(|name| object::parse_id(name, cluster));
        // The file may have been removed since we listed the folder.
        if let (Some(id), Ok(stat)) = (id, anonymous::metadata(&entry.path())) {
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

/// Returns the process ID of the server that is running on a segment, if any. This briefly takes a
/// shared lock on the file, which a starting server waits for.
fn server_of(cluster: &str, id: u32) -> Option<u32> {
    holder_of(&SegmentFile::open_any_mode(cluster, id, OpenMode::ReadOnly).ok()?)
}

/// Returns the process ID of the server that has locked the file, or `None` if no server has.
pub(crate) fn holder_of(file: &SegmentFile) -> Option<u32> {
    let free = rustix::fs::flock(&file.file, FlockOperation::NonBlockingLockShared).is_ok();
    (!free).then(|| pid_of(file))
}

/// Reads the server's process ID from the header. Returns 0 if the header can't be read.
pub(crate) fn pid_of(file: &SegmentFile) -> u32 {
    HeaderCopy::read(&file.file).map_or(0, |header| header.pid())
}

/// What a purge did with one segment.
#[derive(Debug)]
pub struct PurgeResult {
    /// The ID of the server that the segment belongs to.
    pub id: u32,
    /// Path of the segment's file.
    pub path: PathBuf,
    /// The memory that the segment occupied before the purge.
    pub allocated_bytes: u64,
    /// Whether the segment was removed.
    pub outcome: PurgeOutcome,
}

/// Whether a purge removed a segment, and if not, why.
#[derive(Debug)]
pub enum PurgeOutcome {
    /// The segment was removed. Processes that still map it see that its state is now retired.
    Removed,
    /// A running server has the segment open.
    Busy {
        /// That server's process ID.
        pid: u32,
    },
    /// The segment belongs to another user.
    Foreign {
        /// User ID of the file's owner.
        owner: u32,
    },
    /// The segment couldn't be removed for another reason, such as a failed system call.
    Failed(ShmError),
}

/// Removes a cluster's segments from this machine, which destroys their data. Segments that are in
/// use or belong to another user are left alone.
pub fn purge(cluster: &str) -> Result<Vec<PurgeResult>, ShmError> {
    purge_those(cluster, |_| true)
}

/// Like [`purge`], but removes only the segments for which `is_selected` returns true.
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
    let file = SegmentFile::open_any_mode(cluster, id, OpenMode::ReadWrite)?;
    if !file.lock()? {
        return Err(ShmError::Busy {
            pid: pid_of(&file),
            path: file.path,
        });
    }
    // If we removed a mapped segment, the program would keep storing to memory that nobody else can
    // read.
    if is_mapped(&file)? {
        return Err(ShmError::Mapped { path: file.path });
    }
    if file.is_current()? {
        retire(&file)?;
        file.unlink()?;
    }
    Ok(())
}

/// Destroys the data of a segment whose server and snapshot process have ended for good. Deleting
/// the file frees nothing for as long as an idle client still maps it for local reads.
///
/// Such clients notice that the segment is retired. Programs that map it in place, and other
/// replicas, would read zeros, so we spare the mapped blocks, and all of a replicated segment.
pub fn free_pages(cluster: &str, id: u32) -> Result<(), ShmError> {
    let file = SegmentFile::open(cluster, id, OpenMode::ReadWrite)?;
    let regions = HeaderCopy::of(&file)?.verify(&file.path, file.file_bytes()?, cluster, id)?;
    if regions.has_registers() || !file.lock()? {
        return Ok(());
    }
    let mut mappings = mappings_of(&file, regions.blocks())?;
    mappings.sort_unstable_by_key(|mapping| mapping.blocks.start);
    retire(&file)?;
    let offset_of = |block| regions.data_offset + block * BLOCK_BYTES as u64;
    let free = |bytes: Range<u64>| {
        if bytes.is_empty() {
            return Ok(());
        }
        file.punch(bytes)
            .map_err(|errno| ShmError::io("free", &file.path, errno))
    };
    let mut next = 0;
    for mapping in mappings {
        free(offset_of(next)..offset_of(mapping.blocks.start))?;
        next = next.max(mapping.blocks.end);
    }
    // A program that keeps its pages needs the bitmaps and the table to tell which are stale.
    free(offset_of(next)..regions.bitmaps_offset)?;
    free(regions.shadow_offset..regions.file_bytes)
}

/// Marks the segment as retired, so that processes which map it stop using it. We use `pwrite`
/// because the file may be truncated or damaged, and so unsafe to map.
fn retire(file: &SegmentFile) -> Result<(), ShmError> {
    use std::os::unix::fs::FileExt;
    let word = SegmentState::RETIRED.to_le_bytes();
    let at = std::mem::offset_of!(layout::SegmentHeader, state) as u64;
    let wrote = if file.file_bytes()? == 0 {
        Ok(())
    } else {
        file.file.write_all_at(&word, at)
    };
    wrote.map_err(|source| ShmError::io("retire", &file.path, source))
}
