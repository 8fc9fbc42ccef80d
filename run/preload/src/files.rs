//! Intercepts calls on the file descriptor of a *shared object*, which is a shm_open(3) object that
//! lives in cluster memory.
//!
//! Such a descriptor is an `O_PATH` descriptor for an empty memfd, so the kernel rejects most calls
//! with `EBADF`, and fstat(2) reports an empty, deleted file. Each of our wrappers calls the real
//! libc function first, and examines the descriptor only after one of those results. Calls on
//! ordinary files therefore need no extra system call.

use std::ffi::{c_char, c_int, c_uint, c_void};

use libc::{gid_t, stat, statx, uid_t};
use mcomp_keeper::{KeeperError, ObjectDescriptor, Request};
use rustix::fs::Mode;
use rustix::io::Errno;

use crate::failure::{Failure, errno, or_errno, try_or_errno};
use crate::{filter, link};

replace! {
    fn [ftruncate, ftruncate64](file: c_int, size: i64) -> c_int =
        |real| if_object(file, real(), |descriptor| resize(descriptor, size, false).map(|()| 0));
    fn [fallocate, fallocate64](file: c_int, mode: c_int, offset: i64, len: i64) -> c_int = |real| {
        if mode != 0 {
            return explain(file, real(), "fallocate with a mode");
        }
        let size = offset.saturating_add(len);
        if_object(file, real(), |descriptor| resize(descriptor, size, true).map(|()| 0))
    };
    fn [posix_fallocate, posix_fallocate64](file: c_int, offset: i64, len: i64) -> c_int = |real| {
        let code = real();
        if code == libc::EBADF && let Some(descriptor) = ObjectDescriptor::of(file) {
            let size = offset.saturating_add(len);
            return try_or_errno(|| resize(descriptor, size, true)).map_or_else(errno, |()| 0);
        }
        code
    };
    // Cluster memory has no owners or permission bits, so these two only change what `fstat`
    // reports for this descriptor.
    fn [fchmod](file: c_int, mode: c_uint) -> c_int =
        |real| if_object(file, real(), |_| change_mode(file, mode));
    fn [fchown](file: c_int, user: uid_t, group: gid_t) -> c_int =
        |real| if_object(file, real(), |_| change_owner(file, user, group));
    fn [fsync, fdatasync](file: c_int) -> c_int = |real| if_object(file, real(), |_| Ok(0));

    fn [fstat, fstat64](file: c_int, status: Status<stat>) -> c_int =
        |real| status.complete(file, real());
    fn [__fxstat, __fxstat64](version: c_int, file: c_int, status: Status<stat>) -> c_int =
        |real| status.complete(file, real());
    fn [fstatat, fstatat64](
        file: c_int, path: *const c_char, status: Status<stat>, flags: c_int
    ) -> c_int = |real| status.complete(file, real());
    fn [__fxstatat, __fxstatat64](
        version: c_int, file: c_int, path: *const c_char, status: Status<stat>, flags: c_int
    ) -> c_int = |real| status.complete(file, real());
    fn [statx](
        file: c_int, path: *const c_char, flags: c_int, mask: c_uint, status: Status<statx>
    ) -> c_int = |real| status.complete(file, real());

    fn [write](file: c_int, data: *const c_void, len: usize) -> isize =
        |real| explain(file, real(), "write");
    fn [pwrite, pwrite64, writev](
        file: c_int, data: *const c_void, len: usize, offset: i64
    ) -> isize = |real| explain(file, real(), "write");
    fn [lseek, lseek64](file: c_int, offset: i64, whence: c_int) -> i64 =
        |real| explain(file, real(), "lseek");
    fn [flock, lockf, lockf64](file: c_int, operation: c_int, len: i64) -> c_int =
        |real| explain(file, real(), "a file lock");
    fn [fcntl, fcntl64](file: c_int, command: c_int, argument: usize) -> c_int = |real| {
        filter::reject_direct_fcntl(command, argument)
            .unwrap_or_else(|| explain(file, real(), "this fcntl"))
    };
}

