//! Staging buffers: shared memory through which a client on the same machine passes large writes to
//! the server.
//!
//! The client copies its data into the buffer, and the server copies it from there into the
//! segment. A socket would have to copy the data into the kernel and out again. The buffer is a
//! memfd that the server sends to the client over their Unix socket. The server frees the memory
//! when it drops the buffer, even if the client keeps the file open.
//!
//! The file is sealed, so neither process can truncate it and cause a SIGBUS in the other. The
//! client can still change the contents at any time. So the server first copies the data for each
//! block into its redo slot, and then uses only that copy.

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

use crate::block::SegmentWriter;
use crate::copy;
use crate::error::BlockError;
use crate::span::Span;

/// The memfd seals that permanently fix the file's size.
const SEALS: SealFlags = SealFlags::SHRINK
    .union(SealFlags::GROW)
    .union(SealFlags::SEAL);

/// A mapping of a staging buffer, the shared memory through which a local client passes large
/// writes to the server.
///
/// * The process that created the buffer frees its memory on drop.
/// * `base` is mapped readably and writably for `len_bytes` until drop. The file can never become
///   shorter than that.
/// * The other process can write to the buffer at any time, so no Rust reference may cover its
///   bytes.
pub struct Staging {
    base: NonNull<u8>,
    len_bytes: usize,
    is_creator: bool,
}

// SAFETY: the mapping belongs to the process rather than to a thread, and we access its bytes only
// with copies that tolerate races.
unsafe impl Send for Staging {}
// SAFETY: the argument for `Send` above also covers concurrent access.
unsafe impl Sync for Staging {}

impl std::fmt::Debug for Staging {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Staging")
            .field("len_bytes", &self.len_bytes)
            .finish_non_exhaustive()
    }
}

impl Staging {
    /// Creates a buffer and allocates its memory. Returns our mapping of it, and the file to send
    /// to the other process.
    ///
    /// # Errors
    /// Fails if a system call fails, for example for lack of memory.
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

    /// Maps a buffer that another process has created.
    ///
    /// # Errors
    /// Fails if the buffer is longer than `max_bytes`, isn't sealed, or can't be mapped.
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
        // SAFETY: the kernel chooses the address, so the new mapping overlaps no existing memory.
        let base =
            unsafe { mm::mmap(std::ptr::null_mut(), len_bytes, protection, flags, file, 0)? };
        Ok(Staging {
            base: NonNull::new(base.cast()).ok_or(Errno::FAULT)?,
            len_bytes,
            is_creator,
        })
    }

    /// Returns the length of the buffer in bytes.
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Copies `bytes` into the buffer at offset `at`.
    ///
    /// # Panics
    /// If the bytes don't fit.
    pub fn put(&self, at: usize, bytes: &[u8]) {
        let to = self
            .address(at, bytes.len())
            .expect("bytes inside the staging buffer");
        // SAFETY: `address` has checked that the target lies inside our writable mapping, and
        // `bytes` is a borrowed slice.
        unsafe { copy::to_shared(bytes.as_ptr(), to, bytes.len()) };
    }

    /// Returns a pointer to offset `at`, or `None` if the `len_bytes` from there don't lie inside
    /// the buffer.
    fn address(&self, at: usize, len_bytes: usize) -> Option<*mut u8> {
        let end = at.checked_add(len_bytes)?;
        // SAFETY: the address is inside the mapping, or just past its end.
        (end <= self.len_bytes).then(|| unsafe { self.base.as_ptr().add(at) })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.is_creator {
            // SAFETY: this zeroes the buffer, which is fine because it is our own mapping and no
            // Rust reference covers it.
            // Where holes can't be punched, the pages stay until the other process unmaps them.
            let _ = unsafe {
                mm::madvise(
                    self.base.as_ptr().cast(),
                    self.len_bytes,
                    mm::Advice::LinuxRemove,
                )
            };
        }
        // SAFETY: we created this mapping, and no pointer into it outlives `self`.
        let unmapped = unsafe { mm::munmap(self.base.as_ptr().cast(), self.len_bytes) };
        debug_assert!(unmapped.is_ok(), "munmap of our own mapping");
    }
}

impl SegmentWriter<'_> {
    /// Writes to the span, taking the bytes from offset `at` of the client's staging buffer. Does
    /// nothing and returns `false` if the buffer is too short.
    ///
    /// # Errors
    /// The same as for [`SegmentWriter::write`].
    pub fn write_staged(
        &self,
        span: Span,
        staging: &Staging,
        at: usize,
    ) -> Result<bool, BlockError> {
        let Some(from) = staging.address(at, span.len_bytes()) else {
            return Ok(false);
        };
        let SegmentWriter { segment, slot, .. } = self;
        segment.reject_torn_edges(span)?;
        for part in span.block_spans() {
            if !slot.begin_part() {
                continue;
            }
            let bytes = slot.page_at(&part);
            // SAFETY: `from` is readable for the span's length, and the redo slot's page has room
            // for the part. No other thread uses that page while we hold the slot's lock.
            unsafe { copy::from_shared(from.add(part.skip_bytes), bytes, part.len_bytes) };
            slot.record_placed(&part);
            // SAFETY: the copy above initialised `bytes`, and we still hold the redo slot's lock.
            unsafe { segment.write_part(slot, part, bytes)? };
        }
        Ok(true)
    }
}
