//! Shadow pages: memory for the old contents of blocks that change during a cut.
//!
//! Each block has a fixed page in the shadow area of the file. The page is allocated when a writer
//! saves the block, so a cut costs only what changes meanwhile. If there is no memory left, the cut
//! is given up, and the write continues.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{MutexGuard, PoisonError};
use std::{fs, io};

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::error::ShmError;
use crate::file::preflight;
use crate::layout::BLOCK_BYTES;
use crate::segment::Segment;

/// State of the shadow area, inside a mutex.
///
/// Only the commands of a cut lock the mutex (`switch`, `end_cut`), and operations on blocks never
/// do. It is held while pages are freed and while `end_cut` waits for writers.
pub(crate) struct Shadow {
    /// Whether a cut has begun since the area was freed, so that pages may be allocated.
    pub(crate) is_in_use: bool,
}

/// Pages that writers may allocate before the free memory is read again.
///
/// A full /dev/shm is an error of `pwrite`. At the limit of a memory cgroup or of the machine, the
/// kernel kills a process instead. So writers take that memory in portions.
#[derive(Default)]
pub(crate) struct Allowance(AtomicU64);

impl Allowance {
    /// Takes one page. Returns `false` if memory is short.
    fn take(&self) -> bool {
        let take_one = |left: u64| left.checked_sub(1);
        while self.0.fetch_update(Relaxed, Relaxed, take_one).is_err() {
            let portion = preflight::portion_bytes() / BLOCK_BYTES as u64;
            if portion == 0 {
                return false;
            }
            // Of several threads, one provides the next portion.
            let _ = self.0.compare_exchange(0, portion, Relaxed, Relaxed);
        }
        true
    }
}

impl Segment {
    /// Copies a block to its shadow page. Returns `false` if there is no memory for the page.
    ///
    /// `pwrite` allocates the page and copies in one step. On a full /dev/shm it returns an error,
    /// where a store to a mapped page would be a SIGBUS.
    pub(crate) fn write_shadow_page(&self, block: u64) -> bool {
        if !self.allowance.take() {
            return false;
        }
        let file = self.file.file.as_raw_fd();
        let offset = self.map.shadow_offset(block) as libc::off_t;
        loop {
            // SAFETY: the block is mapped, and the kernel only reads it.
            let written =
                unsafe { libc::pwrite(file, self.map.block(block).cast(), BLOCK_BYTES, offset) };
            if written >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
                return written == BLOCK_BYTES as isize;
            }
        }
    }

    /// Frees the memory of the shadow area. The file keeps its size.
    pub(crate) fn punch_shadow(&self) -> Result<(), ShmError> {
        self.allowance.0.store(0, Relaxed);
        let regions = self.map.regions();
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        loop {
            match fallocate(
                &self.file.file,
                mode,
                regions.shadow_offset,
                regions.k_bytes,
            ) {
                Ok(()) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(errno) => {
                    return Err(ShmError::io("free the shadow area of", self.path(), errno));
                }
            }
        }
    }

    /// Error for a cut that was given up, with the numbers from before its pages are freed.
    pub(crate) fn shadow_full(&self) -> ShmError {
        preflight::cut_full(self.shadow_bytes())
    }

    /// Memory in shadow pages, in bytes.
    pub fn shadow_bytes(&self) -> u64 {
        let allocated = fs::metadata(self.path()).map_or(0, |file| {
            std::os::unix::fs::MetadataExt::blocks(&file) * 512
        });
        allocated.saturating_sub(self.map.regions().shadow_offset)
    }

    /// Ignores poison: a panic leaves at most pages that the next `end_cut` frees.
    pub(crate) fn lock_shadow(&self) -> MutexGuard<'_, Shadow> {
        self.shadow.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
