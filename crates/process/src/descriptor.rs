//! File descriptors that the program may close behind the library's back.
//!
//! A daemon begins with a fork, closes all descriptors, and opens its log. The log then has the number of one of the library's
//! sockets. So a [`Descriptor`] remembers its file, and compares it with the file that has the number now.
//!
//! - No process closes a number that has another file.
//! - The child of a fork never uses a descriptor of its parent. It compares before each use of its own ones, at the cost of a
//!   system call. The first process does not, because that would slow each request of each program.
//! - The number is above 2, so a program without stdout prints nothing into a socket.
//!
//! Leaves out a program that replaces a descriptor while another thread uses it. Timers and event counters share one inode,
//! so the comparison does not tell them apart.

use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use rustix::fs::fstat;
use rustix::io::fcntl_dupfd_cloexec;

use crate::per_process::{is_first_process, process_number};

/// First number after stdin, stdout and stderr.
const MIN_NUMBER: RawFd = 3;
/// A number above each limit of the kernel.
const NEVER_OPEN: RawFd = RawFd::MAX;

/// Owner of a socket or another file. If the descriptor is no longer its own, each use fails with `EBADF`.
pub struct Descriptor<T: AsFd> {
    file: ManuallyDrop<T>,
    /// Stands in for a `file` that must not be used.
    closed: ManuallyDrop<T>,
    id: Option<FileId>,
    /// The process that has opened it.
    process: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    /// `None` for a closed descriptor.
    fn of(file: impl AsFd) -> Option<FileId> {
        fstat(file).ok().map(|stat| FileId { device: stat.st_dev, inode: stat.st_ino })
    }
}

impl<T: AsFd + From<OwnedFd>> From<T> for Descriptor<T> {
    fn from(mut file: T) -> Descriptor<T> {
        // Without a free number, the low one has to do.
        if file.as_fd().as_raw_fd() < MIN_NUMBER
            && let Ok(copy) = fcntl_dupfd_cloexec(&file, MIN_NUMBER)
        {
            file = copy.into();
        }
        // SAFETY: the contract asks for an open descriptor, so that no call reaches the file of another owner. No file can
        // have this number, and the value is never dropped.
        let closed = unsafe { OwnedFd::from_raw_fd(NEVER_OPEN) };
        Descriptor {
            id: FileId::of(&file),
            file: ManuallyDrop::new(file),
            closed: ManuallyDrop::new(closed.into()),
            process: process_number(),
        }
    }
}

impl<T: AsFd> Descriptor<T> {
    /// Whether this process has opened the file, and the number still has it. Costs a system call.
    #[cold]
    pub fn is_own(&self) -> bool {
        self.process == process_number() && self.has_same_file()
    }

    fn has_same_file(&self) -> bool {
        FileId::of(&*self.file).is_some_and(|id| self.id == Some(id))
    }
}

impl<T: AsFd> Deref for Descriptor<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        if is_first_process() || self.is_own() { &self.file } else { &self.closed }
    }
}

impl<T: AsFd> AsFd for Descriptor<T> {
    #[inline]
    fn as_fd(&self) -> BorrowedFd<'_> {
        (**self).as_fd()
    }
}

impl<T: AsFd> Drop for Descriptor<T> {
    /// The child of a fork closes its copy too. Otherwise the peer would not notice the end of the parent.
    fn drop(&mut self) {
        if self.has_same_file() {
            // SAFETY: dropped once, and not used afterwards.
            unsafe { ManuallyDrop::drop(&mut self.file) };
        }
    }
}

impl<T: AsFd> fmt::Debug for Descriptor<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Descriptor").field(&self.file.as_fd().as_raw_fd()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_drop_closes_the_own_file() {
        let (near, mut far) = UnixStream::pair().unwrap();
        far.set_nonblocking(true).unwrap();
        drop(Descriptor::from(near));
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_drop_leaves_the_next_file_with_the_number_open() {
        let descriptor = Descriptor::from(UnixStream::pair().unwrap().0);
        let (near, mut far) = UnixStream::pair().unwrap();
        // SAFETY: the number is open, and this becomes its owner.
        let mut replaced = unsafe { OwnedFd::from_raw_fd(descriptor.as_raw_fd()) };
        rustix::io::dup2(near, &mut replaced).unwrap();
        assert!(!descriptor.is_own());
        drop(descriptor);
        UnixStream::from(replaced).write_all(b"x").unwrap();
        assert_eq!(far.read(&mut [0]).unwrap(), 1);
    }
}
