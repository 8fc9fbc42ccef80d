//! Makes file reads into cluster memory go through a local bounce buffer, if the file system might
//! pin the destination pages. Writes to pinned pages bypass the page table, so our pager would not
//! notice them, and the data could be lost (see `filter`).
//!
//! Some file systems pin pages even without `O_DIRECT`, such as FUSE with `direct_io`, 9p, CIFS and
//! Lustre, and so do some device drivers. A seccomp filter can't tell their reads from any others,
//! so we interpose libc's read functions. We use the bounce buffer unless we know that the source
//! is safe, so that an unknown file system costs a copy instead of data. Reads that bypass these
//! functions are rejected (see `filter::raw_calls`).

use std::ffi::{c_int, c_long, c_void};
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::{ptr, slice};

use libc::{FILE, aiocb, iovec};
use mcomp_keeper::KeeperError;
use rustix::fs::{FileType, SeekFrom, Stat, fstat, seek};
use rustix::io::Errno;
use rustix::mm::MapFlags;

use crate::failure::{CallGuard, errno, or_errno, reject};
use crate::filter::{raw_calls, wrappers};
use crate::pages::{self, PAGE, READ_WRITE, covering, pointer};
use crate::real::{self, RealFn};
use crate::sync::wait::with_cleanup;
use crate::{files, heap, views};

/// We read a large file in chunks of this size, so that the bounce buffer takes little memory.
const CHUNK_BYTES: usize = 256 << 10;
/// The most that one call reads from a source that we can't read in chunks, such as a device.
const UNCHUNKED_BYTES_MAX: usize = 64 << 20;
/// The statfs(2) magic numbers of disk file systems that pin pages only for `O_DIRECT`: ext2 to
/// ext4, XFS and F2FS.
const BUFFERED_TYPES: [u32; 3] = [0xef53, 0x5846_5342, 0xf2f5_2010];
/// The major numbers of character devices that never pin pages: /dev/zero and its relatives,
/// terminals, and pseudoterminals (see devices.txt in the kernel's documentation).
const COPYING_DEVICES: [Range<u32>; 3] = [1..2, 4..6, 136..144];
/// The offset that makes preadv2(2) use and advance the file's own position.
const CURRENT: i64 = -1;

/// The glibc function with which stdio makes all its read(2) calls.
static REAL_STDIO_READ: RealFn = RealFn::new("_IO_file_read\0");
type StdioRead = unsafe extern "C-unwind" fn(*mut FILE, *mut c_void, isize) -> isize;

unsafe extern "C-unwind" {
    /// This resolves to our own replacement below, which passes reads into local memory on to libc.
    /// Unlike a raw system call, it lets pthread_cancel(3) end a thread that waits for a device.
    fn preadv2(file: c_int, buffers: Buffers, count: c_int, offset: i64, flags: c_int) -> isize;
    /// This also resolves to our own replacement.
    fn read(file: c_int, buffer: *mut c_void, len: usize) -> isize;
}

replace! {
    // glibc also exports these two functions under names that begin with underscores.
    fn [read, __read](file: c_int, buffer: *mut c_void, len: usize) -> isize =
        |real| read_or(file, buffer, len, None, real);
    fn [pread, pread64, __pread64](
        file: c_int, buffer: *mut c_void, len: usize, offset: i64
    ) -> isize = |real| read_or(file, buffer, len, Some(offset), real);
    // These are the `_FORTIFY_SOURCE` variants, where `room` is the buffer's real size. If `len`
    // exceeds it, we call glibc's function, which aborts the program.
    fn [__read_chk](file: c_int, buffer: *mut c_void, len: usize, room: usize) -> isize =
        |real| if len > room { real() } else { read_or(file, buffer, len, None, real) };
    fn [__pread_chk, __pread64_chk](
        file: c_int, buffer: *mut c_void, len: usize, offset: i64, room: usize
    ) -> isize =
        |real| if len > room { real() } else { read_or(file, buffer, len, Some(offset), real) };
    fn [eventfd_read](file: c_int, value: *mut u64) -> c_int = |_| {
        // glibc's version would bypass our `read`, and fail if `value` is in cluster memory.
        // SAFETY: `eventfd_read` requires a pointer to eight writable bytes.
        let len = unsafe { read(file, value.cast(), size_of::<u64>()) };
        if len == size_of::<u64>() as isize { 0 } else { -1 }
    };
    fn [readv](file: c_int, buffers: Buffers, count: c_int) -> isize =
        |real| read_vectored_or(file, buffers, count, None, 0, real);
    fn [preadv, preadv64](file: c_int, buffers: Buffers, count: c_int, offset: i64) -> isize =
        |real| read_vectored_or(file, buffers, count, Some(offset), 0, real);
    fn [preadv2, preadv64v2](
        file: c_int, buffers: Buffers, count: c_int, offset: i64, flags: c_int
    ) -> isize = |real| read_vectored_or(file, buffers, count, explicit(offset), flags, real);

    // glibc implements POSIX AIO with threads whose reads bypass our interposed functions. We can't
    // give them a bounce buffer, so we reject requests for cluster memory.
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
    fn get(&self, count: c_int) -> &[iovec] {
        if self.0.is_null() || !(0..=libc::UIO_MAXIOV).contains(&count) {
            return &[];
        }
        // SAFETY: `readv` requires `count` entries.
        unsafe { slice::from_raw_parts(self.0, count as usize) }
    }
}

