//! Makes file reads into cluster memory go through a local bounce buffer, if the file system might
//! pin the destination pages. Writes to pinned pages bypass the page table, so our pager would not
//! notice them, and the data could be lost (see `filter`).
//!
//! Some file systems pin pages even without `O_DIRECT`, such as FUSE with `direct_io`, 9p and CIFS.
//! A seccomp filter can't tell their reads from any others, so we interpose libc's read functions.

use std::ffi::{c_char, c_int, c_void};
use std::io::IoSliceMut;
use std::os::fd::BorrowedFd;
use std::{ptr, slice};

use libc::{FILE, aiocb, iovec};
use rustix::fs::{FileType, OFlags};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::mm::MapFlags;

use crate::failure::{CallGuard, errno, or_errno, reject, set_errno};
use crate::pages::{self, READ_WRITE, covering, pointer};
use crate::{files, heap, malloc, state, views};

const BOUNCE_BYTES_MAX: usize = 256 << 10;
/// The statfs(2) magic numbers of the file systems that can pin a read's destination pages even
/// without `O_DIRECT`: FUSE, 9p, CIFS and SMB2.
const PINNING_TYPES: [u32; 4] = [0x6573_5546, 0x0102_1997, 0xff53_4d42, 0xfe53_4d42];
/// The offset that makes preadv2(2) use and advance the file's own position.
const CURRENT: i64 = -1;

unsafe extern "C" {
    static stdin: *mut FILE;
    fn flockfile(stream: *mut FILE);
    fn funlockfile(stream: *mut FILE);
    fn __fbufsize(stream: *mut FILE) -> usize;
}

replace! {
    fn [read](file: c_int, buffer: *mut c_void, len: usize) -> isize =
        |real| read_or(file, buffer, len, None, real);
    fn [pread, pread64](file: c_int, buffer: *mut c_void, len: usize, offset: i64) -> isize =
        |real| read_or(file, buffer, len, Some(offset), real);
    // These are the `_FORTIFY_SOURCE` variants, where `room` is the buffer's real size. If `len`
    // exceeds it, we call glibc's function, which aborts the program.
    fn [__read_chk](file: c_int, buffer: *mut c_void, len: usize, room: usize) -> isize =
        |real| if len > room { real() } else { read_or(file, buffer, len, None, real) };
    fn [__pread_chk, __pread64_chk](
        file: c_int, buffer: *mut c_void, len: usize, offset: i64, room: usize
    ) -> isize =
        |real| if len > room { real() } else { read_or(file, buffer, len, Some(offset), real) };
    fn [readv](file: c_int, buffers: Buffers, count: c_int) -> isize =
        |real| read_vectored_or(file, buffers.get(count), None, 0, real);
    fn [preadv, preadv64](file: c_int, buffers: Buffers, count: c_int, offset: i64) -> isize =
        |real| read_vectored_or(file, buffers.get(count), Some(offset), 0, real);
    fn [preadv2, preadv64v2](
        file: c_int, buffers: Buffers, count: c_int, offset: i64, flags: c_int
    ) -> isize = |real| read_vectored_or(file, buffers.get(count), explicit(offset), flags, real);

    // For a large read, stdio passes the caller's buffer straight to the kernel without calling our
    // `read`, so we have to interpose `fread` too.
    fn [fread, fread_unlocked](
        buffer: *mut c_void, each: usize, count: usize, stream: Stream
    ) -> usize = |real| stream.read(buffer, each, count).unwrap_or_else(real);
    fn [__fread_chk, __fread_unlocked_chk](
        buffer: *mut c_void, room: usize, each: usize, count: usize, stream: Stream
    ) -> usize = |real| {
        if each.saturating_mul(count) > room {
            return real();
        }
        stream.read(buffer, each, count).unwrap_or_else(real)
    };
    fn [setvbuf](stream: Stream, buffer: *mut c_char, mode: c_int, len: usize) -> c_int =
        |real| stream.use_own_buffer(buffer, mode, len).unwrap_or_else(real);
    fn [setbuffer](stream: Stream, buffer: *mut c_char, len: usize) -> () =
        |real| stream.use_own_buffer(buffer, libc::_IOFBF, len).map_or_else(real, drop);
    fn [setbuf](stream: Stream, buffer: *mut c_char) -> () = |real| {
        let len = libc::BUFSIZ as usize;
        stream.use_own_buffer(buffer, libc::_IOFBF, len).map_or_else(real, drop)
    };
    fn [fdopen](file: c_int, mode: *const c_char) -> *mut FILE =
        |real| reject_stream(file).unwrap_or_else(real);

    // glibc implements POSIX AIO with threads whose reads bypass our interposed functions. We can't
    // give them a bounce buffer, so we reject requests that would need one.
    fn [aio_read, aio_read64](request: *const aiocb) -> c_int = |real| {
        // SAFETY: `aio_read` requires a valid request.
        reject_request(unsafe { &*request }).unwrap_or_else(real)
    };
    fn [lio_listio, lio_listio64](
        mode: c_int, requests: *const *const aiocb, count: c_int, event: usize
    ) -> c_int = |real| {
        for index in 0..count.max(0) as usize {
            // SAFETY: `lio_listio` requires `count` pointers, each null or to a valid request.
            if let Some(request) = unsafe { requests.add(index).read().as_ref() }
                && request.aio_lio_opcode == libc::LIO_READ
                && let Some(failure) = reject_request(request)
            {
                return failure;
            }
        }
        real()
    };
}

