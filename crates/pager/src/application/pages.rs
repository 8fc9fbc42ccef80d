//! The pages of one part of a mapping, and each change that the program itself makes to them.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::ptr;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{self, Advice, MapFlags, MprotectFlags, ProtFlags};

use crate::application::reservation::Reservation;

/// Pages inside a reservation. Their addresses stay reserved while this exists.
///
/// No Rust reference covers them except atomics, and an access to a page that is gone is a signal,
/// as the documentation of `MappedMemory` says. That is the reason for each `unsafe` block here.
#[derive(Debug)]
pub(crate) struct PartPages {
    reservation: Arc<Reservation>,
    /// Counted from the start of the reservation.
    bytes: Range<usize>,
}

impl PartPages {
    /// # Panics
    /// If the bytes are not inside the reservation.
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

    /// Address of the first page.
    pub(crate) fn base(&self) -> u64 {
        (self.reservation.start.as_ptr().expose_provenance() + self.bytes.start) as u64
    }

    /// Number of bytes.
    pub(crate) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.reservation.is_read_only()
    }

    /// Maps a file without access. The child of a fork does not get it, because the kernel would
    /// not report its faults.
    pub(crate) fn map(&self, file: impl AsFd, offset: u64) -> io::Result<()> {
        let none = ProtFlags::empty();
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: see the type.
        unsafe { mm::mmap(self.start(), self.bytes.len(), none, flags, file, offset) }?;
        self.advise(Advice::LinuxDontFork)
    }

    /// Allows loads, and stores unless the mapping is read-only.
    pub(crate) fn allow(&self, is_read_only: bool) -> io::Result<()> {
        let flags = if is_read_only {
            MprotectFlags::READ
        } else {
            MprotectFlags::READ | MprotectFlags::WRITE
        };
        // SAFETY: see the type.
        Ok(unsafe { mm::mprotect(self.start(), self.bytes.len(), flags) }?)
    }

    /// Takes all pages out of the page table, so that each access is a fault. The file keeps their
    /// bytes.
    pub(crate) fn hide(&self) -> io::Result<()> {
        self.advise(Advice::LinuxDontneedLocked)
    }

    /// Replaces the pages by those of an empty file, so that each access is a SIGBUS.
    pub(crate) fn revoke(&self) -> io::Result<()> {
        let empty = memfd_create("mcomp-revoked", MemfdFlags::CLOEXEC)?;
        let all = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: see the type.
        unsafe { mm::mmap(self.start(), self.bytes.len(), all, flags, empty, 0) }?;
        self.advise(Advice::LinuxDontFork)
    }

    /// Unmaps the file, and keeps the addresses reserved.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
        // SAFETY: see the type.
        unsafe { mm::mmap_anonymous(self.start(), self.bytes.len(), ProtFlags::empty(), flags) }?;
        Ok(())
    }

    fn advise(&self, advice: Advice) -> io::Result<()> {
        // SAFETY: see the type. No advice that is given here changes the bytes of a shared file.
        Ok(unsafe { mm::madvise(self.start(), self.bytes.len(), advice) }?)
    }

    fn start(&self) -> *mut std::ffi::c_void {
        ptr::with_exposed_provenance_mut(self.base() as usize)
    }
}
