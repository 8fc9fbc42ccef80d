//! Reserves address ranges in the program, and maps cluster memory over them.

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::time::{Duration, Instant};

use mcomp_keeper::{KeeperError, MemoryId, Request};
use mcomp_pager::{MapError, MapOptions, MappedMemory, Source};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::mm::{self, MapFlags, MprotectFlags, ProtFlags};

use crate::failure::warn;
use crate::link::Link;

pub(crate) const PAGE: usize = 4096;
pub(crate) const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;
/// While its pager is unreachable, a new mapping prints a notice after `NOTICE_TIME`, and fails
/// after `WAIT_MAX`.
const NOTICE_TIME: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Delay between attempts to create a mapping.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the address range of `len` bytes at `start`, with its end rounded up to a page boundary.
pub(crate) fn covering(start: *const c_void, len: usize) -> Range<usize> {
    start.addr()
        ..start
            .addr()
            .saturating_add(len)
            .checked_next_multiple_of(PAGE)
            .unwrap_or(usize::MAX)
}

pub(crate) fn pointer(address: usize) -> *mut c_void {
    ptr::with_exposed_provenance_mut(address)
}

/// Reserves an address range with `PROT_NONE` pages. `start` and `flags` are passed to mmap(2).
///
/// # Safety
/// With `MAP_FIXED`, the program must no longer be using the pages in that range.
pub(crate) unsafe fn reserve(
    start: usize,
    len: usize,
    flags: MapFlags,
) -> Result<Range<usize>, Errno> {
    // SAFETY: the caller guarantees that `MAP_FIXED` replaces no pages that are in use.
    let start = unsafe {
        mm::mmap_anonymous(
            pointer(start),
            len,
            ProtFlags::empty(),
            MapFlags::PRIVATE | MapFlags::NORESERVE | flags,
        )
    };
    let start = start?.expose_provenance();
    Ok(start..start + len)
}

/// In a forked child, reserves an address range where the parent had cluster memory. Returns
/// `false` if something is already mapped there, such as the parent's own reservation.
pub(crate) fn fill_hole(pages: &Range<usize>) -> bool {
    // SAFETY: with `FIXED_NOREPLACE`, no existing mapping is replaced.
    unsafe { map_hole(pages, MapFlags::FIXED_NOREPLACE) }.is_ok()
}

/// Makes an address range inaccessible. We map an empty file rather than anonymous memory, so that
/// accesses still fault after an mprotect(2), instead of silently reading zeros.
///
/// # Safety
/// With `MAP_FIXED`, the range must hold only the program's data, and none of our Rust values.
pub(crate) unsafe fn map_hole(pages: &Range<usize>, placement: MapFlags) -> Result<(), Errno> {
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | placement;
    let start = pointer(pages.start);
    // SAFETY: the caller guarantees that we can replace the pages.
    unsafe {
        match memfd_create(c"mcomp-hole", MemfdFlags::CLOEXEC) {
            Ok(empty) => {
                mm::mmap(start, pages.len(), ProtFlags::empty(), flags, empty, 0).map(drop)
            }
            Err(_) => reserve(pages.start, pages.len(), flags).map(drop),
        }
    }
}

/// Unmaps a reserved address range.
///
/// # Safety
/// The pages must no longer be in use.
pub(crate) unsafe fn release(pages: &Range<usize>) {
    // SAFETY: the caller guarantees that the pages are unused. An error only leaks address space.
    let _ = unsafe { mm::munmap(pointer(pages.start), pages.len()) };
}

/// Changes the protection of cluster memory that we have mapped for the program.
pub(crate) fn protect(pages: &Range<usize>, protection: c_int) -> Result<(), Errno> {
    // SAFETY: these pages hold the program's data, and our own Rust values never live in them.
    unsafe {
        mm::mprotect(
            pointer(pages.start),
            pages.len(),
            MprotectFlags::from_bits_retain(protection.cast_unsigned()),
        )
    }
}

/// Describes the cluster memory to map: the heap, or a byte range of a shared object.
#[derive(Clone, Debug)]
pub(crate) struct MemoryRange {
    pub(crate) id: MemoryId,
    /// The byte range to map, or `None` for all of the memory.
    pub(crate) bytes: Option<Range<u64>>,
    /// An ID by which other processes can ask the server whether this mapping still exists, or 0
    /// for none.
    pub(crate) tag: u64,
}

impl MemoryRange {
    /// Asks the keeper whether this memory can be mapped, and returns its size in bytes.
    pub(crate) fn measure(&self, link: &Link) -> Result<usize, KeeperError> {
        Ok(self
            .sources(link)?
            .iter()
            .map(|source| (source.spec.bytes.end - source.spec.bytes.start) as usize)
            .sum())
    }

    /// Maps the memory read-write over `pages`. If the pager is unreachable, this retries for up to
    /// [`WAIT_MAX`].
    ///
    /// # Safety
    /// `pages` must have the same size as the memory, and stay reserved for this mapping until the
    /// result is dropped.
    pub(crate) unsafe fn map(
        &self,
        link: &Link,
        pages: &Range<usize>,
    ) -> Result<MappedMemory, KeeperError> {
        let start = NonNull::new(pointer(pages.start).cast()).ok_or(Errno::INVAL)?;
        let began = Instant::now();
        let mut has_warned = false;
        loop {
            // SAFETY: the caller guarantees that `pages` is reserved and has the right size.
            match unsafe { MappedMemory::over(start, &self.sources(link)?, MapOptions::default()) }
            {
                Ok(memory) => return link.call(Request::Confirm(self.id)).map(|()| memory),
                // Retry only while we can still connect to the keeper. A process that has changed
                // its user ID can't reach the keeper or the pager, so waiting wouldn't help.
                Err(error @ MapError::NoPager(_))
                    if began.elapsed() < WAIT_MAX && crate::link::connect().is_ok() =>
                {
                    if began.elapsed() >= NOTICE_TIME && !has_warned {
                        has_warned = true;
                        warn(format_args!(
                            "a new mapping is waiting for the pager: {error}"
                        ));
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn sources(&self, link: &Link) -> Result<Vec<Source>, KeeperError> {
        let mut sources: Vec<Source> = link.call(Request::Map(self.id, self.bytes.clone()))?;
        for source in &mut sources {
            source.spec.tag = self.tag;
        }
        Ok(sources)
    }
}