/// The caller's output buffer in a call to `fstat` or one of its relatives.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct Status<T>(*mut T);

/// Access to the fields of `stat` and `statx` that we have to correct for a shared object.
trait Fields {
    fn is_empty_and_deleted(&self) -> bool;
    fn set(&mut self, inode: u64, size: u64);
}

impl Fields for stat {
    fn is_empty_and_deleted(&self) -> bool {
        self.st_nlink == 0 && self.st_size == 0
    }

    fn set(&mut self, inode: u64, size: u64) {
        self.st_ino = inode;
        self.st_size = size.cast_signed();
        self.st_nlink = 1;
    }
}

impl Fields for statx {
    fn is_empty_and_deleted(&self) -> bool {
        self.stx_nlink == 0 && self.stx_size == 0
    }

    fn set(&mut self, inode: u64, size: u64) {
        self.stx_ino = inode;
        self.stx_size = size;
        self.stx_nlink = 1;
    }
}

impl<T: Fields> Status<T> {
    /// Post-processes the real call's `result`. If `file` is a shared object's descriptor, we fill
    /// in the object's actual size, and use its ID as the inode number.
    fn complete(self, file: c_int, result: c_int) -> c_int {
        if result != 0 {
            return result;
        }
        // SAFETY: the call succeeded, so the kernel has just initialized the buffer.
        let status = unsafe { &mut *self.0 };
        if !status.is_empty_and_deleted() {
            return result;
        }
        let Some(ObjectDescriptor { object, .. }) = ObjectDescriptor::of(file) else {
            return result;
        };
        or_errno(|| {
            let size = link::call(&Request::Size(object))?;
            status.set(object, size);
            Ok(0)
        })
    }
}

/// Returns the real call's `result`, unless that call failed because `file` is a shared object's
/// descriptor. In that case, runs `work` instead.
#[inline]
fn if_object<T: Failure + PartialEq>(
    file: c_int,
    result: T,
    work: impl FnOnce(ObjectDescriptor) -> Result<T, KeeperError>,
) -> T {
    if result == T::FAILED
        && errno() == libc::EBADF
        && let Some(descriptor) = ObjectDescriptor::of(file)
    {
        return or_errno(|| work(descriptor));
    }
    result
}

/// Returns the real call's `result`. If it failed because `file` is a shared object's descriptor,
/// also tells the user that `call` isn't supported there.
#[inline]
pub(crate) fn explain<T: Failure + PartialEq>(file: c_int, result: T, call: &str) -> T {
    if_object(file, result, |_| {
        Err(KeeperError::new(
            Errno::BADF,
            format!("{call} does not work on the descriptor of a shared object: use its mapping"),
        ))
    })
}

fn resize(descriptor: ObjectDescriptor, size: i64, is_minimum: bool) -> Result<(), KeeperError> {
    let ObjectDescriptor {
        object,
        is_writable,
    } = descriptor;
    if !is_writable {
        return Err(Errno::INVAL.into());
    }
    let size = u64::try_from(size).map_err(|_| Errno::INVAL)?;
    link::call(&Request::Resize {
        object,
        size,
        is_minimum,
    })
}

fn change_mode(file: c_int, mode: c_uint) -> Result<c_int, KeeperError> {
    Ok(rustix::fs::chmod(ObjectDescriptor::path(file), Mode::from_raw_mode(mode)).map(|()| 0)?)
}

fn change_owner(file: c_int, user: uid_t, group: gid_t) -> Result<c_int, KeeperError> {
    // SAFETY: the empty path is a valid C string.
    match unsafe { libc::fchownat(file, c"".as_ptr(), user, group, libc::AT_EMPTY_PATH) } {
        0 => Ok(0),
        _ => Err(Errno::from_raw_os_error(errno()).into()),
    }
}