/// The array of buffers that the program has passed to readv(2) or one of its relatives.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Buffers(pub(crate) *const iovec);

impl Buffers {
    /// Returns the `count` buffers as a slice. The slice is empty if the pointer is null or `count`
    /// is out of range.
    pub(crate) fn get(&self, count: c_int) -> &[iovec] {
        if self.0.is_null() || !(0..=libc::UIO_MAXIOV).contains(&count) {
            return &[];
        }
        // SAFETY: `readv` requires `count` entries.
        unsafe { slice::from_raw_parts(self.0, count as usize) }
    }
}

/// An open stdio stream of the program.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct Stream(*mut FILE);

impl Stream {
    /// Returns the stream's descriptor, or -1 if it has none.
    fn file(self) -> c_int {
        let _guard = CallGuard::begin();
        // SAFETY: the stream is open.
        unsafe { libc::fileno(self.0) }
    }

    /// Implements fread(3) through a local bounce buffer. Returns `None` if the call needs no
    /// bounce buffer, in which case the caller should use the real `fread`.
    #[inline]
    fn read(self, buffer: *mut c_void, each: usize, count: usize) -> Option<usize> {
        let len = each.checked_mul(count)?;
        // stdio serves a read that is smaller than the stream's own buffer by copying from that
        // buffer, so the kernel never sees the caller's memory.
        if !is_in_cluster(buffer, len) || len < self.buffer_len() || !may_pin(self.file()) {
            return None;
        }
        let guard = CallGuard::begin();
        let mut done = 0;
        // SAFETY: the stream is open, and `fread` requires `buffer` to have room for `len` bytes.
        let code = unsafe {
            flockfile(self.0);
            let result = bounce(buffer, len, &mut done, |chunk, _| {
                Ok(libc::fread(
                    chunk.as_mut_ptr().cast(),
                    1,
                    chunk.len(),
                    self.0,
                ))
            });
            funlockfile(self.0);
            result.map_or_else(Errno::raw_os_error, |()| errno())
        };
        drop(guard);
        set_errno(code);
        Some(done / each)
    }

    /// Implements setvbuf(3) if the program's `buffer` lies in cluster memory and the kernel might
    /// pin it. C allows the stream to allocate its own buffer instead. Otherwise returns `None`.
    fn use_own_buffer(self, buffer: *mut c_char, mode: c_int, len: usize) -> Option<c_int> {
        if !is_in_cluster(buffer.cast(), len) || !may_pin(self.file()) {
            return None;
        }
        // SAFETY: the stream is open.
        Some(unsafe { libc::setvbuf(self.0, ptr::null_mut(), mode, len) })
    }