/// Makes stdio call [`read_for_stdio`] for all its reads, and returns whether that has worked.
///
/// stdio doesn't call our `read`, and its destination can be cluster memory in several ways: a
/// large fread(3) reads straight into the caller's buffer, setvbuf(3) takes any buffer, and an
/// allocator such as jemalloc puts stdio's own buffers in the heap. All of these go through one
/// entry in glibc's tables of stream operations, so we replace that entry. Some of the tables have
/// no symbol, such as the one for popen(3), so we search glibc's data for the entry's value.
pub(crate) fn intercept_stdio() -> bool {
    const WORD: usize = size_of::<usize>();
    let original = REAL_STDIO_READ.get();
    let replacement: StdioRead = read_for_stdio;
    let Some(data) = real::segment_at(RealFn::new("_IO_file_jumps\0").get().addr()) else {
        return false;
    };
    if original.is_null() {
        return false;
    }
    let mut has_replaced = false;
    for index in data.start.div_ceil(WORD)..data.end / WORD {
        let entry = pointer(index * WORD).cast::<*mut c_void>();
        // SAFETY: `entry` is an aligned word in a segment that is never unloaded.
        if unsafe { entry.read_volatile() } != original {
            continue;
        }
        // SAFETY: our replacement has the same contract as the function that the entry points to.
        if unsafe { overwrite(entry, replacement as *mut c_void) }.is_err() {
            return false;
        }
        has_replaced = true;
    }
    has_replaced
}

/// Stores `value` to `entry`, even if the dynamic linker has made its page read-only.
///
/// # Safety
/// `entry` must be an aligned pointer into a library's data, where `value` is valid.
unsafe fn overwrite(entry: *mut *mut c_void, value: *mut c_void) -> Result<(), Errno> {
    let start = entry.addr() / PAGE * PAGE;
    let page = start..start + PAGE;
    // In some versions of glibc the page also holds variables, and must stay writable.
    // SAFETY: this advice changes no data. It fails if the page is read-only.
    let was_writable = unsafe {
        rustix::mm::madvise(pointer(start), PAGE, rustix::mm::Advice::LinuxPopulateWrite).is_ok()
    };
    pages::protect(&page, READ_WRITE)?;
    // SAFETY: the page is writable now, and the caller vouches for the value.
    unsafe { entry.write_volatile(value) };
    if !was_writable {
        pages::protect(&page, libc::PROT_READ)?;
    }
    Ok(())
}

/// Replaces glibc's `_IO_file_read`, which reads up to `len` bytes from the stream's descriptor.
unsafe extern "C-unwind" fn read_for_stdio(
    stream: *mut FILE,
    buffer: *mut c_void,
    len: isize,
) -> isize {
    // SAFETY: `intercept_stdio` found this function in our place, and we pass on stdio's arguments.
    let real = || unsafe {
        std::mem::transmute::<*mut c_void, StdioRead>(REAL_STDIO_READ.get())(stream, buffer, len)
    };
    // SAFETY: the stream is open.
    let file = unsafe { libc::fileno(stream) };
    read_or(file, buffer, len.cast_unsigned(), None, real)
}

fn reject_request(request: &aiocb) -> Option<c_int> {
    let message = "POSIX AIO could lose bytes of cluster memory, so it fails here: use read";
    is_in_cluster(request.aio_buf, request.aio_nbytes).then(|| reject(Errno::INVAL, message))
}

/// Converts the `offset` argument of preadv2(2) to an `Option`. `None` stands for -1, which means
/// the file's current position.
pub(crate) fn explicit(offset: i64) -> Option<i64> {
    (offset != CURRENT).then_some(offset)
}

/// Implements read(2), or pread(2) if there is an `offset`. Unless the call needs a bounce buffer,
/// this makes the `real` call.
#[inline]
pub(crate) fn read_or(
    file: c_int,
    iov_base: *mut c_void,
    iov_len: usize,
    offset: Option<i64>,
    real: impl FnOnce() -> isize,
) -> isize {
    let number = match offset {
        None => libc::SYS_read,
        Some(_) => libc::SYS_pread64,
    };
    let position = offset.unwrap_or(0) as usize;
    let arguments = [
        file as usize,
        iov_base.expose_provenance(),
        iov_len,
        position,
        0,
        0,
    ];
    // SAFETY: these are the arguments of the real call.
    let direct = || unsafe { raw_calls::retry_if_rejected(number, arguments, real) };
    let buffers = [iovec { iov_base, iov_len }];
    bounce_or(number, file, &buffers, offset, 0, direct)
}

