//! Shadow pages, which preserve the old contents of blocks that are overwritten during a snapshot
//! (copy-on-write).
//!
//! Each block has a fixed page in the file's sparse shadow area. That page is only allocated when a
//! writer saves the block, so a snapshot costs memory only for the blocks that change while it
//! runs. If memory runs out, we normally abort the snapshot and let the write proceed. During a
//! job's last save, the write waits instead.
//!
//! Where holes can't be punched, the pages stay after the snapshot, and later ones overwrite them.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::MutexGuard;

use crate::error::ShmError;
use crate::file::preflight;
use crate::layout::BLOCK_BYTES;
use crate::map::page_bytes;
use crate::segment::Segment;

/// How long a writer that waits for a shadow page sleeps between its attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The state of the shadow area, which preserves overwritten blocks during a snapshot. It is
/// protected by a mutex.
///
/// Only `switch`, `end_cut` and `release_area` take the mutex; reads and writes never do. `end_cut`
/// holds it while it waits for writers and frees the pages.
pub(crate) struct Shadow {
    /// Whether a snapshot has started since the area was last freed, so that it may contain
    /// allocated pages.
    pub(crate) is_in_use: bool,
}

/// The number of shadow pages that writers may still allocate for a snapshot before we check the
/// free memory again.
///
/// A full `/dev/shm` just makes `pwrite` fail, but at the limit of a memory cgroup or of the
/// machine, the kernel kills a process. So we hand out memory in small portions, and check before
/// each one.
#[derive(Default)]
pub(crate) struct Allowance {
    pages: AtomicU64,
    /// How many pages writers have taken since the shadow area was last freed.
    taken: AtomicU64,
    /// See [`Segment::set_writers_yield`].
    writers_yield: AtomicBool,
}

impl Allowance {
    /// Takes one page from the budget, refilling the budget if necessary. Returns `false` if memory
    /// is short.
    fn take(&self) -> bool {
        let take_one = |left: u64| left.checked_sub(1);
        while self.pages.fetch_update(Relaxed, Relaxed, take_one).is_err() {
            // Saving one block can allocate a whole page of the machine.
            let portion = preflight::portion_bytes() / page_bytes();
            if portion == 0 {
                return false;
            }
            // If several threads race to refill the budget, only one of them succeeds.
            let _ = self.pages.compare_exchange(0, portion, Relaxed, Relaxed);
        }
        self.taken.fetch_add(1, Relaxed);
        true
    }
}

impl Segment {
    /// Decides what happens in the following cuts if there is no memory for a shadow page: either
    /// the writer waits for the end of the snapshot (`true`), or the snapshot is aborted.
    pub fn set_writers_yield(&self, writers_yield: bool) {
        self.allowance.writers_yield.store(writers_yield, Relaxed);
    }

    /// Returns the value of [`Segment::set_writers_yield`].
    pub fn writers_yield(&self) -> bool {
        self.allowance.writers_yield.load(Relaxed)
    }

    /// Pauses a writer that has found no memory for a shadow page. We poll, because no event tells
    /// us when another program frees some.
    pub(crate) fn yield_to_snapshot(&self) {
        std::thread::sleep(RETRY_DELAY);
    }

    /// Copies a block to its shadow page, to preserve it for a snapshot. Returns `false` if there
    /// is no memory for that page.
    ///
    /// `pwrite` allocates the page and copies in one step. It returns an error if `/dev/shm` is
    /// full, whereas a store through the mapping would raise SIGBUS.
    pub(crate) fn write_shadow_page(&self, block: u64) -> bool {
        let was_ever_written = self.map.entry(block).change_epoch.load(Relaxed) != 0;
        let wants_zeros = !was_ever_written || self.is_omitted(block);
        if !self.has_stale_shadow_page(block) {
            if wants_zeros {
                // That is how an unallocated shadow page reads.
                return true;
            }
            if !self.allowance.take() {
                return false;
            }
        }
        let source = if wants_zeros {
            ZEROS.as_ptr()
        } else {
            self.map.block(block).cast_const()
        };
        let file = self.file.file.as_raw_fd();
        let offset = self.map.shadow_offset(block) as libc::off_t;
        loop {
            // SAFETY: `source` is valid for a block, and the kernel only reads it.
            let written = unsafe { libc::pwrite(file, source.cast(), BLOCK_BYTES, offset) };
            if written >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
                return written == BLOCK_BYTES as isize;
            }
        }
    }

    /// Whether the block's shadow page might still hold the bytes of an earlier snapshot.
    fn has_stale_shadow_page(&self, block: u64) -> bool {
        if self.can_punch_holes() {
            return false;
        }
        let mut bytes = [0; BLOCK_BYTES];
        let offset = self.map.shadow_offset(block);
        self.file.file.read_exact_at(&mut bytes, offset).is_err() || bytes != ZEROS
    }

    /// Frees all shadow pages, if the system can punch holes. The file's size doesn't change.
    pub(crate) fn punch_shadow(&self) -> Result<(), ShmError> {
        self.allowance.pages.store(0, Relaxed);
        if !self.can_punch_holes() {
            return Ok(());
        }
        self.allowance.taken.store(0, Relaxed);
        let regions = self.map.regions();
        self.file
            .punch(regions.shadow_offset..regions.file_bytes.next_multiple_of(page_bytes()))
            .map_err(|errno| ShmError::io("free the shadow area of", self.path(), errno))
    }

    /// Builds the error for a snapshot that ran out of memory. Call this before freeing the shadow
    /// pages, so that the error reports the memory usage at the time of the failure.
    pub(crate) fn shadow_full(&self) -> ShmError {
        preflight::cut_full(self.shadow_bytes(), self.file.capacities())
    }

    /// Returns how many bytes are currently allocated to preserve overwritten blocks for a
    /// snapshot.
    pub fn shadow_bytes(&self) -> u64 {
        let allocated = self.file.stat().map_or(0, |file| file.blocks() * 512);
        let reserved = self.reserved_bytes(0..u64::MAX);
        // Both figures can be too high: gVisor counts holes as allocated, and writers take a page
        // for each block, although several blocks can share one.
        let by_kernel = allocated.saturating_sub(self.table_bytes() + reserved);
        let by_writers = self.allowance.taken.load(Relaxed) * page_bytes();
        by_kernel.min(by_writers).min(reserved)
    }

    /// Whether a cut has begun and not yet freed its shadow pages, even if a writer has aborted it.
    pub fn is_shadow_in_use(&self) -> bool {
        self.lock_shadow().is_in_use
    }

    pub(crate) fn lock_shadow(&self) -> MutexGuard<'_, Shadow> {
        self.shadow.lock()
    }
}
