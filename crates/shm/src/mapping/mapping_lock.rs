//! Tracks the mappings of local programs with file locks, so that a restarted server can find them.
//! Read-only mappings need the locks too, or the end of a scratch cluster would free their pages.
//!
//! The mapping with ID `n` holds an open file description lock on byte `n` past the end of the
//! segment file. The kernel keeps such a lock for exactly as long as the mapping exists: it
//! survives closing the descriptor, and disappears when the program is killed. So a new server can
//! enumerate the mappings, and `purge` can tell whether there are any.
//!
//! A second lock at a higher offset encodes which blocks are mapped. It is a shared lock if the
//! mapping is *plain* (made without userfaultfd), and an exclusive lock otherwise.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::Ordering::Relaxed;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::error::ShmError;
use crate::file::object::SegmentFile;
use crate::segment::Segment;

/// The number of possible mapping IDs.
const MAPPING_IDS: u32 = 1 << 20;
/// Each mapping records its blocks by locking one byte per block in its own window of file offsets.
/// This is the size of such a window. Mapping `n` uses window `n + 1`.
const WINDOW: u64 = 1 << 40;

/// An open segment file, ready to be passed to a program that wants to map part of the data.
#[derive(Debug)]
pub struct DataFile {
    /// The segment's file. The locks that track the mapping belong to this open file, so they
    /// travel with it to the program.
    pub file: File,
    /// The file offset at which the data starts.
    pub offset: u64,
    /// The mapping's ID. It can be reused once the file is closed and the memory is unmapped.
    pub id: u32,
}

/// A program's mapping of the segment, as reconstructed from the file locks that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedMapping {
    /// The mapping's ID.
    pub id: u32,
    /// The mapped blocks. The range can be empty while the mapping is still being set up.
    pub blocks: Range<u64>,
    /// Whether the program maps without userfaultfd, so that the server can't intercept its stores.
    pub is_plain: bool,
}

impl Segment {
    /// Reopens the segment file for a program that wants to map `blocks`, and reserves an ID for
    /// that mapping. Set `is_plain` if the program doesn't use userfaultfd.
    ///
    /// # Errors
    /// [`ShmError::Io`] if the file can't be opened or locked.
    pub fn open_data(&self, blocks: &Range<u64>, is_plain: bool) -> Result<DataFile, ShmError> {
        let failed = |source| ShmError::io("open", self.path(), source);
        if !has_mapping_locks() {
            return Err(failed(io::Error::other(
                "this system has no open file description locks, which mappings need: use ordinary \
                 reads and writes, or `map_copy`",
            )));
        }
        // Going through `/proc` reopens our own file, even if the segment's path now refers to
        // another.
        let path = format!("/proc/self/fd/{}", self.file.file.as_raw_fd());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(failed)?;
        let regions = self.map.regions();
        let try_lock = |bytes, is_shared| {
            lock(
                file.as_raw_fd(),
                libc::F_OFD_SETLK,
                &mut request(regions.file_bytes, &bytes, is_shared),
            )
        };
        // Every attempt makes the kernel scan all locks on the file. So we continue after the last
        // ID that we tried, instead of starting from 0.
        for _ in 0..MAPPING_IDS {
            let id = self.next_mapping.fetch_add(1, Relaxed) % MAPPING_IDS;
            let first = window_of(id).start;
            if try_lock(id_byte(id), false).map_err(failed)?
                && try_lock(first + blocks.start..first + blocks.end, is_plain).map_err(failed)?
            {
                return Ok(DataFile {
                    file,
                    offset: regions.data_offset,
                    id,
                });
            }
        }
        Err(failed(io::Error::other("there are too many mappings")))
    }

    /// Lists the mappings that local programs have of this segment, sorted by ID.
    ///
    /// # Errors
    /// [`ShmError::Io`] if the file's locks can't be queried.
    pub fn mappings(&self) -> Result<Vec<LockedMapping>, ShmError> {
        mappings_of(&self.file, self.blocks())
    }

    /// Whether the mapping with the ID `id` still exists.
    ///
    /// # Errors
    /// The same as for [`Segment::mappings`].
    pub fn has_mapping(&self, id: u32) -> Result<bool, ShmError> {
        Ok(find_lock(&self.file, id_byte(id))?.is_some())
    }
}

