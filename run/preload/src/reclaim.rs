//! Makes a program that allocates local memory wait until the pager's cache has made room for it,
//! like the kernel's direct reclaim.
//!
//! The pager shrinks its cache by itself when free memory runs low, but it has to send dirty pages
//! over the network first. A program can fill new memory faster than that, and would be killed at
//! its memory limit. To keep ordinary allocations cheap, we contact the pager only after three
//! checks:
//!
//! 1. We estimate the allocated bytes by sampling. Only a block that crosses a multiple of 64 KiB
//!    is counted, so most calls touch no shared state.
//! 2. After every [`STEP_BYTES`] of those, we check whether the process has really grown by that
//!    much, or has just reused memory that it had freed.
//! 3. If it has grown, we read the amount of free memory, and ask the pager only if it is scarce.

use std::ffi::c_void;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use mcomp_keeper::Request;

use crate::failure::CallGuard;
use crate::pages::PAGE;
use crate::{link, settings, threads};

const SAMPLE_BYTES: usize = 64 << 10;
/// The largest gap that an allocator leaves between two adjacent blocks. We sample a block when it
/// crosses a multiple of [`SAMPLE_BYTES`], and count the gap as part of the block so that we don't
/// miss a multiple that falls into a gap.
const GAP_BYTES: usize = 32;
/// We check the free memory again each time the process has grown by `1 / STEP_DIVISOR` of it,
/// clamped to these bounds. The fraction is small because many processes may be growing at once.
const STEP_DIVISOR: usize = 32;
const STEP_BYTES_MIN: usize = 1 << 20;
const STEP_BYTES_MAX: usize = 64 << 20;
/// While more memory than this is free, allocations don't wait for the pager, which shrinks its
/// cache in the background.
const SCARCE_BYTES: usize = 1 << 30;

// All of these are estimates, so we use relaxed ordering and accept lost updates.
/// How far the process can grow between two checks.
static STEP_BYTES: AtomicUsize = AtomicUsize::new(STEP_BYTES_MIN);
/// The bytes allocated since the last check.
static SAMPLED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The end address of the last block that we sampled. It lets us count a block only once if a loop
/// keeps allocating and freeing it.
static LAST_END: AtomicUsize = AtomicUsize::new(0);
/// The lowest [`Usage::allocated_bytes`] since we last checked the free memory. We measure the
/// process's growth from this baseline.
static LOWEST_ALLOCATED: AtomicUsize = AtomicUsize::new(0);
/// The lowest [`Usage::untouched_bytes`] since we last asked the pager to make room. We report only
/// the growth above this baseline to the pager.
static LOWEST_UNTOUCHED: AtomicUsize = AtomicUsize::new(0);

/// The size of this process's private, writable memory.
struct Usage {
    allocated_bytes: usize,
    /// The part of `allocated_bytes` that has never been touched, and that the kernel therefore
    /// still counts as free.
    untouched_bytes: usize,
}

/// Call this after allocating `block` in local memory, or with null if the allocation failed. If
/// memory is scarce, it waits until the pager has shrunk its cache. Returns `block` unchanged.
#[inline]
pub(crate) fn after(block: *mut c_void, len: usize) -> *mut c_void {
    let end = block.addr().wrapping_add(len).wrapping_add(GAP_BYTES);
    if block.addr() ^ end >= SAMPLE_BYTES && !block.is_null() {
        sample(end, len.max(SAMPLE_BYTES));
    }
    block
}

#[inline(never)]
fn sample(end: usize, len: usize) {
    if LAST_END.load(Relaxed) == end {
        return;
    }
    LAST_END.store(end, Relaxed);
    let sampled_bytes = SAMPLED_BYTES.fetch_add(len, Relaxed) + len;
    if sampled_bytes < STEP_BYTES.load(Relaxed) || settings::get().is_none() {
        return;
    }
    if !threads::is_library_thread() {
        let _guard = CallGuard::begin();
        make_room();
        // Reset the counter only after `make_room` has returned. Until then, other threads that
        // allocate also find it above the threshold, and wait too.
        SAMPLED_BYTES.store(0, Relaxed);
    }
}

fn make_room() {
    let Some(usage) = Usage::read() else { return };
    let grown_bytes = growth(&LOWEST_ALLOCATED, usage.allocated_bytes);
    let untouched_bytes = growth(&LOWEST_UNTOUCHED, usage.untouched_bytes);
    if grown_bytes < STEP_BYTES.load(Relaxed) {
        return;
    }
    LOWEST_ALLOCATED.store(usage.allocated_bytes, Relaxed);
    let free_bytes = mcomp_shm::free_memory().map_or(usize::MAX, |bytes| bytes as usize);
    let spare_bytes = free_bytes.saturating_sub(untouched_bytes);
    let step_bytes = (spare_bytes / STEP_DIVISOR).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
    STEP_BYTES.store(step_bytes, Relaxed);
    if spare_bytes < SCARCE_BYTES {
        LOWEST_UNTOUCHED.store(usage.untouched_bytes, Relaxed);
        // The request goes to the pager through the keeper process. If it fails, we carry on and
        // rely on the pager to notice the shortage by itself.
        let _ = link::call::<()>(&Request::MakeRoom(untouched_bytes as u64));
    }
}

/// Returns how far `bytes` is above the `lowest` value so far, and updates that value.
fn growth(lowest: &AtomicUsize, bytes: usize) -> usize {
    bytes.saturating_sub(lowest.fetch_min(bytes, Relaxed))
}

impl Usage {
    /// Reads proc_pid_statm(5).
    fn read() -> Option<Usage> {
        let text = std::fs::read_to_string("/proc/thread-self/statm").ok()?;
        let field = |index| text.split(' ').nth(index)?.parse::<usize>().ok();
        let resident_pages = field(1)?;
        let file_pages = field(2)?;
        let data_pages = field(5)?;
        let anonymous_pages = resident_pages.saturating_sub(file_pages);
        Some(Usage {
            allocated_bytes: data_pages * PAGE,
            untouched_bytes: data_pages.saturating_sub(anonymous_pages) * PAGE,
        })
    }
}
