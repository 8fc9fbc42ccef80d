//! Pages of the program, and mappings of the keeper's memory over them.

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::time::{Duration, Instant};

use mcomp_keeper::{KeeperError, MemoryId, Request};
use mcomp_pager::{MapError, MapOptions, MappedMemory, Source};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::mm::{self, MapFlags, MprotectFlags, ProtFlags};

use crate::failure::say;
use crate::link::Link;

pub(crate) const PAGE: usize = 4096;
pub(crate) const READ_WRITE: c_int = libc::PROT_READ | libc::PROT_WRITE;
/// Times after which a new mapping says that it waits for its server, and gives up.
const NOTICE_TIME: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Delay between its attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The addresses of `len` bytes from `start` on, up to the end of a page.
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

/// Reserves inaccessible pages. `start` and `flags` are those of mmap(2).
///
/// # Safety
/// With `MAP_FIXED`, the program has given up the pages.
pub(crate) unsafe fn reserve(
    start: usize,
    len: usize,
    flags: MapFlags,
) -> Result<Range<usize>, Errno> {
    // SAFETY: the caller's promise.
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

/// Reserves pages that the child of a fork lacks. They are those of an empty file, so mprotect(2)
/// does not turn them into zeros.
pub(crate) fn fill_hole(pages: &Range<usize>) {
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED_NOREPLACE;
    // SAFETY: the calls replace nothing. They fail for a heap that the parent did not have either.
    let _ = unsafe {
        match memfd_create(c"mcomp-hole", MemfdFlags::CLOEXEC) {
            Ok(empty) => mm::mmap(
                pointer(pages.start),
                pages.len(),
                ProtFlags::empty(),
                flags,
                empty,
                0,
            )
            .map(drop),
            Err(_) => reserve(pages.start, pages.len(), flags).map(drop),
        }
    };
}

/// # Safety
/// The pages are no longer in use.
pub(crate) unsafe fn release(pages: &Range<usize>) {
    // SAFETY: the caller's promise. After an error, only addresses are lost.
    let _ = unsafe { mm::munmap(pointer(pages.start), pages.len()) };
}

/// Sets the protection of pages that this library has given to the program.
pub(crate) fn protect(pages: &Range<usize>, protection: c_int) -> Result<(), Errno> {
    // SAFETY: no Rust reference covers such pages.
    unsafe {
        mm::mprotect(
            pointer(pages.start),
            pages.len(),
            MprotectFlags::from_bits_retain(protection.cast_unsigned()),
        )
    }
}

/// Memory of the keeper as a process maps it.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) id: MemoryId,
    /// `None` for all bytes.
    pub(crate) bytes: Option<Range<u64>>,
    /// See `MappingSpec::tag`.
    pub(crate) tag: u64,
}

impl Target {
    /// Checks the target, and returns its number of bytes.
    pub(crate) fn measure(&self, link: &Link) -> Result<usize, KeeperError> {
        Ok(self
            .sources(link)?
            .iter()
            .map(|source| (source.spec.bytes.end - source.spec.bytes.start) as usize)
            .sum())
    }

    /// Maps the target for loads and stores. It waits through an outage.
    ///
    /// # Safety
    /// The pages are reserved for this mapping until its drop, and have the size of the target.
    pub(crate) unsafe fn map(
        &self,
        link: &Link,
        pages: &Range<usize>,
    ) -> Result<MappedMemory, KeeperError> {
        let start = NonNull::new(pointer(pages.start).cast()).ok_or(Errno::INVAL)?;
        let began = Instant::now();
        let mut has_said = false;
        loop {
            // SAFETY: the caller's promise.
            match unsafe { MappedMemory::over(start, &self.sources(link)?, MapOptions::default()) }
            {
                Ok(memory) => return link.call(Request::Confirm(self.id)).map(|()| memory),
                // A process that has changed its user has no pager, and no new connection.
                Err(error @ MapError::NoPager(_))
                    if began.elapsed() < WAIT_MAX && crate::link::connect().is_ok() =>
                {
                    if began.elapsed() >= NOTICE_TIME && !has_said {
                        has_said = true;
                        say(format_args!("a new mapping waits: {error}"));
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