/// Whether this system has open file description locks. Older versions of gVisor don't, so no
/// program can map a segment there. We only say no if the kernel rejects a valid request.
pub fn has_mapping_locks() -> bool {
    let Ok(file) = memfd_create("mcomp-probe", MemfdFlags::CLOEXEC) else {
        return true;
    };
    let mut first_byte = request(0, &(0..1), false);
    let result = lock(file.as_raw_fd(), libc::F_OFD_GETLK, &mut first_byte);
    !result.is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput)
}

/// Lists the mappings of a segment that has this many blocks, sorted by ID.
pub(crate) fn mappings_of(file: &SegmentFile, blocks: u64) -> Result<Vec<LockedMapping>, ShmError> {
    let mut mappings = Vec::new();
    let mut ranges = Vec::new();
    ranges.push(0..MAPPING_IDS.into());
    while let Some(range) = ranges.pop() {
        let Some((found, _)) = find_lock(file, range.clone())? else {
            continue;
        };
        let id = found.start as u32;
        let window = window_of(id);
        let (locked, is_plain) = find_lock(file, window.clone())?.unwrap_or_default();
        let block_at = |byte: u64| byte.saturating_sub(window.start).min(blocks);
        mappings.push(LockedMapping {
            id,
            blocks: block_at(locked.start)..block_at(locked.end),
            is_plain,
        });
        ranges.extend([range.start..found.start, found.end..range.end]);
    }
    mappings.sort_unstable_by_key(|mapping| mapping.id);
    Ok(mappings)
}

/// Whether any program has a mapping of the segment.
pub(crate) fn is_mapped(file: &SegmentFile) -> Result<bool, ShmError> {
    Ok(find_lock(file, 0..MAPPING_IDS.into())?.is_some())
}

fn window_of(id: u32) -> Range<u64> {
    let start = (u64::from(id) + 1) * WINDOW;
    start..start + WINDOW
}

/// Returns the byte whose lock reserves the mapping ID `id`, relative to the end of the file.
fn id_byte(id: u32) -> Range<u64> {
    u64::from(id)..u64::from(id) + 1
}

/// Finds a lock that overlaps `range`, whose offsets are relative to the end of the file. Returns
/// the overlapping part and whether the lock is shared. If several locks overlap, the kernel picks
/// one.
fn find_lock(
    file: &SegmentFile,
    range: Range<u64>,
) -> Result<Option<(Range<u64>, bool)>, ShmError> {
    if range.is_empty() {
        return Ok(None);
    }
    let end = file.file_bytes()?;
    let mut found = request(end, &range, false);
    let result = lock(file.file.as_raw_fd(), libc::F_OFD_GETLK, &mut found);
    if result.is_err() && !has_mapping_locks() {
        return Ok(None);
    }
    result.map_err(|source| ShmError::io("read the locks of", &file.path, source))?;
    if i32::from(found.l_type) == libc::F_UNLCK {
        return Ok(None);
    }
    let start = found.l_start.cast_unsigned();
    // For fcntl(2), a length of 0 means that the lock extends to infinity.
    let found_end = if found.l_len == 0 {
        u64::MAX
    } else {
        start + found.l_len.cast_unsigned()
    };
    let within = |at: u64| at.saturating_sub(end).clamp(range.start, range.end);
    Ok(Some((
        within(start)..within(found_end),
        i32::from(found.l_type) == libc::F_RDLCK,
    )))
}

/// Builds an fcntl(2) lock request for `bytes`, whose offsets are relative to the file size `end`.
pub(crate) fn request(end: u64, bytes: &Range<u64>, is_shared: bool) -> libc::flock {
    let lock_type = if is_shared {
        libc::F_RDLCK
    } else {
        libc::F_WRLCK
    };
    libc::flock {
        l_type: lock_type as _,
        l_whence: libc::SEEK_SET as _,
        l_start: (end + bytes.start).cast_signed(),
        l_len: (bytes.end - bytes.start).cast_signed(),
        l_pid: 0,
    }
}

/// Runs an fcntl(2) lock command. Returns `false` if another open file holds a conflicting lock.
pub(crate) fn lock(file: RawFd, command: i32, request: &mut libc::flock) -> io::Result<bool> {
    // SAFETY: the lock commands that we use access nothing but the `flock` structure, which we
    // borrow exclusively.
    if unsafe { libc::fcntl(file, command, std::ptr::from_mut(request)) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        _ => Err(error),
    }
}
