//! Intercepts malloc(3) and its relatives. Large blocks go to the cluster heap, and all others to
//! glibc's allocator.
//!
//! We do this only if the program uses glibc's allocator. Others, such as jemalloc, have additional
//! functions that would be handed our blocks. So we leave all `malloc` calls to such an allocator,
//! and intercept its mmap(2) calls instead.

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::failure::{CallGuard, or_errno, warn};
use crate::heap::{self, BLOCK_BYTES_MIN};
use crate::own_allocator::is_glibc_malloc;
use crate::pages::{PAGE, pointer};
use crate::real::{RealFn, is_first};
use crate::{reclaim, state};

/// Whether the program uses glibc's allocator. Relaxed ordering suffices, because this is set once
/// at startup.
static IS_GLIBC: AtomicBool = AtomicBool::new(false);

replace! {
    fn [malloc, valloc, pvalloc](len: usize) -> *mut c_void =
        |real| allocate(len, PAGE, false).unwrap_or_else(|| reclaim::after(real(), len));
    fn [calloc](count: usize, each: usize) -> *mut c_void = |real| {
        let Some(len) = count.checked_mul(each) else {
            return real();
        };
        allocate(len, PAGE, true).unwrap_or_else(|| reclaim::after(real(), len))
    };
    fn [memalign, aligned_alloc](align: usize, len: usize) -> *mut c_void =
        |real| allocate(len, align, false).unwrap_or_else(|| reclaim::after(real(), len));
    fn [posix_memalign](result: *mut *mut c_void, align: usize, len: usize) -> c_int = |real| {
        match allocate(len, align, false) {
            None => {
                let code = real();
                if code == 0 {
                    // SAFETY: the call succeeded, so it has stored the block's address in `result`.
                    reclaim::after(unsafe { result.read() }, len);
                }
                code
            }
            Some(block) if block.is_null() => libc::ENOMEM,
            Some(block) => {
                // SAFETY: `posix_memalign` requires `result` to be valid for writes.
                unsafe { result.write(block) };
                0
            }
        }
    };
    fn [free](block: *mut c_void) -> () =
        |real| if is_ours(block) { free_block(block) } else { real() };
    fn [malloc_usable_size](block: *mut c_void) -> usize =
        |real| if is_ours(block) { block_len(block) } else { real() };
    fn [realloc](block: *mut c_void, len: usize) -> *mut c_void = |real| {
        // SAFETY: `realloc` requires `block` to be null or a live allocation.
        unsafe { reallocate(block, len) }.unwrap_or_else(|| reclaim::after(real(), len))
    };
}

/// Detects which allocator the program uses. With `mcomp run --heap`, starts to serve large
/// allocations from the cluster heap.
///
/// With a third-party allocator, even glibc's small internal allocations can end up in the cluster
/// heap from then on. Some of them must stay in local memory, so we first call `allocate_locally`,
/// which makes glibc allocate those right away.
pub(crate) fn start(has_heap: bool, allocate_locally: fn()) {
    let is_glibc = is_glibc_malloc(RealFn::new("malloc\0").get()) && is_first(c"malloc");
    IS_GLIBC.store(is_glibc, Relaxed);
    if has_heap {
        if !is_glibc {
            allocate_locally();
        }
        // With a third-party allocator, we map the heap now instead of on first use. Mapping it
        // starts threads, and pthread_create(3) calls the allocator, so we can't do it from inside
        // the allocator's own `mmap` call.
        if !is_glibc && let Ok(mut state) = state::lock() {
            state.map_heap();
        }
        state::enable_heap();
    }
}

/// Whether the program uses glibc's allocator.
#[inline]
pub(crate) fn is_glibc() -> bool {
    IS_GLIBC.load(Relaxed)
}

/// Whether our `malloc` returned this block. Being in the cluster heap isn't enough, because a
/// third-party allocator carves its own blocks out of heap pages that it got from `mmap`.
#[inline]
fn is_ours(block: *mut c_void) -> bool {
    heap::contains(block) && is_glibc()
}

/// Allocates a large block from the cluster heap. Returns `None` if the real allocator should
/// handle the call instead, and a null pointer on failure.
#[inline]
fn allocate(len: usize, align: usize, zeroes: bool) -> Option<*mut c_void> {
    let is_caught =
        len >= BLOCK_BYTES_MIN && is_glibc() && state::uses_heap() && align.is_power_of_two();
    if is_caught {
        allocate_block(len, align, zeroes)
    } else {
        None
    }
}

#[inline(never)]
fn allocate_block(len: usize, align: usize, zeroes: bool) -> Option<*mut c_void> {
    let guard = CallGuard::begin();
    let start =
        state::allocate_from_heap(len, |heap, link| heap.allocate(link, len, align, zeroes));
    drop(guard);
    start.map(|start| or_errno(|| start.map(pointer)))
}

#[inline(never)]
fn free_block(block: *mut c_void) {
    let _guard = CallGuard::begin();
    // Locking fails in a child that skipped our fork handlers, such as after vfork(2). We then
    // leave the block to the parent.
    let Ok(mut state) = state::lock() else { return };
    let state::State { heap, link, .. } = &mut *state;
    let was_allocated = match heap {
        Some(heap) => heap.free_block(link.as_ref(), block.addr()),
        None => false,
    };
    if !was_allocated {
        invalid_pointer(block);
    }
}

fn block_len(block: *mut c_void) -> usize {
    let len = state::lock()
        .ok()
        .and_then(|state| state.heap.as_ref()?.block_len(block.addr()));
    len.unwrap_or_else(|| invalid_pointer(block))
}

/// Implements realloc(3) if the old or the new block is in the cluster heap. Returns `None` if the
/// real allocator should handle the call.
///
/// # Safety
/// `block` must be null or a live allocation from `malloc` or one of its relatives.
#[inline]
unsafe fn reallocate(block: *mut c_void, len: usize) -> Option<*mut c_void> {
    let moved = if !is_ours(block) {
        allocate(len, PAGE, false)?
    } else if len == 0 {
        free_block(block);
        return Some(ptr::null_mut());
    } else if resize_in_place(block, len) {
        return Some(block);
    } else {
        // SAFETY: `malloc` has no preconditions.
        unsafe { libc::malloc(len) }
    };
    if !block.is_null() && !moved.is_null() {
        // SAFETY: we copy no more than the smaller block holds, and the caller of `realloc` is
        // giving up the old block.
        unsafe {
            moved.copy_from_nonoverlapping(block, len.min(libc::malloc_usable_size(block)));
            libc::free(block);
        }
    }
    Some(moved)
}

fn resize_in_place(block: *mut c_void, len: usize) -> bool {
    let _guard = CallGuard::begin();
    let Ok(mut state) = state::lock() else {
        return false;
    };
    state
        .mapped_heap()
        .is_some_and(|(heap, link)| heap.resize_block(link, block.addr(), len) == Ok(true))
}

/// Reports an invalid pointer and aborts, as glibc does.
fn invalid_pointer(block: *mut c_void) -> ! {
    warn(format_args!(
        "invalid pointer {block:p} into the heap: the program has already freed it, or never \
         allocated it"
    ));
    std::process::abort();
}