    fn buffer_len(self) -> usize {
        // SAFETY: the stream is open.
        unsafe { __fbufsize(self.0) }
    }
}

/// Makes stdio allocate the buffer for stdin now, if reading stdin might pin that buffer. Call this
/// before the cluster heap is enabled, because a third-party allocator could afterwards place the
/// buffer in cluster memory.
pub(crate) fn allocate_input_buffer() {
    if may_pin(libc::STDIN_FILENO) {
        // SAFETY: the stream is open, and the program hasn't run yet.
        unsafe { libc::setvbuf(stdin, ptr::null_mut(), libc::_IOFBF, 0) };
    }
}

/// Checks a stream that was just opened, and normally returns it. If its buffer could end up in
/// cluster memory and its file system pins the pages of reads, we close it and fail instead.
pub(crate) fn check_opened(stream: *mut FILE) -> *mut FILE {
    if stream.is_null() || !may_buffer_in_heap() {
        return stream;
    }
    let Some(failure) = reject_stream(Stream(stream).file()) else {
        return stream;
    };
    let _guard = CallGuard::begin();
    // SAFETY: the stream is open, and the program doesn't get it.
    unsafe { libc::fclose(stream) };
    failure
}

fn may_buffer_in_heap() -> bool {
    state::uses_heap() && !malloc::is_glibc()
}

fn reject_stream(file: c_int) -> Option<*mut FILE> {
    let is_readable = |flags: OFlags| !flags.contains(OFlags::WRONLY);
    let could_lose_bytes = may_buffer_in_heap()
        && is_known_to_pin(file)
        && rustix::fs::fcntl_getfl(borrow(file)?).is_ok_and(is_readable);
    let message = "with this program's allocator, stdio could lose bytes of a file on FUSE, 9p or \
                   CIFS: copy the file to a local disk";
    could_lose_bytes.then(|| reject(Errno::NOTSUP, message))
}

fn reject_request(request: &aiocb) -> Option<c_int> {
    let could_lose_bytes =
        is_in_cluster(request.aio_buf, request.aio_nbytes) && is_known_to_pin(request.aio_fildes);
    let message = "POSIX AIO could lose bytes of a file on FUSE, 9p or CIFS: use read";
    could_lose_bytes.then(|| reject(Errno::INVAL, message))
}

/// Converts the `offset` argument of preadv2(2) to an `Option`. `None` stands for -1, which means
/// the file's current position.
pub(crate) fn explicit(offset: i64) -> Option<i64> {
    (offset != CURRENT).then_some(offset)
}

/// Like [`read_vectored_or`], for a single buffer.
#[inline]
pub(crate) fn read_or(
    file: c_int,
    iov_base: *mut c_void,
    iov_len: usize,
    offset: Option<i64>,
    real: impl FnOnce() -> isize,
) -> isize {
    read_vectored_or(file, &[iovec { iov_base, iov_len }], offset, 0, real)
}

/// Implements preadv2(2) if the call needs a bounce buffer, and otherwise makes the `real` call.
#[inline]
pub(crate) fn read_vectored_or(
    file: c_int,
    buffers: &[iovec],
    offset: Option<i64>,
    flags: c_int,
    real: impl FnOnce() -> isize,
) -> isize {
    let needs_bounce = buffers
        .iter()
        .any(|buffer| is_in_cluster(buffer.iov_base, buffer.iov_len))
        && offset.is_none_or(|offset| offset >= 0)
        && may_pin(file);
    let Some(source) = borrow(file).filter(|_| needs_bounce) else {
        return files::explain(file, real(), "read");
    };
    let read_chunk = |chunk: &mut [u8], done: usize| {
        let position = offset.map_or(CURRENT, |offset| offset.saturating_add(done as i64));
        let flags = ReadWriteFlags::from_bits_retain(flags.cast_unsigned());
        let chunks = &mut [IoSliceMut::new(chunk)];
        rustix::io::preadv2(source, chunks, position.cast_unsigned(), flags)
    };
    or_errno(|| {
        let mut done = 0;
        for buffer in buffers {
            let end = done + buffer.iov_len;
            // SAFETY: the program has passed this buffer for the kernel to fill.
            match unsafe { bounce(buffer.iov_base, buffer.iov_len, &mut done, read_chunk) } {
                Err(errno) if done == 0 => return Err(errno.into()),
                Ok(()) if done == end => {}
                // Stop after a short read or an error. Like the kernel, we return the number of
                // bytes read so far instead of the error.
                _ => break,
            }
        }
        Ok(done.cast_signed())
    })
}

