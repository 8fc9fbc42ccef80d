//! The address range of one mapping part, and all the `mmap`, `mprotect` and `madvise` calls that
//! the program itself makes on it.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::ptr;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{self, Advice, MapFlags, MprotectFlags, ProtFlags};

use crate::application::reservation::Reservation;

/// A range of pages within a [`Reservation`]. The addresses stay reserved as long as this value
/// exists.
///
/// Changing these pages is sound because the only Rust references into them are to atomics, and
/// because `MappedMemory` documents that accessing a revoked page raises a signal. Every `unsafe`
/// block in this file relies on that.
#[derive(Debug)]
pub(crate) struct PartPages {
    reservation: Arc<Reservation>,
    /// Byte offsets from the start of the reservation.
    bytes: Range<usize>,
}

impl PartPages {
    /// Selects a byte range of the reservation.
    ///
    /// # Panics
    /// If the range is empty or extends beyond the reservation.
    pub(crate) fn new(reservation: &Arc<Reservation>, bytes: Range<usize>) -> PartPages {
        assert!(
            bytes.start < bytes.end && bytes.end <= reservation.len,
            "bytes {bytes:?} of a reservation"
        );
        PartPages {
            reservation: Arc::clone(reservation),
            bytes,
        }
    }

    /// Selects some of these pages, by byte offsets from the first one.
    pub(crate) fn slice(&self, bytes: Range<usize>) -> PartPages {
        let first = self.bytes.start;
        PartPages::new(&self.reservation, first + bytes.start..first + bytes.end)
    }

    /// Returns the address of the first page. This *base* address identifies the mapping part in
    /// messages to the pager.
    pub(crate) fn base(&self) -> u64 {
        (self.reservation.start.as_ptr().expose_provenance() + self.bytes.start) as u64
    }

    /// Returns the length in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.reservation.is_read_only()
    }

    /// Maps a file over the pages, with all access forbidden. We exclude the mapping from forks,
    /// because the kernel wouldn't report a child's page faults to the pager. We also exclude it
    /// from core files, which by default include all of a mapped file that has no name.
    pub(crate) fn map(&self, file: impl AsFd, offset: u64) -> io::Result<()> {
        let none = ProtFlags::empty();
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: we own these reserved addresses, and no Rust reference other than to atomics
        // points into them.
        unsafe { mm::mmap(self.start(), self.bytes.len(), none, flags, file, offset) }?;
        self.advise(Advice::LinuxDontDump)?;
        self.advise(Advice::LinuxDontFork)
    }

    /// Maps a file over the pages copy-on-write, so that no store reaches the file or a pager.
    ///
    /// A forked child inherits the pages once the whole reservation is private. Before that, it
    /// must inherit none, because it can only reserve the addresses again if all of them are free.
    pub(crate) fn map_private(&self, file: impl AsFd, offset: u64) -> io::Result<()> {
        let mut rights = ProtFlags::READ;
        rights.set(ProtFlags::WRITE, !self.is_read_only());
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
        // SAFETY: we own these reserved addresses, and no Rust reference other than to atomics
        // points into them.
        unsafe { mm::mmap(self.start(), self.bytes.len(), rights, flags, file, offset) }?;
        self.advise(Advice::LinuxDontDump)?;
        self.reservation.add_private(self.bytes.len());
        if self.reservation.is_private() {
            PartPages::new(&self.reservation, 0..self.reservation.len).advise(Advice::LinuxDoFork)
        } else {
            self.advise(Advice::LinuxDontFork)
        }
    }

    /// Makes the pages readable, and also writable unless `is_read_only` is set.
    pub(crate) fn allow(&self, is_read_only: bool) -> io::Result<()> {
        let flags = if is_read_only {
            MprotectFlags::READ
        } else {
            MprotectFlags::READ | MprotectFlags::WRITE
        };
        // SAFETY: we own these reserved addresses, and no Rust reference other than to atomics
        // points into them.
        Ok(unsafe { mm::mprotect(self.start(), self.bytes.len(), flags) }?)
    }

    /// Drops all page table entries for the range, so that the next access to each page faults. The
    /// contents remain in the backing file.
    pub(crate) fn hide(&self) -> io::Result<()> {
        self.advise(Advice::LinuxDontneedLocked)
    }

    /// Maps an empty file over the pages, so that any access raises SIGBUS.
    pub(crate) fn revoke(&self) -> io::Result<()> {
        let empty = memfd_create("mcomp-revoked", MemfdFlags::CLOEXEC)?;
        let all = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: we own these reserved addresses, and `MappedMemory` documents that accessing
        // revoked memory raises SIGBUS.
        unsafe { mm::mmap(self.start(), self.bytes.len(), all, flags, empty, 0) }?;
        self.advise(Advice::LinuxDontDump)?;
        self.advise(Advice::LinuxDontFork)
    }

    /// Unmaps the file, but keeps the addresses reserved by mapping inaccessible pages in its
    /// place.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
        // SAFETY: we own these reserved addresses, and any later access raises a signal rather than
        // reaching other memory.
        unsafe { mm::mmap_anonymous(self.start(), self.bytes.len(), ProtFlags::empty(), flags) }?;
        Ok(())
    }

    fn advise(&self, advice: Advice) -> io::Result<()> {
        // SAFETY: we own these reserved addresses, and none of the advice values that we pass
        // changes the contents of a shared file.
        Ok(unsafe { mm::madvise(self.start(), self.bytes.len(), advice) }?)
    }

    fn start(&self) -> *mut std::ffi::c_void {
        ptr::with_exposed_provenance_mut(self.base() as usize)
    }
}
