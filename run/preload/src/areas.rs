//! Intercepts mmap(2), munmap(2), mremap(2) and madvise(2), for both shared objects and the cluster
//! heap. An *area* is an anonymous mapping that we serve from the heap.
//!
//! The functions that return an `Option` use `None` to pass the call on to the kernel.

use std::ffi::{c_int, c_void};
use std::ops::Range;

use libc::{MAP_ANONYMOUS, MAP_FAILED, MAP_FIXED, MAP_PRIVATE};
use mcomp_keeper::{KeeperError, ObjectDescriptor};
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, madvise};

use crate::failure::{CallGuard, errno, or_errno, reject, try_or_errno};
use crate::filter::raw_calls;
use crate::heap::{self, BLOCK_BYTES_MIN};
use crate::pages::{self, PAGE, READ_WRITE, covering, pointer};
use crate::shared::Placement;
use crate::{local_copy, reclaim, state, views};

/// An `mmap` call can be served from the cluster heap only if it has no flags other than these.
const HEAP_FLAGS: c_int = MAP_PRIVATE | MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_POPULATE;
/// Advice that doesn't change any contents, and that we ignore for cluster memory. `MADV_DOFORK` in
/// particular must not reach the kernel: a forked child would inherit the pages and could store to
/// them without the pager noticing.
const IGNORED_ADVICE: [c_int; 6] = [
    libc::MADV_DOFORK,
    libc::MADV_HUGEPAGE,
    libc::MADV_NOHUGEPAGE,
    libc::MADV_COLLAPSE,
    libc::MADV_MERGEABLE,
    libc::MADV_UNMERGEABLE,
];

replace! {
    fn [mmap, mmap64](
        start: *mut c_void, len: usize, protection: c_int, flags: c_int, file: c_int, offset: i64
    ) -> *mut c_void = |real| {
        // SAFETY: we forward the program's arguments, and the program upholds mmap's contract.
        unsafe { map(&MapCall { start, len, protection, flags, file, offset }, real) }
    };
    fn [munmap](start: *mut c_void, len: usize) -> c_int =
        |real| unmap(&covering(start, len)).unwrap_or_else(real);
    fn [mremap](
        start: *mut c_void, len: usize, new_len: usize, flags: c_int, target: *mut c_void
    ) -> *mut c_void = |real| {
        // SAFETY: we forward the program's arguments, and the program upholds mremap's contract.
        unsafe { remap(start, len, new_len, flags, target) }.unwrap_or_else(real)
    };
    fn [madvise](start: *mut c_void, len: usize, advice: c_int) -> c_int =
        // SAFETY: we forward the program's arguments, and the program upholds madvise's contract.
        |real| unsafe { advise(start, len, advice, real) };
}

/// The arguments of mmap(2).
pub(crate) struct MapCall {
    pub(crate) start: *mut c_void,
    pub(crate) len: usize,
    pub(crate) protection: c_int,
    pub(crate) flags: c_int,
    pub(crate) file: c_int,
    pub(crate) offset: i64,
}

/// Implements mmap(2). For mappings that don't involve cluster memory, it calls `real`, which
/// performs the original call.
///
/// # Safety
/// The same requirements as for mmap(2).
pub(crate) unsafe fn map(call: &MapCall, real: impl FnOnce() -> *mut c_void) -> *mut c_void {
    let MapCall {
        start,
        len,
        protection,
        flags,
        file,
        ..
    } = *call;
    let pages = &covering(start, len);
    let is_private_memory = flags & libc::MAP_TYPE == MAP_PRIVATE && flags & MAP_ANONYMOUS != 0;
    if flags & MAP_FIXED != 0 && is_valid(pages) {
        if heap::overlaps(pages) {
            return or_failed(|| replace_in_heap(pages, protection, is_private_memory));
        }
        if views::overlapping(pages).is_some() && try_or_errno(|| remove_views(pages)).is_none() {
            return MAP_FAILED;
        }
    }
    // Only plain read-write mappings go to the cluster heap. A program that passes an address
    // presumably needs that address, and one that asks for another protection is usually reserving
    // far more than it will use.
    let is_plain = is_private_memory
        && flags & !HEAP_FLAGS == 0
        && pages.start == 0
        && protection == READ_WRITE;
    if is_plain && pages.len() >= BLOCK_BYTES_MIN && state::uses_heap() {
        let guard = CallGuard::begin();
        let start =
            state::allocate_from_heap(pages.len(), |heap, link| heap.map_area(link, pages.len()));
        drop(guard);
        if let Some(start) = start {
            return or_failed(|| start);
        }
    }
    let mapped = real();
    if mapped != MAP_FAILED && is_private_memory && protection & libc::PROT_WRITE != 0 {
        return reclaim::after(mapped, len);
    }
    if mapped == MAP_FAILED
        && errno() == libc::EBADF
        && let Some(descriptor) = ObjectDescriptor::of(file)
    {
        // SAFETY: our caller upholds mmap's contract.
        return or_failed(|| unsafe { map_object(call, descriptor) });
    }
    mapped
}