/// Reads up to `len` bytes into `buffer` through a temporary local buffer, and stops early after a
/// short read. `read_chunk` performs each read, and is given the current value of `done`, the
/// running total of bytes read. The temporary buffer comes from `mmap` rather than `malloc`,
/// because read(2) can be called in a signal handler.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
unsafe fn bounce(
    buffer: *mut c_void,
    len: usize,
    done: &mut usize,
    read_chunk: impl Fn(&mut [u8], usize) -> Result<usize, Errno>,
) -> Result<(), Errno> {
    // SAFETY: without `MAP_FIXED`, no existing mapping is replaced.
    let local = unsafe { pages::reserve(0, BOUNCE_BYTES_MAX, MapFlags::empty()) }?;
    let mut copy = || {
        pages::protect(&local, READ_WRITE)?;
        for start in (0..len).step_by(local.len()) {
            let chunk_len = local.len().min(len - start);
            // SAFETY: we have just mapped these pages, and nothing else refers to them.
            let chunk =
                unsafe { slice::from_raw_parts_mut(pointer(local.start).cast(), chunk_len) };
            let count = read_chunk(chunk, *done)?;
            // SAFETY: `start + count` is at most `len`.
            unsafe { buffer.add(start).copy_from(chunk.as_ptr().cast(), count) };
            *done += count;
            if count < chunk_len {
                break;
            }
        }
        Ok(())
    };
    let result = copy();
    // SAFETY: no slice of the pages is left.
    unsafe { pages::release(&local) };
    result
}

#[inline]
fn is_in_cluster(buffer: *mut c_void, len: usize) -> bool {
    let pages = covering(buffer, len);
    len > 0 && (heap::overlaps(&pages) || views::overlapping(&pages).is_some())
}

/// Whether a read from `file` might make the kernel pin the destination pages. To be safe, we
/// assume so for any regular file that isn't backed by a block device. Checking the file system
/// type alone isn't enough: 9p can report the type of the file system on its server, and overlayfs
/// hides the types of its underlying layers.
fn may_pin(file: c_int) -> bool {
    let Some(Ok(status)) = borrow(file).map(rustix::fs::fstat) else {
        return is_known_to_pin(file);
    };
    let has_no_disk = rustix::fs::major(status.st_dev) == 0;
    // For a shm_open(3) object in cluster memory, we give the program a descriptor of an empty
    // memfd, which looks like an empty, deleted file. Reads from it must bypass the bounce buffer
    // and take the normal path, which explains to the user why they fail.
    let is_empty_and_deleted = status.st_nlink == 0 && status.st_size == 0;
    FileType::from_raw_mode(status.st_mode).is_file()
        && !is_empty_and_deleted
        && (has_no_disk || is_known_to_pin(file))
}

fn is_known_to_pin(file: c_int) -> bool {
    let status = borrow(file).and_then(|file| rustix::fs::fstatfs(file).ok());
    status.is_some_and(|status| PINNING_TYPES.contains(&(status.f_type as u32)))
}

fn borrow(file: c_int) -> Option<BorrowedFd<'static>> {
    // SAFETY: the kernel validates the descriptor, and we use it only during the program's call.
    (file >= 0).then(|| unsafe { BorrowedFd::borrow_raw(file) })
}
