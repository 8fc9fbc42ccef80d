//! Staging buffers: shared memory through which a client on the same machine sends large writes.
//!
//! The client copies its data into the buffer, and the server copies them from there to its blocks.
//! A socket would need two more copies. The buffer is an open file without a name, which the server
//! sends over the Unix socket. Its memory is free when the server unmaps it, even if the client
//! keeps the file.
//!
//! The file is sealed: neither process can shorten it, which would cause a SIGBUS in the other one.
//! The client may change the buffer at any time. So the server copies each block's part into a redo
//! slot first, and then uses only that copy.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

use rustix::fs::{
    FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, fcntl_get_seals, ftruncate,
    memfd_create,
};
use rustix::io::Errno;
use rustix::mm::{self, MapFlags, ProtFlags};

use crate::copy;
use crate::error::BlockError;
use crate::segment::Segment;
use crate::slot::RedoSlot;
use crate::span::Span;

/// Seals that fix the size for ever.
const SEALS: SealFlags = SealFlags::SHRINK
    .union(SealFlags::GROW)
    .union(SealFlags::SEAL);

/// Mapping of a staging buffer in one of the two processes.
///
/// * The process that has created the buffer frees its memory at the end.
/// * `base` is mapped for `len_bytes`, readable and writable, until drop. The file is at least as
///   long, for ever.
/// * The other process may write to the buffer at any time, so no Rust reference covers its bytes.
pub struct Staging {
    base: NonNull<u8>,
    len_bytes: usize,
    is_creator: bool,
}

// SAFETY: the mapping belongs to the process, not to a thread. Its bytes are only copied, with
// copies that may race.
unsafe impl Send for Staging {}
// SAFETY: as for Send.
unsafe impl Sync for Staging {}

impl std::fmt::Debug for Staging {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Staging")
            .field("len_bytes", &self.len_bytes)
            .finish_non_exhaustive()
    }
}

impl Staging {
    /// Creates and allocates a buffer. Returns its mapping, and the file for the other process.
    ///
    /// # Errors
    /// Those of the system calls, for example if there is not enough memory.
    pub fn create(len_bytes: usize) -> io::Result<(Staging, OwnedFd)> {
        let file = memfd_create(
            "mcomp-staging",
            MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
        )?;
        ftruncate(&file, len_bytes as u64)?;
        fallocate(&file, FallocateFlags::empty(), 0, len_bytes as u64)?;
        fcntl_add_seals(&file, SEALS)?;
        let file = File::from(file);
        Ok((Staging::map(&file, len_bytes, true)?, file.into()))
    }

    /// Maps a buffer of another process.
    ///
    /// # Errors
    /// If the buffer is longer than `max_bytes`, is not sealed, or cannot be mapped.
    pub fn open(file: OwnedFd, max_bytes: usize) -> io::Result<Staging> {
        if !fcntl_get_seals(&file)?.contains(SEALS) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the staging buffer is not sealed",
            ));
        }
        let file = File::from(file);
        let len_bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        if len_bytes > max_bytes {
            let message =
                format!("the staging buffer has {len_bytes} bytes, more than {max_bytes}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Staging::map(&file, len_bytes, false)
    }

    fn map(file: &File, len_bytes: usize, is_creator: bool) -> io::Result<Staging> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: a new mapping at an address that the kernel chooses overlaps nothing.
        let base =
            unsafe { mm::mmap(std::ptr::null_mut(), len_bytes, protection, flags, file, 0)? };
        Ok(Staging {
            base: NonNull::new(base.cast()).ok_or(Errno::FAULT)?,
            len_bytes,
            is_creator,
        })
    }

    /// Length of the buffer.
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Copies `bytes` to position `at` of the buffer.
    ///
    /// # Panics
    /// If they do not fit.
    pub fn put(&self, at: usize, bytes: &[u8]) {
        let to = self
            .address(at, bytes.len())
            .expect("bytes inside the staging buffer");
        // SAFETY: the target is mapped and writable for these bytes, and `bytes` is borrowed.
        unsafe { copy::to_shared(bytes.as_ptr(), to, bytes.len()) };
    }

    /// Address of position `at`, or `None` if `len_bytes` from there are not inside the buffer.
    fn address(&self, at: usize, len_bytes: usize) -> Option<*mut u8> {
        let end = at.checked_add(len_bytes)?;
        // SAFETY: the address is inside the mapping, or at its end.
        (end <= self.len_bytes).then(|| unsafe { self.base.as_ptr().add(at) })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.is_creator {
            // SAFETY: the range is mapped, and no Rust reference covers it. Its bytes become zero.
            let freed = unsafe {
                mm::madvise(
                    self.base.as_ptr().cast(),
                    self.len_bytes,
                    mm::Advice::LinuxRemove,
                )
            };
            debug_assert!(
                freed.is_ok(),
                "a shared mapping of memory has removable pages"
            );
        }
        // SAFETY: this process has made the mapping, and no address of it is left.
        let unmapped = unsafe { mm::munmap(self.base.as_ptr().cast(), self.len_bytes) };
        debug_assert!(unmapped.is_ok(), "munmap of our own mapping");
    }
}

impl Segment {
    /// Writes the bytes of `staging` from position `at` on to the span. Returns `false`, without
    /// effect, if the buffer is too short.
    ///
    /// # Errors
    /// [`BlockError`] as for [`Segment::write`].
    pub fn write_staged(
        &self,
        span: Span,
        staging: &Staging,
        at: usize,
    ) -> Result<bool, BlockError> {
        let Some(from) = staging.address(at, span.len_bytes()) else {
            return Ok(false);
        };
        self.reject_torn_edges(span)?;
        let slot = RedoSlot::lock(&self.map);
        for part in span.block_spans() {
            let bytes = slot.page_at(&part);
            // SAFETY: `from` has the span's length, and the slot's page has room for the part. No
            // other thread uses the page while the slot is locked.
            unsafe { copy::from_shared(from.add(part.skip_bytes), bytes, part.len_bytes) };
            slot.record_placed(&part);
            // SAFETY: the copy has written these bytes, and the slot is still locked.
            unsafe { self.write_part(&slot, part, bytes)? };
        }
        Ok(true)
    }
}