/// Implements munmap(2) for cluster memory, and returns `None` if the kernel should run the call.
/// We also return `None` after tearing down a shared object's mapping, because the kernel still has
/// to release the address range.
pub(crate) fn unmap(pages: &Range<usize>) -> Option<c_int> {
    if !is_valid(pages) {
        return None;
    }
    if heap::overlaps(pages) {
        return Some(or_errno(|| unmap_in_heap(pages).map(|()| 0)));
    }
    if views::overlapping(pages).is_some() && try_or_errno(|| remove_views(pages)).is_none() {
        return Some(-1);
    }
    None
}

/// Implements mremap(2) for cluster memory, and returns `None` for any other memory. Only mappings
/// in the cluster heap can be remapped.
///
/// # Safety
/// The same requirements as for mremap(2).
pub(crate) unsafe fn remap(
    start: *mut c_void,
    len: usize,
    new_len: usize,
    flags: c_int,
    target: *mut c_void,
) -> Option<*mut c_void> {
    let is_in_cluster =
        |pages: &Range<usize>| heap::overlaps(pages) || views::overlapping(pages).is_some();
    // A length of 0 asks the kernel to duplicate a shared mapping, so we always check at least one
    // page.
    let pages = covering(start, len.max(1));
    let is_fixed_in_cluster =
        flags & libc::MREMAP_FIXED != 0 && is_in_cluster(&covering(target, new_len));
    if !is_in_cluster(&pages) && !is_fixed_in_cluster {
        return None;
    }
    Some(or_failed(|| {
        if !heap::overlaps(&pages) || flags & !libc::MREMAP_MAYMOVE != 0 {
            return Err(KeeperError::new(
                Errno::INVAL,
                "mremap cannot do that with cluster memory: make a new mapping instead",
            ));
        }
        if len == 0 || new_len == 0 || !is_valid(&pages) {
            return Err(Errno::INVAL.into());
        }
        // SAFETY: our caller upholds mremap's contract.
        unsafe { remap_in_heap(&pages, covering(start, new_len).len(), flags != 0) }
    }))
}

/// Implements madvise(2). Unless the advice needs special handling for cluster memory, it calls
/// `real`, which performs the original call.
///
/// # Safety
/// The same requirements as for madvise(2).
pub(crate) unsafe fn advise(
    start: *mut c_void,
    len: usize,
    advice: c_int,
    real: impl FnOnce() -> c_int,
) -> c_int {
    if let Some(result) = advise_cluster_memory(&covering(start, len), advice) {
        return result;
    }
    let arguments = [start.addr(), len, advice as usize, 0, 0, 0];
    // SAFETY: these are the arguments of the real call.
    unsafe {
        raw_calls::retry_if_rejected(libc::SYS_madvise, arguments, || real() as isize) as c_int
    }
}

fn advise_cluster_memory(pages: &Range<usize>, advice: c_int) -> Option<c_int> {
    let is_heap = heap::overlaps(pages);
    if !is_valid(pages) || (!is_heap && views::overlapping(pages).is_none()) {
        return None;
    }
    match advice {
        _ if IGNORED_ADVICE.contains(&advice) => Some(0),
        libc::MADV_DONTNEED | libc::MADV_DONTNEED_LOCKED | libc::MADV_FREE if is_heap => {
            Some(or_errno(|| zero(pages).map(|()| 0)))
        }
        libc::MADV_REMOVE => Some(reject(
            Errno::INVAL,
            "MADV_REMOVE does not work on cluster memory: store zeros instead",
        )),
        _ => None,
    }
}

/// Whether the range is non-empty and page-aligned. We can leave other ranges to the kernel, which
/// rejects them.
fn is_valid(pages: &Range<usize>) -> bool {
    pages.start.is_multiple_of(PAGE) && pages.end.is_multiple_of(PAGE) && !pages.is_empty()
}

fn or_failed(work: impl FnOnce() -> Result<usize, KeeperError>) -> *mut c_void {
    try_or_errno(work).map_or(MAP_FAILED, pointer)
}