/// Like [`read_or`], for readv(2), preadv(2) and preadv2(2).
#[inline]
pub(crate) fn read_vectored_or(
    file: c_int,
    buffers: Buffers,
    count: c_int,
    offset: Option<i64>,
    flags: c_int,
    real: impl FnOnce() -> isize,
) -> isize {
    let number = match (offset, flags) {
        (None, 0) => libc::SYS_readv,
        (Some(_), 0) => libc::SYS_preadv,
        _ => libc::SYS_preadv2,
    };
    let list = buffers.0.expose_provenance();
    let position = offset.unwrap_or(CURRENT) as usize;
    let arguments = [
        file as usize,
        list,
        count as usize,
        position,
        0,
        flags as usize,
    ];
    // SAFETY: these arguments describe the real call.
    let direct = || unsafe { raw_calls::retry_if_rejected(number, arguments, real) };
    bounce_or(number, file, buffers.get(count), offset, flags, direct)
}

/// Reads through a bounce buffer if that is necessary, and otherwise makes the `direct` call,
/// which is system call `number`.
#[inline]
fn bounce_or(
    number: c_long,
    file: c_int,
    buffers: &[iovec],
    offset: Option<i64>,
    flags: c_int,
    direct: impl FnOnce() -> isize,
) -> isize {
    let reaches_cluster = buffers
        .iter()
        .any(|buffer| is_in_cluster(buffer.iov_base, buffer.iov_len));
    // We leave a negative offset to the real call, which rejects it.
    if reaches_cluster
        && offset.is_none_or(|offset| offset >= 0)
        && let Some((file, status)) = pinning_source(file)
    {
        if let Some(failure) = wrappers::reject_if_wrapped(number) {
            return failure;
        }
        let read = BouncedRead {
            file,
            buffers,
            flags,
        };
        // This stays outside `or_errno`, which would disable thread cancellation.
        let result = read.run(offset, &status);
        return or_errno(|| Ok(result?.cast_signed()));
    }
    files::explain(file, direct(), "read")
}

/// One read call of the program that goes through a bounce buffer.
struct BouncedRead<'a> {
    file: BorrowedFd<'a>,
    /// The buffers that the program has passed for the kernel to fill.
    buffers: &'a [iovec],
    flags: c_int,
}

