//! Shadow pages, which preserve the old contents of blocks that are overwritten during a snapshot
//! (copy-on-write).
//!
//! Each block has a fixed page in the file's sparse shadow area. That page is only allocated when a
//! writer saves the block, so a snapshot costs memory only for the blocks that change while it
//! runs. If memory runs out, we abort the snapshot and let the write proceed. During a job's last
//! save, the write waits instead.
//!
//! A job's snapshots rarely get that far, because they have a [budget](crate::budget). The server
//! [reserves](Segment::reserve_shadow) a request's pages before it starts the request, and pauses
//! the writer if they don't fit. Other writes, such as stores through a mapping, can exceed the
//! budget until only a tenth of the memory is free.
//!
//! Where holes can't be punched, the pages stay after the snapshot, and later ones overwrite them.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::MutexGuard;
use rustix::fs::{SeekFrom, seek};

use crate::budget::SnapshotBudget;
use crate::error::ShmError;
use crate::file::preflight::{self, Limiter, Margin};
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

/// Accounts for the memory of shadow pages. All accesses are relaxed: the numbers guard no other
/// data, and a race only makes us wrong by a page for each thread.
#[derive(Default)]
pub(crate) struct ShadowAccount {
    /// How much writers can still allocate before we check the free memory again.
    ///
    /// A full `/dev/shm` just makes `pwrite` fail, but at the limit of a memory cgroup or of the
    /// machine, the kernel kills a process. So we hand out memory in small portions.
    portion_bytes: AtomicU64,
    /// How much writers have taken since the shadow area was last freed.
    taken_bytes: AtomicU64,
    /// The cached result of [`Segment::shadow_page_bytes`], or 0.
    page_bytes: AtomicU64,
    /// Whether the cut has a budget, so that the next four fields apply.
    has_budget: AtomicBool,
    /// See [`Segment::snapshot_budget_bytes`].
    machine_bytes: AtomicU64,
    /// The size of the shadow area up to which we admit requests.
    request_limit_bytes: AtomicU64,
    /// The size up to which the area can grow even if less than a tenth of the memory is free.
    granted_bytes: AtomicU64,
    /// Whether the budget might run out. Otherwise it is enough for all blocks.
    is_scarce: AtomicBool,
    /// The total of all [`ShadowReservation`]s.
    reserved_bytes: AtomicU64,
    /// See [`Segment::set_writers_yield`].
    writers_yield: AtomicBool,
}

/// Keeps a part of the snapshot's budget for a running request, until it is dropped.
#[derive(Debug)]
pub struct ShadowReservation<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Drop for ShadowReservation<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

fn spare_beyond_tenth() -> u64 {
    preflight::own_capacity().map_or(u64::MAX, |capacity| capacity.spare_bytes(Margin::Tenth))
}

impl Segment {
    /// Gives the next cut this segment's share of the machine's `budget`.
    pub fn set_shadow_budget(&self, budget: &SnapshotBudget) {
        let own_bytes = self.allocated_bytes();
        let mut machine_bytes = budget.shadow_bytes;
        for capacity in self.file.capacities() {
            if capacity.limiter == Limiter::Shm {
                machine_bytes = machine_bytes.min(capacity.free_bytes / 2);
            }
        }
        // Without holes, the pages of earlier cuts are still there.
        let limit = self.shadow_bytes() + budget.share_of(machine_bytes, own_bytes);
        let allowance = budget.share_of(budget.allowance_bytes, own_bytes);
        let account = &self.shadow_account;
        account.request_limit_bytes.store(limit, Relaxed);
        account.granted_bytes.store(limit + allowance, Relaxed);
        account
            .machine_bytes
            .store(machine_bytes + budget.used_buffer_bytes, Relaxed);
        account.has_budget.store(true, Relaxed);
        account.is_scarce.store(limit < own_bytes, Relaxed);
    }

    /// Removes the budget, after its cut has ended.
    pub fn clear_shadow_budget(&self) {
        self.shadow_account.machine_bytes.store(0, Relaxed);
        self.shadow_account.has_budget.store(false, Relaxed);
        self.shadow_account.is_scarce.store(false, Relaxed);
    }

    /// Returns the budget of the running snapshot for this whole machine, or 0 if it has none.
    pub fn snapshot_budget_bytes(&self) -> u64 {
        self.shadow_account.machine_bytes.load(Relaxed)
    }

    /// Whether a request must call [`Segment::reserve_shadow`] before it modifies memory.
    #[inline]
    pub fn is_shadow_scarce(&self) -> bool {
        self.shadow_account.is_scarce.load(Relaxed)
    }

    /// Whether a write to this block might have to allocate a shadow page, for the active cut or
    /// else for the next one.
    pub fn might_need_shadow_page(&self, block: u64) -> bool {
        if !self.is_cutting() {
            return true;
        }
        let is_saved = self.map.peek(block).shadow_epoch.load(Relaxed) >= self.epoch();
        !is_saved && self.map.has_table(block) && !self.is_zero_in_snapshot(block)
    }