/// Handles an `mmap` call on a shared object's descriptor, and returns the mapped address.
///
/// # Safety
/// The same requirements as for mmap(2).
unsafe fn map_object(call: &MapCall, descriptor: ObjectDescriptor) -> Result<usize, KeeperError> {
    let ObjectDescriptor {
        object,
        is_writable,
    } = descriptor;
    let MapCall {
        start,
        len,
        protection,
        flags,
        offset,
        ..
    } = *call;
    if flags & libc::MAP_TYPE == MAP_PRIVATE {
        return Err(KeeperError::new(
            Errno::NODEV,
            "a shared object cannot be mapped with MAP_PRIVATE: use MAP_SHARED",
        ));
    }
    if protection & libc::PROT_WRITE != 0 && !is_writable {
        return Err(Errno::ACCESS.into());
    }
    if len == 0 {
        return Err(Errno::INVAL.into());
    }
    let offset = u64::try_from(offset).map_err(|_| Errno::INVAL)?;
    let end = len
        .checked_next_multiple_of(PAGE)
        .and_then(|len| start.addr().checked_add(len))
        .ok_or(Errno::NOMEM)?;
    let flags = MapFlags::from_bits_retain(flags.cast_unsigned())
        & (MapFlags::FIXED | MapFlags::FIXED_NOREPLACE);
    let mut state = state::lock()?;
    let (shared, link) = state.shared()?;
    // SAFETY: with `MAP_FIXED`, the program has given up these pages, and `map` has already removed
    // any cluster memory from them.
    unsafe {
        shared.map(
            link,
            &Placement {
                object,
                offset,
                pages: start.addr()..end,
                protection,
                flags,
            },
        )
    }
}

fn remove_views(pages: &Range<usize>) -> Result<(), KeeperError> {
    let mut state = state::lock()?;
    let (shared, link) = state.shared()?;
    shared.remove(link, pages)
}

fn replace_in_heap(
    pages: &Range<usize>,
    protection: c_int,
    is_private_memory: bool,
) -> Result<usize, KeeperError> {
    let mut state = state::lock()?;
    match state.mapped_heap() {
        Some((heap, link)) if is_private_memory && heap.is_allocated(pages) => {
            heap.replace(link, pages, protection).map(|()| pages.start)
        }
        _ => Err(KeeperError::new(
            Errno::INVAL,
            "MAP_FIXED cannot put that mapping into the heap: reserve its addresses with PROT_NONE",
        )),
    }
}

fn unmap_in_heap(pages: &Range<usize>) -> Result<(), KeeperError> {
    let state::State { heap, link, .. } = &mut *state::lock()?;
    if let Some(heap) = heap {
        heap.unmap_areas(link.as_ref(), pages);
    }
    Ok(())
}

fn zero(pages: &Range<usize>) -> Result<(), KeeperError> {
    match state::lock()?.mapped_heap() {
        Some((heap, link)) if heap.is_allocated(pages) => heap.zero(link, pages),
        Some(_) => Err(Errno::NOMEM.into()),
        // SAFETY: the program has asked us to discard these pages.
        None if local_copy::await_complete() => unsafe {
            Ok(madvise(
                pointer(pages.start),
                pages.len(),
                Advice::LinuxDontNeed,
            )?)
        },
        // This is a forked child without a copy of the heap. It can't read the old contents anyway,
        // so there is nothing to zero.
        None => Ok(()),
    }
}

/// Resizes an anonymous mapping in the cluster heap to `len` bytes, and returns its address. If it
/// can't grow in place and `may_move` is set, we copy it.
///
/// # Safety
/// The same requirements as for mremap(2).
unsafe fn remap_in_heap(
    pages: &Range<usize>,
    len: usize,
    may_move: bool,
) -> Result<usize, KeeperError> {
    let end = pages
        .start
        .checked_add(len)
        .filter(|end| end.is_multiple_of(PAGE))
        .ok_or(Errno::NOMEM)?;
    let mut state = state::lock()?;
    let Some((heap, link)) = state.mapped_heap() else {
        return Err(KeeperError::new(
            Errno::INVAL,
            "mremap cannot resize an area of the heap in the child of a fork: use --heap-fork copy",
        ));
    };
    if !heap.is_area(pages) {
        return Err(Errno::FAULT.into());
    }
    if end <= pages.end {
        heap.unmap_areas(Some(link), &(end..pages.end));
        return Ok(pages.start);
    }
    if heap.extend_area(link, pages.end..end)? {
        return Ok(pages.start);
    }
    drop(state);
    if !may_move {
        return Err(Errno::NOMEM.into());
    }
    let taken = state::allocate_from_heap(len, |heap, link| heap.map_area(link, len));
    let moved = taken.ok_or(Errno::NOMEM)??;
    pages::protect(pages, READ_WRITE)?;
    // SAFETY: the old and the new mapping both belong to the caller and don't overlap, and the
    // caller is giving up the old one.
    unsafe { pointer(moved).copy_from_nonoverlapping(pointer(pages.start), pages.len()) };
    unmap_in_heap(pages).map(|()| moved)
}
