//! Numbers of the mappings through which programs use a segment.
//!
//! A mapping with number `n` holds the lock of byte `n` behind the end of the file. The kernel
//! keeps the lock exactly as long as the mapping exists, also after the program has closed the file
//! or was killed. So a server that starts knows which mappings there are, and `purge` knows whether
//! there are any. A second lock, at a higher offset, records the blocks of the mapping. It is a
//! shared lock if the mapping is plain.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::Ordering::Relaxed;

use crate::error::ShmError;
use crate::file::object::SegmentFile;
use crate::segment::Segment;

/// Numbers that a mapping can have.
const MAPPING_IDS: u32 = 1 << 20;
/// Bytes in which one number has the lock of its blocks, one byte for each. The lock of number `n`
/// is in window `n + 1`.
const WINDOW: u64 = 1 << 40;

/// The data of a segment, open for a program that maps a part of it.
#[derive(Debug)]
pub struct DataFile {
    /// File of the segment. The locks belong to it, also in the process that receives it.
    pub file: File,
    /// Position of the data in the file.
    pub offset: u64,
    /// Number of the mapping. It is free again when the file is closed and the memory unmapped.
    pub number: u32,
}

/// A mapping as its locks describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedMapping {
    /// Its number.
    pub number: u32,
    /// Its blocks. A mapping that is being made may have none yet.
    pub blocks: Range<u64>,
    /// Whether its program stores to blocks that are not exported.
    pub is_plain: bool,
}

impl Segment {
    /// Opens the data of this segment for a writable mapping of these blocks, and reserves a number
    /// for it.
    ///
    /// # Errors
    /// [`ShmError::Io`] if the file cannot be opened or locked.
    pub fn open_data(&self, blocks: &Range<u64>, is_plain: bool) -> Result<DataFile, ShmError> {
        let failed = |source| ShmError::Io {
            action: "open",
            path: self.path().to_owned(),
            source,
        };
        // This path leads to the same file, also if the segment was replaced meanwhile.
        let path = format!("/proc/self/fd/{}", self.file.file.as_raw_fd());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(failed)?;
        let regions = self.map.regions();
        let take = |bytes, is_shared| {
            lock(
                file.as_raw_fd(),
                libc::F_OFD_SETLK,
                &mut request(regions.file_bytes, &bytes, is_shared),
            )
        };
        // Each attempt searches all locks, so it begins behind the last number.
        for _ in 0..MAPPING_IDS {
            let number = self.next_mapping.fetch_add(1, Relaxed) % MAPPING_IDS;
            let first = window_of(number).start;
            if take(number.into()..u64::from(number) + 1, false).map_err(failed)?
                && take(first + blocks.start..first + blocks.end, is_plain).map_err(failed)?
            {
                return Ok(DataFile {
                    file,
                    offset: regions.data_offset,
                    number,
                });
            }
        }
        Err(failed(io::Error::other("there are too many mappings")))
    }

    /// All mappings of the segment.
    ///
    /// # Errors
    /// [`ShmError::Io`] if the locks cannot be read.
    pub fn mappings(&self) -> Result<Vec<LockedMapping>, ShmError> {
        let mut mappings = Vec::new();
        let mut ranges = Vec::new();
        ranges.push(0..MAPPING_IDS.into());
        while let Some(range) = ranges.pop() {
            let Some((found, _)) = find_lock(&self.file, range.clone())? else {
                continue;
            };
            let number = found.start as u32;
            let window = window_of(found.start as u32);
            let (locked, is_plain) = find_lock(&self.file, window.clone())?.unwrap_or_default();
            let block_at = |byte: u64| byte.saturating_sub(window.start).min(self.blocks());
            mappings.push(LockedMapping {
                number,
                blocks: block_at(locked.start)..block_at(locked.end),
                is_plain,
            });
            ranges.extend([range.start..found.start, found.end..range.end]);
        }
        mappings.sort_unstable_by_key(|mapping| mapping.number);
        Ok(mappings)
    }

    /// Whether the mapping with this number exists.
    ///
    /// # Errors
    /// As [`Segment::mappings`].
    pub fn has_mapping(&self, number: u32) -> Result<bool, ShmError> {
        Ok(find_lock(&self.file, number.into()..u64::from(number) + 1)?.is_some())
    }
}

/// Whether a program maps the segment.
pub(crate) fn is_mapped(file: &SegmentFile) -> Result<bool, ShmError> {
    Ok(find_lock(file, 0..MAPPING_IDS.into())?.is_some())
}

fn window_of(number: u32) -> Range<u64> {
    let start = (u64::from(number) + 1) * WINDOW;
    start..start + WINDOW
}

/// The part of one lock that is in `range`, counted from the end of the file, and whether it is
/// shared. If there are several locks, the kernel chooses.
fn find_lock(
    file: &SegmentFile,
    range: Range<u64>,
) -> Result<Option<(Range<u64>, bool)>, ShmError> {
    if range.is_empty() {
        return Ok(None);
    }
    let end = file.file_bytes()?;
    let mut found = request(end, &range, false);
    lock(file.file.as_raw_fd(), libc::F_OFD_GETLK, &mut found).map_err(|source| ShmError::Io {
        action: "read the locks of",
        path: file.path.clone(),
        source,
    })?;
    if i32::from(found.l_type) == libc::F_UNLCK {
        return Ok(None);
    }
    let start = found.l_start.cast_unsigned();
    // A length of 0 means all bytes behind the start.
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

/// A lock of bytes behind the end of the file.
fn request(end: u64, bytes: &Range<u64>, is_shared: bool) -> libc::flock {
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

/// Returns `false` if another mapping has the lock.
fn lock(file: RawFd, command: i32, request: &mut libc::flock) -> io::Result<bool> {
    // SAFETY: both commands read and write the structure, and nothing else.
    if unsafe { libc::fcntl(file, command, std::ptr::from_mut(request)) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        _ => Err(error),
    }
}