    /// Reserves the shadow pages of these blocks. Returns `None` if they exceed the budget, or if
    /// the job has meanwhile taken the memory for them.
    pub fn reserve_shadow(
        &self,
        blocks: impl Iterator<Item = u64>,
    ) -> Option<ShadowReservation<'_>> {
        let account = &self.shadow_account;
        let limit = account.request_limit_bytes.load(Relaxed);
        let page_bytes = self.shadow_page_bytes();
        let blocks_per_page = page_bytes / BLOCK_BYTES as u64;
        let mut bytes = 0;
        let mut last_page = None;
        for block in blocks {
            let page = Some(block / blocks_per_page);
            if page != last_page {
                last_page = page;
                bytes += page_bytes;
            }
            if bytes > limit {
                return None;
            }
        }
        let total = &account.reserved_bytes;
        let wanted = total.fetch_add(bytes, Relaxed) + bytes;
        let reservation = ShadowReservation { total, bytes };
        if bytes == 0 {
            return Some(reservation);
        }
        // In both checks, we first try our own count, which is cheap to read but pessimistic.
        let is_within_budget = account.taken_bytes.load(Relaxed) + wanted <= limit
            || self.shadow_bytes() + wanted <= limit;
        let is_free =
            || wanted <= account.portion_bytes.load(Relaxed) || wanted <= spare_beyond_tenth();
        (is_within_budget && is_free()).then_some(reservation)
    }

    /// Accounts for the shadow page of a block. Returns `false` if memory is short.
    fn take_shadow_page(&self, block: u64) -> bool {
        let account = &self.shadow_account;
        let page_bytes = self.shadow_page_bytes();
        let offset = self.map.shadow_offset(block);
        // A neighboring block might have allocated our page already.
        if page_bytes > BLOCK_BYTES as u64
            && self.can_punch_holes()
            && seek(&self.file.file, SeekFrom::Data(offset)) == Ok(offset)
        {
            return true;
        }
        let portion = &account.portion_bytes;
        let take_one = |left: u64| left.checked_sub(page_bytes);
        while let Err(left) = portion.try_update(Relaxed, Relaxed, take_one) {
            let next = self.next_portion_bytes();
            if next < page_bytes {
                return false;
            }
            // If several threads race to refill the portion, only one of them succeeds.
            let _ = portion.compare_exchange(left, next, Relaxed, Relaxed);
        }
        account.taken_bytes.fetch_add(page_bytes, Relaxed);
        true
    }

    /// Returns how much writers can allocate before we must check the free memory again. We ignore
    /// the limit of `/dev/shm`, since hitting it just makes the allocation fail.
    fn next_portion_bytes(&self) -> u64 {
        // We take only 1/16 of what is spare, because other servers may be doing the same.
        let capacities = preflight::memory_capacities();
        let portions = capacities
            .iter()
            .map(|capacity| capacity.spare_bytes(Margin::Minimal) / 16);
        let largest = portions
            .min()
            .unwrap_or(self.shadow_page_bytes().max(1 << 20));
        let account = &self.shadow_account;
        if !account.has_budget.load(Relaxed) {
            return largest;
        }
        let beyond_tenth = spare_beyond_tenth() / 16;
        if beyond_tenth == 0 {
            // The job has grown since the cut, so even a generous budget might not be available.
            account.is_scarce.store(true, Relaxed);
        }
        let granted = account
            .granted_bytes
            .load(Relaxed)
            .saturating_sub(self.shadow_bytes());
        beyond_tenth.max(granted).min(largest)
    }

    /// Returns how much the kernel allocates when we write one block into a hole. With transparent
    /// huge pages, that is usually 2 MiB, which tmpfs reports as the file's `st_blksize`.
    fn shadow_page_bytes(&self) -> u64 {
        let cached = &self.shadow_account.page_bytes;
        let mut bytes = cached.load(Relaxed);
        if bytes == 0 {
            bytes = self
                .file
                .stat()
                .map_or(0, |file| file.blksize())
                .max(page_bytes());
            cached.store(bytes, Relaxed);
        }
        bytes
    }

    fn is_zero_in_snapshot(&self, block: u64) -> bool {
        let was_ever_written = self.map.entry(block).change_epoch.load(Relaxed) != 0;
        !was_ever_written || self.is_omitted(block)
    }

    fn allocated_bytes(&self) -> u64 {
        self.file.stat().map_or(0, |file| file.blocks() * 512)
    }

    /// Decides what happens in the following cuts if there is no memory for a shadow page: either
    /// the writer waits for the end of the snapshot (`true`), or the snapshot is aborted.
    pub fn set_writers_yield(&self, writers_yield: bool) {
        self.shadow_account
            .writers_yield
            .store(writers_yield, Relaxed);
    }

    /// Returns the value of [`Segment::set_writers_yield`].
    pub fn writers_yield(&self) -> bool {
        self.shadow_account.writers_yield.load(Relaxed)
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
        let wants_zeros = self.is_zero_in_snapshot(block);
        if !self.has_stale_shadow_page(block) {
            if wants_zeros {
                // That is how an unallocated shadow page reads.
                return true;
            }
            if !self.take_shadow_page(block) {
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
        self.shadow_account.portion_bytes.store(0, Relaxed);
        // An administrator can enable huge pages before the next cut.
        self.shadow_account.page_bytes.store(0, Relaxed);
        if !self.can_punch_holes() {
            return Ok(());
        }
        self.shadow_account.taken_bytes.store(0, Relaxed);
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
        let allocated = self.allocated_bytes();
        let reserved = self.reserved_bytes(0..u64::MAX);
        // Both figures can be too high: gVisor counts holes as allocated, and writers count a huge
        // page even if the kernel had only a small one for them.
        let by_kernel = allocated.saturating_sub(self.table_bytes() + reserved);
        let by_writers = self.shadow_account.taken_bytes.load(Relaxed);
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
