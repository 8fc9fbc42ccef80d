//! Locks a whole file in a snapshot folder, which several machines might share.
//!
//! We use open file description (OFD) locks instead of flock(2). On GPFS, `flock` succeeds but only
//! the caller's machine sees it, whereas the locks of fcntl(2) hold on all machines. Like `flock`,
//! an OFD lock belongs to the open file: it can be passed to another process, and closing another
//! descriptor of the file doesn't release it.

use std::fs::File;
use std::os::fd::AsRawFd;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::mapping::mapping_lock::{has_mapping_locks, lock, request};

/// A request for [`lock_file`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileLock {
    /// Takes an exclusive lock without waiting. The file must be open for writing.
    TryExclusive,
    /// Takes a shared lock without waiting. The file must be open for reading.
    TryShared,
    /// Like `TryShared`, but blocks until nobody else holds an exclusive lock.
    WaitForShared,
}

/// Locks all of `file`, however much it grows, until the last copy of its descriptor is closed.
///
/// # Errors
/// [`Errno::WOULDBLOCK`] if another open file holds a conflicting lock. A file system without locks
/// can return any other error.
pub fn lock_file(file: &File, how: FileLock) -> Result<(), Errno> {
    let (command, fallback) = match how {
        FileLock::TryExclusive => (libc::F_OFD_SETLK, FlockOperation::NonBlockingLockExclusive),
        FileLock::TryShared => (libc::F_OFD_SETLK, FlockOperation::NonBlockingLockShared),
        FileLock::WaitForShared => (libc::F_OFD_SETLKW, FlockOperation::LockShared),
    };
    // The two kinds of lock ignore each other on most file systems, so all processes must choose
    // the same kind. We therefore go by the kernel, and never by the error of one call. We can't
    // take both kinds, because NFS maps one onto the other, and we would conflict with ourselves.
    if !has_mapping_locks() {
        return flock(file, fallback);
    }
    // For fcntl(2), a length of 0 means that the lock extends to infinity.
    let mut whole_file = request(0, &(0..0), how != FileLock::TryExclusive);
    match lock(file.as_raw_fd(), command, &mut whole_file) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Errno::WOULDBLOCK),
        Err(error) => Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
    }
}