impl BouncedRead<'_> {
    /// Reads at `offset`, or at the file's position, and returns the number of bytes read.
    ///
    /// POSIX makes a read atomic with respect to the file position, which threads and forked
    /// processes can share. So we never advance the position with more than one call.
    fn run(&self, offset: Option<i64>, status: &Stat) -> Result<usize, KeeperError> {
        let mut len: usize = 0;
        for buffer in self.buffers {
            len = len.saturating_add(buffer.iov_len);
        }
        let signed_len = i64::try_from(len).map_err(|_| Errno::INVAL)?;
        // Devices and the files in /proc report a small size, and might not support offsets.
        if len > CHUNK_BYTES && status.st_size > CHUNK_BYTES as i64 {
            if let Some(offset) = offset {
                return Ok(self.copy(offset, len, CHUNK_BYTES)?);
            }
            // A cancelled thread would never read the bytes that it has claimed.
            let _guard = CallGuard::begin();
            if let Ok(end) = seek(self.file, SeekFrom::Current(signed_len))
                && let Some(start) = end.checked_sub(len as u64)
            {
                return self.read_claimed(start, len);
            }
        }
        let len = len.min(UNCHUNKED_BYTES_MAX);
        Ok(self.copy(offset.unwrap_or(CURRENT), len, len)?)
    }

    /// Reads the `len` bytes at `start`, which we have claimed by moving the file position past
    /// them. If the read is short, moves the position back by the difference.
    fn read_claimed(&self, start: u64, len: usize) -> Result<usize, KeeperError> {
        let result = self.copy(start.cast_signed(), len, CHUNK_BYTES);
        let done = result.unwrap_or(0);
        if done < len {
            let position = seek(self.file, SeekFrom::Current(-((len - done) as i64)))?;
            // If another reader has moved the position meanwhile, it has skipped the bytes that we
            // didn't read. That is harmless only if the file ends here.
            let end = start + done as u64;
            if position != end && fstat(self.file)?.st_size.cast_unsigned() > end {
                let message = "a large read was cut short while another reader used the same file \
                               position: use pread";
                return Err(KeeperError::new(Errno::IO, message));
            }
        }
        Ok(result?)
    }

    /// Reads up to `len` bytes at `offset`, through a new bounce buffer of `chunk_bytes`. We get it
    /// from `mmap` rather than `malloc`, because read(2) can be called in a signal handler.
    fn copy(&self, offset: i64, len: usize, chunk_bytes: usize) -> Result<usize, Errno> {
        // SAFETY: without `MAP_FIXED`, no existing mapping is replaced.
        let local = unsafe { pages::reserve(0, chunk_bytes, MapFlags::empty()) }?;
        // SAFETY: this runs once, after the last use of the pages.
        let release = || unsafe { pages::release(&local) };
        let result = with_cleanup(&release, || {
            pages::protect(&local, READ_WRITE)?;
            // SAFETY: we own these pages, and they are readable and writable.
            let bytes =
                unsafe { slice::from_raw_parts_mut(pointer(local.start).cast(), local.len()) };
            self.copy_through(bytes, offset, len)
        });
        release();
        result
    }

    /// Repeatedly reads into `local` and copies it to the program's buffers. Like the kernel, we
    /// stop at a short read, and report an error only if nothing has been read.
    fn copy_through(&self, local: &mut [u8], offset: i64, len: usize) -> Result<usize, Errno> {
        let mut done = 0;
        while done < len {
            let chunk_bytes = local.len().min(len - done);
            let chunk = &mut local[..chunk_bytes];
            let count = match self.read_chunk(chunk, offset.saturating_add(done as i64)) {
                Ok(count) => count,
                Err(errno) if done == 0 => return Err(errno),
                Err(_) => break,
            };
            self.scatter(done, &chunk[..count]);
            done += count;
            if count < chunk.len() {
                break;
            }
        }
        Ok(done)
    }

    fn read_chunk(&self, chunk: &mut [u8], offset: i64) -> Result<usize, Errno> {
        let buffer = iovec {
            iov_base: chunk.as_mut_ptr().cast(),
            iov_len: chunk.len(),
        };
        let file = self.file.as_raw_fd();
        // SAFETY: the kernel writes only to `chunk`. If cancellation is enabled, none of our
        // callers holds a value with a destructor.
        let count = unsafe { preadv2(file, Buffers(&raw const buffer), 1, offset, self.flags) };
        usize::try_from(count).map_err(|_| Errno::from_raw_os_error(errno()))
    }

    /// Copies `bytes` to the program's buffers, after skipping the first `skip` bytes of them.
    fn scatter(&self, mut skip: usize, mut bytes: &[u8]) {
        for buffer in self.buffers {
            let start = skip.min(buffer.iov_len);
            skip -= start;
            let (part, rest) = bytes.split_at(bytes.len().min(buffer.iov_len - start));
            let destination = buffer.iov_base.cast::<u8>();
            // SAFETY: `part` fits into the buffer, which the program has passed to be filled.
            unsafe { ptr::copy(part.as_ptr(), destination.add(start), part.len()) };
            bytes = rest;
        }
    }
}

#[inline]
fn is_in_cluster(buffer: *mut c_void, len: usize) -> bool {
    let pages = covering(buffer, len);
    len > 0 && (heap::overlaps(&pages) || views::overlapping(&pages).is_some())
}

/// Returns `file` and its status if a read from it might make the kernel pin the destination pages.
fn pinning_source(file: c_int) -> Option<(BorrowedFd<'static>, Stat)> {
    if file < 0 {
        return None;
    }
    // SAFETY: the kernel validates the descriptor, and we use it only during the program's call.
    let file = unsafe { BorrowedFd::borrow_raw(file) };
    let status = match fstat(file) {
        Ok(status) => status,
        Err(Errno::BADF) => return None,
        // A network file system can fail to report the status, and still serve the read.
        // SAFETY: `Stat` consists of integers.
        Err(_) => return Some((file, unsafe { std::mem::zeroed() })),
    };
    let may_pin = match FileType::from_raw_mode(status.st_mode) {
        FileType::RegularFile => !is_buffered(file, &status),
        FileType::CharacterDevice => {
            let driver = rustix::fs::major(status.st_rdev);
            !COPYING_DEVICES.iter().any(|safe| safe.contains(&driver))
        }
        _ => false,
    };
    may_pin.then_some((file, status))
}

/// Whether we are sure that reads from this regular file copy from the page cache.
///
/// The file system's type alone doesn't prove that, because 9p reports the type of the file system
/// on its server. So we also require a block device. tmpfs and memfds have none, but we recognize
/// them because they support seals (see memfd_create(2)).
fn is_buffered(file: BorrowedFd<'_>, status: &Stat) -> bool {
    if rustix::fs::major(status.st_dev) == 0 {
        return rustix::fs::fcntl_get_seals(file).is_ok();
    }
    rustix::fs::fstatfs(file).is_ok_and(|system| BUFFERED_TYPES.contains(&(system.f_type as u32)))
}
